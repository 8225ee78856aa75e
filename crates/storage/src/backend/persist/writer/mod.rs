//! The writer thread: writes queued deltas to the database, removes compacted rows, makes
//! checkpoints, and rewrites the database on request. It owns the only handle that writes.

mod checkpoint;
mod files;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::queue::{BATCH_BYTES, BATCH_ROWS, CompactionSlice, RewriteRequest, TablesRequest, cost};
use super::{DurableLog, PersistConfig, PersisterShared, PersisterStart, die};
use crate::backend::engine::watchdog::Watchdog;
use crate::backend::engine::{Backend, EngineError, Moved, Pair, Values};
use crate::backend::keys::{self, Tables, Tally};
use crate::backend::values::len_in_tree;
use crate::base::failpoint;
use crate::base::types::{Delta, Fatal, HashChain, LogId, MetaChange};

/// Number of rows in a leaf. sled halves a full one, and later rows go only to the last leaf.
const LEAF_ROWS: usize = 64;
/// Memory that a row uses in a leaf in addition to its value. Unit: bytes.
const ROW_COST: usize = 64;

/// An idle writer frees memory when it has had no work for this long.
const IDLE_TIME: Duration = Duration::from_secs(1);

/// State of the writer thread.
pub(super) struct StateWriter<D> {
    shared: Arc<PersisterShared>,
    /// `None` only while a rewrite or a reopening replaces it.
    backend: Option<Box<dyn Backend>>,
    watchdog: Watchdog,
    config: PersistConfig,
    durable: D,
    applied: LogId,
    /// Newest revision that was written.
    revision: i64,
    tally: Tally,
    chain: HashChain,
    /// The pairs that completed the last checkpoint; empty before the first.
    checkpoint_pairs: Vec<Pair>,
    /// Newest scheduled compaction that was written.
    scheduled: i64,
    dirty_bytes: u64,
    /// Time of the oldest write since the last checkpoint.
    dirty_since: Option<Instant>,
    /// Longest time between a write and its checkpoint. Depends on the cost of the last checkpoint.
    interval: Duration,
    /// Size of the last checkpoint.
    last_checkpoint_bytes: u64,
    /// The last checkpoint took far longer than its size explains.
    has_slow_syncs: bool,
    /// Estimated memory that the database uses for data written since it was opened.
    unevicted_bytes: u64,
    /// An idle writer considers reopening again once `unevicted_bytes` reaches this value.
    free_memory_from: u64,
    /// Removed rows may have left files that are worth freeing.
    may_collect: bool,
    /// See `Tables::long_bytes`. A rewrite needs room for them.
    long_bytes: u64,
}

/// The next thing to do.
enum Task {
    Deltas(Vec<Delta>),
    Slice(CompactionSlice),
    Collect,
    /// The writer has been idle for a while.
    FreeMemory,
    ReadTables(TablesRequest),
    Checkpoint,
    Rewrite(Vec<RewriteRequest>),
    Stop,
}

impl<D: DurableLog> StateWriter<D> {
    pub(super) fn new(
        shared: Arc<PersisterShared>,
        (backend, watchdog): (Box<dyn Backend>, Watchdog),
        config: PersistConfig,
        durable: D,
        start: &PersisterStart,
    ) -> Self {
        Self {
            shared,
            backend: Some(backend),
            watchdog,
            interval: config.checkpoint_interval,
            last_checkpoint_bytes: 0,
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
            dirty_since: None,
            unevicted_bytes: 0,
            free_memory_from: 0,
            may_collect: true,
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
            Err(_) => die(path, &Fatal("the state writer panicked".to_owned())),
        }
    }

