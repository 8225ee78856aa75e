//! The time index, which records the store's position at each time until these records are saved.

use std::collections::VecDeque;

use kelson_storage::Reader;

use super::block::TimeIndexEntry;
use crate::utc::UtcTime;

/// Most time index entries that are kept while they cannot be saved: those of a day. Beyond it, the oldest go.
const ENTRIES_MAX: usize = 100_000;
/// Longest time between two time index entries of one state that counts as quiet. After a longer one, the clock may have
/// jumped. Unit: seconds.
const QUIET_MAX: u64 = 3600;

/// Times and positions, by ascending position.
#[derive(Default)]
pub struct TimeIndex(pub(super) VecDeque<TimeIndexEntry>);

impl TimeIndexEntry {
    fn has_state_of(&self, other: &Self) -> bool {
        (self.revision, self.tables) == (other.revision, other.tables)
    }

    /// Whether the state is known for each second from this time index entry until the next.
    pub(super) fn leads_to(&self, next: &Self) -> bool {
        let longest = if self.has_state_of(next) { QUIET_MAX } else { 1 };
        next.time.checked_sub(self.time).is_some_and(|pause| pause <= longest)
    }
}

impl TimeIndex {
    /// Notes the position of a store that has everything that was acknowledged before `time`.
    pub fn note(&mut self, time: UtcTime, reader: &Reader) {
        let at = reader.position();
        if let Some(tables) = reader.tables_digest(at) {
            self.add(TimeIndexEntry {
                time: time.seconds(),
                revision: at.revision,
                entry: at.entry,
                tables,
            });
        }
    }

    /// Adds the time index entries that were noted after these.
    pub fn append(&mut self, later: Self) {
        later.0.into_iter().for_each(|entry| self.add(entry));
    }

    fn add(&mut self, entry: TimeIndexEntry) {
        // The last time index entry of a second is enough, and so are the first and the last one of a state.
        if let [last, before] = Vec::from_iter(self.0.iter().rev().take(2))[..]
            && (last.time == entry.time || last.has_state_of(before) && last.has_state_of(&entry))
            && before.leads_to(last)
            && last.leads_to(&entry)
            && before.leads_to(&entry)
        {
            self.0.pop_back();
        }
        if self.0.len() >= ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(pairs: &[(u64, i64)]) -> Vec<(u64, i64)> {
        let mut time_index = TimeIndex::default();
        pairs.iter().for_each(|&(time, revision)| {
            time_index.add(TimeIndexEntry { time, revision, ..TimeIndexEntry::default() })
        });
        time_index.0.iter().map(|entry| (entry.time, entry.revision)).collect()
    }

    #[test]
    fn a_quiet_time_has_a_beginning_and_an_end() {
        let time_index = [(1, 5), (2, 5), (3, 5), (4, 5), (4, 6), (5, 7), (5, 9)];
        assert_eq!(kept(&time_index), [(1, 5), (4, 5), (4, 6), (5, 9)]);
    }

    #[test]
    fn there_are_never_too_many() {
        let many: Vec<(u64, i64)> = (1..150_000_i64).map(|at| (at.cast_unsigned(), at)).collect();
        assert_eq!(kept(&many), many[many.len() - ENTRIES_MAX..]);
    }
}
