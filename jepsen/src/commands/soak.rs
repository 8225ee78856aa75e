//! `jepsen soak`: runs episodes for hours, each with a new cluster and seed, and each workload in
//! turn against all faults. Every hour adds a line to the ledger. The first violation ends the
//! command and keeps its run directory.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use serde::Serialize;

use super::episodes::{Tally, episode};
use crate::plan::{Plan, PlanArgs};
use crate::report::Summary;
use crate::workload::Workload;

const HOUR: Duration = Duration::from_secs(3600);
/// After this many episodes in a row without a result the command ends, because the program under
/// test or the harness must be broken.
const FRUITLESS: usize = 3;

/// One line of the ledger.
#[derive(Debug, Default, Serialize)]
struct Hour {
    /// Unix time at the end of the hour. Unit: seconds.
    ended: u64,
    target: String,
    version: String,
    /// The git commit of the current directory, and whether it had uncommitted changes. Empty
    /// outside a git repository.
    checkout: String,
    /// Size of the program file.
    program_bytes: u64,
    /// Modification time of the program file, as Unix time. Unit: seconds.
    program_built: u64,
    members: usize,
    first_seed: u64,
    last_seed: u64,
    workloads: BTreeSet<String>,
    minutes: u64,
    episodes: usize,
    faults: usize,
    operations: usize,
    events: usize,
    /// Episodes that did not test everything or left no result. They neither passed nor found a
    /// violation.
    inconclusive: usize,
    /// Empty if all episodes were inconclusive.
    verdict: String,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 1.0)]
    hours: f64,
    /// Length of one run
    #[arg(long = "episode", default_value_t = 300)]
    seconds: u64,
    #[arg(long, default_value = "jepsen/ledger.jsonl")]
    ledger: PathBuf,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { hours, seconds, ledger, plan }: Args) -> Result<bool, String> {
    let plan = plan.plan("soak")?;
    if !(hours > 0.0 && hours <= 10_000.0) {
        return Err("--hours is more than 0 and at most 10000".into());
    }
    // Checks that the ledger is writable before the hours of testing.
    append(&ledger, "")?;
    let dir = plan
        .into
        .clone()
        .unwrap_or_else(|| plan.store.join(format!("soak-{}-{}", plan.target.name(), plan.seed)));
    let (begun, length) = (Instant::now(), HOUR.mul_f64(hours));
    let (mut hour, mut since) = (Hour::default(), Instant::now());
    let (mut number, mut fruitless, mut tally) = (0, 0, Tally::default());
    loop {
        let workload = Workload::ALL[number as usize % Workload::ALL.len()];
        let seed = plan.seed + number;
        number += 1;
        let words = [
            "run",
            "--workload",
            workload.name(),
            "--seconds",
            &seconds.to_string(),
            "--seed",
            &seed.to_string(),
        ];
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let place = dir.join(format!("{seed}-{}", workload.name()));
        let summary = episode(&plan, &words, &place)?;
        hour.take(summary.as_ref(), workload, seed);
        tally.add(summary.as_ref());
        fruitless = if summary.is_some() { 0 } else { fruitless + 1 };
        let broken = hour.verdict == "VIOLATED";
        let is_over = broken || fruitless == FRUITLESS || begun.elapsed() >= length;
        if summary.is_some_and(|summary| summary.valid) {
            std::fs::remove_dir_all(&place).map_err(|error| error.to_string())?;
        }
        if is_over || since.elapsed() >= HOUR {
            hour.minutes = since.elapsed().as_secs() / 60;
            hour.close(&plan);
            if hour.verdict.is_empty() {
                println!("not in the ledger, because nothing was tested: {hour:?}");
            } else {
                append(&ledger, &(serde_json::to_string(&hour).expect("plain data") + "\n"))?;
                println!("ledger: {hour:?}");
            }
            (hour, since) = (Hour::default(), Instant::now());
        }
        if broken {
            println!("violated: {}", place.display());
        }
        if fruitless == FRUITLESS {
            println!("{FRUITLESS} episodes in a row left no result");
        }
        if is_over {
            return tally.end();
        }
    }
}

impl Hour {
    fn take(&mut self, summary: Option<&Summary>, workload: Workload, seed: u64) {
        if self.episodes == 0 {
            self.first_seed = seed;
        }
        self.last_seed = seed;
        self.episodes += 1;
        self.workloads.insert(workload.name().to_owned());
        let Some(summary) = summary else {
            self.inconclusive += 1;
            return;
        };
        self.version.clone_from(&summary.version);
        self.faults += summary.faults.values().sum::<usize>();
        self.operations += summary.operations;
        self.events += summary.events;
        match summary.verdict.as_str() {
            "valid" | "VIOLATED" => self.verdict.clone_from(&summary.verdict),
            _ => self.inconclusive += 1,
        }
    }

    fn close(&mut self, plan: &Plan) {
        self.ended = seconds(SystemTime::now());
        self.target = plan.target.name().into();
        self.members = plan.members;
        self.checkout = checkout().unwrap_or_default();
        if let Ok(bin) = std::fs::metadata(&plan.bin) {
            self.program_bytes = bin.len();
            self.program_built = bin.modified().map_or(0, seconds);
        }
    }
}

fn checkout() -> Option<String> {
    let git = |words: &[&str]| {
        let output = Command::new("git").args(words).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    // The ledger itself changes during the run, so it does not count.
    let changes = git(&["status", "--porcelain", "--untracked-files=no", ":!jepsen/ledger.jsonl"])?;
    Some(if changes.is_empty() { commit } else { commit + " with changes" })
}

/// Unix time in seconds.
fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

fn append(ledger: &Path, text: &str) -> Result<(), String> {
    let written = std::fs::File::options().create(true).append(true).open(ledger);
    let written = written.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| format!("--ledger {}: {error}", ledger.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Here `soak` starts this test program, which refuses the arguments and leaves no summary.
    #[test]
    fn hours_without_a_result_are_no_success() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name).display().to_string();
        let (store, ledger) = (path("runs"), path("ledger"));
        let words = ["--hours", "0.001", "--store", &store, "--ledger", &ledger];
        assert!(run(crate::plan::parse(&words).expect("valid")).is_err());
        assert_eq!(std::fs::read_to_string(&ledger).expect("a ledger"), "");
    }

    #[test]
    fn an_episode_that_did_not_test_everything_makes_no_hour_valid() {
        let summary = serde_json::json!({
            "command": "run", "target": "kelson", "version": "3.7.3", "members": 3, "seed": 1,
            "valid": false, "violations": 0, "measured": [], "verdict": "NOT COVERED",
        });
        let summary: Summary = serde_json::from_value(summary).expect("a summary");
        let mut hour = Hour::default();
        hour.take(Some(&summary), Workload::Mixed, 1);
        assert_eq!((hour.inconclusive, hour.verdict.as_str()), (1, ""));
    }
}
