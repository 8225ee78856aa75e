//! Scans the rows on disk in the background, and replaces long values in the index by their
//! addresses in the value files. Unless the store is small, a long value is therefore freed from
//! the heap once the feed (the in-memory ring of recent revisions) has dropped it. The scan reads
//! no values.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use super::state::State;
use super::view::next_revision_key;
use crate::backend::persist::{Moves, Persister};
use crate::backend::recover::are_few;
use crate::base::row;
use crate::base::types::RevisionKey;

/// Maximum number of rows in one step. Other reads of the disk and of the index have to wait for a
/// step.
const STEP_ROWS: usize = 256;

/// The cursor of the background scan over the rows of one state.
#[derive(Default)]
pub(super) struct Locator {
    persister: Weak<Persister>,
    next: RevisionKey,
    /// The rows before `next` whose values have moved to another file, and which need a new
    /// address.
    moved: BTreeSet<RevisionKey>,
    scratch: Vec<u8>,
}

/// Whether the store is so small that replacing values by addresses would save little memory.
/// Addresses have a cost: responses can share values with the store only while all values are
/// loaded. Otherwise each response holds copies, and has to wait until memory for them is
/// available.
fn is_small(state: &State) -> bool {
    let memory = state.index.read().memory();
    !state.memory.is_partial()
        && memory < state.memory.index_max() / 2
        && are_few(memory.cast_unsigned(), state.storage.state_dir.cache_bytes)
}

impl Locator {
    /// Processes the next batch of rows. Returns true if more rows may be waiting.
    pub(super) fn step(&mut self, state: &State) -> bool {
        let persister = self.current_persister(state);
        if is_small(state) {
            return false;
        }
        let until = persister.durable_revision().min(state.feed.first() - 1);
        let end = RevisionKey { main: until + 1, sub: 0 };
        let mut has_more = false;
        if let Some(&from) = self.moved.first() {
            let passed = self.locate_rows(state, &persister, from..self.next);
            self.moved = self.moved.split_off(&passed);
            has_more = passed > from;
        }
        if persister.newest_long_revision() < self.next.main {
            self.next = self.next.max(end);
        } else if self.next < end {
            let from = self.next;
            self.next = self.locate_rows(state, &persister, from..end);
            has_more |= from < self.next && self.next < end;
        }
        has_more
    }

    /// Stores the addresses of up to `STEP_ROWS` rows at the start of `rows` in the index. Returns
    /// the revision key at which to continue.
    fn locate_rows(
        &mut self,
        state: &State,
        persister: &Arc<Persister>,
        rows: std::ops::Range<RevisionKey>,
    ) -> RevisionKey {
        let Ok(found) = persister.locate(rows.start, STEP_ROWS) else { return rows.start };
        let next =
            found.last().map_or(rows.end, |(last, _)| next_revision_key(last.key).min(rows.end));
        let mut index = state.index.write();
        if !Arc::ptr_eq(persister, &state.persister()) {
            return next;
        }
        for (row, address) in found.into_iter().filter(|(row, _)| row.key < rows.end) {
            let Some(address) = address else { continue };

            index.update_newest(row.key, row::leading_key(&row.kv), |entry| {
                if entry.is_only_on_disk() && !state.memory.keeps_addresses() {
                    state.memory.set_exceeded();
                    return None;
                }
                state.memory.set_partial();
                Some(entry.located(address, &mut self.scratch))
            });
        }
        next
    }

    /// Returns the current persister, and notes which values have moved. The scan restarts from the
    /// first row if the state was replaced or all values have moved to other files.
    fn current_persister(&mut self, state: &State) -> Arc<Persister> {
        let persister = state.persister();
        let is_same = Weak::ptr_eq(&self.persister, &Arc::downgrade(&persister));
        match persister.take_moves() {
            Moves::Rows(rows) if is_same => {
                self.moved.extend(rows.into_iter().filter(|at| *at < self.next))
            }
            _ => *self = Self { persister: Arc::downgrade(&persister), ..Self::default() },
        }
        persister
    }
}
