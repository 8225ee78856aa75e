//! Records what clients did and what members showed, and checks the rules for both. The first
//! broken rule becomes the violation of the run.
//!
//! It is apart from the checks of real clusters, because it also sees inside the members.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use kelson_api::Error;
use kelson_api::mvccpb::event::EventType;
use kelson_raft::Status;
use kelson_storage::{Reader, RecentRevisions, RevisionEvents};

/// Number of trace lines in a report.
const LINES_SHOWN: usize = 40;

/// The known outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The write was applied at this revision, or changed nothing if the revision is 0.
    Done(i64),
    /// The write certainly was not applied.
    Failed,
}

/// A key and its new value, or `None` if the key was deleted.
pub(super) type Change = (Vec<u8>, Option<Vec<u8>>);

/// The changes of one revision, in order.
pub(super) type Changes = Vec<Change>;

/// A write of a client. Every value that it puts is unique.
#[derive(Debug)]
pub(super) struct Write {
    /// These changes must appear together in one revision, or not at all.
    pub(super) changes: Changes,
    /// The lease attached to the key.
    pub(super) lease: Option<i64>,
    /// `None` if the outcome is unknown.
    pub(super) outcome: Option<Outcome>,
}

/// An answered linearizable read.
#[derive(Debug)]
pub(super) struct Read {
    /// The newest revision that any client knew when the read began.
    pub(super) floor: i64,
    pub(super) revision: i64,
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Vec<u8>>,
}

/// What a member has shown since its last start.
#[derive(Clone, Debug)]
pub(super) struct Shown {
    applied: u64,
    revision: i64,
    term: u64,
    committed: u64,
    /// All revisions up to this one were compared.
    seen: i64,
    line: String,
}

impl Default for Shown {
    fn default() -> Self {
        // An empty store has revision 1.
        let line = String::new();
        let seen = 1;
        Self { applied: 0, revision: 0, term: 0, committed: 0, seen, line }
    }
}

/// Everything that is known about a run.
#[derive(Default)]
pub(super) struct History {
    pub(super) writes: BTreeMap<u64, Write>,
    pub(super) reads: Vec<Read>,
    /// Leases that a client tried to revoke, unless the request certainly failed.
    pub(super) revoked: BTreeSet<i64>,
    /// The newest revision that any client knows, from a write or a linearizable read.
    pub(super) told: i64,
    pub(super) operations: u64,
    pub(super) unknown: u64,
    /// Set while clients must not send requests.
    pub(super) is_hushed: bool,
    leaders: BTreeMap<u64, usize>,
    chains: BTreeMap<u64, (u64, i64)>,
    events: BTreeMap<i64, Changes>,
    /// The highest term that each member has led. The member voted for itself in that term and must
    /// remember its vote.
    led: BTreeMap<usize, u64>,
    trace: String,
    violation: Option<String>,
    /// The simulated time. Unit: milliseconds.
    pub(super) now: u64,
}

impl History {
    pub(super) fn violate(&mut self, text: impl Into<String>) {
        let text = text.into();
        self.say(&format!("VIOLATION {text}"));
        self.violation.get_or_insert(text);
    }

    pub(super) fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Adds a line to the trace.
    pub(super) fn say(&mut self, line: &str) {
        // Writing to a string does not fail.
        let _ = writeln!(self.trace, "{} {line}", self.now);
    }

    pub(super) fn trace(&self) -> &str {
        &self.trace
    }

    /// The last lines of the trace.
    pub(super) fn last_lines(&self) -> Vec<&str> {
        let mut lines: Vec<&str> = self.trace.lines().rev().take(LINES_SHOWN).collect();
        lines.reverse();
        lines
    }

    /// Records an answered linearizable read. Every later read must show at least this revision,
    /// even if the client never got an answer to the write that created it.
    pub(super) fn answer(&mut self, read: Read) {
        self.told = self.told.max(read.revision);
        self.reads.push(read);
    }

    /// Checks the term of a member that has just started.
    pub(super) fn born(&mut self, member: usize, status: &Status) {
        let led = self.led.get(&member).copied().unwrap_or(0);
        if status.term < led {
            self.violate(format!(
                "member {member} starts in term {}, and has led term {led}: it forgot its vote",
                status.term
            ));
        }
    }

