//! The work that waits for the writer thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use crate::backend::disk_space::row_bytes;
use crate::backend::keys::Tables;
use crate::backend::rewrite::DefragmentError;
use crate::base::types::{Delta, RevisionKey, Row};

/// The maximum number of rows in one write to the database. Writes are limited because a write
/// locks all leaves that it changes. The changes of a single log entry are split only if they are
/// much larger than this limit.
pub(super) const BATCH_ROWS: usize = 5_000;
/// Limit for the bytes in one write to the database.
pub(super) const BATCH_BYTES: usize = 8 << 20;

/// The writer batches the changes of log entries for up to this long, because each database write
/// and each thread wakeup costs more than a row does. Clients do not wait for this delay.
const GATHER_TIME: Duration = Duration::from_millis(100);
/// Once the queued deltas reach this many bytes, the writer takes them without waiting for
/// `GATHER_TIME` to pass.
pub(super) const GATHER_BYTES: usize = 1 << 20;

/// A pending call of `Persister::defragment`.
pub(super) struct RewriteRequest {
    pub(super) data_bytes: u64,
    pub(super) answer: SyncSender<Result<bool, DefragmentError>>,
}

/// The state that the `Persister` handle and the writer thread share: queued work, and the writer's
/// status.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) deltas: VecDeque<Delta>,
    /// The time at which a delta was last pushed into an empty queue.
    pub(super) first_pushed: Option<Instant>,
    pub(super) bytes: usize,
    pub(super) slices: VecDeque<CompactionSlice>,
    /// The number of deltas pushed, and the number of deltas written, since the persister started.
    /// A compaction slice uses these counts to wait for the deltas that were pushed before it.
    pub(super) pushed: u64,
    pub(super) written: u64,
    pub(super) guards: Vec<Arc<HeldRows>>,
    pub(super) is_removing: bool,
    /// True while a checkpoint is waiting for free disk space.
    pub(super) lacks_room: bool,
    pub(super) rewrites: Vec<RewriteRequest>,
    pub(super) tables_requests: VecDeque<TablesRequest>,
    pub(super) is_stopping: bool,
    /// The writer is waiting for work.
    pub(super) is_idle: bool,
    /// True once another persister has replaced this persister. A retired persister writes nothing
    /// more, but still serves reads.
    pub(super) is_retired: bool,
}

/// The rows that a `RemovalGuard` protects from compaction while a view of the state reads them:
/// all rows up to `revision`, apart from those in `except`.
pub(super) struct HeldRows {
    pub(super) revision: i64,
    /// The sorted keys of the rows that compactions may remove despite the guard, because the view
    /// does not read them.
    pub(super) except: Arc<Vec<RevisionKey>>,
}

impl HeldRows {
    fn allows_removal_of(&self, slice: &CompactionSlice) -> bool {
        !self.except.is_empty()
            && slice.rows.iter().all(|(key, _)| self.except.binary_search(key).is_ok())
    }
}

/// A request for the tables as of everything pushed so far.
pub(super) struct TablesRequest {
    /// The request is answered once this many deltas have been written, or earlier if the disk is
    /// full.
    pub(super) after: u64,
    pub(super) answer: SyncSender<(Tables, i64)>,
}

/// Rows that a compaction removes in one step.
pub(super) struct CompactionSlice {
    pub(super) rows: Vec<(RevisionKey, bool)>,
    pub(super) revision: i64,
    pub(super) last: bool,
    /// The slice's rows may be removed once this many deltas have been written.
    pub(super) after: u64,
    /// The slice's rows after this revision were already taken out for removal, except for
    /// tombstones. `i64::MAX` if no rows were taken out yet.
    pub(super) only_tombstones_after: i64,
}

impl Queue {
    /// Whether the queue accepts no more entries.
    pub(super) fn is_closed(&self) -> bool {
        self.is_stopping || self.is_retired
    }

    /// Takes the next request for the tables, even if some deltas that were pushed before the
    /// request are not written yet. Returns those deltas with the request. Returns `None` if there
    /// is no request, or if the writer has dropped deltas because the log was closed.
    pub(super) fn take_tables_request_early(&mut self) -> Option<(TablesRequest, Vec<Delta>)> {
        if self.written + self.deltas.len() as u64 != self.pushed {
            return None;
        }
        let request = self.tables_requests.pop_front()?;
        let unwritten = request.after.saturating_sub(self.written);
        let unwritten = usize::try_from(unwritten).unwrap_or(usize::MAX);
        // Leave out trailing partial deltas, because an entry whose last part is missing has not
        // been applied yet.
        let whole = self.deltas.iter().take(unwritten).rposition(|delta| !delta.is_part);
        let deltas = self.deltas.iter().take(whole.map_or(0, |last| last + 1)).cloned().collect();
        Some((request, deltas))
    }

    /// Takes the next request for the tables, if all deltas before it are written.
    pub(super) fn take_tables_request(&mut self) -> Option<TablesRequest> {
        self.tables_requests.front().filter(|request| request.after <= self.written)?;
        self.tables_requests.pop_front()
    }

