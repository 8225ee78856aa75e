//! `jepsen mutants`: proves that the tests can fail. `cargo xtask mutants` builds a binary with
//! mutants that each break one promise; they are the patches in jepsen/mutants. For each mutant
//! this command runs the test that must notice it: first without the mutant, where the test must
//! pass, then with it, where it must fail. A mutant that is not noticed reveals a gap in the
//! tests. The command builds the tests but not the binary.

mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::sys;
use table::{MUTANTS, Pairing, Test};

/// The environment variable that selects the mutant.
const VARIABLE: &str = "KELSON_SABOTAGE";
/// A test that takes longer counts as not having noticed the mutant. On a busy machine, some take
/// over four minutes.
const LIMIT: Duration = Duration::from_secs(900);
/// Interval at which the command checks whether a test has ended.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// Fewer rounds for tests that repeat themselves.
const SHORTER: [(&str, &str); 2] = [("KELSON_CRASH_ROUNDS", "6"), ("KELSON_POWER_ROUNDS", "4")];

/// The result of one test run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Passed,
    Failed,
    /// The test could not run, tested nothing or took too long.
    Useless,
}

/// A row of the result table.
struct Row {
    mutant: &'static str,
    claim: String,
    test: String,
    verdict: &'static str,
    seconds: f64,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The binary with the mutants
    #[arg(long, value_name = "PATH", default_value_os_t = root().join("target/sabotage/kelson"))]
    bin: PathBuf,
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir().join("kelson-mutants"))]
    store: PathBuf,
    /// Only this mutant; may be repeated
    #[arg(long, value_name = "MUTANT")]
    only: Vec<String>,
}

pub(crate) fn run(Args { bin, store, only }: Args) -> Result<bool, String> {
    let root = root();
    if !rustix::process::geteuid().is_root() {
        return Err(
            "mutants needs root: some tests make networks, or cut the power of a disk".into()
        );
    }
    let claims = claims(&bin)?;
    let chosen = chosen(&only)?;
    std::fs::create_dir_all(&store).map_err(|error| format!("{}: {error}", store.display()))?;
    let runner = Runner { executables: executables(&root)?, bin, store };
    let rows = runner.all(&chosen, &claims);
    let table = report(&rows);
    println!("\n{table}");
    let path = runner.store.join("mutants.md");
    std::fs::write(&path, table).map_err(|error| format!("{}: {error}", path.display()))?;
    println!("table in {}; what the tests said lies beside it", path.display());
    Ok(rows.iter().all(|row| row.verdict == "caught"))
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("jepsen/ lies in the root").to_owned()
}

/// Asks the binary for its mutants and the promise that each one breaks. The table must contain
/// exactly these mutants.
fn claims(bin: &Path) -> Result<BTreeMap<String, String>, String> {
    let hint = "build it with `cargo xtask mutants`";
    let asked = Command::new(bin).arg("--version").env(VARIABLE, "?").output();
    let output = asked.map_err(|error| format!("{}: {error}; {hint}", bin.display()))?;
    if output.status.success() {
        return Err(format!("{} has no mutants; {hint}", bin.display()));
    }
    let list = String::from_utf8_lossy(&output.stderr);
    let words = list.lines().skip(1).map(str::split_whitespace);
    let pair = |mut words: std::str::SplitWhitespace<'_>| {
        Some((words.next()?.to_owned(), words.next()?.to_owned()))
    };
    let claims: BTreeMap<String, String> = words.filter_map(pair).collect();
    let known: BTreeSet<&str> = MUTANTS.iter().map(|mutant| mutant.mutant).collect();
    let has: BTreeSet<&str> = claims.keys().map(String::as_str).collect();
    if known != has || known.len() != MUTANTS.len() {
        let differ: Vec<&&str> = known.symmetric_difference(&has).collect();
        return Err(format!("the table of mutants and {} differ: {differ:?}", bin.display()));
    }
    Ok(claims)
}

fn chosen(only: &[String]) -> Result<Vec<Pairing>, String> {
    let known = |name: &&String| MUTANTS.iter().any(|mutant| mutant.mutant == **name);
    if let Some(stray) = only.iter().find(|name| !known(name)) {
        return Err(format!("--only {stray}: there is no such mutant"));
    }
    let wanted = |mutant: &&Pairing| only.is_empty() || only.iter().any(|n| n == mutant.mutant);
    Ok(MUTANTS.iter().filter(wanted).copied().collect())
}

