//! The checks: pure functions that find violations in a recorded history. They need no cluster, so
//! a history can also be checked from its files.
//!
//! They share no code with the ledger of the test kit, so that an error in one cannot hide a loss in both.

mod append;
mod bank;
mod cache;
mod compact;
mod cycle;
mod eval;
mod finals;
mod lease;
mod linear;
mod lock;
mod log;
mod members;
mod order;
mod set;
mod watch;

use std::fmt;

use crate::history::{Call, History, Outcome};

pub(crate) use log::Log;

/// A violated guarantee, with its evidence in one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    pub(crate) proof: String,
}

/// The guarantee that was violated. Reports show these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Rule {
    /// Two members sent different events for one revision.
    Divergence,
    /// No watcher received this revision, although later ones were received.
    Hole,
    /// An acknowledged write is missing from the log at the revision in its answer, or differs
    /// there.
    LostWrite,
    /// A write that was reported as failed took effect.
    FailedWrite,
    /// A value that took effect twice or was never written, or a delete that no client requested.
    Unexplained,
    /// An answer differs from the state at the revision in its header.
    WrongRead,
    /// The result of a compare contradicts the state of the store.
    WrongCompare,
    /// An operation saw an older state than an operation or watcher before it.
    Stale,
    /// No order of the operations on one key explains the values that clients read.
    NotLinearizable,
    /// The create revision, version or previous value of an event contradicts the earlier events.
    WrongEvent,
    /// Watch: a revision arrived after a later one.
    WatchOrder,
    /// Watch: an event arrived twice.
    WatchTwice,
    /// Watch: an event is missing.
    WatchGap,
    /// Watch: one revision was split over two responses.
    WatchSplit,
    /// Watch: a progress notification came before events that it covers.
    WatchProgress,
    /// Watch: an event does not match the watch's range or filters.
    WatchFilter,
    /// Watch: an event differs from the log.
    WatchContent,
    /// Set: a known element is missing.
    SetLost,
    /// Set: an element was never added, its addition failed, or it is present twice.
    SetPhantom,
    /// List: a read returned elements of a transaction that failed or never existed (G1a).
    ListAborted,
    /// List: a read returned an intermediate state of another transaction (G1b).
    ListIntermediate,
    /// List: a transaction did not see its own appends, or a list changed during the transaction.
    ListInternal,
    /// List: no order of appends explains two reads.
    ListOrder,
    /// A cycle of transactions that overwrite each other (G0).
    CycleG0,
    /// A cycle of transactions that overwrite or read each other's writes (G1c).
    CycleG1c,
    /// A cycle in which exactly one transaction missed the write of the next one (G-single).
    CycleGSingle,
    /// A cycle in which several transactions missed the write of the next one (G2).
    CycleG2,
    /// A cycle that includes the real-time order of transactions.
    CycleTime,
    /// The total of all accounts changed.
    Unbalanced,
    /// A lease expired too early.
    LeaseEarly,
    /// A lease expired much too late.
    LeaseLate,
    /// An expired lease was renewed, or a key was attached to it.
    LeaseRisen,
    /// Keys of a lease remained after it had ended.
    LeaseEnd,
    /// A fenced write took effect although its client did not hold the lock.
    LockBroken,
    /// A cache built from a list and a watch differs from the log.
    WrongCache,
    /// A request for a revision that was already compacted succeeded.
    NotCompacted,
    /// An error "compacted" or "future revision" was wrong.
    WrongRefusal,
    /// A member list contradicts earlier membership changes.
    WrongMembers,
    /// A watcher did not receive all events by the end of the run.
    WatchBehind,
    /// At the end, members have different hashes, or their contents differ from the log.
    FinalState,
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?}: {}", self.rule, self.proof)
    }
}

/// Collects violations. It keeps at most `MOST` per rule, because one fault can cause thousands of
/// wrong reads.
#[derive(Default)]
pub(crate) struct Findings {
    all: Vec<Violation>,
    counts: std::collections::BTreeMap<Rule, usize>,
}

/// Number of violations kept per rule.
const MOST: usize = 20;

impl Findings {
    pub(crate) fn add(&mut self, rule: Rule, proof: String) {
        let count = self.counts.entry(rule).or_default();
        *count += 1;
        if *count <= MOST {
            self.all.push(Violation { rule, proof });
        }
    }
}

/// Runs all checks. An empty result means that no violation was found.
pub(crate) fn violations(history: &History) -> Vec<Violation> {
    let mut findings = Findings::default();
    let compacted = history.ops.iter().filter_map(|op| match op.call {
        Call::Compact { revision } if op.outcome != Outcome::Fail => Some(revision),
        _ => None,
    });
    let compacted = compacted.max().unwrap_or(0);
    let log = Log::merge(&history.watches, compacted, &mut findings);
    log.check(history.sparse, &mut findings);
    watch::check(history, &log, compacted, &mut findings);
    order::check(&history.ops, &history.watches, &log, &mut findings);
    let undecided = linear::check(&history.ops, &mut findings);
    if undecided > 0 {
        println!("second check: {undecided} keys undecided, too many operations at a time");
    }
    finals::check(&history.finals, &log, &mut findings);
    let late = special(history, &log, &mut findings);
    if late > 0 {
        println!("plain lock: {late} effects after those of a later holder, as is to be expected");
    }
    for (rule, count) in &findings.counts {
        if *count > MOST {
            let proof = format!("{count} times in all; the first {MOST} are shown");
            findings.all.push(Violation { rule: *rule, proof });
        }
    }
    findings.all.sort_by_key(|violation| violation.rule);
    findings.all
}

/// Checks of single workloads; each ignores the operations of the others. Returns the number of
/// unfenced writes that came after those of a later lock holder, which is not a violation.
fn special(history: &History, log: &Log, findings: &mut Findings) -> usize {
    set::check(&history.ops, findings);
    append::check(&history.notes, findings);
    bank::check(&history.ops, findings);
    lease::check(history, log, findings);
    compact::check(&history.ops, &history.watches, findings);
    cache::check(&history.notes, &history.ops, log, findings);
    members::check(&history.ops, findings);
    lock::check(log, findings)
}
