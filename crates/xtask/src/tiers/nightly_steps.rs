//! What each nightly step runs. The static binary of the packages loads no library, so the steps that
//! preload the shim take the profile `fast`.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::budget::Budget;
use super::{ci, fuzzers, nextest};
use crate::binaries::{self, build_fast, cargo, root, run_command};
use crate::dist::{self, static_binary as shipped};
use crate::interop::{self, Extent};
use crate::peers::{self, capture};
use crate::{faults, guarantees, kube, mutants, operator, versions};

/// A name, the budget in minutes, and the test.
pub(super) type NightlyStep = (&'static str, u64, fn(&Budget) -> Result<(), String>);

pub(super) const STEPS: [NightlyStep; 24] = [
    ("packages", 1, |budget| budget.build(shipped).and_then(|_| dist::run(Default::default()))),
    ("promises", 15, promises),
    ("crates", 5, crates),
    ("members", 6, members),
    ("shim", 2, |budget| tests(budget, &budget.build(|| build_fast(&[]))?, WITH_SHIM)),
    ("etcd", 6, |budget| real(budget, "etcd")),
    ("simulation", 5, simulation),
    ("soak", 22, soak),
    ("faults", 2, harness),
    ("doctor", 2, doctor),
    ("clients", 3, clients),
    ("kube", 4, |budget| apiserver(budget, kube::EVERYDAY)),
    ("kube-integration", 2, |budget| {
        let server = budget.build(shipped)?;
        budget.build(|| kube::integration(&server, true))?;
        kube::integration(&server, false)
    }),
    ("kube-migration", 3, |budget| apiserver(budget, "TestSwapUnderAPIServer")),
    ("kube-failover", 2, |budget| apiserver(budget, "TestFailover")),
    ("kube-undelete", 6, |budget| {
        let server = budget.build(shipped)?;
        budget.build(peers::ensure_with_packages)?;
        budget.build(|| kube::with_controllers(&server, "^$"))?;
        kube::with_controllers(&server, "TestUndelete")
    }),
    ("status-page", 2, status_page),
    ("migrations", 2, migrations),
    ("upgrade", 4, upgrade),
    ("operator", 4, operations),
    ("mutants", 3, mutants),
    ("fuzzers", 3, fuzzers::run),
    ("failpoints", 1, failpoints),
    ("benches", 1, benches),
];

const WITH_SHIM: &str = "package(kelson-tests) \
    & test(/^nightly::(clock|cluster_disk|transitions)::|::updates_after_a_move_|::with_users_a_learner_is_promoted/)";

/// Builds the tests, and returns the command for those of the filter.
fn nextest(budget: &Budget, server: &Path, filter: &str) -> Result<Command, String> {
    let mut command = budget.build(|| {
        peers::ensure_with_packages()?;
        binaries::build_all()?;
        nextest::command("nightly", server)
    })?;
    command.args(["--filterset", filter]);
    command.env("KELSON_BACKUP_SEEDS", format!("{:?}", budget.seeds(0, budget.size(40, 1000))));
    command.env("KELSON_MIXED_SEED", budget.seed().to_string());
    command.env("KELSON_MIXED_SECONDS", budget.size("15", "300"));
    command.env("KELSON_FUZZ_SECONDS", budget.size("10", "60")).env("KELSON_DRILLS", "all");
    Ok(command)
}

fn tests(budget: &Budget, server: &Path, filter: &str) -> Result<(), String> {
    run_command(&mut nextest(budget, server, filter)?)
}

fn crates(budget: &Budget) -> Result<(), String> {
    tests(budget, &budget.build(binaries::build_all)?, "not (package(kelson-tests) & kind(test))")
}

fn real(budget: &Budget, binary: &str) -> Result<(), String> {
    let filter = format!("binary_id(kelson-tests::{binary}) - ({WITH_SHIM})");
    tests(budget, &budget.build(shipped)?, &filter)
}

fn members(budget: &Budget) -> Result<(), String> {
    ageing(budget, &budget.build(shipped)?)?;
    real(budget, "members")
}

pub(super) fn ageing(budget: &Budget, server: &Path) -> Result<(), String> {
    run_command(nextest(budget, server, "test(/::ageing::/)")?.arg("--run-ignored=only"))
}

/// The run takes its seed from the clock, and prints it.
fn jepsen(server: &Path, line: &str) -> Command {
    let mut jepsen = Command::new(server.with_file_name("jepsen"));
    jepsen.args(line.split_whitespace());
    jepsen.arg("--bin").arg(server).arg("--store").arg(root().join("target/jepsen"));
    jepsen
}

/// Runs every test that jepsen/claims.md cites.
fn promises(budget: &Budget) -> Result<(), String> {
    let server = budget.build(|| build_fast(&["jepsen"]))?;
    let mut filters = Vec::new();
    let mut commands = Vec::new();
    for test in guarantees::cited_tests()? {
        match (test.split_once(' '), test.rsplit_once(':')) {
            (Some(("jepsen", line)), _) => commands.push(line.to_owned()),
            (Some(("script", _)), _) => filters.push("test(/^golden::/)".to_owned()),
            (_, Some((_, name))) => filters.push(format!("test(/(^|::){}$/)", name.trim())),
            _ => return Err(format!("a promise cites `{test}`, which no nightly step can run")),
        }
    }
    filters.dedup();
    run_command(&mut nextest(budget, &server, &filters.join("|"))?)?;
    commands.iter().try_for_each(|line| {
        let shorter = match line.split(' ').next() {
            Some("failover") => "--rounds=5",
            Some("replace") => "--rounds=2 --mib=32",
            Some("storm") => "--seconds=20",
            Some("migrate") => "--rounds=1",
            _ => "",
        };
        ci::until_covered(&mut jepsen(&server, &format!("{line} {}", budget.size(shorter, ""))))
    })
}

fn simulation(budget: &Budget) -> Result<(), String> {
    let simulator = budget.build(|| build_fast(&["kelson-sim"]))?.with_file_name("kelson-sim");
    let simulate = |line: &str| run_command(Command::new(&simulator).args(line.split(' ')));
    let members = budget.size(4, 5);
    for sync in [0, 700] {
        simulate(&format!("links --members={members} --sync={sync}"))?;
    }
    budget.batches(125, |batch| {
        [("turmoil", 4), ("walk", 16), ("mixed", 16)].into_iter().try_for_each(|(kind, seeds)| {
            simulate(&format!("{kind} --seeds={:?}", budget.seeds(batch, seeds)))
        })
    })
}

/// Twenty minutes of faults. The record of the step stands for them, so they stay out of the ledger.
fn soak(budget: &Budget) -> Result<(), String> {
    let server = budget.build(|| build_fast(&["jepsen"]))?;
    let mut soak = budget.build(|| faults::soak(&server))?;
    soak.args(budget.size(["--hours=0.334", "--episode=90"], ["--hours=1", "--episode=300"]));
    soak.arg("--ledger=target/nightly-soak.jsonl").arg(format!("--seed={}", budget.seed()));
    run_command(soak.arg("--bin").arg(server))
}

/// Checks that the harness detects planted errors, and runs it with TLS. CI runs it without.
fn harness(budget: &Budget) -> Result<(), String> {
    let server = budget.build(|| build_fast(&["jepsen"]))?;
    run_command(Command::new(server.with_file_name("jepsen")).arg("selftest"))?;
    ci::until_covered(&mut jepsen(&server, "run --smoke --tls"))
}

fn doctor(budget: &Budget) -> Result<(), String> {
    let server = budget.build(|| build_fast(&["jepsen"]))?;
    let cases = capture(&mut jepsen(&server, "doctor --list"))?;
    budget.rotate(cases.lines(), |case| run_command(jepsen(&server, "doctor").arg(case)))
}

fn clients(budget: &Budget) -> Result<(), String> {
    budget.build(peers::ensure)?;
    budget.build(|| interop::prepare(Extent::All));
    interop::differential(&budget.build(shipped)?, budget.seed(), budget.size(20, 200))?;
    interop::test(&budget.build(shipped)?, "", Extent::All)
}

fn apiserver(budget: &Budget, pattern: &str) -> Result<(), String> {
    let server = budget.build(shipped)?;
    budget.build(|| kube::test(&server, "^$"))?;
    kube::test(&server, pattern)
}

fn status_page(budget: &Budget) -> Result<(), String> {
    let server = budget.build(|| build_fast(&[]))?;
    budget.build(|| kube::test(&server, "^$"))?;
    kube::test(&server, "TestStatusPage")
}

fn migrations(budget: &Budget) -> Result<(), String> {
    let server = budget.build(shipped)?;
    budget.build(binaries::build_all)?;
    budget.rotate(budget.build(versions::usual)?, |version| {
        budget.build(|| versions::binary(version))?;
        versions::migrations(&server, std::slice::from_ref(version))
    })
}

fn upgrade(budget: &Budget) -> Result<(), String> {
    budget.rotate(operator::RELEASED, |commit| {
        let old = budget.build(|| operator::build_old(commit))?;
        run_command(budget.build(operator::command)?.arg("upgrade").arg(old))
    })
}

fn operations(budget: &Budget) -> Result<(), String> {
    budget.rotate(["--members=3", "--members=5"], |members| {
        let minutes = budget.size("--minutes=3", "--minutes=45");
        let seed = format!("--seed={}", budget.seed());
        run_command(budget.build(operator::command)?.args(["randomized", minutes, members, &seed]))
    })
}

fn mutants(budget: &Budget) -> Result<(), String> {
    budget.build(mutants::build)?;
    let server = budget.build(binaries::build_all)?;
    let names = guarantees::mutants(&dist::read(&root().join(guarantees::MUTANTS))?);
    let names = Vec::from_iter(names.keys().map(|name| format!("--only={name}")));
    // One command runs a test only once without a mutant, however many mutants it has to catch.
    let groups = names.chunks(if budget.is_due() { names.len() } else { 1 });
    budget.rotate(groups.map(Some).chain([None]), |group| match group {
        Some(group) => {
            run_command(Command::new(server.with_file_name("jepsen")).arg("mutants").args(*group))
        }
        None => run_command(
            nextest(budget, &server, "test(mutants_are_found)")?.arg("--run-ignored=only"),
        ),
    })
}

/// Tests the failpoints that etcd's robustness suite uses, and checks that the packages have none.
fn failpoints(budget: &Budget) -> Result<(), String> {
    let shipped = budget.build(shipped)?;
    let bytes = fs::read(&shipped).map_err(|error| format!("{}: {error}", shipped.display()))?;
    let name = b"GOFAIL_HTTP";
    if bytes.windows(name.len()).any(|window| window == name) {
        return Err(format!("{} was built with failpoints", shipped.display()));
    }
    let tests = ["--features=kelson/failpoints,kelson-storage/failpoints", "--test=failpoints"];
    budget.build(|| binaries::build(&tests))?;
    run_command(nextest::command("nightly", &shipped)?.args(tests))
}

/// Under `cargo test`, criterion runs each benchmark once.
fn benches(budget: &Budget) -> Result<(), String> {
    let words = ["test", "--locked", "--profile=fast", "--package=kelson-benches", "--benches"];
    budget.build(|| run_command(cargo().args(words).arg("--no-run")))?;
    run_command(cargo().args(words))
}
