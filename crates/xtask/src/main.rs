//! Developer commands: code generation, building the programs to compare with, golden scripts, and
//! the whole CI run. None of it is part of the `kelson` binary.
//!
//! Each module uses only those above it in this list:
//!
//! - `programs`: runs commands, and builds this workspace.
//! - `peers`: builds etcd and other programs of others.
//! - `codegen`: Rust code from proto/.
//! - `guarantees`: docs/GUARANTEES.md.
//! - `layers`: which modules may use which.
//! - `sabotage`: the broken variants.
//! - `golden`: the golden scripts.
//! - `servers`: members for measurements.
//! - `member`: a member for the tests of clients.
//! - `restore`: proves that etcd can restore a snapshot.
//! - `etcdctl`: compares what etcdctl prints.
//! - `interop`: client libraries.
//! - `kube`: a real kube-apiserver.
//! - `releases`: mixed clusters with each release of etcd.
//! - `pasts`: swaps of clusters with a past.
//! - `operator`: the tired operator, and upgrades.
//! - `bench`: timings of single parts.
//! - `compare`: timings beside etcd.
//! - `soak`: memory and files under churn.
//! - `dist`: the packages.
//! - `tiers`: the three tiers of tests.

mod bench;
mod codegen;
mod compare;
mod dist;
mod etcdctl;
mod golden;
mod guarantees;
mod interop;
mod kube;
mod layers;
mod member;
mod operator;
mod pasts;
mod peers;
mod programs;
mod releases;
mod restore;
mod sabotage;
mod servers;
mod soak;
mod tiers;

use std::process::ExitCode;

const USAGE: &str = "usage: cargo xtask COMMAND
  test [STEP|CRATE|TEST...]                the tests before a commit; need only Rust and a C compiler
  ci [STEP...]                             what CI adds: kube-apiserver, etcd, clients, faults
  night [STEP...]                          all other tests; goes on where it was stopped
  codegen [--check]                        Rust code from proto/
  golden [--against-etcd|--bless] [--tls] [NAME]
                                           golden scripts
  dist [tar] [deb] [image] [sbom]          packages to install, in target/dist
  guarantees [--check]                     docs/GUARANTEES.md of the claims and the ledger
  layers                                   which modules may use which
  peers                                    build etcd, its tools and older releases, versitygw
  interop [--bin PATH] [--only NAME]       real client libraries and etcdctl
  kube [--bin PATH]                        a real kube-apiserver
  releases [--bin PATH] [VERSION...]       mixed clusters with each recent release of etcd
  operator [--seed N] [--minutes N] [--members 3|5]
                                           two tasks of an operator at a time, under faults
  upgrade [--old PATH]                     from the earlier version and back, under load
  pasts [--bin PATH] [RELEASE...]          swaps of etcd clusters that have a past
  compare [--minutes N] [NAME...]          timings beside real etcd
  bench [NAME...]                          timings of single parts
  sabotage [--check]                       broken variants for `jepsen mutants`
  soak [--minutes N] [--beside KIND,...]   memory and files under churn";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let rest = args.get(1..).unwrap_or_default();
    let outcome = match args.first().map(String::as_str) {
        Some("codegen") => codegen::run(rest),
        Some("ci") => tiers::ci::run(rest),
        Some("test") => tiers::gate::run(rest),
        Some("night") => tiers::night::run(rest),
        Some("compare") => compare::run(rest),
        Some("bench") => bench::run(rest),
        Some("dist") => dist::run(rest),
        Some("golden") => golden::run(rest),
        Some("guarantees") => guarantees::run(rest),
        Some("sabotage") => sabotage::run(rest),
        Some("layers") => layers::run(rest),
        Some("soak") => soak::run(rest),
        Some("peers") => peers::run(rest),
        Some("interop") => interop::run(rest),
        Some("kube") => kube::run(rest),
        Some("pasts") => pasts::run(rest),
        Some("releases") => releases::run(rest),
        Some("operator") => operator::tired(rest),
        Some("upgrade") => operator::upgrade(rest),
        _ => Err(USAGE.to_string()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("xtask: {message}");
            ExitCode::FAILURE
        }
    }
}
