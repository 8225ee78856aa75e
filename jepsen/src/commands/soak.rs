//! `jepsen soak`: runs episodes for hours, each with a new cluster, seed and choice of features, and each
//! workload in turn against all faults. Every hour adds a line to the ledger. The first violation ends
//! the command and keeps its run directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use clap::ValueEnum;
use kelson_testkit::page;
use serde::Serialize;

use super::episodes::episode;
use crate::cluster::Target;
use crate::feature::Feature;
use crate::features;
use crate::plan::{Plan, PlanArgs};
use crate::report::Summary;
use crate::workload::Workload;

const HOUR: Duration = Duration::from_secs(3600);
/// How often an episode is tried until it has tested everything. After so many seeds in a row without
/// that, the command ends, because the binary under test or the harness must be broken.
const TRIES: usize = 3;
/// One of so many episodes runs on `--shim-bin`. It shares no factor with the number of workloads.
const SHIM_EVERY: u64 = 5;

/// One line of the ledger.
#[derive(Debug, Default, Serialize)]
struct Hour {
    /// Unix time at the start of the command. Unit: seconds.
    began: u64,
    /// The same at the end of the hour.
    ended: u64,
    target: String,
    version: String,
    /// The version and the commit that the binary names. Only the packages know their commit.
    kelson_version: String,
    commit: String,
    /// The git commit of the current directory, and whether it had uncommitted changes. Empty
    /// outside a git repository.
    checkout: String,
    /// Size of the binary.
    program_bytes: u64,
    /// Modification time of the binary, as Unix time. Unit: seconds.
    program_built: u64,
    members: usize,
    first_seed: u64,
    last_seed: u64,
    workloads: BTreeSet<String>,
    /// In how many episodes each feature was on.
    features: BTreeMap<String, usize>,
    /// This and the next five count only the episodes that have a verdict.
    minutes: u64,
    /// Those of them on a static binary.
    static_minutes: u64,
    episodes: usize,
    faults: usize,
    operations: usize,
    events: usize,
    /// Tries that did not test everything or left no result. They neither passed nor found a violation.
    inconclusive: usize,
    /// Empty if all episodes were inconclusive.
    verdict: String,
    #[serde(skip)]
    time: Duration,
    #[serde(skip)]
    static_time: Duration,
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
    /// Features that no episode draws, with commas between
    #[arg(long, value_delimiter = ',', value_name = "FEATURE")]
    without: Vec<Feature>,
    /// Each fifth episode takes this binary, because a static one cannot load the shim
    #[arg(long, value_name = "PATH")]
    shim_bin: Option<PathBuf>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(args: Args) -> Result<bool, String> {
    let Args { hours, seconds, ledger, mut without, shim_bin, plan } = args;
    let plan = plan.plan("soak")?;
    if !(hours > 0.0 && hours <= 10_000.0) {
        return Err("--hours is more than 0 and at most 10000".into());
    }
    if plan.target == Target::Etcd || plan.etcd_members > 0 || plan.members < 3 {
        without = Feature::value_variants().to_vec();
    }
    // A missing binary or an unwritable ledger must show before the hours of testing.
    for feature in Feature::value_variants().iter().filter(|feature| !without.contains(feature)) {
        features::complete(&mut Plan { features: [*feature].into(), ..plan.clone() })
            .map_err(|error| format!("{error}; --without={} leaves it out", feature.name()))?;
    }
    append(&ledger, "")?;
    let began = SystemTime::now();
    let mut hour = Hour::default();
    let mut left = HOUR.mul_f64(hours);
    let mut fruitless = 0;
    for seed in plan.seed.. {
        let episode_plan = match &shim_bin {
            Some(bin) if seed.is_multiple_of(SHIM_EVERY) => {
                Plan { bin: bin.clone(), ..plan.clone() }
            }
            _ => plan.clone(),
        };
        let counted = hour.episode(&episode_plan, seed, seconds, &without)?;
        fruitless = if counted.is_some() { 0 } else { fruitless + 1 };
        left = left.saturating_sub(counted.unwrap_or_default());
        let is_broken = hour.verdict == "VIOLATED";
        let is_over = is_broken || fruitless == TRIES || left.is_zero();
        if is_over || hour.time >= HOUR {
            hour.close(&plan, began);
            if hour.verdict.is_empty() {
                println!("not in the ledger, because nothing was tested: {hour:?}");
            } else {
                append(&ledger, &(serde_json::to_string(&hour).expect("plain data") + "\n"))?;
                println!("ledger: {hour:?}");
            }
            hour = Hour::default();
        }
        if is_over && fruitless < TRIES {
            return Ok(!is_broken);
        } else if is_over {
            break;
        }
    }
    Err(format!("{TRIES} seeds in a row have not tested everything, in {TRIES} tries each"))
}

/// The workload and the features of a seed.
fn draw(seed: u64, without: &[Feature]) -> (Workload, BTreeSet<Feature>) {
    let workload = Workload::ALL[(seed % Workload::ALL.len() as u64) as usize];
    let mut without = without.to_vec();
    // A paused leader of etcd ends leases too early.
    if matches!(workload, Workload::Lease | Workload::Lock) {
        without.push(Feature::Migrations);
    }
    (workload, Feature::draw(seed, &without))
}

impl Hour {
    /// Tries the episode of a seed until it has a verdict. Returns how long that try took.
    fn episode(
        &mut self,
        plan: &Plan,
        seed: u64,
        seconds: u64,
        without: &[Feature],
    ) -> Result<Option<Duration>, String> {
        let (workload, features) = draw(seed, without);
        let features: Vec<String> = features.into_iter().map(Feature::name).collect();
        let line = format!("run --workload={} --seconds={seconds} --seed={seed}", workload.name());
        let mut words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        words.extend(features.iter().map(|feature| format!("--with={feature}")));
        for attempt in 1..=TRIES {
            println!("episode: {}", words.join(" "));
            let place = plan.dir().join(format!("{seed}-{}-{attempt}", workload.name()));
            let begun = Instant::now();
            let summary = episode(plan, &words, &place)?;
            let time = begun.elapsed();
            if !self.take(summary.as_ref(), workload, seed) {
                continue;
            }
            features.into_iter().for_each(|name| *self.features.entry(name).or_default() += 1);
            self.time += time;
            if !page::can_load(&plan.bin) {
                self.static_time += time;
            }
            match self.verdict.as_str() {
                "valid" => std::fs::remove_dir_all(&place).map_err(|error| error.to_string())?,
                _ => println!("violated: {}", place.display()),
            }
            return Ok(Some(time));
        }
        Ok(None)
    }

