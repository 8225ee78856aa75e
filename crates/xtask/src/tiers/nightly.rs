//! `cargo xtask nightly [STEP...]`: the tests that are too slow for CI. The result of each step
//! goes into [`REPORT`].

use std::fs;
use std::time::SystemTime;

use super::nightly_steps::{self, STEPS};
use super::scope::Scope;
use super::steps::{self, Step};
use crate::binaries::{self, root};
use crate::dist::git;

const REPORT: &str = "target/nightly.txt";

#[derive(clap::Args, Default)]
pub(crate) struct Args {
    steps: Vec<String>,
    /// Many more seeds and longer runs
    #[arg(long)]
    full: bool,
    /// Take the seeds of the run that printed this day
    #[arg(long)]
    day: Option<u16>,
}

pub(crate) fn run(Args { steps: names, full, day }: Args) -> Result<(), String> {
    let today = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / (24 * 3600);
    let scope = &Scope { is_full: full, day: day.map_or(today, u64::from) };
    let runs = STEPS.map(|(name, test)| (name, move || test(scope)));
    let runs = runs.each_ref().map(|(name, run)| -> Step { (name, run) });
    let chosen = steps::chosen(&runs, &names)?;
    let commit = git(&["describe", "--always", "--dirty"])?;
    let heading = format!("{} nightly steps on {commit}, --day={}", chosen.len(), scope.day);
    println!("{heading}");
    let report = |table: &str| {
        fs::write(root().join(REPORT), format!("{heading}\n\n{table}"))
            .map_err(|error| format!("write {REPORT}: {error}"))
    };
    // The report is written after each step, so that a run which is killed leaves no earlier one.
    let mut reported = report("");
    let outcome = steps::run(&chosen, |_, table| {
        reported = report(table);
        true
    });
    outcome.and(reported)
}

/// `cargo xtask soak`: the test `ageing`, on this binary or on an optimized build.
pub(crate) fn ageing(binary: Option<&str>) -> Result<(), String> {
    let server =
        if binary.is_some() { binaries::server(binary) } else { binaries::build_fast(&[]) };
    nightly_steps::ageing(&Scope { is_full: true, day: 0 }, &server?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dist::read;

    #[test]
    fn the_manual_and_the_workflow_have_each_step() {
        let manual = read(&root().join("CONTRIBUTING.md")).expect("the page");
        let workflow = read(&root().join(".github/workflows/nightly.yml")).expect("the workflow");
        let parts = workflow.lines().filter_map(|line| line.trim().strip_prefix("- part: "));
        let hosted = Vec::from_iter(parts.flat_map(str::split_whitespace));
        assert_eq!(hosted, STEPS.map(|(name, _)| name));
        for name in hosted {
            assert!(manual.contains(&format!("| `{name}` |")), "{name}");
        }
    }
}
