//! `jepsen soak`: runs episodes for hours, each with a new cluster, seed and choice of features, and each
//! workload in turn against all faults. The first violation ends the command and keeps its run directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use strum::VariantArray;

use super::episodes::episode;
use crate::cluster::Target;
use crate::failure::Failure;
use crate::feature::Feature;
use crate::features;
use crate::plan::{Plan, PlanArgs};
use crate::report::Summary;
use crate::workload::Workload;

const HOUR: Duration = Duration::from_secs(3600);
/// How often an episode is tried, with the same seed, until all its faults have taken effect.
const TRIES: usize = 3;
/// The election timeouts that installers set, which the episodes take in turn. Unit: milliseconds.
const ELECTION_TIMEOUTS: [u64; 3] = [1_000, 5_000, 10_000];
/// One of so many episodes runs on `--shim-bin`. It shares no factor with the number of workloads.
const SHIM_EVERY: u64 = 5;

/// What the episodes with a verdict add up to.
#[derive(Debug, Default)]
struct Totals {
    time: Duration,
    episodes: usize,
    /// In how many episodes each feature was on.
    features: BTreeMap<String, usize>,
    faults: usize,
    operations: usize,
    events: usize,
    /// Tries that did not test everything. They neither passed nor found a violation.
    inconclusive: usize,
    is_violated: bool,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 1.0)]
    hours: f64,
    /// Length of one run
    #[arg(long = "episode", default_value_t = 300)]
    seconds: u64,
    /// Features that no episode draws, with commas between
    #[arg(long, value_delimiter = ',', value_name = "FEATURE")]
    without: Vec<Feature>,
    /// Each fifth episode takes this binary, because a static one cannot load the shim
    #[arg(long, value_name = "PATH")]
    shim_bin: Option<PathBuf>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(args: Args) -> Result<bool, Failure> {
    let Args { hours, seconds, mut without, shim_bin, plan } = args;
    let plan = plan.plan("soak")?;
    if !(hours > 0.0 && hours <= 10_000.0) {
        return Err("--hours is more than 0 and at most 10000".into());
    }
    if plan.target == Target::Etcd || plan.etcd_members > 0 || plan.members < 3 {
        without = Feature::value_variants().to_vec();
    }
    // A missing binary must show before the hours of testing.
    for feature in Feature::value_variants().iter().filter(|feature| !without.contains(feature)) {
        features::complete(&mut Plan { features: [*feature].into(), ..plan.clone() })
            .map_err(|error| format!("{error}; --without={} leaves it out", feature.name()))?;
    }
    let mut totals = Totals::default();
    for seed in plan.seed.. {
        let episode_plan = match &shim_bin {
            Some(bin) if seed.is_multiple_of(SHIM_EVERY) => {
                Plan { bin: bin.clone(), ..plan.clone() }
            }
            _ => plan.clone(),
        };
        totals.episode(&episode_plan, seed, seconds, &without)?;
        println!("so far: {totals:?}");
        if totals.is_violated || totals.time >= HOUR.mul_f64(hours) {
            break;
        }
    }
    Ok(!totals.is_violated)
}

/// The workload and the features of a seed.
fn draw(seed: u64, without: &[Feature]) -> (Workload, BTreeSet<Feature>) {
    let workload = Workload::VARIANTS[(seed % Workload::VARIANTS.len() as u64) as usize];
    let mut without = without.to_vec();
    // A paused leader of etcd ends leases too early.
    if matches!(workload, Workload::Lease | Workload::Lock) {
        without.push(Feature::Migrations);
    }
    (workload, Feature::draw(seed, &without))
}

impl Totals {
    /// Tries the episode of a seed until it has a verdict.
    fn episode(
        &mut self,
        plan: &Plan,
        seed: u64,
        seconds: u64,
        without: &[Feature],
    ) -> Result<(), Failure> {
        let (workload, features) = draw(seed, without);
        let features: Vec<String> = features.into_iter().map(Feature::name).collect();
        let line = format!("run --workload={} --seconds={seconds} --seed={seed}", workload.name());
        let mut words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        words.extend(features.iter().map(|feature| format!("--with={feature}")));
        // Each round through the workloads shifts the timeouts, so that each workload gets each timeout.
        let turn = seed % Workload::VARIANTS.len() as u64 + seed / Workload::VARIANTS.len() as u64;
        let timeout = ELECTION_TIMEOUTS[turn as usize % ELECTION_TIMEOUTS.len()];
        words.push(format!("--flag=--election-timeout={timeout}"));
        words.push(format!("--flag=--heartbeat-interval={}", timeout / 10));
        for attempt in 1..=TRIES {
            println!("episode: {}", words.join(" "));
            let place = plan.dir().join(format!("{seed}-{}-{attempt}", workload.name()));
            let begun = Instant::now();
            let summary = episode(plan, &words, &place)?;
            if !self.take(&summary.ok_or(format!("no result in {}", place.display()))?) {
                continue;
            }
            self.time += begun.elapsed();
            features.into_iter().for_each(|name| *self.features.entry(name).or_default() += 1);
            match self.is_violated {
                false => std::fs::remove_dir_all(&place).map_err(|error| error.to_string())?,
                true => println!("violated: {}", place.display()),
            }
            return Ok(());
        }
        Err(Failure::NotCovered(format!("seed {seed} has not tested everything, in {TRIES} tries")))
    }

    /// Counts an episode if it has a verdict, and returns whether it has.
    fn take(&mut self, summary: &Summary) -> bool {
        if !summary.valid && summary.violations == 0 {
            self.inconclusive += 1;
            return false;
        }
        self.episodes += 1;
        self.faults += summary.faults.values().sum::<usize>();
        self.operations += summary.operations;
        self.events += summary.events;
        self.is_violated |= !summary.valid;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Here `soak` starts this test binary, which refuses the arguments and leaves no summary.
    #[test]
    fn hours_without_a_result_are_no_success() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = dir.path().display().to_string();
        let words = ["--hours=0.001", "--store", &store, "--without=backups,migrations,upgrade"];
        let outcome = run(crate::plan::parse(&words).expect("valid"));
        assert!(matches!(outcome, Err(Failure::Harness(text)) if text.contains("no result")));
    }

    #[test]
    fn an_episode_that_did_not_test_everything_does_not_count() {
        let summary = serde_json::json!({
            "command": "run", "target": "kelson", "version": "3.7.3", "members": 3, "seed": 1,
            "valid": false, "violations": 0, "measured": [], "verdict": "NOT COVERED",
        });
        let summary: Summary = serde_json::from_value(summary).expect("a summary");
        let mut totals = Totals::default();
        assert!(!totals.take(&summary));
        assert_eq!((totals.inconclusive, totals.episodes, totals.is_violated), (1, 0, false));
    }
}
