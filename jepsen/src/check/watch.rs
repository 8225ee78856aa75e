//! Checks each watch stream: it must contain exactly the requested events, in order and without
//! gaps or duplicates, with whole revisions, correct contents and truthful progress notifications.
//! Streams are compared with the merged log. If all members omit the same event, this shows as a
//! hole or a lost write instead.

use std::collections::BTreeMap;

use super::log::brief;
use super::{Findings, Log, Rule};
use crate::history::{Event, History, Spec, WatchWhat, header_is_position};

/// The progress of one stream.
#[derive(Default)]
struct Stream {
    number: u64,
    member: usize,
    from: i64,
    spec: Spec,
    /// The newest revision received, with the number of its response.
    last: Option<(i64, usize)>,
    /// Progress notifications promised all events up to this revision.
    promised: i64,
    /// Number of responses. All fragments of a response count as one.
    responses: usize,
    /// Events of a response whose remaining fragments have not arrived yet.
    pending: Vec<Event>,
}

pub(super) fn check(history: &History, log: &Log, compacted: i64, findings: &mut Findings) {
    let mut streams: BTreeMap<u64, Stream> = BTreeMap::new();
    let mut wanted = MatchingRevisions::default();
    for record in &history.watches {
        let stream = streams.entry(record.stream).or_insert_with(|| Stream {
            number: record.stream,
            member: record.member,
            from: 1,
            ..Stream::default()
        });
        match &record.what {
            WatchWhat::Started { from, spec } => {
                stream.from = *from;
                stream.spec = spec.clone();
            }
            WatchWhat::Events { events, more, revision } => {
                stream.pending.extend(events.iter().cloned());
                if *more {
                    continue;
                }
                stream.responses += 1;
                let events = std::mem::take(&mut stream.pending);
                for group in events.chunk_by(|a, b| a.revision == b.revision) {
                    stream.take(group[0].revision, wanted.of(&stream.spec, log), findings);
                    stream.contents(group, log, compacted, findings);
                    stream.twice(group, findings);
                }
                if header_is_position(&stream.spec, &events) {
                    stream.header(*revision, wanted.of(&stream.spec, log), findings);
                }
            }
            WatchWhat::Progress { revision } => {
                stream.promise(*revision, wanted.of(&stream.spec, log), findings);
            }
            WatchWhat::Compacted { .. } | WatchWhat::Ended { .. } => {}
        }
    }
}

/// The revisions with matching events for each combination of range and filters. The workloads use
/// few combinations.
#[derive(Default)]
struct MatchingRevisions(BTreeMap<(String, String, bool, bool), Vec<i64>>);

impl MatchingRevisions {
    fn of(&mut self, spec: &Spec, log: &Log) -> &[i64] {
        let name = (spec.key.clone(), spec.end.clone(), spec.no_put, spec.no_delete);
        self.0.entry(name).or_insert_with(|| {
            let some = |events: &[Event]| events.iter().any(|event| spec.wants(event));
            log.revisions()
                .filter(|(_, events)| some(events))
                .map(|(revision, _)| revision)
                .collect()
        })
    }
}

/// The first revision from `from` to `to`, both inclusive.
fn first(revisions: &[i64], from: i64, to: i64) -> Option<i64> {
    let at = revisions.partition_point(|revision| *revision < from);
    revisions.get(at).copied().filter(|revision| *revision <= to)
}

impl Stream {
    fn name(&self) -> String {
        format!("stream {} (member {})", self.number, self.member)
    }

    /// Reports a key that appears twice in one revision of one response.
    fn twice(&self, group: &[Event], findings: &mut Findings) {
        let mut keys: Vec<&str> = group.iter().map(|event| event.key.as_str()).collect();
        keys.sort_unstable();
        for pair in keys.windows(2) {
            if pair[0] == pair[1] {
                let revision = group[0].revision;
                let name = self.name();
                let proof = format!("{name}: {} twice at revision {revision}", pair[0]);
                findings.add(Rule::WatchTwice, proof);
            }
        }
    }

