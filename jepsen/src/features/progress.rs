//! Demands that clients get answers while a majority runs.

use std::collections::BTreeMap;
use std::io;
use std::time::{Instant, SystemTime};

use crate::history::Outcome;
use crate::report::Extra;
use crate::run::Run;
use crate::schedule::fault;

/// The longest wait without an excuse. It allows for an election, a start, and the retries of TCP after
/// a cut. Unit: seconds.
const TIMEOUT: f64 = 20.0;
/// A longer write of an etcd is no excuse, because it may have waited for a hash that Kelson has asked for.
/// Unit: seconds.
const SLOW_WRITE_MAX: f64 = 5.0;
/// Unit: seconds.
const DAY: f64 = 86_400.0;

/// A linearizable call of a client. Unit of the times: seconds since the run began.
struct Asked {
    member: usize,
    from: f64,
    to: f64,
    is_answered: bool,
}

/// Checks the cluster as a whole, which only the lack of a majority excuses, and the clients of each
/// member, which any fault or migration excuses, and the time in which an etcd starts or applies a write.
pub(super) fn check(run: &Run) -> io::Result<Extra> {
    let steps = run.steps.all()?;
    // The load stops after the last step.
    let end = steps.last().map_or(f64::MAX, |step| step.to);
    let calls = run.load.ops.with(|ops| {
        let ops = ops.iter().filter(|op| !op.call.is_serializable());
        Vec::from_iter(ops.map(|op| Asked {
            member: op.member,
            from: op.start as f64 / 1e9,
            to: op.end as f64 / 1e9,
            is_answered: op.outcome == Outcome::Ok,
        }))
    });
    let mut attacks = Vec::new();
    let mut without_majority = Vec::new();
    for step in steps {
        attacks.push((step.from, step.to));
        // Two faults at once may leave no majority.
        if step.name.contains(" and ") || fault(&step.name).is_ok_and(|it| !it.leaves_majority()) {
            without_majority.push((step.from, step.to));
        }
    }
    let second = |&(member, is_etcd, at): &(usize, bool, Instant)| {
        (member, is_etcd, run.clock.seconds() - at.elapsed().as_secs_f64())
    };
    let starts: Vec<_> = run.cluster.lock().starts.iter().map(second).collect();
    let now = SystemTime::UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_secs_f64();
    let began = now - run.clock.seconds();
    let mut longest = 0_f64;
    for (member, times) in bounds_of_waits(&calls, end) {
        let excuses = match member {
            None => without_majority.clone(),
            Some(member) => {
                let log = std::fs::read(run.cluster.lock().folder(member).join("log"))?;
                with_starts(&with_slow_writes(&attacks, &log, began), &starts, member)
            }
        };
        let (seconds, since) = longest_wait(&times, &excuses);
        if seconds > TIMEOUT {
            let who = member.map_or("any member".to_owned(), |member| format!("member {member}"));
            run.finding(format!("no answer of {who} for {seconds:.1} s from {since:.1} s on"));
        }
        longest = longest.max(seconds);
    }
    Ok(vec![("longest wait for an answer without an excuse".into(), longest, "s".into())])
}

/// The sorted times up to `end` at which a wait begins or ends, for each member and for the cluster. These
/// are the answers, the start of the first call, and the end of the last one.
fn bounds_of_waits(calls: &[Asked], end: f64) -> BTreeMap<Option<usize>, Vec<f64>> {
    let mut asked: BTreeMap<Option<usize>, Vec<&Asked>> = BTreeMap::new();
    for call in calls.iter().filter(|call| call.from <= end) {
        for member in [None, Some(call.member)] {
            asked.entry(member).or_default().push(call);
        }
    }
    let bounds = |calls: Vec<&Asked>| {
        let first = calls.iter().map(|call| call.from).reduce(f64::min);
        let last = calls.iter().map(|call| call.to).reduce(f64::max);
        let answers = calls.iter().filter(|call| call.is_answered).map(|call| call.to);
        let mut times = Vec::from_iter(answers.chain(first).chain(last).map(|at| at.min(end)));
        times.sort_by(f64::total_cmp);
        times
    };
    asked.into_iter().map(|(member, calls)| (member, bounds(calls))).collect()
}

/// Adds the spans in which a member that runs etcd has worked through its writes slowly. It answers no
/// linearizable call while it lags. An etcd that gets no entries from its leader logs no such span.
fn with_slow_writes(attacks: &[(f64, f64)], log: &[u8], began: f64) -> Vec<(f64, f64)> {
    let log = String::from_utf8_lossy(log);
    attacks.iter().copied().chain(log.lines().filter_map(|line| slow_write(line, began))).collect()
}

/// The span of the run that a line of etcd's log names. The run `began` at that Unix time.
fn slow_write(line: &str, began: f64) -> Option<(f64, f64)> {
    let line: serde_json::Value = serde_json::from_str(line).ok()?;
    // A read has another prefix, and Kelson's line has none.
    if line["msg"] != "apply request took too long" || line["prefix"] != "" {
        return None;
    }
    let took = line["took"].as_str()?.strip_suffix('s')?;
    let (number, unit) = took.strip_suffix('m').map_or((took, 1.0), |number| (number, 1e-3));
    let took = number.parse::<f64>().ok()? * unit;
    let (_, time) = line["ts"].as_str()?.strip_suffix('Z')?.split_once('T')?;
    let add = |sum: f64, part: &str| Some(sum * 60.0 + part.parse::<f64>().ok()?);
    let end = (time.split(':').try_fold(0.0, add)? - began).rem_euclid(DAY);
    (took <= SLOW_WRITE_MAX).then_some((end - took, end))
}