/// The copy of the source that has the mutants, and the build directory of `cargo xtask mutants`.
fn copy() -> (PathBuf, PathBuf) {
    let dir = root().join("target/sabotage");
    (dir.join("source"), dir.join("build"))
}

/// Builds the integration tests, and those of the crates that have the mutants. Returns
/// their executables by name.
fn executables(root: &Path) -> Result<BTreeMap<String, PathBuf>, String> {
    let mut found =
        built(Command::new("cargo").current_dir(root), &["--test=members", "--test=etcd"], "")?;
    let (source, target) = copy();
    let mut cargo = Command::new("cargo");
    cargo.current_dir(source).env("CARGO_TARGET_DIR", target);
    found.extend(built(&mut cargo, &["--lib", "--test=storage", "--test=model"], "copy/")?);
    Ok(found)
}

/// Builds the selected tests. `prefix` is added to their names.
fn built(
    cargo: &mut Command,
    selection: &[&str],
    prefix: &str,
) -> Result<BTreeMap<String, PathBuf>, String> {
    cargo.args(["test", "--no-run", "--message-format", "json"]).args(selection);
    cargo.arg("--workspace");
    let built = cargo.stderr(Stdio::inherit()).output();
    let built = built.map_err(|error| format!("{cargo:?}: {error}"))?;
    if !built.status.success() {
        return Err(format!("the tests cannot be built: {}", built.status));
    }
    let mut found = BTreeMap::new();
    for line in String::from_utf8_lossy(&built.stdout).lines() {
        let Ok(message) = serde_json::from_str::<serde_json::Value>(line) else { continue };
        let target = &message["target"];
        let binary = &message["executable"];
        if let (Some(name), Some(path)) = (target["name"].as_str(), binary.as_str()) {
            // The golden scripts run through the `golden` binary, which accepts names of scripts;
            // the test of the same name always runs all of them.
            let kind = target["kind"][0].as_str().unwrap_or_default();
            let is_own_test = kind != "test" && message["profile"]["test"] == true;
            let kind = if is_own_test { "own" } else { kind };
            found.insert(format!("{prefix}{kind}/{name}"), PathBuf::from(path));
        }
    }
    Ok(found)
}

struct Runner {
    executables: BTreeMap<String, PathBuf>,
    bin: PathBuf,
    store: PathBuf,
}

impl Runner {
    fn all(&self, chosen: &[Pairing], claims: &BTreeMap<String, String>) -> Vec<Row> {
        let mut sound: BTreeMap<Test, End> = BTreeMap::new();
        let mut rows = Vec::new();
        for Pairing { mutant, test } in chosen {
            let whole = *sound.entry(*test).or_insert_with(|| {
                let (end, seconds) = self.one(test, "");
                println!("{:26} {end:?} after {seconds:.1} s: {}", "(nothing broken)", name(test));
                end
            });
            let (verdict, seconds) = match whole {
                End::Passed => {
                    let (end, seconds) = self.one(test, mutant);
                    (verdict(end), seconds)
                }
                End::Failed => ("NOT TRIED: the test fails on what is whole", 0.0),
                End::Useless => ("NOT TRIED: the test cannot be run", 0.0),
            };
            println!("{mutant:26} {verdict} after {seconds:.1} s: {}", name(test));
            let claim = claims[*mutant].clone();
            rows.push(Row { mutant, claim, test: name(test), verdict, seconds });
        }
        rows
    }

    /// Runs a test with a mutant, or on the intact binary if `mutant` is empty. The output goes
    /// to a file.
    fn one(&self, test: &Test, mutant: &str) -> (End, f64) {
        let begun = Instant::now();
        let end = self.start(test, mutant).and_then(|child| wait(child, begun + LIMIT));
        let end = end.unwrap_or_else(|error| {
            println!("{}: {error}", name(test));
            End::Useless
        });
        (end, begun.elapsed().as_secs_f64())
    }

    /// The file that receives the output of a test.
    fn output(&self, test: &Test, mutant: &str) -> PathBuf {
        let label = if mutant.is_empty() { "whole" } else { mutant };
        let file: String =
            name(test).chars().map(|c| if c.is_alphanumeric() { c } else { '-' }).collect();
        self.store.join(format!("{label}.{file}.txt"))
    }

    fn start(&self, test: &Test, mutant: &str) -> io::Result<Child> {
        let mut command = self.command(test)?;
        let out = File::create(self.output(test, mutant))?;
        command.envs(SHORTER).env("KELSON_BIN", &self.bin).env(VARIABLE, mutant);
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        sys::tie(&mut command);
        command.process_group(0);
        command.spawn()
    }

