//! Carries out runs as child processes, and adds up their results.

use std::path::Path;
use std::process::Command;

use crate::failure::Failure;
use crate::plan::Plan;
use crate::report::Summary;
use crate::sys;

/// Counts the results of several runs.
#[derive(Default)]
pub(super) struct Tally {
    runs: usize,
    violated: usize,
    /// Runs that found no problem, but did not test everything.
    untested: usize,
    /// Runs that left no result, for example because their members never served.
    failed: usize,
}

impl Tally {
    pub(super) fn add(&mut self, summary: Option<&Summary>) {
        self.runs += 1;
        match summary {
            Some(summary) if summary.valid => {}
            Some(summary) if summary.violations > 0 => self.violated += 1,
            Some(_) => self.untested += 1,
            None => self.failed += 1,
        }
    }

    /// The result of the command, by the same rules as for a single run.
    pub(super) fn end(&self) -> Result<bool, Failure> {
        let Self { runs, violated, untested, failed } = self;
        match (violated, failed, untested) {
            (0, 0, 0) if *runs == 0 => Err("nothing was tested".into()),
            (0, 0, 0) => Ok(true),
            (0, 0, _) => {
                Err(Failure::NotCovered(format!("not all was tested in {untested} of {runs} runs")))
            }
            (0, _, _) => Err(format!("{failed} of {runs} runs left no result").into()),
            _ => Ok(false),
        }
    }
}

/// Runs `jepsen` in a separate process and returns its summary, or none if it wrote none.
pub(super) fn episode(
    plan: &Plan,
    words: &[String],
    place: &Path,
) -> Result<Option<Summary>, String> {
    if place.exists() {
        std::fs::remove_dir_all(place).map_err(|error| error.to_string())?;
    }
    let binary = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut child = Command::new(binary);
    child.args(arguments(plan, words, place));
    sys::tie(&mut child);
    let status = child.status().map_err(|error| error.to_string())?;
    let text = std::fs::read(place.join("summary.json")).unwrap_or_default();
    let summary = serde_json::from_slice(&text).ok();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_that_tested_nothing_are_no_success() {
        let mut tally = Tally::default();
        assert!(tally.end().is_err());
        tally.add(None);
        assert!(matches!(tally.end(), Err(Failure::Harness(_))), "nobody may repeat it");
    }
}