/// Adds the time in which a member that runs etcd reads its own files, which is not up to Kelson. That
/// time ends with the member's next start. The spans that it returns do not overlap.
fn with_starts(
    attacks: &[(f64, f64)],
    starts: &[(usize, bool, f64)],
    member: usize,
) -> Vec<(f64, f64)> {
    let starts = Vec::from_iter(starts.iter().filter(|(who, ..)| *who == member));
    let ends = starts.iter().skip(1).map(|(.., at)| *at).chain([f64::MAX]);
    let own = starts.iter().zip(ends).filter(|((_, is_etcd, _), _)| *is_etcd);
    let own = own.map(|((.., at), next)| (*at, next.min(at + TIMEOUT)));
    let mut spans: Vec<(f64, f64)> = attacks.iter().copied().chain(own).collect();
    spans.sort_by(|one, other| one.0.total_cmp(&other.0));
    spans.dedup_by(|later, earlier| {
        let overlaps = later.0 <= earlier.1;
        if overlaps {
            earlier.1 = earlier.1.max(later.1);
        }
        overlaps
    });
    spans
}

/// The longest time between two bounds, without the excused spans, and when it began.
fn longest_wait(bounds: &[f64], excuses: &[(f64, f64)]) -> (f64, f64) {
    let waits = bounds.windows(2).map(|pair| {
        let overlap = |(from, to): &(f64, f64)| (to.min(pair[1]) - from.max(pair[0])).max(0.0);
        (pair[1] - pair[0] - excuses.iter().map(overlap).sum::<f64>(), pair[0])
    });
    waits.max_by(|one, other| one.0.total_cmp(&other.0)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_excuses_only_its_own_time() {
        let answers = [0.0, 1.0, 31.0, 37.0];
        assert_eq!(longest_wait(&answers, &[]), (30.0, 1.0));
        assert_eq!(longest_wait(&answers, &[(0.0, 5.0), (10.0, 12.0)]), (24.0, 1.0));
        assert_eq!(longest_wait(&answers, &[(1.0, 32.0)]), (5.0, 31.0));
    }

    #[test]
    fn a_wait_counts_although_no_answer_precedes_or_ends_it() {
        let calls = [
            // Stalls until after the load.
            (1, 0.0, 1.0, true),
            (1, 1.0, 70.0, true),
            // Joins, and never answers.
            (2, 20.0, 25.0, false),
            (2, 40.0, 45.0, false),
            // Is removed, so nobody waits for it.
            (3, 0.0, 2.0, true),
            (3, 2.0, 7.0, false),
            (3, 61.0, 62.0, false),
        ];
        let calls =
            calls.map(|(member, from, to, is_answered)| Asked { member, from, to, is_answered });
        let bounds = bounds_of_waits(&calls, 60.0);
        let waits = [None, Some(1), Some(2), Some(3)].map(|who| longest_wait(&bounds[&who], &[]));
        assert_eq!(waits, [(58.0, 2.0), (59.0, 1.0), (25.0, 20.0), (5.0, 2.0)]);
    }

    #[test]
    fn a_slow_write_of_an_etcd_is_an_excuse_but_a_stall_is_none() {
        let span = |took: &str, more: &str| {
            let line = format!(
                r#"{{"ts":"2027-01-01T00:01:30.500000Z","msg":"apply request took too long","took":"{took}",{more}}}"#
            );
            // The run begins 10 s before midnight.
            slow_write(&line, 5.0 * DAY - 10.0)
        };
        let of_write = ["250ms", "3.5s", "24s", "1m3s"].map(|took| span(took, r#""prefix":"""#));
        assert_eq!(of_write, [Some((100.25, 100.5)), Some((97.0, 100.5)), None, None]);
        assert_eq!(span("3s", r#""prefix":"read-only range ""#), None);
        assert_eq!(span("3s", r#""op":"Txn""#), None);
    }

    #[test]
    fn time_that_is_both_a_slow_write_and_a_fault_is_excused_once() {
        let line = |end: u32, took: u32| {
            format!(
                r#"{{"ts":"2027-01-01T00:00:{end}.0Z","msg":"apply request took too long","took":"{took}s","prefix":""}}"#
            )
        };
        let log = [line(12, 4), "no JSON".to_owned(), line(20, 3), line(50, 24)].join("\n");
        let spans = with_slow_writes(&[(5.0, 10.0)], log.as_bytes(), DAY);
        assert_eq!(longest_wait(&[0.0, 60.0], &with_starts(&spans, &[], 7)), (50.0, 0.0));
    }

    #[test]
    fn the_start_of_an_etcd_excuses_only_that_etcd() {
        let starts = [(7, true, 4.0), (8, false, 4.0), (9, true, 4.0), (9, false, 10.0)];
        let wait =
            |member| longest_wait(&[0.0, 30.0], &with_starts(&[(1.0, 5.0)], &starts, member)).0;
        assert_eq!([7, 8, 9].map(wait), [7.0, 26.0, 21.0]);
    }
}
