//! The writer thread: writes queued deltas to the database, removes compacted rows, makes
//! checkpoints, and rewrites the database on request. It owns the only handle that writes.

mod checkpoint;
mod files;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::queue::{
    BATCH_BYTES, BATCH_ROWS, CompactionSlice, RewriteRequest, TablesRequest, cost, disk_cost,
};
use super::{DurableLog, PersistConfig, PersisterShared, PersisterStart, damaged, die};
use crate::backend::disk_space::{DiskSpace, row_bytes};
use crate::backend::engine::sled::LOADED_LEAF_BYTES;
use crate::backend::engine::watchdog::Watchdog;
use crate::backend::engine::{Backend, EngineError, Moved, Pair, Values};
use crate::backend::keys::{self, Tables, Tally};
use crate::backend::values::len_in_tree;
use crate::base::failpoint;
use crate::base::types::{Delta, Fatal, HashChain, LogId, MetaChange};

/// The typical number of rows in a leaf. sled splits a full leaf in half, and later rows are added
/// only to the last leaf.
const LEAF_ROWS: usize = 64;
/// Memory that a row uses in a leaf in addition to its value. Unit: bytes.
const ROW_COST: usize = 64;

/// An idle writer frees memory when it has had no work for this long.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Time between two checks of the free space while the disk is too full for the next step.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// State of the writer thread.
pub(super) struct StateWriter<D> {
    shared: Arc<PersisterShared>,
    /// The handle that writes to the database. `None` only while a rewrite or a reopening replaces
    /// the handle.
    backend: Option<Box<dyn Backend>>,
    watchdog: Watchdog,
    config: PersistConfig,
    durable: D,
    applied: LogId,
    /// Newest revision that was written.
    revision: i64,
    tally: Tally,
    chain: HashChain,
    /// The metadata pairs that the last checkpoint wrote; empty until the first checkpoint.
    checkpoint_pairs: Vec<Pair>,
    /// The revision of the newest scheduled compaction that was written to the database.
    scheduled: i64,
    dirty_bytes: u64,
    /// Upper bounds on the bytes that the next checkpoint writes: for the deltas, for values that
    /// garbage collection has moved, and for the leaves from which a compaction has removed rows.
    delta_bytes: u64,
    moved_bytes: u64,
    compacted_leaf_bytes: u64,
    /// While a log entry is only partly written, the revision and the tally (row count and
    /// checksum) as they were before that entry. `None` between entries.
    before_entry: Option<(i64, Tally)>,
    /// Time of the oldest write since the last checkpoint.
    dirty_since: Option<Instant>,
    /// Longest time between a write and its checkpoint. Depends on the cost of the last checkpoint.
    interval: Duration,
    /// The number of bytes that the last checkpoint wrote in addition to the new data.
    last_extra_bytes: u64,
    /// True if the last checkpoint took much longer than expected for its size, which indicates
    /// slow fsyncs.
    has_slow_syncs: bool,
    /// Estimated memory that the database uses for data written since it was opened.
    unevicted_bytes: u64,
    /// An idle writer next considers reopening the database when `unevicted_bytes` reaches this
    /// value. Unit: bytes.
    free_memory_from: u64,
    /// The time of the next step of garbage collection in the value files. `None` if there is too
    /// little garbage until more rows are removed.
    collect_at: Option<Instant>,
    /// The length of the long rows that an older format stores in the tree; see
    /// `Tables::long_bytes`. A rewrite needs disk space to move these rows into value files.
    long_bytes: u64,
}

/// A unit of work for the writer thread.
enum Task {
    Deltas(Vec<Delta>),
    Slice(CompactionSlice),
    Collect,
    /// Reopen the database to free memory, because the writer has been idle for a while.
    FreeMemory,
    ReadTables(TablesRequest),
    Checkpoint,
    Rewrite(Vec<RewriteRequest>),
    Stop,
}

impl<D: DurableLog> StateWriter<D> {
    pub(super) fn new(
        shared: Arc<PersisterShared>,
        backend: Box<dyn Backend>,
        watchdog: Watchdog,
        config: PersistConfig,
        durable: D,
        start: &PersisterStart,
    ) -> Self {
        Self {
            shared,
            backend: Some(backend),
            watchdog,
            interval: config.checkpoint_interval,
            last_extra_bytes: 0,
            has_slow_syncs: false,
            config,
            durable,
            applied: start.applied,
            revision: start.revision,
            tally: start.tally,
            chain: start.chain,
            checkpoint_pairs: Vec::new(),
            scheduled: start.scheduled,
            dirty_bytes: 0,
            delta_bytes: 0,
            moved_bytes: 0,
            compacted_leaf_bytes: 0,
            before_entry: None,
            dirty_since: None,
            unevicted_bytes: 0,
            free_memory_from: 0,
            collect_at: Some(Instant::now()),
            long_bytes: start.long_bytes,
        }
    }

