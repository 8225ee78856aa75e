//! Data that fills memory and quota. It lies outside the keys of the load, so that no watcher or list of
//! the load carries it. Each write also puts one key of the load, so that the log has no hole. A value
//! shows by itself whether it is whole, and the hashes at the end show whether the members agree.

use std::time::Duration;

use kelson_api::mvccpb::KeyValue;
use kelson_random::Rng;

use super::any_member;
use crate::client::{Answer, Client, refusal};
use crate::feature::Feature;
use crate::history::{Call, Detail, Outcome};
use crate::nemesis::admin::TIMEOUT;
use crate::plan::{MEMORY_LIMIT_MIB, Plan};
use crate::run::Run;
use crate::{call, wire};

pub(super) const PREFIX: &str = "filler/";

/// A write replaces one group: 100 values of 7 kB, or for each sixteenth group one value of that size.
/// The workload `watch` lowers the limit of a request to 850,000 bytes.
const GROUP_BYTES: usize = 710_400;
const VALUES: usize = 100;
/// Clients that write the filler at first, and the failures after which one gives up.
const WRITERS: usize = 3;
const FAILURES_MAX: usize = 30;
/// The most history that the filler adds without compactions. Migrations and joins take time in proportion to
/// the history, so a slow run would get ever slower. Unit: MiB.
const HISTORY_MIB: u64 = 128;

pub(super) fn groups(run: &Run) -> u64 {
    (run.plan.filler_mib() << 20) / GROUP_BYTES as u64
}

pub(super) fn group_prefix(group: u64) -> String {
    format!("{PREFIX}{group:04}/")
}

/// Random bytes, which nothing can compress. All follow from the key and from the first eight.
fn value(key: &[u8], seed: u64, len: usize) -> Vec<u8> {
    let mut rng = Rng::fork(
        seed,
        key.iter().fold(len as u64, |sum, byte| sum.rotate_left(7) ^ u64::from(*byte)),
    );
    let mut value = seed.to_le_bytes().to_vec();
    while value.len() < len {
        value.extend_from_slice(&rng.draw().to_le_bytes());
    }
    value
}

pub(super) fn is_whole(row: &KeyValue) -> bool {
    let seed = row.value.first_chunk().copied().map(u64::from_le_bytes);
    row.value.len() >= GROUP_BYTES / VALUES
        && seed.is_some_and(|seed| row.value == value(&row.key, seed, row.value.len()))
}

async fn write(run: &Run, group: u64, rng: &mut Rng) -> Outcome {
    let member = any_member(run, rng);
    let process = run.load.process();
    let key = format!("{}filler", call::PREFIX);
    let mark = format!("{process}.filler");
    let mut rows = vec![(key.clone(), wire::bytes_of(&mark))];
    let count = if group.is_multiple_of(16) { 1 } else { VALUES };
    for key in (0..count).map(|number| format!("{}{number:02}", group_prefix(group))) {
        let value = value(key.as_bytes(), rng.draw(), GROUP_BYTES / count);
        rows.push((key, value));
    }
    let start = run.clock.now();
    let answer = Client::new(member, TIMEOUT / 6).put_all(rows).await;
    // The history knows only the put of the mark.
    let answer = answer.map(|answer| Answer { detail: Detail::default(), ..answer });
    let answer = answer.map_err(|status| refusal(&status, true));
    run.load.record(process, member, Call::Put { key, value: mark }, start, answer).outcome
}

/// Writes each group once, unless the quota is reached before. Only the memory limit needs a certain amount.
pub(super) async fn fill(run: &Run) {
    let writer = async |first: u64| {
        let mut rng = Rng::fork(run.plan.seed, 100 + first);
        let mut written = 0;
        let mut failures = 0;
        for group in (first..groups(run)).step_by(WRITERS) {
            while write(run, group, &mut rng).await != Outcome::Ok {
                failures += 1;
                if failures > FAILURES_MAX {
                    return written;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            written += GROUP_BYTES as u64;
        }
        written
    };
    let written = futures::future::join_all((0..WRITERS as u64).map(writer)).await;
    let mib = written.iter().sum::<u64>() >> 20;
    if run.plan.has(Feature::Memory) && mib < MEMORY_LIMIT_MIB {
        run.gap(format!("only {mib} MiB of the filler fit"));
    } else if groups(run) > 0 {
        run.say(&format!("{mib} MiB of filler are written"));
    }
}

/// How many groups a run may replace.
fn replacements(plan: &Plan) -> u64 {
    match plan.has(Feature::Compactions) {
        true => u64::MAX,
        false => (HISTORY_MIB << 20) / GROUP_BYTES as u64,
    }
}

/// Replaces two groups a second, until the load stops or the history is long enough.
pub(super) async fn churn(run: &Run) {
    let mut rng = Rng::fork(run.plan.seed, 83);
    let mut left = replacements(&run.plan);
    while groups(run) > 0 && left > 0 && !run.load.stopped() {
        let outcome = write(run, rng.below(groups(run)), &mut rng).await;
        left -= u64::from(outcome != Outcome::Fail);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{PlanArgs, parse};

    #[test]
    fn only_compactions_let_the_filler_write_without_end() {
        let written_mib = |feature| {
            let plan = parse::<PlanArgs>(&["--seed=1"]).and_then(|args| args.plan("test"));
            let mut plan = Plan { features: [feature].into(), ..plan.expect("a plan") };
            crate::features::complete(&mut plan).expect("needs no binary");
            replacements(&plan).saturating_mul(GROUP_BYTES as u64) >> 20
        };
        assert_eq!([Feature::Readers, Feature::Memory].map(written_mib), [127, 127]);
        assert_eq!([Feature::Quota, Feature::Compactions].map(written_mib), [u64::MAX >> 20; 2]);
    }

    #[test]
    fn a_value_is_whole_only_unchanged_and_under_its_key() {
        let good = value(b"a", 7, GROUP_BYTES);
        let is_whole = |key: &'static str, value: &[u8]| {
            is_whole(&KeyValue {
                key: key.into(),
                value: value.to_vec().into(),
                ..Default::default()
            })
        };
        let mut flipped = good.clone();
        flipped[9000] ^= 1;
        assert!(is_whole("a", &good));
        assert!(!is_whole("b", &good) && !is_whole("a", &flipped));
        assert!(!is_whole("a", &good[..GROUP_BYTES - 8]) && !is_whole("a", &[]));
    }
}
