//! The commands of each nightly step. The static binary of the packages cannot preload a library,
//! so the steps that preload the shim use a binary built with the profile `fast`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::scope::Scope;
use super::{ci, fuzzers, nextest};
use crate::binaries::{self, build_fast, cargo, root, run_command};
use crate::dist::{self, static_binary as shipped};
use crate::interop::{self, Extent};
use crate::peers::{self, capture};
use crate::{faults, guarantees, kube, mutants, versions};

/// A name, and the test.
type NightlyStep = (&'static str, fn(&Scope) -> Result<(), String>);

pub(super) const STEPS: [NightlyStep; 25] = [
    ("packages", |_| dist::run(Default::default())),
    ("promises", promises),
    ("crates", crates),
    ("members", members),
    ("shim", |scope| tests(scope, &build_fast(&[])?, WITH_SHIM)),
    ("etcd", |scope| real(scope, "etcd")),
    ("simulation", simulation),
    ("soak", soak),
    ("faults", |_| harness()),
    ("doctor", |_| doctor()),
    ("clients", clients),
    ("kube", |_| kube::test(&shipped()?, kube::EVERYDAY)),
    ("kube-integration", |_| kube::integration(&shipped()?)),
    ("kube-migration", |_| kube::test(&shipped()?, "TestSwapUnderAPIServer")),
    ("kube-failover", |_| kube::test(&shipped()?, "TestFailover")),
    ("kube-undelete", |_| {
        peers::ensure_with_packages()?;
        kube::with_controllers(&shipped()?, "TestUndelete|TestFloods")
    }),
    ("status-page", |_| kube::test(&build_fast(&[])?, "TestStatusPage")),
    ("kubeadm", |_| kubeadm()),
    ("migrations", |_| versions::migrations(&shipped()?, &[])),
    ("upgrade", |_| faults::upgrade(None)),
    ("operator", operations),
    ("mutants", mutants),
    ("fuzzers", fuzzers::run),
    ("failpoints", |_| failpoints()),
    ("benches", |_| benches()),
];

/// How long the step `simulation` begins new batches of seeds, unless the run is full.
const SIMULATION_TIME: Duration = Duration::from_secs(240);

const WITH_SHIM: &str = "package(kelson-tests) \
    & test(/^nightly::(clock|cluster_disk|random_restores|transitions)::|::updates_after_a_move_|::with_users_a_learner_is_promoted/)";

/// Builds the tests, and returns the command for those of the filter.
fn nextest(scope: &Scope, server: &Path, filter: &str) -> Result<Command, String> {
    peers::ensure_with_packages()?;
    binaries::build_all()?;
    let mut command = nextest::command("nightly", server)?;
    command.args(["--filterset", filter]);
    command.env("KELSON_BACKUP_SEEDS", format!("{:?}", scope.seeds(0, scope.size(40, 1000))));
    command.env("KELSON_MIXED_SEED", scope.seed().to_string());
    command.env("KELSON_MIXED_SECONDS", scope.size("15", "300"));
    command.env("KELSON_FUZZ_SECONDS", scope.size("10", "60")).env("KELSON_DRILLS", "all");
    Ok(command)
}

fn tests(scope: &Scope, server: &Path, filter: &str) -> Result<(), String> {
    run_command(&mut nextest(scope, server, filter)?)
}

fn crates(scope: &Scope) -> Result<(), String> {
    tests(scope, &binaries::build_all()?, "not (package(kelson-tests) & kind(test))")
}

fn real(scope: &Scope, binary: &str) -> Result<(), String> {
    let filter = format!("binary_id(kelson-tests::{binary}) - ({WITH_SHIM})");
    tests(scope, &shipped()?, &filter)
}

fn members(scope: &Scope) -> Result<(), String> {
    ageing(scope, &shipped()?)?;
    faults::build_last_release()?;
    real(scope, "members")
}

pub(super) fn ageing(scope: &Scope, server: &Path) -> Result<(), String> {
    run_command(nextest(scope, server, "test(/::ageing::/)")?.arg("--run-ignored=only"))
}

/// The run takes its seed from the clock, and prints it.
fn jepsen(server: &Path, line: &str) -> Command {
    let mut jepsen = Command::new(server.with_file_name("jepsen"));
    jepsen.args(line.split_whitespace());
    jepsen.arg("--bin").arg(server).arg("--store").arg(root().join("target/jepsen"));
    jepsen
}

/// Runs every test that jepsen/claims.md cites.
fn promises(scope: &Scope) -> Result<(), String> {
    let server = build_fast(&["jepsen"])?;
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
    run_command(&mut nextest(scope, &server, &filters.join("|"))?)?;
    commands.iter().try_for_each(|line| {
        let shorter = match line.split(' ').next() {
            Some("storm") => "--seconds=20",
            Some("migrate") => "--rounds=1",
            _ => "",
        };
        ci::until_covered(&mut jepsen(&server, &format!("{line} {}", scope.size(shorter, ""))))
    })
}

fn simulation(scope: &Scope) -> Result<(), String> {
    let simulator = build_fast(&["kelson-sim"])?.with_file_name("kelson-sim");
    let simulate = |line: &str| run_command(Command::new(&simulator).args(line.split(' ')));
    let members = scope.size(4, 5);
    for sync in [0, 700] {
        simulate(&format!("links --members={members} --sync={sync}"))?;
    }
    let begun = Instant::now();
    let goes_on = |_: &u64| scope.is_full || begun.elapsed() < SIMULATION_TIME;
    (0..125).take_while(goes_on).try_for_each(|batch| {
        [("turmoil", 4), ("walk", 16), ("mixed", 16)].into_iter().try_for_each(|(kind, seeds)| {
            simulate(&format!("{kind} --seeds={:?}", scope.seeds(batch, seeds)))
        })
    })
}

/// Twenty minutes of faults.
fn soak(scope: &Scope) -> Result<(), String> {
    let server = build_fast(&["jepsen"])?;
    let mut soak = faults::soak(&server)?;
    soak.args(scope.size(["--hours=0.334", "--episode=90"], ["--hours=1", "--episode=300"]));
    soak.arg(format!("--seed={}", scope.seed()));
    run_command(soak.arg("--bin").arg(server))
}

/// Checks that the harness detects planted errors, and runs it with TLS. CI runs it without.
fn harness() -> Result<(), String> {
    let server = build_fast(&["jepsen"])?;
    run_command(Command::new(server.with_file_name("jepsen")).arg("selftest"))?;
    ci::until_covered(&mut jepsen(&server, "run --smoke --tls"))
}

fn doctor() -> Result<(), String> {
    let server = build_fast(&["jepsen"])?;
    let cases = capture(&mut jepsen(&server, "doctor --list"))?;
    cases.lines().try_for_each(|case| run_command(jepsen(&server, "doctor").arg(case)))
}

fn clients(scope: &Scope) -> Result<(), String> {
    peers::ensure()?;
    interop::prepare(Extent::All);
    interop::differential(&shipped()?, scope.seed(), scope.size(20, 200))?;
    interop::test(&shipped()?, "", Extent::All)
}

fn operations(scope: &Scope) -> Result<(), String> {
    ["--members=3", "--members=5"].into_iter().try_for_each(|members| {
        let minutes = scope.size("--minutes=3", "--minutes=45");
        let seed = format!("--seed={}", scope.seed());
        faults::operator(&[minutes, members, &seed].map(str::to_owned))
    })
}

fn mutants(scope: &Scope) -> Result<(), String> {
    // Some mutants are detected by tests that run etcd.
    peers::ensure()?;
    mutants::build()?;
    let server = binaries::build_all()?;
    run_command(Command::new(server.with_file_name("jepsen")).arg("mutants"))?;
    run_command(nextest(scope, &server, "test(mutants_are_found)")?.arg("--run-ignored=only"))
}

/// Tests the failpoints that etcd's robustness suite uses, and checks that the packages have none.
fn failpoints() -> Result<(), String> {
    let shipped = shipped()?;
    let bytes = fs::read(&shipped).map_err(|error| format!("{}: {error}", shipped.display()))?;
    let name = b"GOFAIL_HTTP";
    if bytes.windows(name.len()).any(|window| window == name) {
        return Err(format!("{} was built with failpoints", shipped.display()));
    }
    let tests = ["--features=kelson/failpoints,kelson-storage/failpoints", "--test=failpoints"];
    binaries::build(&tests)?;
    run_command(nextest::command("nightly", &shipped)?.args(tests))
}

/// Under `cargo test`, criterion runs each benchmark once.
fn benches() -> Result<(), String> {
    let words = ["test", "--locked", "--profile=fast", "--package=kelson-benches", "--benches"];
    run_command(cargo().args(words))
}

/// Runs the commands of docs/KUBEADM.md.
fn kubeadm() -> Result<(), String> {
    peers::ensure_with_packages()?;
    let bin = peers::ensure()?;
    let mut guide = Command::new(root().join("tests/kubeadm/run.py"));
    guide.env("KELSON_BIN", shipped()?).env("KUBE_BIN", peers::ensure_server_package()?);
    run_command(guide.env("ETCD_BIN", bin.join("etcd-3.6")).env("WEED_BIN", bin.join("weed")))
}
