//! Compaction. A compaction takes effect for readers at once, and its rows are removed in the
//! background. A separate thread walks the index in small steps, drops the revisions that are no
//! longer retained, and passes their rows to the persister in slices, with pauses. A `RevisionPin`
//! delays the removal while a reader still uses an old revision.
//!
//! The walk is in key order, but the rows on disk are in revision order. They are sorted before
//! they are split into slices. Without the sorting, each slice would touch nearly every leaf of the
//! database, and each leaf would be read and written again for a few rows, slice after slice.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_api::Error;

use super::index::RemovedRows;
use super::state::{State, count};
use crate::backend::persist::Persister;
use crate::base::types::{CompactionTicket, RevisionKey};

/// Number of keys visited per acquisition of the index lock.
const STEP: usize = 256;
/// Bounds for the number of rows that are sorted together. At the upper bound, their revision keys
/// take 24 MiB. Within the bounds, the revision keys may take the memory limit for keys divided by
/// `SORTED_PART`.
const SORTED_ROWS: RangeInclusive<usize> = 1 << 16..=1 << 20;
const SORTED_PART: usize = 16;

/// A guard that keeps the rows of one revision on disk until the guard is dropped, even if the
/// revision is compacted in the meantime.
pub struct RevisionPin {
    state: Arc<State>,
    revision: i64,
}

impl RevisionPin {
    pub(crate) fn new(state: Arc<State>, revision: i64) -> Result<Self, Error> {
        state.compaction.pin(revision)?;
        Ok(Self { state, revision })
    }

    pub(super) fn present(state: Arc<State>, revision: i64) -> Self {
        Self { revision: state.compaction.pin_present(revision), state }
    }

    /// Returns the pinned revision, whose rows stay on disk.
    pub fn revision(&self) -> i64 {
        self.revision
    }
}

impl Drop for RevisionPin {
    fn drop(&mut self) {
        self.state.compaction.unpin(self.revision);
    }
}

/// Returns a ticket that finishes once the compaction at `revision` has removed all its rows.
pub(crate) fn ticket(state: &State, revision: i64) -> CompactionTicket {
    CompactionTicket { revision, finished: state.persister().finished_compaction() }
}

/// While a snapshot is being loaded, a compaction checks at this interval whether the load has
/// finished.
const LOADING_PAUSE: Duration = Duration::from_millis(10);

/// How fast a compaction runs. The defaults are etcd's; flags can change them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThrottle {
    /// Maximum number of rows that are passed to the persister for removal in one slice.
    pub(crate) batch_limit: usize,
    /// Pause after each slice.
    pub(crate) sleep: Duration,
}

/// Runs the scheduled compactions until the store shuts down.
pub(crate) fn run(state: &State, throttle: CompactionThrottle) {
    while let Some((revision, epoch)) = state.compaction.next() {
        count(&state.counters.compactions, 1);
        if !compact(state, revision, epoch, throttle) {
            return;
        }
        state.compaction.finish(revision, epoch);
    }
}

/// Removes the rows that the compaction at `revision` does not retain. Returns early if a snapshot
/// replaces the state. Returns false if the thread has to stop before the compaction is finished.
fn compact(state: &State, revision: i64, epoch: u64, throttle: CompactionThrottle) -> bool {
    let start = Instant::now();
    let mut removed_rows = RemovedRows::new();
    let fitting = state.memory.keys_max as usize / SORTED_PART / size_of::<(RevisionKey, bool)>();
    let sorted_rows = fitting.clamp(*SORTED_ROWS.start(), *SORTED_ROWS.end());
    let mut after: Option<Box<[u8]>> = None;
    loop {
        let mut is_last = false;
        let persister = {
            let mut index = state.index.write();
            if state.compaction.epoch() != epoch {
                return true;
            }
            if state.is_loading() {
                // The index is empty while a snapshot is being loaded. The epoch changes when the
                // load has finished.
                drop(index);
                if state.compaction.pause(LOADING_PAUSE) {
                    continue;
                }
                return false;
            }
            let step = Instant::now();
            if !index.compact_orphan_tombstones(revision, STEP, &mut removed_rows) {
                after = index.compact(revision, after.as_deref(), STEP, &mut removed_rows);
                is_last = after.is_none();
            }
            state.times.index_compaction.add(step.elapsed());
            // The index lock is held, so this persister belongs to the same state as the index.
            state.persister()
        };
        if is_last || removed_rows.len() >= sorted_rows {
            removed_rows.sort_unstable();
            if !remove_in_slices(state, &persister, &removed_rows, revision, is_last, throttle) {
                return false;
            }
            removed_rows.clear();
        }
        if is_last {
            state.times.compacted(revision, start);
            return true;
        }
    }
}

/// Passes sorted rows to the persister, slice by slice. `is_last` marks the end of the compaction
/// to `revision`. Returns false if the thread has to stop.
fn remove_in_slices(
    state: &State,
    persister: &Persister,
    removed_rows: &[(RevisionKey, bool)],
    revision: i64,
    is_last: bool,
    throttle: CompactionThrottle,
) -> bool {
    let mut rest = removed_rows;
    loop {
        let (slice, remaining) = rest.split_at(rest.len().min(throttle.batch_limit.max(1)));
        rest = remaining;
        let is_last_slice = is_last && rest.is_empty();
        count(&state.counters.compacted_rows, slice.len() as u64);
        persister.remove_rows(slice.to_vec(), revision, is_last_slice);
        if is_last_slice {
            return true;
        }
        if !state.compaction.pause(throttle.sleep) {
            return false;
        }
        if rest.is_empty() {
            return true;
        }
    }
}
