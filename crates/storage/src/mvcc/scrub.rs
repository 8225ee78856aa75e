//! The scrubber reads and verifies the values that were skipped at startup or during a state
//! transfer, while the member is already serving. A damaged value ends the process, so the damage
//! is detected before a client needs the value.

use std::sync::{Arc, Weak};

use super::state::State;
use super::view::next_revision_key;
use crate::backend::engine::Values;
use crate::backend::persist::{Persister, Scan};
use crate::base::types::RevisionKey;

/// Limits on the rows and bytes of one step. Other reads of the disk have to wait for a step.
const STEP_ROWS: usize = 256;
const STEP_BYTES: usize = 512 << 10;

#[derive(Default)]
pub(super) struct Scrubber {
    persister: Weak<Persister>,
    next: RevisionKey,
    last_revision: i64,
}

impl Scrubber {
    /// Verifies the next batch of rows. Returns true if more rows may remain.
    pub(super) fn step(&mut self, state: &State) -> bool {
        if state.memory.take_scrub_request() {
            // While the index lock is held, the persister belongs to the state that requested the
            // scrub.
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
