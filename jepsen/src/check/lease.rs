//! The lease check: a lease must not expire early or much too late, and its end must delete all its
//! keys at once. The log shows the end of a lease as a revision that deletes keys of one lease and
//! that no operation explains. The times come from grants, renewals and the first observation of
//! each end.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::order::{ended_lease, name};
use super::{Findings, Log, Rule};
use crate::call::covers;
use crate::history::{Call, History, Op, Outcome, WatchWhat};

const SECOND: u64 = 1_000_000_000;
/// Longest accepted delay between the end of the TTL and the end of the lease. Servers look for
/// expired leases twice a second, and a new leader restarts the TTL of all leases. The rest allows
/// for slow machines.
const BOUND: u64 = 15 * SECOND;
/// For this long a deposed leader may not know that it has lost its leadership, and may still renew
/// a lease that a client has revoked. None may renew one that has expired: its holder would keep a lost lock.
const DEPOSED: u64 = 5 * SECOND;

/// What the operations say about one lease.
struct Lease<'a> {
    /// The granted TTL. Unit: seconds.
    ttl: u64,
    /// Answered renewals, beginning with the grant.
    renewals: Vec<&'a Op>,
    /// The latest time at which the lease may have been renewed.
    latest: u64,
    /// The first time at which a client requested its revocation.
    revoked: Option<u64>,
}

/// The end of a lease in the log.
#[derive(Clone, Copy)]
struct LeaseEnd {
    revision: i64,
    /// The time at which a client or watcher first saw the revision.
    seen: u64,
}

pub(super) fn check(history: &History, log: &Log, findings: &mut Findings) {
    let leases = leases(&history.ops);
    if leases.is_empty() {
        return;
    }
    let find_ends = find_ends(history, log, findings);
    for (lease, end) in &find_ends {
        // If the grant had no answer, the expiry time of the lease is unknown.
        if let Some(known) = leases.get(lease) {
            early(*lease, known, *end, findings);
        }
    }
    for op in history.ops.iter().filter(|op| op.outcome == Outcome::Ok) {
        after_the_end(op, &leases, &find_ends, log, findings);
    }
    overdue(history, &leases, &find_ends, log, findings);
}

fn leases(ops: &[Op]) -> HashMap<i64, Lease<'_>> {
    let mut leases = HashMap::new();
    for op in ops.iter().filter(|op| op.outcome == Outcome::Ok) {
        if let Call::Grant { .. } = op.call {
            let ttl = op.detail.ttl.max(0) as u64;
            let lease = Lease { ttl, renewals: vec![op], latest: op.end, revoked: None };
            leases.insert(op.detail.lease, lease);
        }
    }
    for op in ops {
        match op.call {
            Call::KeepAlive { lease } => {
                let Some(known) = leases.get_mut(&lease) else { continue };
                if op.outcome == Outcome::Ok && op.succeeded {
                    known.renewals.push(op);
                }
                if op.succeeded || op.outcome == Outcome::Unknown {
                    known.latest = known.latest.max(op.end);
                }
            }
            Call::Revoke { lease } if op.outcome != Outcome::Fail => {
                let Some(known) = leases.get_mut(&lease) else { continue };
                known.revoked = Some(known.revoked.map_or(op.start, |at| at.min(op.start)));
            }
            _ => {}
        }
    }
    leases
}

/// For each wanted revision, the time at which a watcher or an answer first showed it.
fn first_seen(history: &History, wanted: &HashSet<i64>) -> HashMap<i64, u64> {
    let mut first_seen: HashMap<i64, u64> = HashMap::new();
    let mut see = |revision: i64, at: u64| {
        if wanted.contains(&revision) {
            let first = first_seen.entry(revision).or_insert(at);
            *first = at.min(*first);
        }
    };
    for record in &history.watches {
        let WatchWhat::Events { events, .. } = &record.what else { continue };
        events.iter().for_each(|event| see(event.revision, record.at));
    }
    history.ops.iter().for_each(|op| see(op.revision, op.end));
    first_seen
}

/// Finds the end of each lease, and checks that it deletes all keys of the lease.
fn find_ends(history: &History, log: &Log, findings: &mut Findings) -> HashMap<i64, LeaseEnd> {
    let asked = asked(&history.ops);
    let mut keys: HashMap<i64, BTreeSet<&str>> = HashMap::new();
    let mut found: BTreeMap<i64, i64> = BTreeMap::new();
    for (revision, events) in log.revisions() {
        let ended = ended_lease(events);
        let ended = ended.filter(|_| !events.iter().all(|event| asked.has(&event.key, revision)));
        for event in events {
            if let Some(before) = event.before.as_ref().filter(|row| row.lease != 0) {
                keys.entry(before.lease).or_default().remove(event.key.as_str());
            }
            if let Some(row) = event.put.as_ref().filter(|row| row.lease != 0) {
                keys.entry(row.lease).or_default().insert(&event.key);
            }
        }
        let Some(lease) = ended else { continue };
        if let Some(left) = keys.get(&lease).and_then(BTreeSet::first) {
            // A delete without an answer can look like the end of a lease, but it deletes only one
            // key.
            if !asked.maybe.contains(events[0].key.as_str()) || events.len() > 1 {
                let proof =
                    format!("revision {revision} ends lease {lease:x}, but {left} stays on it");
                findings.add(Rule::LeaseEnd, proof);
            }
        } else {
            found.insert(revision, lease);
        }
    }
    let first_seen = first_seen(history, &found.keys().copied().collect());
    let mut find_ends: HashMap<i64, LeaseEnd> = HashMap::new();
    for (revision, lease) in found {
        let seen = first_seen.get(&revision).copied().unwrap_or(u64::MAX);
        let first = log.events(revision)[0].key.as_str();
        // An unanswered delete of the last key looks the same as the end of the lease, so ignore
        // it.
        if asked.maybe.contains(first) && log.events(revision).len() == 1 {
            continue;
        }
        find_ends.insert(lease, LeaseEnd { revision, seen });
    }
    find_ends
}