    /// Drops the expectations on the files of a member that has lost its data or was replaced. The
    /// cluster as a whole must still keep all promises.
    pub(super) fn forget(&mut self, member: usize) {
        self.led.remove(&member);
    }

    /// Checks the current status of a member and records it.
    pub(super) fn observe(
        &mut self,
        member: usize,
        shown: &mut Shown,
        status: &Status,
        reader: &Reader,
    ) {
        self.observe_positions(member, shown, status, reader);
        self.observe_events(member, shown, reader);
        let role = match (status.is_leader, status.is_learner) {
            (true, _) => 'L',
            (_, true) => 'l',
            _ => 'f',
        };
        let term = status.term;
        let committed = shown.committed;
        let applied = shown.applied;
        let line = format!("m{member} {role}{term} c{committed} a{applied} r{}", shown.revision);
        if line != shown.line {
            self.say(&line);
            shown.line = line;
        }
    }

    fn observe_positions(
        &mut self,
        member: usize,
        shown: &mut Shown,
        status: &Status,
        reader: &Reader,
    ) {
        if status.is_leader {
            let leader = *self.leaders.entry(status.term).or_insert(member);
            if leader != member {
                self.violate(format!("term {} has two leaders: {leader}, {member}", status.term));
            }
            self.led.insert(member, status.term);
        }
        let applied = reader.applied().index;
        let revision = reader.revision();
        if (status.term, status.committed_index) < (shown.term, shown.committed)
            || status.committed_index < shown.committed
            || applied < shown.applied
            || revision < shown.revision
        {
            self.violate(format!(
                "member {member} went back: {shown:?}, then {status:?} at revision {revision}"
            ));
        }
        shown.term = status.term;
        shown.committed = status.committed_index;
        shown.applied = applied;
        shown.revision = revision;
        if let Some(chain) = reader.chain_at(applied) {
            let known = *self.chains.entry(applied).or_insert((chain, revision));
            if known != (chain, revision) {
                self.violate(format!(
                    "members differ at entry {applied}: {known:?}, and member {member} has \
                     {chain} at revision {revision}"
                ));
            }
        }
    }

    /// Checks the events of a member: it must show every revision that it has not compacted.
    fn observe_events(&mut self, member: usize, shown: &mut Shown, reader: &Reader) {
        while shown.seen < reader.revision() {
            let before = shown.seen;
            let batches = match unseen(shown, reader) {
                Ok(batches) => batches,
                Err(error) => {
                    let text = format!("member {member} does not show what came after {before}");
                    return self.violate(format!("{text}: {error}"));
                }
            };
            for revised in batches {
                if let Err(text) = self.compare(member, shown, &revised) {
                    return self.violate(text);
                }
            }
            if shown.seen == before {
                return self.violate(format!(
                    "member {member} shows nothing after revision {before} and stands at {}",
                    reader.revision()
                ));
            }
        }
    }

    /// Compares the next revision of a member with the same revision on other members.
    fn compare(
        &mut self,
        member: usize,
        shown: &mut Shown,
        revised: &RevisionEvents,
    ) -> Result<(), String> {
        let revision = revised.revision;
        let due = shown.seen + 1;
        if revision != due {
            return Err(format!(
                "member {member} shows revision {revision} where {due} was to come"
            ));
        }
        let change = |event: &kelson_storage::FeedEvent| {
            let is_put = event.kind == EventType::Put;
            (event.kv.key.to_vec(), is_put.then(|| event.kv.value.to_vec()))
        };
        let changes: Changes = revised.events.iter().map(change).collect();
        let known = self.events.entry(revision).or_insert_with(|| changes.clone());
        if *known != changes {
            let known = text_of(known);
            let changes = text_of(&changes);
            return Err(format!("revision {revision} was {known} and is {changes} on m{member}"));
        }
        shown.seen = revision;
        Ok(())
    }

    /// Checks writes and reads at the end of a run, when all members have shown all revisions.
    pub(super) fn check(&mut self) {
        let found = self.holes().or_else(|| self.check_writes()).or_else(|| self.check_reads());
        if let Some(text) = found {
            self.violate(text);
        }
    }

