//! Proves that the checks can fail. Generates histories that are correct by construction and plants
//! exactly one error in each. The checks must accept every correct history, and must report every
//! planted error with a matching rule.

mod corpus;
mod model;
mod plant;
mod plant_loads;
mod plant_streams;
mod store;

use kelson_random::Rng;
use strum::VariantArray;

use crate::check::violations;
use crate::workload::Workload;

/// Number of operations in a generated history.
const OPS: usize = 400;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 40)]
    seeds: u64,
}

pub(crate) fn run(Args { seeds }: Args) -> Result<bool, String> {
    let (files, wrong) = corpus::check()?;
    wrong.iter().for_each(|wrong| println!("{wrong}"));
    println!("{:40} {} of {files} classified wrong", "small histories of the corpus", wrong.len());
    let mut good = wrong.is_empty();
    let mut false_alarms = 0;
    for &workload in Workload::VARIANTS {
        let alarms = (0..seeds).filter(|seed| alarm(workload, *seed)).count();
        println!("valid history of {:23} {alarms} of {seeds} classified wrong", workload.name());
        false_alarms += alarms;
    }
    good &= false_alarms == 0;
    let kinds: Vec<_> = kinds().collect();
    let counts = on_all_processors(&kinds, |kind| {
        // Some histories have no suitable place for an error. They are skipped, but most must have
        // one.
        let checked = (0..2 * seeds).filter_map(|seed| found(kind, seed)).take(seeds as usize);
        checked.filter(|found| *found).count() as u64
    });
    for (kind, found) in kinds.iter().zip(counts) {
        println!("{:40} {found} of {seeds} found", kind.name);
        good &= found == seeds;
    }
    println!("{}", if good { "all errors found, no false alarm" } else { "SELFTEST FAILED" });
    Ok(good)
}

/// Returns the results of `work` in the order of the items.
fn on_all_processors<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let part_length = items.len().div_ceil(processors).max(1);
    let work = &work;
    std::thread::scope(|scope| {
        let started: Vec<_> = items
            .chunks(part_length)
            .map(|part| scope.spawn(move || part.iter().map(work).collect::<Vec<R>>()))
            .collect();
        started.into_iter().flat_map(|part| part.join().expect("no check panics")).collect()
    })
}

/// All kinds of errors that can be planted.
fn kinds() -> impl Iterator<Item = &'static plant::Kind> {
    plant::KINDS.iter().chain(plant_loads::KINDS).chain(plant_streams::KINDS)
}

/// True if the checks report a violation in a correct history.
fn alarm(workload: Workload, seed: u64) -> bool {
    let violations = violations(&model::history(workload, seed, OPS));
    let first = violations.first();
    if let Some(first) = first {
        println!("{} with seed {seed}: false alarm: {first}", workload.name());
    }
    first.is_some()
}

/// Plants one error and returns whether a matching rule reported it. Returns none if the history
/// has no suitable place.
fn found(kind: &plant::Kind, seed: u64) -> Option<bool> {
    let mut history = model::history(kind.workload, seed, OPS);
    let mut rng = Rng::fork(seed, 7);
    (kind.plant)(&mut history, &mut rng)?;
    let violations = violations(&history);
    let named = violations.iter().any(|violation| kind.rules.contains(&violation.rule));
    if !named {
        let rules: Vec<_> = violations.iter().map(|violation| violation.rule).collect();
        println!("seed {seed}: {:?} not found, only {rules:?}", kind.name);
    }
    Some(named)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_history_raises_no_alarm() {
        for &workload in Workload::VARIANTS {
            for seed in 0..10 {
                assert!(!alarm(workload, seed), "{} with seed {seed}", workload.name());
            }
        }
    }

    #[test]
    fn every_planted_error_is_found() {
        for kind in kinds() {
            for seed in 0..5 {
                assert_eq!(found(kind, seed), Some(true), "{} with seed {seed}", kind.name);
            }
        }
    }

    #[test]
    fn an_error_planted_in_the_history_survives_the_files() {
        let mut history = model::history(Workload::Mixed, 3, OPS);
        let kind = &plant::KINDS[0];
        (kind.plant)(&mut history, &mut Rng::fork(1, 0)).expect("the history has a place for it");
        let lines: Vec<String> =
            history.ops.iter().map(|op| serde_json::to_string(op).expect("plain data")).collect();
        let again: Vec<crate::history::Op> = lines
            .iter()
            .map(|line| serde_json::from_str(line).expect("written by the same types"))
            .collect();
        assert_eq!(again, history.ops);
    }
}