    fn command(&self, test: &Test) -> io::Result<Command> {
        let binary = |name: String| {
            let found = self.executables.get(&name);
            found.ok_or_else(|| io::Error::other(format!("cargo built no {name}")))
        };
        Ok(match test {
            Test::Script(script) => {
                let mut command = Command::new(binary("bin/golden".into())?);
                command.arg(&self.bin).arg(script);
                command
            }
            Test::Cargo(file, name) => {
                single_test(binary("test/members".into())?, &format!("{file}::{name}"))?
            }
            Test::Etcd(name) => single_test(binary("test/etcd".into())?, name)?,
            Test::Storage(file, name) => {
                let (file, name) = match *file {
                    "" => ("copy/own/kelson_storage", (*name).to_owned()),
                    file => ("copy/test/storage", format!("{file}::{name}")),
                };
                let mut command = single_test(binary(file.into())?, &name)?;
                // The directory in which cargo runs these tests.
                command.current_dir(copy().0.join("crates/storage"));
                command
            }
            Test::Server(name) => single_test(binary("copy/own/kelson_server".into())?, name)?,
            Test::Model(seeds) => {
                let mut command = Command::new(binary("copy/test/model".into())?);
                command.env("KELSON_BACKUP_SEEDS", seeds);
                command
            }
            Test::Jepsen(words) => {
                let mut command = Command::new(std::env::current_exe()?);
                command.args(*words).arg("--bin").arg(&self.bin);
                command.arg("--store").arg(self.store.join("runs"));
                command
            }
            Test::Sim(words) => {
                let mut command = Command::new(self.bin.with_file_name("kelson-sim"));
                command.args(*words).arg("--keep").arg(self.store.join("sim"));
                command
            }
        })
    }
}

/// The command that runs one test. `name` lacks the modules of tiers, so a test can change its tier.
fn single_test(binary: &Path, name: &str) -> io::Result<Command> {
    let listed = Command::new(binary).args(["--list", "--format=terse"]).output()?.stdout;
    let listed = String::from_utf8_lossy(&listed);
    let is_wanted = |path: &&str| {
        path.split("::").filter(|part| !["slow", "nightly"].contains(part)).eq(name.split("::"))
    };
    let path = listed.lines().filter_map(|line| line.strip_suffix(": test")).find(is_wanted);
    let mut command = Command::new(binary);
    command.args(["--exact", path.ok_or_else(|| io::Error::other("there is no such test"))?]);
    Ok(command)
}

fn name(test: &Test) -> String {
    match test {
        Test::Script(script) => format!("golden {script}"),
        Test::Cargo(file, name) => format!("{file} {name}"),
        Test::Etcd(name) => format!("etcd {name}"),
        Test::Storage(file, name) => format!("storage {file} {name}"),
        Test::Server(name) => format!("server {name}"),
        Test::Model(seeds) => format!("backup model {seeds}"),
        Test::Jepsen(words) => format!("jepsen {}", words.join(" ")),
        Test::Sim(words) => format!("kelson-sim {}", words.join(" ")),
    }
}

/// Waits until a test ends or its time is up.
fn wait(mut child: Child, until: Instant) -> io::Result<End> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(match status.code() {
                Some(0) => End::Passed,
                // 2: the test could not test anything. `None`: a signal ended it.
                Some(2) | None => End::Useless,
                Some(_) => End::Failed,
            });
        }
        if Instant::now() >= until {
            // Also kills the members that the test started, because they are in its process group.
            kill_process_group(Pid::from_child(&child), Signal::KILL)?;
            child.wait()?;
            return Ok(End::Useless);
        }
        std::thread::sleep(POLL_EVERY);
    }
}

fn verdict(end: End) -> &'static str {
    match end {
        End::Failed => "caught",
        End::Passed => "SURVIVED",
        End::Useless => "GIVEN UP",
    }
}

fn report(rows: &[Row]) -> String {
    let mut out = String::from("| mutant | claim | test | verdict | seconds |\n");
    out += "|---|---|---|---|---|\n";
    for Row { mutant, claim, test, verdict, seconds } in rows {
        out += &format!("| {mutant} | {claim} | {test} | {verdict} | {seconds:.1} |\n");
    }
    let caught = rows.iter().filter(|row| row.verdict == "caught").count();
    out + &format!("\n{caught} of {} caught\n", rows.len())
}
