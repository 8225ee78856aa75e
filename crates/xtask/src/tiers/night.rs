//! `cargo xtask night [STEP...]`: all tests that are too slow for CI, on the static program of the
//! packages. A step that has passed is not repeated until the product changes or all steps have passed.
//!
//! A static program loads no library, so the steps that preload the shim take the debug build.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::record::{self, Record};
use super::steps::{self, Step};
use super::{ci, fuzzers, nextest};
use crate::dist::{self, static_program as shipped};
use crate::interop::{self, Extent};
use crate::programs::{self, cargo, root, run_command};
use crate::{kube, operator, pasts, peers, sabotage};

/// The tests that preload the shim.
const WITH_SHIM: &str =
    "test(/^(clock|cluster_disk|moments)::|::updates_after_a_move_/) & package(kelson-tests)";

/// The long forms of tests that also have short ones.
const LONG: [(&str, &str); 4] = [
    ("KELSON_BACKUP_SEEDS", "1..1001"),
    ("KELSON_DRILLS", "all"),
    ("KELSON_FUZZ_SECONDS", "60"),
    ("KELSON_MIXED_SECONDS", "300"),
];

const STEPS: [Step; 19] = [
    ("packages", &|| dist::run(dist::Request::default())),
    ("crates", &|| tests(&programs::build_all()?, "not (package(kelson-tests) & kind(test))")),
    ("members", &|| real("members")),
    ("shim", &|| tests(&programs::build_all()?, WITH_SHIM)),
    ("etcd", &|| real("etcd")),
    ("faults", &faults),
    ("doctor", &doctor),
    ("clients", &|| interop::test(&shipped()?, "", Extent::All)),
    ("kube", &|| kube::test(&shipped()?, kube::EVERYDAY, kube::CURRENT)),
    ("kube-next", &|| kube::test(&shipped()?, kube::EVERYDAY, kube::NEXT)),
    ("kube-swap", &|| kube::test(&shipped()?, "TestSwapUnderAPIServer", kube::CURRENT)),
    ("status-page", &|| kube::test(&programs::build_all()?, "TestStatusPage", kube::CURRENT)),
    ("pasts", &|| pasts::run(&shipped()?, &[])),
    ("upgrade", &|| operator::upgrade(None)),
    ("operator", &|| {
        let tired = |members| operator::tired(&words(&["--minutes", "45", "--members", members]));
        ["3", "5"].into_iter().try_for_each(tired)
    }),
    ("simulation", &simulation),
    ("variants", &variants),
    ("fuzzers", &fuzzers::run),
    ("failpoints", &|| failpoints(&shipped()?)),
];

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let (record, mut chosen) = (record(), steps::chosen(&STEPS, args)?);
    if args.is_empty()
        && let Ok(product) = tested_product()
    {
        let lacking = record.lacking(&names(), &product)?;
        println!("{product} lacks {} of the {} steps", lacking.len(), STEPS.len());
        chosen.retain(|(name, _)| lacking.is_empty() || lacking.contains(name));
    }
    let record = &record;
    let runs = Vec::from_iter(chosen.iter().map(|step| move || record.run(*step, tested_product)));
    let recorded = chosen.iter().zip(&runs).map(|((name, _), run)| -> Step { (name, run) });
    steps::run(&Vec::from_iter(recorded), |_, _| true)
}

/// Refuses a release whose product has not passed each step.
pub(crate) fn demand_passed() -> Result<(), String> {
    let product = dist::product_commit()?;
    match record().lacking(&names(), &product)?.join(", ") {
        steps if steps.is_empty() => Ok(()),
        steps => Err(format!("{product} has not passed {steps}: run `cargo xtask night`")),
    }
}

fn record() -> Record {
    Record(root().join(record::FILE))
}

fn names() -> [&'static str; STEPS.len()] {
    STEPS.map(|(name, _)| name)
}

/// The commit of the product, if a step that runs now tests it in full.
fn tested_product() -> Result<String, String> {
    let mut names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let changes_tests = |name: &String| {
        name.starts_with("KELSON_") && name != "KELSON_SCREENSHOTS" || name == "WATCH_SEED"
    };
    if let Some(name) = names.find(changes_tests) {
        return Err(format!("{name} can change what is tested"));
    }
    dist::demand_commit().and_then(|()| dist::product_commit())
}

fn real(binary: &str) -> Result<(), String> {
    tests(&shipped()?, &format!("binary_id(kelson-tests::{binary}) - ({WITH_SHIM})"))
}

fn words(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn tests(server: &Path, filter: &str) -> Result<(), String> {
    peers::ensure_with_packages()?;
    run_command(nextest::command("night", server)?.args(["--filterset", filter]).envs(LONG))
}

/// Checks that the harness detects planted errors, and runs it with TLS. CI runs it without.
fn faults() -> Result<(), String> {
    let server = programs::build_all()?;
    run_command(Command::new(server.with_file_name("jepsen")).arg("selftest"))?;
    ci::smoke_run(&server, &["--tls"])
}

/// Judges `kelson doctor` under each fault and workload. Some faults preload the shim.
fn doctor() -> Result<(), String> {
    let server = programs::build_all()?;
    let mut jepsen = Command::new(server.with_file_name("jepsen"));
    jepsen.args(["doctor", "--bin"]).arg(&server);
    run_command(jepsen.arg("--store").arg(root().join("target/jepsen")))
}

fn simulation() -> Result<(), String> {
    let runs = [
        "turmoil --seeds 1..501",
        "walk --seeds 1..2001",
        "mixed --seeds 1..2001",
        "links --members 5",
        "links --members 5 --sync 700",
    ];
    runs.into_iter().try_for_each(|words| {
        let run = ["run", "--release", "--package=kelson-sim", "--"];
        run_command(cargo().args(run).args(words.split(' ')))
    })
}

fn variants() -> Result<(), String> {
    sabotage::build()?;
    let server = programs::build_all()?;
    run_command(Command::new(server.with_file_name("jepsen")).arg("mutants"))?;
    let ignored = ["--run-ignored=only", "broken_variants_are_found"];
    run_command(nextest::command("night", &server)?.args(ignored))
}

/// Tests the failpoints that etcd's robustness suite uses, and checks that the packages have none.
fn failpoints(shipped: &Path) -> Result<(), String> {
    let bytes = fs::read(shipped).map_err(|error| format!("{}: {error}", shipped.display()))?;
    let name = b"GOFAIL_HTTP";
    if bytes.windows(name.len()).any(|window| window == name) {
        return Err(format!("{} was built with failpoints", shipped.display()));
    }
    let features = "--features=kelson/failpoints,kelson-storage/failpoints";
    run_command(nextest::command("night", shipped)?.args([features, "--test=failpoints"]))
}
