//! `cargo xtask test [GROUP...]`: the everyday tests. They need only Rust and a C compiler, and
//! build what they test. `cargo xtask ci` runs the other groups.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use crate::programs::{self, Build, Program, Tally};
use crate::{cargo, codegen, guarantees, layers, peers, run_command, sabotage};

/// A check of the source code.
pub(crate) type Check = fn() -> Result<(), String>;

pub(crate) enum Test {
    /// Runs the test programs that [`group_of`] assigns to the group.
    Programs,
    /// Builds etcd and its tools if they are missing, and then runs the test programs.
    ProgramsWithEtcd,
    /// Tests the server in another way.
    Server(fn(&Path) -> Result<(), String>),
}

/// Groups that one command runs, each with its name.
pub(crate) struct Suite {
    pub(crate) command: &'static str,
    pub(crate) checks: &'static [(&'static str, Check)],
    pub(crate) tests: &'static [(&'static str, Test)],
}

const EVERYDAY: Suite = Suite {
    command: "cargo xtask test",
    checks: &[
        ("fmt", format),
        ("codegen", || codegen::run(&["--check".to_owned()])),
        ("guarantees", || guarantees::run(&["--check".to_owned()])),
        ("layers", || layers::run(&[])),
        ("variants", sabotage::check),
        ("clippy", lints),
    ],
    tests: &[
        ("unit", Test::Programs),
        ("storage", Test::Programs),
        ("raft", Test::Programs),
        ("server", Test::Programs),
        ("cli", Test::Programs),
        ("golden", Test::Programs),
    ],
};

/// Each test program belongs to one group, so no test runs twice.
fn group_of(program: &Program) -> &'static str {
    match (program.folder.as_str(), program.name.as_str()) {
        ("crates/storage", "snapshot_etcd") => "etcd",
        ("crates/storage", _) => "storage",
        ("crates/raft", _) => "raft",
        ("crates/http2" | "crates/server", _) => "server",
        ("crates/cli", _) => "cli",
        ("tests", "golden") => "golden",
        (
            "tests",
            "adopt" | "bucket" | "mirror" | "mixed" | "replace" | "restore" | "round_trip"
            | "way_back",
        ) => "etcd",
        ("tests", name) if name != "kelson_tests" => "members",
        ("tests/sim", _) => "sim",
        ("jepsen" | "jepsen/image" | "jepsen/shim", _) => "harness",
        _ => "unit",
    }
}

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    if args.is_empty() {
        println!("left out: tests that need root, etcd or other languages (`cargo xtask ci`)");
    }
    EVERYDAY.run(args)
}

impl Suite {
    /// Runs the groups that the arguments name; without arguments, runs all. The groups after a
    /// failed check do not run, those after a failed test do.
    pub(crate) fn run(&self, args: &[String]) -> Result<(), String> {
        self.refuse_unknown(args)?;
        let mut sum = Tally::default();
        self.run_chosen(args, &mut sum);
        for name in &sum.failed {
            println!("FAILED {name}");
        }
        println!("{} passed, {} failed", sum.passed, sum.failed.len());
        if sum.failed.is_empty() { Ok(()) } else { Err("some tests failed".to_owned()) }
    }

    fn run_chosen(&self, args: &[String], sum: &mut Tally) {
        let is_chosen = |name: &str| args.is_empty() || args.iter().any(|arg| arg == name);
        for (name, check) in self.checks.iter().filter(|(name, _)| is_chosen(name)) {
            sum.count(name, timed(name, check));
            if !sum.failed.is_empty() {
                return;
            }
        }
        let mut tests = self.tests.iter().filter(|(name, _)| is_chosen(name)).peekable();
        if tests.peek().is_none() {
            return;
        }
        let built = match timed("build", || programs::build(&[])) {
            Ok(built) => built,
            Err(error) => return sum.count("build", Err(error)),
        };
        for (name, test) in tests {
            let outcome = timed(name, || match test {
                Test::Programs => run_programs(name, &built, sum),
                Test::ProgramsWithEtcd => {
                    peers::ensure().and_then(|_| run_programs(name, &built, sum))
                }
                Test::Server(test) => test(&built.server).map(|()| sum.passed += 1),
            });
            if let Err(error) = outcome {
                sum.count(name, Err(error));
            }
        }
    }

    fn refuse_unknown(&self, args: &[String]) -> Result<(), String> {
        let checks = self.checks.iter().map(|(name, _)| *name);
        let names: Vec<&str> = checks.chain(self.tests.iter().map(|(name, _)| *name)).collect();
        match args.iter().find(|arg| !names.contains(&arg.as_str())) {
            None => Ok(()),
            Some(stray) => {
                let (command, names) = (self.command, names.join(", "));
                Err(format!("{command}: there is no group {stray:?}, only {names}"))
            }
        }
    }
}

/// Prints the name of a group before it runs, and its seconds after it.
fn timed<T>(name: &str, run: impl FnOnce() -> T) -> T {
    println!("== {name}");
    let start = Instant::now();
    let outcome = run();
    println!("== {name}: {} s", start.elapsed().as_secs());
    outcome
}

fn run_programs(group: &str, built: &Build, sum: &mut Tally) -> Result<(), String> {
    let programs = built.programs.iter().filter(|program| group_of(program) == group);
    for program in programs {
        program.run(&built.server, sum)?;
    }
    Ok(())
}

fn format() -> Result<(), String> {
    require("fmt", "rustfmt")?;
    run_command(cargo().args(["fmt", "--all", "--check"]))
        .map_err(|_| "the code has another format: run `cargo fmt --all`".to_owned())
}

/// Runs clippy with the lints of the workspace, and treats warnings as errors.
fn lints() -> Result<(), String> {
    require("clippy", "clippy")?;
    run_command(cargo().args(["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]))
}

/// Installs a component of Rust if cargo does not have its command.
fn require(command: &str, component: &str) -> Result<(), String> {
    let found = cargo().args([command, "--version"]).output();
    if found.is_ok_and(|output| output.status.success()) {
        return Ok(());
    }
    run_command(Command::new("rustup").args(["component", "add", component]))
        .map_err(|error| format!("`cargo {command}` is missing: install {component} ({error})"))
}
