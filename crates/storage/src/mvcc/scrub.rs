//! Reads the values that a start or a transfer has skipped, while the member serves. Damage ends the process, so it shows
//! before a client needs the value.

use std::sync::{Arc, Weak};

use super::state::State;
use super::view::next_revision_key;
use crate::backend::engine::Values;
use crate::backend::persist::{Persister, Scan};
use crate::base::types::RevisionKey;

/// Limits for one step. Other reads of the disk wait for it.
const STEP_ROWS: usize = 256;
const STEP_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(super) struct Scrubber {
    persister: Weak<Persister>,
    next: RevisionKey,
    last_revision: i64,
}

impl Scrubber {
    /// Checks some rows. Returns whether there may be more.
    pub(super) fn step(&mut self, state: &State) -> bool {
        if state.memory.take_scrub() {
            // With this lock, the persister is that of the state which has asked.
            let _index = state.index.read();
            let persister = Arc::downgrade(&state.persister());
            let last_revision = state.current();
            *self = Self { persister, next: RevisionKey::default(), last_revision };
        }
        let Some(persister) = self.persister.upgrade() else { return false };
        let from = self.next;
        let rows = STEP_ROWS;
        let bytes = STEP_BYTES;
        let values = Values::Read;
        let scan = Scan { from, rows, bytes, values, wants_compressed: true };
        let (rows, _) = persister.scan_with(scan).unwrap_or_default();
        match rows.last().filter(|last| last.key.main <= self.last_revision) {
            Some(last) => self.next = next_revision_key(last.key),
            None => self.persister = Weak::new(),
        }
        !rows.is_empty()
    }
}