    /// A revision must contain exactly the events in the log that match the watch.
    fn contents(&self, group: &[Event], log: &Log, compacted: i64, findings: &mut Findings) {
        let revision = group[0].revision;
        if let Some(event) = group.iter().find(|event| !self.spec.wants(event)) {
            let proof = format!("{}: {} at {revision}, not asked for", self.name(), event.key);
            return findings.add(Rule::WatchFilter, proof);
        }
        // The log was built from these streams, and the merge has already compared them.
        if self.spec.is_base() {
            return;
        }
        let wants = |event: &&Event| self.spec.wants(event);
        let want: Vec<Event> = log.events(revision).iter().filter(wants).cloned().collect();
        let same = |(got, want): (&Event, &Event)| self.same(got, want, compacted);
        if group.len() != want.len() || !group.iter().zip(&want).all(same) {
            let name = self.name();
            let got = brief(group);
            let want = brief(&want);
            let proof = format!("{name}: revision {revision} shows {got}, the log has {want}");
            findings.add(Rule::WatchContent, proof);
        }
    }

    fn same(&self, got: &Event, want: &Event, compacted: i64) -> bool {
        let before = match (&got.before, self.spec.prev_kv) {
            (before, false) => before.is_none(),
            // The previous value of a compacted revision may be missing.
            (None, true) if got.revision <= compacted => true,
            (before, true) => *before == want.before,
        };
        (&got.key, &got.put) == (&want.key, &want.put) && before
    }

    fn take(&mut self, revision: i64, wanted: &[i64], findings: &mut Findings) {
        let name = self.name();
        let next = self.last.map_or(self.from, |(last, _)| last + 1);
        if revision < self.from {
            let proof = format!("{name}: revision {revision}, asked for {} on", self.from);
            findings.add(Rule::WatchOrder, proof);
        }
        match self.last {
            Some((last, _)) if revision < last => {
                findings.add(Rule::WatchOrder, format!("{name}: {revision} after {last}"));
            }
            Some((last, response)) if revision == last && response == self.responses => {
                findings.add(Rule::WatchTwice, format!("{name}: revision {revision} twice"));
            }
            Some((last, _)) if revision == last => {
                let proof = format!("{name}: revision {revision} in two responses");
                findings.add(Rule::WatchSplit, proof);
            }
            _ => {
                if let Some(missing) = first(wanted, next, revision - 1) {
                    let proof = format!("{name}: {missing} missing before {revision}");
                    findings.add(Rule::WatchGap, proof);
                }
            }
        }
        if revision <= self.promised {
            let proof = format!("{name}: {revision} after progress to {}", self.promised);
            findings.add(Rule::WatchProgress, proof);
        }
        if self.last.is_none_or(|(last, _)| revision >= last) {
            self.last = Some((revision, self.responses));
        }
    }

    /// A client that resumes after the revision in a header must miss nothing.
    fn header(&self, revision: i64, wanted: &[i64], findings: &mut Findings) {
        if let Some(missing) = self.last.and_then(|(last, _)| first(wanted, last + 1, revision)) {
            let proof = format!("{}: a header with {revision} before {missing}", self.name());
            findings.add(Rule::WatchGap, proof);
        }
    }

    fn promise(&mut self, revision: i64, wanted: &[i64], findings: &mut Findings) {
        let next = self.last.map_or(self.from, |(last, _)| last + 1);
        let missing = first(wanted, next, revision);
        if let Some(missing) = missing.filter(|_| self.pending.is_empty()) {
            let proof = format!("{}: progress to {revision} without {missing}", self.name());
            findings.add(Rule::WatchProgress, proof);
        }
        // A client resumes after the revision of its last notification.
        let reached = self.last.map_or(0, |(last, _)| last).max(self.promised);
        if revision < reached {
            let proof = format!("{}: progress back to {revision} from {reached}", self.name());
            findings.add(Rule::WatchProgress, proof);
        }
        self.promised = self.promised.max(revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::WatchRecord;

    #[test]
    fn no_header_may_name_a_revision_that_is_still_to_come() {
        let events = |revision| {
            let event = Event { revision, key: "k/a".to_owned(), put: None, before: None };
            WatchWhat::Events { revision: 3, events: vec![event], more: false }
        };
        let stream = [WatchWhat::Started { from: 2, spec: Spec::default() }, events(2), events(3)];
        let watches =
            stream.map(|what| WatchRecord { stream: 1, member: 1, at: 10, what }).to_vec();
        let log = Log::merge(&watches, 0, &mut Findings::default());
        let mut findings = Findings::default();
        check(&History { watches, ..History::default() }, &log, 0, &mut findings);
        assert_eq!(findings.all.len(), 1);
    }
}