    fn holes(&self) -> Option<String> {
        let newest = *self.events.keys().next_back()?;
        let hole = (2..=newest).find(|revision| !self.events.contains_key(revision))?;
        Some(format!("revision {hole} was never seen, and the newest is {newest}"))
    }

    fn check_writes(&self) -> Option<String> {
        let mut values: BTreeMap<&[u8], i64> = BTreeMap::new();
        for (revision, changes) in &self.events {
            for value in changes.iter().filter_map(|(_, value)| value.as_deref()) {
                if let Some(before) = values.insert(value, *revision) {
                    return Some(format!(
                        "{} was written at revision {before} and again at {revision}",
                        String::from_utf8_lossy(value)
                    ));
                }
            }
        }
        self.check_outcomes(&values).or_else(|| self.check_authors())
    }

    /// Checks that acknowledged writes exist as requested, and that failed ones do not exist.
    fn check_outcomes(&self, values: &BTreeMap<&[u8], i64>) -> Option<String> {
        let mut revisions = BTreeSet::new();
        for (id, write) in &self.writes {
            match write.outcome {
                Some(Outcome::Done(revision)) if revision > 0 => {
                    let there = self.events.get(&revision);
                    if there != Some(&write.changes) {
                        return Some(format!(
                            "write {id} was acknowledged at revision {revision} with {}; there is \
                             {:?}",
                            text_of(&write.changes),
                            there.map(|there| text_of(there))
                        ));
                    }
                    if !revisions.insert(revision) {
                        return Some(format!("revision {revision} was acknowledged twice"));
                    }
                }
                Some(Outcome::Failed) => {
                    let there = write.changes.iter().filter_map(|(_, value)| value.as_deref());
                    if let Some(revision) = there.filter_map(|value| values.get(value)).next() {
                        return Some(format!("write {id} failed and is at revision {revision}"));
                    }
                }
                _ => {}
            }
        }
        None
    }

    /// Checks that each revision is exactly one requested write. A put is matched by its unique
    /// value. A deletion must be acknowledged, have an unknown outcome, or come from a revoked
    /// lease.
    fn check_authors(&self) -> Option<String> {
        let mut authors: BTreeMap<&[u8], &Write> = BTreeMap::new();
        let mut acknowledged = BTreeSet::new();
        let mut deletions: BTreeMap<&Changes, u64> = BTreeMap::new();
        for write in self.writes.values() {
            let values = write.changes.iter().filter_map(|(_, value)| value.as_deref());
            authors.extend(values.map(|value| (value, write)));
            match write.outcome {
                Some(Outcome::Done(revision)) => drop(acknowledged.insert(revision)),
                None => *deletions.entry(&write.changes).or_default() += 1,
                Some(Outcome::Failed) => {}
            }
        }
        // The write that set the current value of each key.
        let mut holds: BTreeMap<&[u8], Option<&Write>> = BTreeMap::new();
        for (revision, changes) in &self.events {
            let author = changes.iter().find_map(|(_, value)| authors.get(value.as_deref()?));
            let is_put = changes.iter().any(|(_, value)| value.is_some());
            let is_asked_for = match author {
                Some(author) => author.changes == *changes,
                None if is_put => false,
                None => {
                    acknowledged.contains(revision)
                        || self.is_end_of_lease(changes, &holds)
                        || take(&mut deletions, changes)
                }
            };
            if !is_asked_for {
                let wanted = author.map(|author| text_of(&author.changes));
                return Some(format!(
                    "nobody asked for revision {revision} as it is: {}; asked for was {wanted:?}",
                    text_of(changes)
                ));
            }
            holds.extend(changes.iter().map(|(key, _)| (key.as_slice(), author.copied())));
        }
        None
    }

    /// Whether these changes come from a lease that a client tried to revoke. Each lease has only
    /// one key.
    fn is_end_of_lease(&self, changes: &Changes, holds: &BTreeMap<&[u8], Option<&Write>>) -> bool {
        let [(key, None)] = changes.as_slice() else { return false };
        let author = holds.get(key.as_slice()).copied().flatten();
        author.and_then(|author| author.lease).is_some_and(|lease| self.revoked.contains(&lease))
    }

