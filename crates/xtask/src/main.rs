//! Developer commands: code generation, building the binaries to compare with, golden scripts, and
//! the whole CI run. None of it is part of the `kelson` binary.
//!
//! Each module uses only those above it in this list:
//!
//! - `binaries`: runs commands, and builds this workspace.
//! - `peers`: builds etcd and other third-party binaries.
//! - `codegen`: Rust code from proto/.
//! - `guarantees`: docs/GUARANTEES.md.
//! - `layers`: which modules may use which.
//! - `mutants`: builds the mutants.
//! - `golden`: the golden scripts.
//! - `servers`: members for measurements, and their resource usage.
//! - `member`: a member for the tests of clients.
//! - `restore`: proves that etcd can restore a snapshot.
//! - `etcdctl`: compares what etcdctl prints.
//! - `interop`: client libraries.
//! - `kube`: a real kube-apiserver.
//! - `versions`: mixed clusters and migrations with each release of etcd.
//! - `bench`: timings of single parts.
//! - `compare`: timings beside etcd.
//! - `dist`: the packages.
//! - `faults`: the long runs of `jepsen`.
//! - `tiers`: the three tiers of tests.
//! - `release`: all files of a release, and their checks.
//! - `publish`: pushes the image and the chart of a release to a registry.

mod bench;
mod binaries;
mod codegen;
mod compare;
mod dist;
mod etcdctl;
mod faults;
mod golden;
mod guarantees;
mod interop;
mod kube;
mod layers;
mod member;
mod mutants;
mod peers;
mod publish;
mod release;
mod restore;
mod servers;
mod tiers;
mod versions;

// It gives this crate the features of the tests, so that both share one build.
use workspace_hack as _;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// Commands for developers.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
enum Command {
    /// The tests before a commit; they need only Rust and a C compiler
    Test {
        /// Only this step, the tests of this crate, or those with this in their name
        words: Vec<String>,
    },
    /// What CI adds: kube-apiserver, etcd, clients, faults
    Ci { steps: Vec<String> },
    /// The nightly suite: the tests that take hours
    Nightly(tiers::nightly::Args),
    /// Rust code from proto/
    Codegen(Check),
    /// Golden scripts
    Golden(golden::Args),
    /// Packages to install, in target/dist
    Dist(dist::Request),
    /// Check this commit, and make the files of a release
    Release { steps: Vec<String> },
    /// Push the image and the chart of a release, and try what the registry returns
    Publish(publish::Args),
    /// Hours under faults, with all features, on the binary of the packages
    Faults {
        /// Those of `jepsen soak`, such as --hours 3 --members 5
        #[arg(allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// docs/GUARANTEES.md of jepsen/claims.md
    Guarantees(Check),
    /// Which modules may use which
    Layers,
    /// Build etcd, its tools and older releases, and versitygw
    Peers,
    /// Real client libraries and etcdctl
    Interop {
        #[command(flatten)]
        server: Server,
        /// Only the clients with this in their name
        #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
        only: String,
    },
    /// A real kube-apiserver
    Kube {
        #[command(flatten)]
        server: Server,
        /// The Go tests to run
        #[arg(long, value_name = "PATTERN", default_value = kube::EVERYDAY)]
        run: String,
    },
    /// Mixed clusters with each recent release of etcd
    Releases(Releases),
    /// Migrations from etcd clusters of each origin
    Migrations(Releases),
    /// Two tasks of an operator at a time, under faults
    Operator {
        /// Those of `jepsen operator`, such as --seed 1 --minutes 45 --members 5
        #[arg(allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// From the last release and back, under load
    Upgrade {
        /// Only from this binary; without it, the release is built from the history
        #[arg(long, value_name = "PATH")]
        old: Option<PathBuf>,
    },
    /// Timings beside real etcd
    Compare(Box<compare::Args>),
    /// Timings of single parts
    Bench { names: Vec<String> },
    /// Mutants for `jepsen mutants`
    Mutants(Check),
    /// Memory and files under churn
    Soak(Server),
}

#[derive(clap::Args)]
struct Check {
    /// Change nothing, and fail if something is out of date
    #[arg(long)]
    check: bool,
}

#[derive(clap::Args)]
struct Server {
    /// The server under test; without it KELSON_BIN, or a new debug build
    #[arg(long, value_name = "PATH")]
    bin: Option<String>,
}

impl Server {
    fn path(&self) -> Result<PathBuf, String> {
        binaries::server(self.bin.as_deref())
    }
}

#[derive(clap::Args)]
struct Releases {
    #[command(flatten)]
    server: Server,
    /// Only these, such as v3.6.5
    #[arg(value_parser = versions::version)]
    versions: Vec<String>,
}

fn run(command: Command) -> Result<(), String> {
    match command {
        Command::Test { words } => tiers::pre_commit::run(&words),
        Command::Ci { steps } => tiers::ci::run(&steps),
        Command::Nightly(args) => tiers::nightly::run(args),
        Command::Codegen(Check { check }) => codegen::run(check),
        Command::Golden(args) => golden::run(args),
        Command::Dist(request) => dist::run(request),
        Command::Release { steps } => release::run(&steps),
        Command::Publish(args) => publish::run(&args),
        Command::Faults { options } => faults::run(&options),
        Command::Guarantees(Check { check }) => guarantees::run(check),
        Command::Layers => layers::run(),
        Command::Peers => peers::run(),
        Command::Interop { server, only } => {
            interop::test(&server.path()?, &only, interop::Extent::All)
        }
        Command::Kube { server, run } => kube::test(&server.path()?, &run),
        Command::Releases(it) => versions::mixed(&it.server.path()?, &it.versions),
        Command::Migrations(it) => versions::migrations(&it.server.path()?, &it.versions),
        Command::Operator { flags } => faults::operator(&flags),
        Command::Upgrade { old } => faults::upgrade(old),
        Command::Compare(args) => compare::run(*args),
        Command::Bench { names } => bench::run(&names),
        Command::Mutants(Check { check: true }) => mutants::check(),
        Command::Mutants(Check { check: false }) => mutants::build(),
        Command::Soak(server) => tiers::nightly::ageing(server.bin.as_deref()),
    }
}

fn main() -> ExitCode {
    match run(Command::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_options_are_refused() {
        <Command as clap::CommandFactory>::command().debug_assert();
        let parse = |line: &str| Command::try_parse_from(format!("xtask {line}").split(' '));
        assert!(parse("compare --minutes 2 put million").is_ok());
        assert!(
            parse("dist deb --bin etcd --target t").is_ok() && parse("operator --seed 1").is_ok()
        );

        let compare = ["--minutes", "--minutes 0", "--seconds x", "--else", "putt"];
        for (command, wrongs) in [("compare", &compare[..]), ("dist", &["rpm", "--bin"])] {
            for wrong in wrongs {
                assert!(parse(&format!("{command} {wrong}")).is_err(), "{command} {wrong}");
            }
        }
    }
}