/// Deletes that clients requested.
struct RequestedDeletes<'a> {
    /// Key and revision of answered deletes.
    sure: HashSet<(&'a str, i64)>,
    /// Keys of deletes without an answer.
    maybe: HashSet<&'a str>,
}

impl RequestedDeletes<'_> {
    fn has(&self, key: &str, revision: i64) -> bool {
        self.sure.contains(&(key, revision))
    }
}

fn asked(ops: &[Op]) -> RequestedDeletes<'_> {
    let mut asked = RequestedDeletes { sure: HashSet::new(), maybe: HashSet::new() };
    for op in ops {
        for (key, end) in op.call.deletes() {
            match op.outcome {
                Outcome::Ok if end.is_empty() => {
                    asked.sure.insert((key, op.revision));
                }
                Outcome::Ok => {
                    let rows = op.shown().into_iter().filter(|row| covers(key, end, &row.key));
                    asked.sure.extend(rows.map(|row| (row.key.as_str(), op.revision)));
                }
                Outcome::Unknown => {
                    asked.maybe.insert(key);
                }
                Outcome::Fail => {}
            }
        }
    }
    asked
}

/// After each answered renewal, the lease must live for its full TTL.
fn early(lease: i64, known: &Lease<'_>, end: LeaseEnd, findings: &mut Findings) {
    if known.revoked.is_some_and(|at| at < end.seen) {
        return;
    }
    let before = known.renewals.iter().filter(|op| op.start < end.seen);
    let Some(last) = before.max_by_key(|op| op.start) else { return };
    let until = last.start + known.ttl * SECOND;
    if end.seen < until {
        let proof = format!(
            "lease {lease:x} ended at revision {}, seen at {:.4}; {} gave it {} s, until {:.4}",
            end.revision,
            end.seen as f64 / 1e9,
            name(last),
            known.ttl,
            until as f64 / 1e9
        );
        findings.add(Rule::LeaseEarly, proof);
    }
}

/// After its end, a lease must not be renewed and must not get new keys.
fn after_the_end(
    op: &Op,
    leases: &HashMap<i64, Lease<'_>>,
    find_ends: &HashMap<i64, LeaseEnd>,
    log: &Log,
    findings: &mut Findings,
) {
    match &op.call {
        Call::KeepAlive { lease } if op.succeeded => {
            let end = find_ends.get(lease);
            let has_expired = leases.get(lease).is_some_and(|known| known.revoked.is_none());
            let delay = if has_expired { 0 } else { DEPOSED };
            if let Some(end) = end.filter(|end| end.seen.saturating_add(delay) < op.start) {
                let proof = format!("{} after its end at {}", name(op), end.revision);
                findings.add(Rule::LeaseRisen, proof);
            }
        }
        Call::Txn(txn) if op.wrote() => {
            for (key, _, lease) in txn.puts() {
                let end = find_ends.get(&lease).filter(|end| end.revision < op.revision);
                let put = log.at(key, op.revision).is_some_and(|row| row.modified == op.revision);
                if let Some(end) = end.filter(|_| put) {
                    let proof = format!("{} uses a lease that ended at {}", name(op), end.revision);
                    findings.add(Rule::LeaseRisen, proof);
                }
            }
        }
        Call::Revoke { lease } => {
            let keys = log.range_at("\0", "\u{10ffff}", op.revision);
            if let Some(row) = keys.into_iter().find(|row| row.lease == *lease) {
                let proof = format!("{} leaves {} behind", name(op), row.key);
                findings.add(Rule::LeaseEnd, proof);
            }
        }
        _ => {}
    }
}

/// A lease must expire within `BOUND` after its TTL. A leader change restarts the TTL.
fn overdue(
    history: &History,
    leases: &HashMap<i64, Lease<'_>>,
    find_ends: &HashMap<i64, LeaseEnd>,
    log: &Log,
    findings: &mut Findings,
) {
    let over = history.ops.iter().map(|op| op.end).max().unwrap_or(0);
    let kept: HashSet<i64> = log.all_at(log.last()).into_iter().map(|row| row.lease).collect();
    let mut late = Vec::new();
    for (lease, known) in leases {
        let from = known.latest.max(known.revoked.unwrap_or(0));
        // A granted TTL is at least one and a half election timeouts, and the grace after an outage grows with those.
        let due = |from: u64| from + known.ttl * SECOND + BOUND.max(3 * known.ttl * SECOND);
        let seen = find_ends.get(lease).map_or(over, |end| end.seen);
        // The end of a lease without keys is not visible in the log, so only leases with keys
        // count.
        let counts = find_ends.contains_key(lease) || kept.contains(lease);
        let changes = history.leaders.partition_point(|sighting| sighting.at < seen);
        let led = history.leaders[..changes].last().map_or(0, |sighting| sighting.at);
        if counts && seen != u64::MAX && seen > due(from.max(led)) {
            late.push((*lease, seen, due(from.max(led))));
        }
    }
    late.sort_unstable();
    for (lease, seen, due) in late {
        let seen = seen as f64 / 1e9;
        let due = due as f64 / 1e9;
        let proof =
            format!("lease {lease:x} had keys until {seen:.4}, should have ended by {due:.4}");
        findings.add(Rule::LeaseLate, proof);
    }
}
