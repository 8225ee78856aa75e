//! `cargo xtask night [STEP...]`: all tests that are too slow for CI, on the static program of the
//! packages. A step that has passed is not repeated until the product changes or all steps have passed.
//!
//! A static program loads no library, so the steps that preload the shim take the debug build.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use sha2::{Digest, Sha256};

use super::steps::{self, Step};
use super::{ci, fuzzers, nextest};
use crate::interop::{self, Extent};
use crate::programs::{self, cargo, root, run_command};
use crate::{dist, kube, operator, pasts, peers, sabotage};

/// The tests that preload the shim.
const WITH_SHIM: &str =
    "test(/^(clock|cluster_disk|moments)::|::updates_after_a_move_/) & package(kelson-tests)";

/// The long forms of tests that also have short ones.
const LONG: [(&str, &str); 5] = [
    ("CI", "1"),
    ("KELSON_BACKUP_SEEDS", "1..1001"),
    ("KELSON_DRILLS", "all"),
    ("KELSON_FUZZ_SECONDS", "60"),
    ("KELSON_MIXED_SECONDS", "300"),
];

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let shipped = dist::static_program;
    let real = |binary: &str| {
        let filter = format!("binary_id(kelson-tests::{binary}) - ({WITH_SHIM})");
        tests(&shipped()?, &filter)
    };
    let all: [Step; 19] = [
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
            let tired =
                |members| operator::tired(&words(&["--minutes", "45", "--members", members]));
            ["3", "5"].into_iter().try_for_each(tired)
        }),
        ("simulation", &simulation),
        ("variants", &variants),
        ("fuzzers", &fuzzers::run),
        ("failpoints", &|| failpoints(&shipped()?)),
    ];
    let mut chosen = steps::chosen(&all, args)?;
    let record = record_path()?;
    if args.is_empty() {
        let passed = fs::read_to_string(&record).unwrap_or_default();
        chosen.retain(|(name, _)| passed.lines().all(|line| line != *name));
        passed.lines().for_each(|name| println!("{name} has passed before on this product"));
    }
    steps::run(&chosen, |name, has_passed| {
        let file = fs::OpenOptions::new().create(true).append(true).open(&record);
        if has_passed && let Err(error) = file.and_then(|mut file| writeln!(file, "{name}")) {
            println!("{}: {error}; the next run repeats {name}", record.display());
        }
        true
    })?;
    if args.is_empty() {
        fs::remove_file(&record).map_err(|error| format!("{}: {error}", record.display()))?;
    }
    Ok(())
}

/// The file that lists the steps that have passed on this product, with its changes that are not committed.
fn record_path() -> Result<PathBuf, String> {
    let mut source = Sha256::new_with_prefix(dist::product_commit()?);
    for words in [["status", "--short"], ["diff", "HEAD"]] {
        source.update(dist::git_on_product(&words)?);
    }
    let dir = root().join("target/night");
    fs::create_dir_all(&dir).map_err(|error| format!("make {}: {error}", dir.display()))?;
    Ok(dir.join(kelson_testkit::hex(&source.finalize()[..8])))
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