    /// Takes the next compaction slice (batch of obsolete rows) that may be removed now.
    /// `scheduled` is the revision of the newest compaction whose log entry has been written to the
    /// database. Rows must not be removed before that entry is written, because the state on disk
    /// would still offer their revisions to clients.
    pub(super) fn take_slice(&mut self, scheduled: i64) -> Option<CompactionSlice> {
        if self.is_stopping {
            return None;
        }
        let is_written =
            |slice: &CompactionSlice| slice.after <= self.written && slice.revision <= scheduled;
        let first = self.slices.front().filter(|slice| is_written(slice))?;
        if self.guards.iter().all(|guard| guard.allows_removal_of(first)) {
            self.is_removing = true;
            return self.slices.pop_front();
        }
        let held = self.guards.iter().map(|guard| guard.revision).max()?;
        let at = self
            .slices
            .iter()
            .position(|slice| is_written(slice) && slice.only_tombstones_after > held)?;
        let slice = &mut self.slices[at];
        // Keep tombstones. If a `RemovalGuard` keeps an older row of a deleted key and the
        // tombstone were removed, the next start would take that row for the key's newest revision.
        let rows = slice.rows.extract_if(.., |(key, tombstone)| key.main > held && !*tombstone);
        let taken = CompactionSlice { rows: rows.collect(), last: false, ..*slice };
        slice.rows.shrink_to_fit();
        slice.only_tombstones_after = held;
        if slice.rows.is_empty() && !slice.last {
            self.slices.remove(at);
        }
        self.is_removing = true;
        Some(taken)
    }

    /// Returns the deadline until which the writer should leave the deltas in the queue to form a
    /// larger batch. Returns `None` if there are no deltas, or if they should be written now.
    pub(super) fn gathers_until(&self) -> Option<Instant> {
        let until = self.first_pushed.filter(|_| !self.deltas.is_empty())? + GATHER_TIME;
        let is_awaited = self.is_stopping
            || self.bytes >= GATHER_BYTES
            || !self.slices.is_empty() && self.guards.is_empty()
            || !self.tables_requests.is_empty();
        (!is_awaited && Instant::now() < until).then_some(until)
    }

    /// Takes the deltas for the next write: whole entries, or the first part of one. Empty if there
    /// are none.
    pub(super) fn take_deltas(&mut self) -> Vec<Delta> {
        // The tables are read between two writes, so a write must not include deltas that were
        // pushed after a pending request for the tables.
        let next_request = self.tables_requests.front();
        let count_max =
            next_request.map_or(u64::MAX, |request| request.after.saturating_sub(self.written));
        let mut rows = 0;
        let mut bytes = 0;
        let mut count = 0;
        for delta in &self.deltas {
            rows += delta.rows.len() + delta.meta.len();
            bytes += cost(delta);
            let is_full = rows > BATCH_ROWS || bytes > BATCH_BYTES || count as u64 >= count_max;
            if count > 0 && (is_full || delta.is_part) {
                break;
            }
            count += 1;
            if delta.is_part {
                break;
            }
        }
        self.deltas.drain(..count).collect()
    }
}

/// Memory that a queued row uses, including its entries in maps.
pub(super) fn row_cost(row: &Row) -> usize {
    row.kv.len() + 96
}

/// Returns an upper bound on the number of bytes that a delta adds to the files.
pub(super) fn disk_cost(delta: &Delta) -> u64 {
    let rows: u64 = delta.rows.iter().map(|row| row_bytes(row.kv.len())).sum();
    rows + delta.meta.len() as u64 * row_bytes(32)
}

pub(super) fn cost(delta: &Delta) -> usize {
    delta.bytes.max(delta.rows.iter().map(row_cost).sum()) + 64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deltas_are_gathered_until_somebody_waits_for_them() {
        let rows = Vec::new();
        let meta = Vec::new();
        let delta = Delta { rows, meta, bytes: 1, ..Delta::default() };
        // The push time lies in the future, so that the result does not depend on how fast the test
        // runs.
        let first_pushed = Some(Instant::now() + Duration::from_secs(3600));
        let gathering =
            || Queue { deltas: [delta.clone()].into(), first_pushed, ..Queue::default() };
        assert!(gathering().gathers_until().is_some());
        let slice = CompactionSlice {
            rows: Vec::new(),
            revision: 1,
            last: true,
            after: 1,
            only_tombstones_after: i64::MAX,
        };
        let (answer, _wait) = std::sync::mpsc::sync_channel(1);
        let request = TablesRequest { after: 1, answer };
        for queue in [
            Queue { deltas: VecDeque::new(), ..gathering() },
            Queue { first_pushed: Some(Instant::now() - GATHER_TIME), ..gathering() },
            Queue { bytes: GATHER_BYTES, ..gathering() },
            Queue { is_stopping: true, ..gathering() },
            Queue { slices: [slice].into(), ..gathering() },
            Queue { tables_requests: [request].into(), ..gathering() },
        ] {
            assert!(queue.gathers_until().is_none());
        }
    }
}