    fn run_tasks(&mut self) -> Result<(), EngineError> {
        loop {
            self.reopen_if_due()?;
            match self.next_task() {
                Task::FreeMemory => self.free_memory()?,
                Task::Deltas(deltas) => {
                    let last = deltas.last().map_or(0, |delta| delta.id.index);
                    if !self.durable.wait_for(last) {
                        // The log is closed. The next start applies the remaining entries again.
                        return self.finish();
                    }
                    self.write(deltas)?;
                    self.checkpoint_if_due()?;
                    // A busy writer has no other time for it.
                    self.collect()?;
                }
                Task::Slice(slice) => self.remove(slice)?,
                Task::Collect => self.collect()?,
                Task::ReadTables(request) => {
                    let tables = self.tables_after(&[])?;
                    // Sending fails if the caller has given up, which is fine.
                    let _ = request.answer.send(tables);
                }
                Task::Checkpoint => drop(self.checkpoint()?),
                Task::Rewrite(requests) => {
                    let data_bytes = requests.last().map_or(u64::MAX, |newest| newest.data_bytes);
                    let rewritten = self.rewrite(data_bytes)?;
                    if matches!(rewritten, Ok(false)) && self.shared.queue.lock().is_stopping {
                        // Without an answer, the callers learn that the store is shut down.
                        continue;
                    }
                    for request in requests {
                        // Sending fails if the caller has given up, which is fine.
                        let _ = request.answer.send(rewritten.clone());
                    }
                }
                Task::Stop => return self.finish(),
            }
        }
    }