    fn check_reads(&self) -> Option<String> {
        let mut keys: BTreeMap<&[u8], BTreeMap<i64, Option<&[u8]>>> = BTreeMap::new();
        for (revision, changes) in &self.events {
            for (key, value) in changes {
                keys.entry(key).or_default().insert(*revision, value.as_deref());
            }
        }
        self.reads.iter().find_map(|read| {
            if read.revision < read.floor {
                return Some(format!(
                    "a read was stale: revision {} had been told of before it began: {read:?}",
                    read.floor
                ));
            }
            let history = keys.get(read.key.as_slice());
            let newest = history.and_then(|history| history.range(..=read.revision).next_back());
            let expected = newest.and_then(|(_, value)| *value);
            (expected != read.value.as_deref()).then(|| {
                let expected = expected.map(String::from_utf8_lossy);
                format!("a read saw something else than {expected:?}: {read:?}")
            })
        })
    }
}

/// The revisions that a member shows after those already compared. Compacted revisions are skipped.
fn unseen(shown: &mut Shown, reader: &Reader) -> Result<Vec<Arc<RevisionEvents>>, Error> {
    match reader.feed().recent(shown.seen) {
        RecentRevisions::Batches(batches) => Ok(batches),
        // Read from the member's files: it started after these revisions, or installed a whole
        // state.
        RecentRevisions::TooOld => {
            shown.seen = shown.seen.max(reader.compacted());
            Ok(reader.changes(shown.seen + 1, usize::MAX, usize::MAX)?.batches)
        }
    }
}

/// Uses up one of the possible deletions with these changes, if there is one left.
fn take(deletions: &mut BTreeMap<&Changes, u64>, changes: &Changes) -> bool {
    let left = deletions.get_mut(changes).filter(|left| **left > 0);
    left.map(|left| *left -= 1).is_some()
}

