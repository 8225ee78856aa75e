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
    if std::env::var_os("KELSON_BIN").is_some() {
        return Err("the night tests the product of this checkout: unset KELSON_BIN".to_owned());
    }
    let (mut record, product) = (read_record()?, dist::product_commit()?);
    let mut chosen = steps::chosen(&STEPS, args)?;
    if args.is_empty() {
        if lacking(&record, &product).is_empty() {
            STEPS.iter().try_for_each(|(name, _)| record.set(name, None))?;
        }
        chosen.retain(|(name, _)| !record.has_passed(name, &product));
        println!("{} lacks {} of {} steps for {product}", record::FILE, chosen.len(), STEPS.len());
    }
    let mut unwritten = Ok(());
    steps::run(&chosen, |name, has_passed| {
        // The checkout and the record may change in the hours of a run.
        let tested = dist::demand_commit(&[&format!(":!{}", record::FILE)])
            .and_then(|()| dist::product_commit());
        match tested {
            Ok(now) if now == product => {
                let tested = has_passed.then_some(&product[..]);
                unwritten = read_record().and_then(|mut record| record.set(name, tested));
            }
            Ok(now) => println!("{name} is not recorded: the product has become {now}"),
            Err(reason) => println!("{name} is not recorded: {reason}"),
        }
        unwritten.is_ok()
    })
    .and(unwritten)
}

/// Refuses a release whose product has not passed each step.
pub(crate) fn demand_passed() -> Result<(), String> {
    let (record, product) = (read_record()?, dist::product_commit()?);
    match lacking(&record, &product).join(", ") {
        steps if steps.is_empty() => Ok(()),
        steps => Err(format!("{product} has not passed {steps}: run `cargo xtask night`")),
    }
}

fn read_record() -> Result<Record, String> {
    Record::read(root().join(record::FILE))
}

fn lacking(record: &Record, product: &str) -> Vec<&'static str> {
    STEPS.iter().map(|(name, _)| *name).filter(|name| !record.has_passed(name, product)).collect()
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