    /// Waits for the next task. If there are several, they come in this order:
    /// 1. The end, once a stopping persister has written all deltas.
    /// 2. A requested rewrite.
    /// 3. A checkpoint that is due. If the persister is stopping, `finish` makes the last one: on a
    ///    full disk it would fail again and again here, and the queue would never become empty.
    /// 4. A request for the tables, once the deltas before it are written.
    /// 5. The removal of compacted rows. If newer deltas came first, a busy member would never
    ///    remove any.
    /// 6. Deltas.
    /// 7. Freeing the space of removed values.
    ///
    /// A persister that another one has replaced only waits for its end.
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
            // In a simulation, somebody waits for each delta.
            let gathers_until = queue.gathers_until().filter(|_| !self.config.synchronous);
            if gathers_until.is_none() && !queue.deltas.is_empty() {
                return Task::Deltas(queue.take_deltas());
            }
            if self.may_collect {
                return Task::Collect;
            }
            if gathers_until.is_none() {
                queue.is_idle = true;
                self.shared.changed.notify_all();
            }
            let checkpoint_due = self.dirty_since.map(|since| since + self.interval);
            match gathers_until.into_iter().chain(checkpoint_due).min() {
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

    fn write(&mut self, deltas: Vec<Delta>) -> Result<(), EngineError> {
        let mut puts: Vec<Pair> = Vec::new();
        for delta in &deltas {
            for row in &delta.rows {
                let (key, value) = keys::encode_row(row);
                self.tally.add(&key, &value);
                puts.push((key, value));
                // Only a flush makes them durable, so the parts of a huge revision still come together.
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
        if let Some(last) = deltas.last() {
            (self.applied, self.chain) = (last.id, last.chain);
        }
        self.revision = newest_revision(&deltas).unwrap_or(self.revision);
        let bytes: usize = deltas.iter().map(cost).sum();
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

    /// `in_files` is the part of the bytes that leaves memory with the next checkpoint.
    fn add_dirty_bytes(&mut self, bytes: usize, in_files: usize) {
        self.dirty_bytes += bytes as u64;
        self.unevicted_bytes += (bytes - in_files) as u64;
        self.dirty_since.get_or_insert_with(Instant::now);
    }

    /// Returns the contents of all tables and the newest revision, as they are after `queued`: the
    /// deltas that follow the written ones.
    fn tables_after(&mut self, queued: &[Delta]) -> Result<(Tables, i64), EngineError> {
        let mut table_pairs: BTreeMap<Vec<u8>, Bytes> = BTreeMap::new();
        let mut range = keys::tables_range();
        loop {
            let pairs =
                self.backend().scan(range.clone(), BATCH_ROWS, BATCH_BYTES, Values::Read)?;
            let Some((last, _)) = pairs.last() else { break };
            range.start = [last.as_ref(), &[0]].concat();
            table_pairs.extend(pairs.into_iter().map(|(key, value)| (key.to_vec(), value)));
        }
        for change in queued.iter().flat_map(|delta| &delta.meta) {
            let writes = keys::encode_meta(change);
            table_pairs
                .extend(writes.puts.into_iter().map(|(key, value)| (key, Bytes::from(value))));
            for key in &writes.removes {
                table_pairs.remove(key);
            }
        }
        let mut tables = Tables::default();
        for (key, value) in &table_pairs {
            tables.add_pair(key, value).map_err(|malformed| EngineError {
                doing: "read a table",
                cause: format!("{malformed} at {key:02x?}"),
            })?;
        }
        // The database still has the position and the chain of the last checkpoint.
        let (applied, chain) =
            queued.last().map_or((self.applied, self.chain), |last| (last.id, last.chain));
        (tables.applied, tables.chain) = (applied, Some(chain));
        Ok((tables, newest_revision(queued).unwrap_or(self.revision)))
    }

    /// Removes the rows of one slice.
    ///
    /// Removing a row loads its whole leaf, which stays in memory until a flush. So these leaves
    /// count as dirty bytes, and enough of them cause a checkpoint. The end of a compaction is
    /// written with or after the last removals, and announced when it is durable.
    fn remove(&mut self, slice: CompactionSlice) -> Result<(), EngineError> {
        if !slice.last {
            failpoint::hit("compactBeforeCommitBatch");
        }
        let (mut removed_bytes, mut loaded_bytes, mut counted_until) = (0, 0, Bytes::new());
        for (revision, tombstone) in slice.rows {
            let key = keys::row_key(revision, tombstone);
            // Neither the number of rows between two revisions nor their sizes are known without a look.
            if key > counted_until {
                let range = keys::rows_from(revision);
                let leaf = self.backend().scan(range, LEAF_ROWS, BATCH_BYTES, Values::Skip)?;
                loaded_bytes += leaf.iter().map(|(_, row)| row.len() + ROW_COST).sum::<usize>();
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
        // A snapshot waits for the removal. It must not also wait for the checkpoint below, which
        // may wait for disk space.
        let mut queue = self.shared.queue.lock();
        queue.is_removing = false;
        // Earlier, it would move rows that the next slices remove. While rows are held, no slice is the last.
        self.may_collect |= slice.last || !queue.holds.is_empty();
        drop(queue);
        self.shared.changed.notify_all();
        self.add_dirty_bytes(loaded_bytes, 0);
        self.unevicted_bytes = self.unevicted_bytes.saturating_sub(removed_bytes);
        if slice.last {
            if !self.checkpoint()? {
                return Ok(());
            }
            failpoint::hit("compactAfterSetFinishedCompact");
            self.announce(|progress| progress.finished_compaction.send_replace(slice.revision));
        } else {
            failpoint::hit("compactAfterCommitBatch");
            self.checkpoint_if_due()?;
        }
        Ok(())
    }

    /// Does one step to free the space of removed values.
    fn collect(&mut self) -> Result<(), EngineError> {
        // It needs space before it frees any.
        self.may_collect = self.may_collect && self.has_room_to_collect();
        if !self.may_collect {
            return Ok(());
        }
        match self.backend().collect()? {
            Some(Moved { keys, bytes, ends_file }) => {
                let rows = keys.iter().filter_map(|key| keys::parse_row_key(key).ok());
                self.shared.moves.lock().add(rows.map(|(at, _)| at));
                self.add_dirty_bytes(bytes + keys.len() * len_in_tree(usize::MAX), bytes);
                // A checkpoint writes the moved values before it removes their old files, and the
                // quota counts both. So each one gets the values of one file only.
                if ends_file {
                    self.checkpoint()?;
                }
                self.checkpoint_if_due()?;
            }
            None => self.may_collect = false,
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), EngineError> {
        let is_dirty = self.dirty_since.is_some() && !self.shared.queue.lock().is_retired;
        let is_durable = !is_dirty || self.checkpoint()?;
        // The reader closes its handle first, because the writer's handle must be closed last.
        let _ = self.shared.reads.pause().send(None);
        let backend = self.backend.take().expect("only a rewrite or a reopening takes the handle");
        if is_durable {
            backend.close();
        } else {
            // Closing would flush rows without the applied position that belongs to them.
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

/// The revision of the last row in these deltas.
fn newest_revision(deltas: &[Delta]) -> Option<i64> {
    deltas.iter().rev().find_map(|delta| delta.rows.last()).map(|row| row.key.main)
}
