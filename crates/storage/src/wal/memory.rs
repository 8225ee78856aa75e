//! The log's in-memory state: the newest entries (the tail) and the file positions of all others.
//!
//! One mutex guards this state. [`super::Log`] updates the state immediately, so entries are
//! readable when `append` returns, and the writer thread writes the entries later. Operations are
//! numbered in order to track which entries are already in the files. This module does no I/O.

use std::collections::VecDeque;

use crate::base::types::LogId;

use super::segment::{EntryLocation, Segment};
use super::{Entry, LogError};

/// An entry in the tail, with the number of the operation that appended it.
struct TailEntry {
    entry: Entry,
    operation: u64,
}

/// A change to the positions of entries, in the order of the records in the files.
#[derive(Clone, Copy)]
pub(super) enum LocationChange {
    Entry(u64, EntryLocation),
    TruncateAfter(u64),
    /// A purge went past the last entry, so no entry in the files is live.
    Reset,
}

/// Invariants:
/// - An entry with an index in `(purged, last]` is in the tail, or a segment has its location.
/// - The tail has no gaps, ends at `last`, and contains all entries that are not yet written.
/// - Segments may hold locations above `last`, or locations of truncated entries until the writer
///   has written the truncation. Reads never use these stale locations, because reads check `last`
///   and the tail first.
pub(super) struct Memory {
    tail: VecDeque<TailEntry>,
    tail_bytes: usize,
    tail_bytes_max: usize,
    pub(super) segments: VecDeque<Segment>,
    pub(super) purged: LogId,
    pub(super) last: LogId,
    /// The highest committed ID that Raft has reported. The writer adds this ID to the log from
    /// time to time.
    pub(super) committed: LogId,
    pub(super) has_vote: bool,
    pub(super) closed: bool,
    /// The sequence numbers of two operations: the newest append or truncation, and the newest one
    /// that has been written to the files.
    last_operation: u64,
    last_written_operation: u64,
    /// The operation number and the index of each truncation that is not yet in the files. Until a
    /// truncation is written, earlier appends must not raise the durable index above the index of
    /// that truncation.
    truncations: VecDeque<(u64, u64)>,
}

/// Where the next entries of a read come from.
pub(super) enum EntrySource {
    /// Entries from the tail.
    Tail(Vec<Entry>),
    /// Entries that are no longer in memory, and that a single read of one segment file returns.
    File(FileRun),
}

/// Consecutive entries of one segment.
pub(super) struct FileRun {
    pub(super) path: std::path::PathBuf,
    pub(super) file: std::sync::Arc<dyn super::disk::LogFile>,
    pub(super) seed: super::record::ChecksumSeed,
    pub(super) from: u64,
    pub(super) locations: Vec<EntryLocation>,
}

impl Memory {
    pub(super) fn new(
        segments: VecDeque<Segment>,
        purged: LogId,
        last: LogId,
        has_vote: bool,
        tail_bytes_max: usize,
    ) -> Memory {
        Memory {
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_bytes_max,
            segments,
            purged,
            last,
            committed: LogId::default(),
            has_vote,
            closed: false,
            last_operation: 0,
            last_written_operation: 0,
            truncations: VecDeque::new(),
        }
    }

