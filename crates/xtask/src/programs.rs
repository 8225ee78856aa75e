//! Builds the test programs of all packages with one call of cargo, runs them, and counts their
//! results.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};

use serde_json::Value;

use crate::{cargo, root};

/// All packages but the benchmarks, which only clippy compiles. The selection is always the same:
/// another one would change the features of the dependencies, and cargo would build most of them
/// again.
pub(crate) const PACKAGES: [&str; 3] = ["--workspace", "--exclude", "kelson-benches"];

/// A program with tests, as cargo built it.
pub(crate) struct Program {
    /// Folder of its package, below the root of the checkout.
    pub(crate) folder: String,
    /// The name of the file in `tests/`, or of the library or binary that contains its unit tests.
    pub(crate) name: String,
    path: PathBuf,
}

/// The result of a build.
pub(crate) struct Build {
    pub(crate) programs: Vec<Program>,
    /// The server under test. It is a debug build, because the tests build most of it anyway.
    pub(crate) server: PathBuf,
}

/// Numbers of tests, and the names of those that failed.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) passed: usize,
    pub(crate) failed: Vec<String>,
}

impl Tally {
    /// Counts something that is not a test program as one test, and shows its error.
    pub(crate) fn count(&mut self, name: &str, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => self.passed += 1,
            Err(error) => {
                println!("{name}: {error}");
                self.failed.push(name.to_owned());
            }
        }
    }
}

/// Builds the server and its test programs: all of them, or the targets that `args` select.
pub(crate) fn build(args: &[&str]) -> Result<Build, String> {
    let mut command = cargo();
    command.args(["build", "--message-format=json-render-diagnostics"]);
    let targets: &[&str] = if args.is_empty() { &["--lib", "--bins", "--tests"] } else { args };
    command.args(PACKAGES).args(targets).stdout(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("start cargo: {error}"))?;
    let (mut programs, mut server) = (Vec::new(), None);
    for line in lines(child.stdout.take()) {
        let Ok(message) = serde_json::from_str::<Value>(&line) else { continue };
        let Some(path) = message["executable"].as_str().map(PathBuf::from) else { continue };
        let name = message["target"]["name"].as_str().unwrap_or_default().to_owned();
        if message["profile"]["test"] == true {
            programs.push(Program { folder: folder(&message), name, path });
        } else if name == "kelson" {
            server = Some(path);
        }
    }
    let status = child.wait().map_err(|error| format!("wait for cargo: {error}"))?;
    if !status.success() {
        return Err(format!("cargo build ended with {status}"));
    }
    let server = server.ok_or("cargo build names no program `kelson`")?;
    programs.sort_by(|one, other| (&one.folder, &one.name).cmp(&(&other.folder, &other.name)));
    Ok(Build { programs, server })
}

/// The folder of the package that a message of cargo is about.
fn folder(message: &Value) -> String {
    let manifest = Path::new(message["manifest_path"].as_str().unwrap_or_default());
    let folder = manifest.parent().unwrap_or(manifest);
    folder.strip_prefix(root()).unwrap_or(folder).display().to_string()
}

fn lines(output: Option<ChildStdout>) -> impl Iterator<Item = String> {
    let lines = output.into_iter().flat_map(|output| BufReader::new(output).split(b'\n'));
    lines.map_while(Result::ok).map(|line| String::from_utf8_lossy(&line).into_owned())
}

impl Program {
    /// Runs all tests of the program, as `cargo test` does, and shows its output.
    pub(crate) fn run(&self, server: &Path, sum: &mut Tally) -> Result<(), String> {
        let cannot_run = |error| format!("{}: {error}", self.path.display());
        println!("   Running {} {}", self.folder, self.name);
        let mut command = Command::new(&self.path);
        command.current_dir(root().join(&self.folder)).env("KELSON_BIN", server);
        let mut child = command.stdout(Stdio::piped()).spawn().map_err(cannot_run)?;
        let failed_before = sum.failed.len();
        for line in lines(child.stdout.take()) {
            println!("{line}");
            self.count(&line, sum);
        }
        let status = child.wait().map_err(cannot_run)?;
        if !status.success() && sum.failed.len() == failed_before {
            sum.failed.push(format!("{} {} ended with {status}", self.folder, self.name));
        }
        Ok(())
    }

    /// Reads a line of the output: `test NAME ... FAILED`, or the last one,
    /// `test result: ok. 3 passed; 0 failed; ...`.
    fn count(&self, line: &str, sum: &mut Tally) {
        let Some(line) = line.strip_prefix("test ") else { return };
        if let Some(test) = line.strip_suffix(" ... FAILED") {
            sum.failed.push(format!("{} {}::{test}", self.folder, self.name));
        } else if let Some((_, counts)) =
            line.strip_prefix("result: ").and_then(|it| it.split_once(". "))
        {
            let passed = counts.split(" passed").next().unwrap_or_default();
            sum.passed += passed.parse::<usize>().unwrap_or(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_counted() {
        let program = Program { folder: "tests".into(), name: "crash".into(), path: "x".into() };
        let mut tally = Tally::default();
        for line in [
            "running 3 tests",
            "test one ... ok",
            "test module::two ... FAILED",
            "test result: FAILED. 2 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out",
        ] {
            program.count(line, &mut tally);
        }
        assert_eq!((tally.passed, tally.failed), (2, vec!["tests crash::module::two".to_owned()]));
    }
}
