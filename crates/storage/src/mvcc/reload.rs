//! Reads all values of a state that was loaded without them, while the member serves. That checks
//! them, and the newest ones come into memory as far as there is room.

use std::sync::Arc;

use super::state::State;
use super::view::next_revision_key;
use crate::backend::persist::Persister;
use crate::base::types::RevisionKey;

/// Limits for one step. Other reads of the disk and of the index wait for it.
const STEP_ROWS: usize = 256;
const STEP_BYTES: usize = 512 << 10;

/// One pass over the rows, in the order of the files.
pub(super) struct Reload {
    persister: Arc<Persister>,
    next: RevisionKey,
    /// Later rows were in memory when they were written.
    until: i64,
    /// Memory that the index may reach. Unit: bytes.
    target: i64,
    /// So many bytes of the oldest values have no room.
    excess: i64,
}

impl Reload {
    pub(super) fn begin(state: &State, target: i64) -> Self {
        let index = state.index.read();
        let excess = index.memory().saturating_add(index.unloaded()) - target;
        let (persister, next) = (state.persister(), RevisionKey::default());
        Self { until: persister.newest_revision(), persister, next, target, excess }
    }

    /// Returns `None` at the end, and if the state was replaced or shut down.
    pub(super) fn step(mut self, state: &State) -> Option<Self> {
        let rows = self.persister.scan(self.next, STEP_ROWS, STEP_BYTES).ok()?;
        self.next = next_revision_key(rows.last()?.key);
        let mut index = state.index.write();
        if !Arc::ptr_eq(&self.persister, &state.persister()) {
            return None;
        }
        for row in rows.iter().filter(|row| !row.tombstone) {
            let room = self.target - index.memory();
            index.load(row.key, &row.kv, |bytes| {
                let is_old = self.excess > 0;
                self.excess = self.excess.saturating_sub(bytes);
                !is_old && bytes <= room
            });
        }
        (self.next.main <= self.until).then_some(self)
    }
}