    /// Appends entries and returns the number of the operation.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<u64, LogError> {
        let mut last = self.last;
        for entry in entries {
            if entry.id.index != last.index + 1 || entry.id.term < last.term {
                return Err(LogError::OutOfOrder { last, entry: entry.id });
            }
            last = entry.id;
        }
        self.last_operation += 1;
        for entry in entries {
            self.tail_bytes += entry.payload.len();
            self.tail.push_back(TailEntry { entry: entry.clone(), operation: self.last_operation });
        }
        self.last = last;
        self.assert_invariants();
        Ok(self.last_operation)
    }

    /// Removes all entries after `index`. Returns the number of the operation and the new last ID.
    pub(super) fn truncate_after(&mut self, index: u64) -> Result<(u64, LogId), LogError> {
        if index < self.purged.index {
            return Err(LogError::Purged { index, purged: self.purged });
        }
        self.last_operation += 1;
        if index < self.last.index {
            self.last = self.id_at(index).expect("an index between purged and last has an id");
            while self.tail.back().is_some_and(|tail_entry| tail_entry.entry.id.index > index) {
                self.pop(VecDeque::pop_back);
            }
        }
        self.truncations.push_back((self.last_operation, index));
        self.assert_invariants();
        Ok((self.last_operation, self.last))
    }

    /// Removes all entries up to `upto`, or all entries if the log ends before it.
    pub(super) fn purge(&mut self, upto: LogId) {
        if upto.index <= self.purged.index {
            return;
        }
        self.purged = upto;
        while self.tail.front().is_some_and(|tail_entry| tail_entry.entry.id.index <= upto.index) {
            self.pop(VecDeque::pop_front);
        }
        if upto.index >= self.last.index {
            self.last = upto;
        }
        self.assert_invariants();
    }

    /// Applies the position changes of the operations that are now in the files, up to and
    /// including `operation`.
    pub(super) fn mark_written(&mut self, operation: u64, location_changes: &[LocationChange]) {
        for change in location_changes {
            match *change {
                LocationChange::Entry(index, location) => {
                    let active = self.segments.back_mut().expect("there is an active segment");
                    active.push(index, location);
                }
                LocationChange::TruncateAfter(index) => {
                    truncate_segments(&mut self.segments, index);
                }
                LocationChange::Reset => truncate_segments(&mut self.segments, 0),
            }
        }
        self.last_written_operation = operation;
        while self.truncations.front().is_some_and(|&(number, _)| number <= operation) {
            self.truncations.pop_front();
        }
        self.evict();
        self.assert_invariants();
    }

    /// Asserts the invariants of `Memory`. Only the two ends of the tail are checked, so that the
    /// check takes constant time.
    fn assert_invariants(&self) {
        assert!(self.purged.index <= self.last.index, "the log ends at or after its purge mark");
        assert!(
            self.last_written_operation <= self.last_operation,
            "only what was asked for is written"
        );
        let (Some(front), Some(back)) = (self.tail.front(), self.tail.back()) else {
            return assert_eq!(self.tail_bytes, 0, "an empty tail has no bytes");
        };
        let first = front.entry.id.index;
        assert!(first > self.purged.index, "the tail has no purged entry");
        assert_eq!(back.entry.id, self.last, "the tail ends with the log");
        assert_eq!(self.last.index - first + 1, self.tail.len() as u64, "the tail has no gap");
    }

    /// The highest index that may be published as durable when the files end at `last`.
    pub(super) fn durable_index(&self, last: u64) -> u64 {
        self.truncations.iter().fold(last, |bound, &(_, index)| bound.min(index))
    }

    /// Removes and returns the oldest segments that have no live entries. The active segment always
    /// stays. `purged` must be the last purged index according to the files, because `self.purged`
    /// may come from a purge that is still queued.
    pub(super) fn retire(&mut self, purged: u64) -> Vec<Segment> {
        let mut retired = Vec::new();
        while self.segments.len() > 1
            && self.segments[0].last_index().is_none_or(|last| last <= purged)
        {
            retired.extend(self.segments.pop_front());
        }
        retired
    }

    pub(super) fn index_keeping(&self, mut bytes: u64) -> u64 {
        for segment in self.segments.iter().rev() {
            let Some(mut high) = segment.last_index() else { continue };
            let end = segment
                .location(high)
                .map_or(0, |last| u64::from(last.position) + u64::from(last.payload_bytes));
            let Some(cut) = end.checked_sub(bytes) else {
                bytes -= end;
                continue;
            };
            let mut low = 0;
            while low < high {
                let middle = (low + high).div_ceil(2);
                match segment.location(middle) {
                    Some(location) if u64::from(location.position) > cut => high = middle - 1,
                    _ => low = middle,
                }
            }
            return low.saturating_sub(1);
        }
        0
    }

    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let of_segment = |segment: &Segment| {
            let last = segment.location(segment.last_index().filter(|last| *last > index)?)?;
            let start = segment.location(index + 1).map_or(0, |first| first.position);
            Some(u64::from(last.position - start) + u64::from(last.payload_bytes))
        };
        self.segments.iter().filter_map(of_segment).sum()
    }

    /// Returns the ID of the entry or of the purge mark (the last purged entry) at `index`. If
    /// nothing was ever purged, the purge mark is at index 0, so index 0 has an ID too.
    pub(super) fn id_at(&self, index: u64) -> Option<LogId> {
        if index == self.purged.index {
            return Some(self.purged);
        }
        if index < self.purged.index || index > self.last.index {
            return None;
        }
        if index == self.last.index {
            return Some(self.last);
        }
        let term = match self.tail_entry(index) {
            Some(tail_entry) => tail_entry.entry.id.term,
            None => self.location(index)?.1.term,
        };
        Some(LogId { term, index })
    }

    /// Finds the next entries of `from..to`: at least one, and more while their payloads fit into
    /// `bytes_max`. The caller guarantees `purged < from < to <= last + 1`.
    pub(super) fn locate(&self, from: u64, to: u64, bytes_max: usize) -> Option<EntrySource> {
        if self.tail_entry(from).is_some() {
            return Some(EntrySource::Tail(self.tail_entries(from, to, bytes_max)));
        }
        let (segment, _) = self.location(from)?;
        let first_in_tail =
            self.tail.front().map_or(u64::MAX, |tail_entry| tail_entry.entry.id.index);
        let mut locations: Vec<EntryLocation> = Vec::new();
        let mut bytes = 0;
        for index in from..to.min(first_in_tail) {
            let Some(location) = segment.location(index) else { break };
            bytes += location.payload_bytes as usize;
            if bytes > bytes_max && !locations.is_empty() {
                break;
            }
            // A truncation leaves obsolete records between live records. This check limits how many
            // bytes of obsolete records one read covers.
            let start = locations.first().map_or(location.position, |first| first.position);
            let span = (location.position - start) as usize + location.payload_bytes as usize;
            if span > bytes_max.saturating_mul(2) && !locations.is_empty() {
                break;
            }
            locations.push(location);
        }
        let path = segment.path.clone();
        let file = segment.file.clone();
        Some(EntrySource::File(FileRun { path, file, seed: segment.seed, from, locations }))
    }

    fn tail_entries(&self, from: u64, to: u64, bytes_max: usize) -> Vec<Entry> {
        let front = self.tail.front().map_or(0, |tail_entry| tail_entry.entry.id.index);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for tail_entry in self.tail.range((from - front) as usize..) {
            bytes += tail_entry.entry.payload.len();
            if tail_entry.entry.id.index >= to || (bytes > bytes_max && !entries.is_empty()) {
                break;
            }
            entries.push(tail_entry.entry.clone());
        }
        entries
    }

    fn tail_entry(&self, index: u64) -> Option<&TailEntry> {
        let front = self.tail.front()?.entry.id.index;
        self.tail.get(usize::try_from(index.checked_sub(front)?).ok()?)
    }

    /// Finds the segment and the position of the entry at `index`. The newest segments are searched
    /// first, because an older segment may hold a truncated entry with the same index.
    fn location(&self, index: u64) -> Option<(&Segment, EntryLocation)> {
        self.segments.iter().rev().find_map(|segment| Some((segment, segment.location(index)?)))
    }

    /// Drops the oldest entries from the tail if it is too large. Entries that are not yet in the
    /// files stay.
    fn evict(&mut self) {
        while self.tail_bytes > self.tail_bytes_max
            && self
                .tail
                .front()
                .is_some_and(|tail_entry| tail_entry.operation <= self.last_written_operation)
        {
            self.pop(VecDeque::pop_front);
        }
    }

    fn pop(&mut self, end: fn(&mut VecDeque<TailEntry>) -> Option<TailEntry>) {
        if let Some(tail_entry) = end(&mut self.tail) {
            self.tail_bytes -= tail_entry.entry.payload.len();
        }
    }
}

/// Removes the positions of all entries after `index`.
pub(super) fn truncate_segments(segments: &mut VecDeque<Segment>, index: u64) {
    for segment in segments.iter_mut().rev() {
        if segment.last_index().is_some_and(|last| last > index) {
            segment.truncate_after(index);
        }
    }
}