    /// Runs until the persister stops. An error ends the process.
    pub(super) fn run(mut self) {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.run_tasks()));
        let path =
            self.config.state_dir.as_ref().map_or(Path::new(""), |state_dir| &state_dir.path);
        match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) => die(path, &error),
            // The panic hook has already logged the location.
            Err(_) => damaged(path, &Fatal("the state writer panicked".to_owned())),
        }
    }

    fn run_tasks(&mut self) -> Result<(), EngineError> {
        loop {
            self.reopen_if_due()?;
            match self.next_task() {
                Task::FreeMemory => self.free_memory()?,
                Task::Deltas(deltas) => {
                    if !self.write_entries(deltas)? {
                        // The next start applies the remaining entries again.
                        return self.finish();
                    }
                    self.checkpoint_if_due()?;
                    // Collect garbage here too, because a writer that always has deltas never gets
                    // to `Task::Collect`.
                    self.collect()?;
                }
                Task::Slice(slice) => self.remove(slice)?,
                Task::Collect => self.collect()?,
                Task::ReadTables(request) => {
                    let tables = self.tables_after(&[])?;
                    // An error only means that the caller has stopped waiting.
                    let _ = request.answer.send(tables);
                }
                Task::Checkpoint => drop(self.checkpoint()?),
                Task::Rewrite(requests) => {
                    let data_bytes = requests.last().map_or(u64::MAX, |newest| newest.data_bytes);
                    let rewritten = self.rewrite(data_bytes)?;
                    if matches!(rewritten, Ok(false)) && self.shared.queue.lock().is_stopping {
                        // Drop the requests unanswered, which reports to their callers that the
                        // store has shut down.
                        continue;
                    }
                    for request in requests {
                        // An error only means that the caller has stopped waiting.
                        let _ = request.answer.send(rewritten.clone());
                    }
                }
                Task::Stop => return self.finish(),
            }
        }
    }

    /// Waits for the next task. If several tasks are ready, they have this priority:
    /// 1. Stopping, once a persister that is shutting down has written all deltas.
    /// 2. A requested rewrite.
    /// 3. A checkpoint that is due, unless the persister is stopping. In that case `finish` makes
    ///    the last checkpoint, because on a full disk the checkpoint would fail repeatedly here,
    ///    and the queue would never become empty.
    /// 4. A request for the tables, once the deltas before it are written.
    /// 5. The removal of compacted rows. If newer deltas had priority, a busy member would never
    ///    remove any rows.
    /// 6. Deltas.
    /// 7. Garbage collection in the value files.
    ///
    /// A persister that has been replaced by another persister runs no tasks and only waits to be
    /// stopped.
    fn next_task(&self) -> Task {
        let mut queue = self.shared.queue.lock();
        loop {
            if queue.is_stopping && queue.deltas.is_empty() {
                return Task::Stop;
            }
            if queue.is_retired {
                self.shared.work.wait(&mut queue);
                continue;
            }
            if !queue.rewrites.is_empty() {
                return Task::Rewrite(std::mem::take(&mut queue.rewrites));
            }
            let is_due = self.dirty_since.is_some_and(|since| since.elapsed() >= self.interval);
            if is_due && !queue.is_stopping {
                return Task::Checkpoint;
            }
            if let Some(request) = queue.take_tables_request() {
                return Task::ReadTables(request);
            }
            if let Some(slice) = queue.take_slice(self.scheduled) {
                self.shared.changed.notify_all();
                return Task::Slice(slice);
            }
            // Do not batch in synchronous mode, where the caller waits for each delta to be
            // written.
            let gathers_until = queue.gathers_until().filter(|_| !self.config.synchronous);
            if gathers_until.is_none() && !queue.deltas.is_empty() {
                return Task::Deltas(queue.take_deltas());
            }
            if self.is_collection_due() {
                return Task::Collect;
            }
            if gathers_until.is_none() {
                queue.is_idle = true;
                self.shared.changed.notify_all();
            }
            let checkpoint_due = self.dirty_since.map(|since| since + self.interval);
            match gathers_until.into_iter().chain(checkpoint_due).chain(self.collect_at).min() {
                Some(until) => {
                    self.shared.work.wait_until(&mut queue, until);
                }
                None if self.may_free_memory() => {
                    if self.shared.work.wait_for(&mut queue, IDLE_TIME).timed_out() {
                        return Task::FreeMemory;
                    }
                }
                None => self.shared.work.wait(&mut queue),
            }
        }
    }

    fn backend(&mut self) -> &mut dyn Backend {
        self.backend.as_mut().expect("only a rewrite or a reopening takes the handle").as_mut()
    }

    /// Writes deltas to the database once their entries are durable in the log. After a partial
    /// delta, this method also waits for and writes the rest of that entry, so that no other task
    /// sees a partly written entry. Returns false if the log or the persister was closed first.
    fn write_entries(&mut self, mut deltas: Vec<Delta>) -> Result<bool, EngineError> {
        let mut has_flushed = false;
        loop {
            let Some(last) = deltas.last() else { return Ok(self.before_entry.is_none()) };
            if !self.durable.wait_for(last.id.index) {
                return Ok(false);
            }
            let before = self.before_entry.unwrap_or((self.revision, self.tally));
            self.before_entry = last.is_part.then_some(before);
            self.write(deltas)?;
            if self.before_entry.is_none() {
                // If a checkpoint was made while the entry was partly written, replace it with a
                // regular checkpoint now, because a rewrite must not copy the metadata of such a
                // checkpoint.
                return if has_flushed { self.checkpoint() } else { Ok(true) };
            }
            // Make a checkpoint even in the middle of a log entry, because sled keeps written rows
            // in memory, and a range deletion may write a tombstone for every key.
            if self.dirty_bytes >= self.config.checkpoint_bytes && self.has_room_for_step() {
                has_flushed = true;
                if !self.checkpoint()? {
                    return Ok(false);
                }
                self.reopen_if_due()?;
            }
            let mut queue = self.shared.queue.lock();
            while queue.deltas.is_empty() && !queue.is_closed() {
                self.shared.work.wait(&mut queue);
            }
            deltas = Vec::from_iter(queue.deltas.pop_front());
        }
    }

    fn write(&mut self, deltas: Vec<Delta>) -> Result<(), EngineError> {
        let mut puts: Vec<Pair> = Vec::new();
        for delta in &deltas {
            for row in &delta.rows {
                let (key, value) = keys::encode_row(row);
                self.tally.add(&key, &value);
                puts.push((key, value));
                // Split a revision with very many rows into several writes. The revision is still
                // atomic on disk, because only a flush makes the writes durable.
                if puts.len() > 2 * BATCH_ROWS {
                    self.write_puts(std::mem::take(&mut puts))?;
                }
            }
            for change in &delta.meta {
                self.write_meta(change, &mut puts)?;
            }
        }
        let is_first = self.dirty_since.is_none();
        if is_first {
            failpoint::hit("beforeStartDBTxn");
        }
        self.write_puts(puts)?;
        if is_first {
            failpoint::hit("afterStartDBTxn");
        }
        if let Some(last) = deltas.last().filter(|last| !last.is_part) {
            self.applied = last.id;
            self.chain = last.chain;
        }
        self.revision = revision_after(self.revision, &deltas);
        let bytes: usize = deltas.iter().map(cost).sum();
        self.delta_bytes += deltas.iter().map(disk_cost).sum::<u64>();
        let lens = deltas.iter().flat_map(|delta| &delta.rows).map(|row| row.kv.len());
        self.add_dirty_bytes(bytes, lens.map(|len| len - len_in_tree(len)).sum());
        let written_rows: usize = deltas.iter().map(|delta| delta.rows.len()).sum();
        let mut queued_rows = self.shared.queued_rows.write();
        queued_rows.drain(..written_rows);
        if queued_rows.is_empty() && queued_rows.capacity() > BATCH_ROWS {
            *queued_rows = VecDeque::new();
        }
        drop(queued_rows);
        let mut queue = self.shared.queue.lock();
        queue.bytes -= bytes;
        queue.written += deltas.len() as u64;
        self.shared.changed.notify_all();
        Ok(())
    }

    /// Adds the puts of a change to `puts`. Before a removal, all puts collected so far are
    /// written.
    fn write_meta(&mut self, change: &MetaChange, puts: &mut Vec<Pair>) -> Result<(), EngineError> {
        if let MetaChange::ScheduledCompaction(revision) = change {
            self.scheduled = self.scheduled.max(*revision);
        }
        let writes = keys::encode_meta(change);
        puts.extend(writes.puts);
        if !writes.removes.is_empty() {
            self.write_puts(std::mem::take(puts))?;
            for key in writes.removes {
                self.backend().remove(&key)?;
            }
        }
        Ok(())
    }

    fn write_puts(&mut self, puts: Vec<Pair>) -> Result<(), EngineError> {
        if puts.is_empty() { Ok(()) } else { self.backend().write(puts) }
    }

    /// Accounts for `bytes` of data written since the last checkpoint. `in_files` is the part of
    /// `bytes` that goes to value files, and therefore leaves memory at the next checkpoint.
    fn add_dirty_bytes(&mut self, bytes: usize, in_files: usize) {
        self.dirty_bytes += bytes as u64;
        self.unevicted_bytes += (bytes - in_files) as u64;
        self.dirty_since.get_or_insert_with(Instant::now);
    }

    /// Returns the contents of all tables and the newest revision, as they would be after applying
    /// `queued`. `queued` holds the deltas that follow those already written.
    fn tables_after(&mut self, queued: &[Delta]) -> Result<(Tables, i64), EngineError> {
        // The queued changes by key. A value of `None` marks a removed pair.
        let mut changed: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
        for change in queued.iter().flat_map(|delta| &delta.meta) {
            let writes = keys::encode_meta(change);
            changed.extend(writes.puts.into_iter().map(|(key, value)| (key, Some(value))));
            changed.extend(writes.removes.into_iter().map(|key| (key, None)));
        }
        let mut tables = Tables::default();
        let mut range = keys::tables_range();
        loop {
            let stored =
                self.backend().scan(range.clone(), BATCH_ROWS, BATCH_BYTES, Values::Read)?;
            let next = stored.last().map(|(last, _)| [last.as_ref(), &[0]].concat());
            let later = next.as_ref().map(|next| changed.split_off(next)).unwrap_or_default();
            let mut pairs = BTreeMap::new();
            pairs.extend(stored.iter().map(|(key, value)| (key.as_ref(), Some(value.as_ref()))));
            pairs.extend(changed.iter().map(|(key, value)| (key.as_slice(), value.as_deref())));
            for (key, value) in pairs {
                let Some(value) = value else { continue };
                tables.add_pair(key, value).map_err(|malformed| EngineError {
                    doing: "read a table",
                    cause: format!("{malformed} at {key:02x?}"),
                })?;
            }
            let Some(next) = next else { break };
            range.start = next;
            changed = later;
        }
        // Override the position and the hash chain, because the database still has those of the
        // last checkpoint.
        let (applied, chain) =
            queued.last().map_or((self.applied, self.chain), |last| (last.id, last.chain));
        tables.applied = applied;
        tables.chain = Some(chain);
        Ok((tables, revision_after(self.revision, queued)))
    }

    /// Removes the rows of one slice.
    ///
    /// Removing a row loads its whole leaf, which stays in memory until a flush. The loaded leaves
    /// therefore count as dirty bytes, and can trigger a checkpoint. The record that a compaction
    /// has finished is written with or after the last removals, and is published once it is
    /// durable.
    fn remove(&mut self, slice: CompactionSlice) -> Result<(), EngineError> {
        if !slice.last {
            failpoint::hit("compactBeforeCommitBatch");
        }
        let mut removed_bytes = 0;
        let mut loaded_bytes = 0;
        let mut counted_until = Bytes::new();
        // Spread the fixed memory of a leaf over the average number of rows per leaf, because
        // earlier compactions may have left few rows in each leaf.
        let leaves = self.shared.footprint.lock().leaves;
        let row_cost = ROW_COST + (LOADED_LEAF_BYTES * leaves / self.tally.rows.max(1)) as usize;
        for (revision, tombstone) in slice.rows {
            let key = keys::row_key(revision, tombstone);
            // Scan one leaf's worth of rows to estimate the memory that the removal loads. Neither
            // the number of rows between two revisions nor their sizes are known otherwise.
            if key > counted_until {
                let range = keys::rows_from(revision);
                let leaf = self.backend().scan(range, LEAF_ROWS, BATCH_BYTES, Values::Skip)?;
                loaded_bytes += leaf.iter().map(|(_, row)| row.len() + row_cost).sum::<usize>();
                self.compacted_leaf_bytes +=
                    leaf.iter().map(|(_, row)| row_bytes(row.len())).sum::<u64>();
                counted_until = leaf.last().map_or(counted_until, |(last, _)| last.clone());
            }
            if let Some(value) = self.backend().remove(&key)? {
                removed_bytes += (value.len() + ROW_COST) as u64;
                self.tally.subtract(&key, &value);
            }
        }
        if slice.last {
            failpoint::hit("compactBeforeSetFinishedCompact");
            let finished = keys::encode_meta(&MetaChange::FinishedCompaction(slice.revision));
            self.write_puts(finished.puts)?;
        }
        // Clear `is_removing` now, because a snapshot may be waiting for the removal. The snapshot
        // must not also wait for the checkpoint below, which may wait for disk space.
        let mut queue = self.shared.queue.lock();
        queue.is_removing = false;
        // Start garbage collection only after the compaction's last slice, because it would
        // otherwise move rows that later slices remove. But while a `RemovalGuard` exists, the last
        // slice has to wait for it, so garbage collection then starts after every slice.
        if slice.last || !queue.guards.is_empty() {
            self.collect_at = Some(Instant::now());
        }
        drop(queue);
        self.shared.changed.notify_all();
        self.add_dirty_bytes(loaded_bytes, 0);
        self.unevicted_bytes = self.unevicted_bytes.saturating_sub(removed_bytes);
        if slice.last {
            if !self.checkpoint()? {
                return Ok(());
            }
            failpoint::hit("compactAfterSetFinishedCompact");
            self.publish_progress(|progress| {
                progress.finished_compaction.send_replace(slice.revision)
            });
        } else {
            failpoint::hit("compactAfterCommitBatch");
            self.checkpoint_if_due()?;
        }
        Ok(())
    }

    fn is_collection_due(&self) -> bool {
        self.collect_at.is_some_and(|at| at <= Instant::now())
    }

    /// Performs one step of garbage collection in the value files, if a step is due.
    fn collect(&mut self) -> Result<(), EngineError> {
        if !self.is_collection_due() {
            return Ok(());
        }
        // Garbage collection needs disk space for the moved values before it frees any space.
        if !self.has_room_for_step() {
            self.collect_at = Some(Instant::now() + FULL_PAUSE);
            return Ok(());
        }
        let tree_bytes = self.shared.footprint.lock().tree_bytes;
        let space = self.config.state_dir.as_ref().and_then(|dir| DiskSpace::of(&dir.path));
        let is_full = space.is_some_and(|it| it.free_bytes < 2 * (it.wanted_bytes + tree_bytes));
        match self.backend().collect(is_full)? {
            Some(Moved { keys, bytes, ends_file }) => {
                let rows = keys.iter().filter_map(|key| keys::parse_row_key(key).ok());
                self.shared.moves.lock().add(rows.map(|(at, _)| at));
                self.moved_bytes += (bytes + keys.len() * len_in_tree(usize::MAX)) as u64;
                self.add_dirty_bytes(bytes + keys.len() * len_in_tree(usize::MAX), bytes);
                // Make a checkpoint after the garbage collection of each file. A checkpoint writes
                // the moved values before it removes their old file, and the quota counts both
                // copies, so each checkpoint should hold the values of only one file.
                if ends_file {
                    self.checkpoint()?;
                }
                self.checkpoint_if_due()?;
            }
            None => self.collect_at = None,
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), EngineError> {
        let is_dirty = self.dirty_since.is_some() && !self.shared.queue.lock().is_retired;
        let is_durable = self.before_entry.is_none() && (!is_dirty || self.checkpoint()?);
        // The writer's handle must be closed last.
        drop(self.shared.reads.close());
        let backend = self.backend.take().expect("only a rewrite or a reopening takes the handle");
        if is_durable {
            backend.close();
        } else {
            // Leak the handle, because closing it would flush rows without their matching applied
            // position.
            std::mem::forget(backend);
        }
        let mut queue = self.shared.queue.lock();
        queue.is_stopping = true;
        queue.rewrites.clear();
        queue.tables_requests.clear();
        queue.is_removing = false;
        self.shared.changed.notify_all();
        Ok(())
    }
}

/// Returns the store revision after these deltas. A compaction beyond the last row raises the
/// revision, just as it does when the state is loaded at startup.
fn revision_after(before: i64, deltas: &[Delta]) -> i64 {
    let rows = deltas.iter().filter_map(|delta| delta.rows.last()).map(|row| row.key.main);
    let changes = deltas.iter().flat_map(|delta| &delta.meta);
    let compactions = changes.filter_map(|change| match change {
        MetaChange::ScheduledCompaction(revision) => Some(*revision),
        _ => None,
    });
    rows.chain(compactions).fold(before, i64::max)
}