fn text_of(changes: &[Change]) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let one = |(key, value): &Change| match value {
        Some(value) => format!("{}={}", text(key), text(value)),
        None => format!("{} deleted", text(key)),
    };
    changes.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use kelson_api::mvccpb::KeyValue;
    use kelson_storage::FeedEvent;

    use super::*;

    fn put(key: &str, value: &str) -> Change {
        (key.into(), Some(value.into()))
    }

    fn deletion(key: &str) -> Change {
        (key.into(), None)
    }

    fn write(changes: &[Change], outcome: Option<Outcome>) -> Write {
        Write { changes: changes.to_vec(), lease: None, outcome }
    }

    /// A history with two acknowledged puts.
    fn history() -> History {
        let mut history = History::default();
        for (id, revision, value) in [(1, 2, "1"), (2, 3, "2")] {
            let changes = vec![put("k", value)];
            history.writes.insert(id, write(&changes, Some(Outcome::Done(revision))));
            history.events.insert(revision, changes);
        }
        history
    }

    fn read(floor: i64, revision: i64, value: &str) -> Read {
        let key = b"k".to_vec();
        let value = Some(value.as_bytes().to_vec());
        Read { floor, revision, key, value }
    }

    #[test]
    fn a_good_history_is_good() {
        let mut history = history();
        history.reads.extend([read(2, 2, "1"), read(2, 3, "2"), read(3, 3, "2")]);
        // Writes with an unknown outcome may exist, deletions too. A revoked lease deletes its key.
        history.writes.insert(3, write(&[put("k", "3/0"), put("l", "3/1")], None));
        history.events.insert(4, vec![put("k", "3/0"), put("l", "3/1")]);
        history.writes.insert(4, write(&[deletion("k")], None));
        history.events.insert(5, vec![deletion("k")]);
        history.writes.insert(5, write(&[deletion("k")], Some(Outcome::Done(0))));
        history.writes.insert(6, write(&[deletion("l")], Some(Outcome::Done(6))));
        history.events.insert(6, vec![deletion("l")]);
        let leased = write(&[put("l", "7")], Some(Outcome::Done(7)));
        history.writes.insert(7, Write { lease: Some(9), ..leased });
        history.events.insert(7, vec![put("l", "7")]);
        history.revoked.insert(9);
        history.events.insert(8, vec![deletion("l")]);
        history.writes.insert(8, write(&[put("l", "8")], Some(Outcome::Failed)));
        history.check();
        assert_eq!(history.violation(), None);
    }

    #[test]
    fn a_member_shows_every_revision_once_and_in_order() {
        let shows = |revision, value: &str| {
            let key = b"k".as_slice().into();
            let value = value.as_bytes().to_vec().into();
            let kv = KeyValue { key, value, ..KeyValue::default() };
            let events = vec![FeedEvent { kind: EventType::Put, kv, prev_kv: None }];
            RevisionEvents { revision, events }
        };
        let mut history = history();
        let mut shown = Shown::default();
        let mut compare = |revised: &RevisionEvents| history.compare(0, &mut shown, revised);
        assert_eq!(compare(&shows(2, "1")), Ok(()));
        let skipped = compare(&shows(4, "3")).expect_err("3 is missing");
        assert!(skipped.contains("revision 4 where 3 was to come"), "{skipped}");
        let repeated = compare(&shows(2, "1")).expect_err("2 came before");
        assert!(repeated.contains("revision 2 where 3 was to come"), "{repeated}");
        let other = compare(&shows(3, "9")).expect_err("others have a 2 there");
        assert!(other.contains("revision 3 was k=2 and is k=9"), "{other}");
        assert_eq!(compare(&shows(3, "2")), Ok(()));
    }

    #[test]
    fn a_read_shows_no_less_than_one_before_it() {
        let mut history = history();
        for write in history.writes.values_mut() {
            write.outcome = None;
        }
        history.answer(read(history.told, 3, "2"));
        history.answer(read(history.told, 2, "1"));
        history.check();
        let found = history.violation().unwrap_or("nothing");
        assert!(found.contains("a read was stale"), "{found}");
    }

    #[test]
    fn each_rule_can_be_broken() {
        type Break = (&'static str, fn(&mut History));
        let breaks: [Break; 14] = [
            ("stale", |history| history.reads.push(read(3, 2, "1"))),
            ("something else", |history| history.reads.push(read(2, 3, "1"))),
            ("never seen", |history| drop(history.events.remove(&2))),
            ("again", |history| drop(history.events.insert(4, history.events[&3].clone()))),
            ("was acknowledged at", |history| {
                history.writes.get_mut(&2).expect("there").outcome = Some(Outcome::Done(2));
            }),
            // Only one of these two changes was requested.
            ("was acknowledged at", |history| {
                history.events.get_mut(&3).expect("there").push(deletion("l"));
            }),
            ("failed and is", |history| {
                history.writes.get_mut(&2).expect("there").outcome = Some(Outcome::Failed);
            }),
            ("acknowledged twice", |history| {
                let changes = history.events[&3].clone();
                history.writes.insert(3, write(&changes, Some(Outcome::Done(3))));
            }),
            // Half of a write with an unknown outcome.
            ("nobody asked", |history| {
                history.writes.insert(3, write(&[put("k", "3/0"), put("l", "3/1")], None));
                history.events.insert(4, vec![put("k", "3/0")]);
            }),
            ("nobody asked", |history| drop(history.events.insert(4, vec![put("k", "3")]))),
            ("nobody asked", |history| drop(history.events.insert(4, vec![deletion("k")]))),
            ("nobody asked", |history| {
                history.writes.insert(3, write(&[deletion("k")], Some(Outcome::Failed)));
                history.events.insert(4, vec![deletion("k")]);
            }),
            // One requested deletion that happened twice.
            ("nobody asked", |history| {
                history.writes.insert(3, write(&[deletion("k")], None));
                history.writes.insert(4, write(&[put("k", "4")], Some(Outcome::Done(5))));
                history.events.insert(4, vec![deletion("k")]);
                history.events.insert(5, vec![put("k", "4")]);
                history.events.insert(6, vec![deletion("k")]);
            }),
            // The lease of the key was never revoked.
            ("nobody asked", |history| {
                history.writes.get_mut(&2).expect("there").lease = Some(7);
                history.events.insert(4, vec![deletion("k")]);
            }),
        ];
        for (at, (text, break_it)) in breaks.into_iter().enumerate() {
            let mut history = history();
            break_it(&mut history);
            history.check();
            let found = history.violation().unwrap_or("nothing");
            assert!(found.contains(text), "{at}: {text}: {found}");
        }
    }
}