    /// Counts an episode if it has a verdict, and returns whether it has.
    fn take(&mut self, summary: Option<&Summary>, workload: Workload, seed: u64) -> bool {
        let has_verdict = |summary: &&Summary| matches!(&*summary.verdict, "valid" | "VIOLATED");
        let Some(summary) = summary.filter(has_verdict) else {
            self.inconclusive += 1;
            return false;
        };
        if self.episodes == 0 {
            self.first_seed = seed;
        }
        self.last_seed = seed;
        self.episodes += 1;
        self.workloads.insert(workload.name().to_owned());
        self.version.clone_from(&summary.version);
        self.faults += summary.faults.values().sum::<usize>();
        self.operations += summary.operations;
        self.events += summary.events;
        self.verdict.clone_from(&summary.verdict);
        true
    }

    fn close(&mut self, plan: &Plan, began: SystemTime) {
        self.began = seconds(began);
        self.ended = seconds(SystemTime::now());
        self.target = plan.target.name().into();
        self.members = plan.members;
        self.minutes = self.time.as_secs() / 60;
        self.static_minutes = self.static_time.as_secs() / 60;
        let said = Command::new(&plan.bin).arg("--version").output().map(|said| said.stdout);
        let said = String::from_utf8_lossy(&said.unwrap_or_default()).into_owned();
        let field =
            |name| said.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        self.kelson_version = field("Kelson Version: ").into();
        self.commit = field("Git SHA: ").into();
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
    // The ledger and the nightly record change during a run, so they do not count.
    let changes = git(&[
        "status",
        "--porcelain",
        "--untracked-files=no",
        ":!jepsen/ledger.jsonl",
        ":!jepsen/night.txt",
    ])?;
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

    /// Here `soak` starts this test binary, which refuses the arguments and leaves no summary.
    #[test]
    fn hours_without_a_result_are_no_success() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name).display().to_string();
        let store = path("runs");
        let ledger = path("ledger");
        let without = "--without=backups,swaps,upgrade";
        let words = ["--hours", "0.001", "--store", &store, "--ledger", &ledger, without];
        let outcome = run(crate::plan::parse(&words).expect("valid"));
        assert!(outcome.is_err_and(|error| error.contains("seeds in a row")));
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
        assert_eq!((hour.inconclusive, hour.episodes, hour.verdict.as_str()), (1, 0, ""));
    }
}
