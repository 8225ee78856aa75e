//! Follows the rows on disk, and gives the index the addresses of long values in place of the values. So a
//! value leaves the heap once the feed has dropped it, unless the store is small. No value is read for that.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use super::state::State;
use super::view::next_revision_key;
use crate::backend::persist::{Moves, Persister};
use crate::backend::recover::are_few;
use crate::base::row;
use crate::base::types::RevisionKey;

/// Limit for one step. Other reads of the disk and of the index wait for it.
const STEP_ROWS: usize = 256;

/// A position among the rows of one state.
#[derive(Default)]
pub(super) struct Locator {
    persister: Weak<Persister>,
    next: RevisionKey,
    /// Rows before `next` whose values have moved.
    moved: BTreeSet<RevisionKey>,
    scratch: Vec<u8>,
}

/// Whether addresses would save little. They have a price: responses share the values with the store only
/// while all are loaded. Otherwise they have copies, and must wait for that memory.
fn is_small(state: &State) -> bool {
    let memory = state.index.read().memory();
    !state.memory.is_partial()
        && memory < state.memory.index_max() / 2
        && are_few(memory.cast_unsigned(), state.storage.state_dir.cache_bytes)
}

impl Locator {
    /// Passes some rows. Returns whether more may be due.
    pub(super) fn step(&mut self, state: &State) -> bool {
        let persister = self.follow(state);
        if is_small(state) {
            return false;
        }
        let until = persister.durable_revision().min(state.feed.first() - 1);
        let end = RevisionKey { main: until + 1, sub: 0 };
        let mut has_more = false;
        if let Some(&from) = self.moved.first() {
            let passed = self.pass(state, &persister, from..self.next);
            self.moved = self.moved.split_off(&passed);
            has_more = passed > from;
        }
        if persister.newest_long_revision() < self.next.main {
            self.next = self.next.max(end);
        } else if self.next < end {
            let from = self.next;
            self.next = self.pass(state, &persister, from..end);
            has_more |= from < self.next && self.next < end;
        }
        has_more
    }

    /// Passes the first of these rows, and returns where to go on.
    fn pass(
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

            index.reshape(row.key, row::leading_key(&row.kv), |entry| {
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

    /// Returns the current persister. The position starts over when all values are in other files.
    fn follow(&mut self, state: &State) -> Arc<Persister> {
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
