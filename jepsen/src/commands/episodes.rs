//! Carries out runs as child processes, and adds up their results.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::plan::Plan;
use crate::report::{Summary, build};
use crate::sys;

/// Counts the results of several runs.
#[derive(Default)]
pub(super) struct Tally {
    runs: usize,
    violated: usize,
    /// Runs that found no problem, but did not test everything or left no result.
    untested: usize,
}

impl Tally {
    pub(super) fn add(&mut self, summary: Option<&Summary>) {
        self.runs += 1;
        match summary {
            Some(summary) if summary.valid => {}
            Some(summary) if summary.violations > 0 => self.violated += 1,
            _ => self.untested += 1,
        }
    }

    /// The result of the command, by the same rules as for a single run.
    pub(super) fn end(&self) -> Result<bool, String> {
        match (self.violated, self.untested) {
            (0, 0) if self.runs == 0 => Err("nothing was tested".into()),
            (0, 0) => Ok(true),
            (0, untested) => Err(format!("not all was tested in {untested} of {} runs", self.runs)),
            _ => Ok(false),
        }
    }
}

/// Runs `jepsen` in a separate process and returns its summary, or none if it wrote none. If an
/// earlier run in `place` has passed with the same binary and arguments, returns that summary
/// instead.
pub(super) fn episode(
    plan: &Plan,
    words: &[String],
    place: &Path,
) -> Result<Option<Summary>, String> {
    let arguments = arguments(plan, words, place);
    let passed = summary(place).filter(|summary| summary.valid);
    if let Some(summary) = passed.filter(|_| is_same(place, &arguments, &plan.bin)) {
        println!("passed before: {}", place.display());
        return Ok(Some(summary));
    }
    if place.exists() {
        std::fs::remove_dir_all(place).map_err(|error| error.to_string())?;
    }
    let binary = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut child = Command::new(binary);
    child.args(arguments);
    sys::tie(&mut child);
    let status = child.status().map_err(|error| error.to_string())?;
    let summary = summary(place);
    if summary.is_none() {
        println!("the run left no summary: {status}");
    }
    Ok(summary)
}

/// The arguments of a run in a separate process.
fn arguments(plan: &Plan, words: &[String], place: &Path) -> Vec<String> {
    let mut all = words.to_vec();
    let mut option = |name: &str, value: String| all.extend([name.to_owned(), value]);
    option("--into", place.display().to_string());
    option("--target", plan.target.name().to_owned());
    option("--members", plan.members.to_string());
    option("--bin", plan.bin.display().to_string());
    option("--etcd-members", plan.etcd_members.to_string());
    option("--etcd-bin", plan.etcd_bin.display().to_string());
    option("--old-bin", plan.old_bin.display().to_string());
    for flag in &plan.extra {
        option("--flag", flag.clone());
    }
    if plan.keep {
        all.push("--keep-data".to_owned());
    }
    if plan.tls {
        all.push("--tls".to_owned());
    }
    if plan.real_sizes {
        all.push("--real-sizes".to_owned());
    }
    if plan.local_reads {
        all.push("--sabotage-local-reads".to_owned());
    }
    all
}

/// True if the run in `place` had these arguments and tested the same build of the binary.
fn is_same(place: &Path, arguments: &[String], bin: &Path) -> bool {
    let Ok(text) = std::fs::read(place.join("run.json")) else { return false };
    let Ok(about) = serde_json::from_slice::<Value>(&text) else { return false };
    let [bytes, built] = build(bin);
    about["arguments"] == json!(arguments)
        && about["program_bytes"] == json!(bytes)
        && about["program_built"] == json!(built)
}

fn summary(place: &Path) -> Option<Summary> {
    serde_json::from_slice(&std::fs::read(place.join("summary.json")).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{PlanArgs, parse};
    use crate::report::describe;

    /// Here `episode` starts this test binary, which refuses the arguments and leaves no summary.
    #[test]
    fn only_the_same_run_is_not_repeated() {
        let dir = tempfile::tempdir().expect("a directory");
        let bin = dir.path().join("kelson");
        let place = dir.path().join("run");
        let words = ["--bin".to_owned(), bin.display().to_string()];
        let plan = parse::<PlanArgs>(&words).and_then(|args| args.plan("matrix")).expect("a plan");
        let words = |seconds: &str| ["run", "--seconds", seconds].map(str::to_owned);
        // Writes the files of a run that has passed.
        let pass = || {
            std::fs::write(&bin, "a binary").expect("a binary");
            std::fs::create_dir_all(&place).expect("a directory");
            describe(&plan, &place).expect("a description");
            let text = std::fs::read(place.join("run.json")).expect("a description");
            let mut about: Value = serde_json::from_slice(&text).expect("a description");
            about["arguments"] = json!(arguments(&plan, &words("30"), &place));
            std::fs::write(place.join("run.json"), about.to_string()).expect("a description");
            let summary = json!({
                "command": "run", "target": "kelson", "version": "3.7.3", "members": 3, "seed": 1,
                "valid": true, "violations": 0, "measured": [],
            });
            std::fs::write(place.join("summary.json"), summary.to_string()).expect("a summary");
        };
        let passes = |seconds: &str| {
            let summary = episode(&plan, &words(seconds), &place).expect("a process");
            summary.is_some()
        };
        pass();
        assert!(passes("30"));
        assert!(!passes("60"), "the duration differs");
        pass();
        std::fs::write(&bin, "another binary").expect("a binary");
        assert!(!passes("30"), "the binary differs");
    }

    #[test]
    fn runs_that_tested_nothing_are_no_success() {
        let mut tally = Tally::default();
        assert!(tally.end().is_err());
        tally.add(None);
        assert!(tally.end().is_err());
    }
}
