//! `jepsen mutants`: proves that the tests can fail. `cargo xtask mutants` builds a binary with
//! mutants that each break one promise; they are the patches in jepsen/mutants. For each mutant
//! this command runs the test that must notice it: first without the mutant, where the test must
//! pass, then with it, where it must fail. A mutant that is not noticed reveals a gap in the
//! tests. The command builds the tests but not the binary.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cargo_metadata::Message;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::sys;

/// The mutants, each with the test that must notice it.
const TABLE: &str = include_str!("../../mutants/README.md");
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
    let chosen = chosen(&only)?;
    chosen.iter().try_for_each(|(mutant, _)| demand(&bin, mutant))?;
    std::fs::create_dir_all(&store).map_err(|error| format!("{}: {error}", store.display()))?;
    let runner = Runner { executables: executables(&root)?, bin, store };
    let missed = runner.missed(&chosen);
    println!("\n{} of {} caught; missed: {missed:?}", chosen.len() - missed.len(), chosen.len());
    println!("what the tests said is in {}", runner.store.display());
    Ok(missed.is_empty())
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("jepsen/ lies in the root").to_owned()
}

/// Refuses a binary that was built without this mutant. Its test would fail because no member starts.
fn demand(bin: &Path, mutant: &str) -> Result<(), String> {
    let hint = "build it with `cargo xtask mutants`";
    let asked = Command::new(bin).arg("--version").env(VARIABLE, mutant).output();
    let output = asked.map_err(|error| format!("{}: {error}; {hint}", bin.display()))?;
    match String::from_utf8_lossy(&output.stderr).contains("BROKEN ON PURPOSE") {
        true => Ok(()),
        false => Err(format!("{} has no mutant {mutant}; {hint}", bin.display())),
    }
}

/// The named mutants with their tests, or all.
fn chosen(only: &[String]) -> Result<Vec<(&'static str, &'static str)>, String> {
    let rows = TABLE.lines().filter_map(|row| row.strip_prefix("| `")?.strip_suffix("` |"));
    let pair = |row: &'static str| row.split('`').next().zip(row.rsplit('`').next());
    let mut all = Vec::from_iter(rows.filter_map(pair));
    if let Some(stray) = only.iter().find(|name| all.iter().all(|(mutant, _)| mutant != name)) {
        return Err(format!("--only {stray}: there is no such mutant"));
    }
    all.retain(|(mutant, _)| only.is_empty() || only.iter().any(|name| name == mutant));
    Ok(all)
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
    for message in Message::parse_stream(&built.stdout[..]) {
        if let Ok(Message::CompilerArtifact(built)) = message
            && let Some(path) = built.executable
        {
            // The golden scripts run through the `golden` binary, which accepts names of scripts;
            // the test of the same name always runs all of them.
            let own_or_bin = if built.profile.test { "own" } else { "bin" };
            let kind = if built.target.is_test() { "test" } else { own_or_bin };
            found.insert(format!("{prefix}{kind}/{}", built.target.name), path.into());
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
    /// Prints the verdict on each mutant, and returns those that were not caught.
    fn missed<'a>(&self, chosen: &[(&'a str, &str)]) -> Vec<&'a str> {
        let mut sound = BTreeMap::new();
        let mut missed = Vec::new();
        for &(mutant, test) in chosen {
            let whole = *sound.entry(test).or_insert_with(|| self.one(test, ""));
            let begun = Instant::now();
            let verdict = match whole {
                End::Passed => match self.one(test, mutant) {
                    End::Failed => "caught",
                    End::Passed => "SURVIVED",
                    End::Useless => "GIVEN UP",
                },
                End::Failed => "NOT TRIED: the test fails on what is whole",
                End::Useless => "NOT TRIED: the test cannot be run",
            };
            println!("{mutant:26} {verdict} after {:.1?}: {test}", begun.elapsed());
            missed.extend((verdict != "caught").then_some(mutant));
        }
        missed
    }

    /// Runs a test with a mutant, or on the intact binary if `mutant` is empty. The output goes
    /// to a file.
    fn one(&self, test: &str, mutant: &str) -> End {
        let end = self.start(test, mutant).and_then(|child| wait(child, Instant::now() + LIMIT));
        end.inspect_err(|error| println!("{test}: {error}")).unwrap_or(End::Useless)
    }

    fn start(&self, test: &str, mutant: &str) -> io::Result<Child> {
        let mut command = self.command(test)?;
        let label = if mutant.is_empty() { "whole" } else { mutant };
        let file = test.replace(|letter: char| !letter.is_alphanumeric(), "-");
        let out = File::create(self.store.join(format!("{label}.{file}.txt")))?;
        command.envs(SHORTER).env("KELSON_BIN", &self.bin).env(VARIABLE, mutant);
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        sys::tie(&mut command);
        command.process_group(0);
        command.spawn()
    }

    fn command(&self, test: &str) -> io::Result<Command> {
        let (kind, words) = test.split_once(' ').unwrap_or((test, ""));
        let mut command;
        match kind {
            "script" => {
                command = Command::new(self.executable("bin/golden")?);
                command.arg(&self.bin).arg(words);
            }
            "model" => {
                command = Command::new(self.executable("copy/test/model")?);
                command.env("KELSON_BACKUP_SEEDS", words);
            }
            "jepsen" => {
                command = Command::new(std::env::current_exe()?);
                command.args(words.split(' ')).arg("--bin").arg(&self.bin);
                command.arg("--store").arg(self.store.join("runs"));
            }
            "kelson-sim" => {
                command = Command::new(self.bin.with_file_name(kind));
                command.args(words.split(' ')).arg("--keep").arg(self.store.join("sim"));
            }
            "kelson-storage:" => {
                command = self.single(&["copy/own/kelson_storage", "copy/test/storage"], words)?;
                // The directory in which cargo runs these tests.
                command.current_dir(copy().0.join("crates/storage"));
            }
            "kelson-server:" => command = self.single(&["copy/own/kelson_server"], words)?,
            "kelson-backup:" => command = self.single(&["copy/own/kelson_backup"], words)?,
            _ => command = self.single(&["test/members", "test/etcd"], test)?,
        }
        Ok(command)
    }

    fn executable(&self, name: &str) -> io::Result<&PathBuf> {
        self.executables.get(name).ok_or_else(|| io::Error::other(format!("cargo built no {name}")))
    }

    /// The command that runs the test `name` or `module::name`, whatever its tier is.
    fn single(&self, executables: &[&str], test: &str) -> io::Result<Command> {
        let (module, name) = test.split_once("::").unwrap_or(("", test));
        let is_wanted = |path: &&str| {
            path.ends_with(&format!("::{name}"))
                && (module.is_empty() || path.split("::").any(|part| part == module))
        };
        for executable in executables {
            let binary = self.executable(executable)?;
            let listed = Command::new(binary).args(["--list", "--format=terse"]).output()?.stdout;
            let listed = String::from_utf8_lossy(&listed);
            let mut paths = listed.lines().filter_map(|line| line.strip_suffix(": test"));
            if let Some(path) = paths.find(is_wanted) {
                let mut command = Command::new(binary);
                command.args(["--exact", path]);
                return Ok(command);
            }
        }
        Err(io::Error::other("there is no such test"))
    }
}

/// Waits until a test ends or its time is up.
fn wait(mut child: Child, until: Instant) -> io::Result<End> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(match status.code() {
                Some(0) => End::Passed,
                // 2: the test could not test anything. `None`: a signal ended it.
                Some(2 | 3) | None => End::Useless,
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
