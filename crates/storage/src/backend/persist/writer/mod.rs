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

/// Number of rows in a leaf. sled halves a full one, and later rows go only to the last leaf.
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
    /// The most that the next checkpoint writes: for the deltas, for moved values, and for the leaves from which
    /// rows were removed. Unit: bytes.
    delta_bytes: u64,
    moved_bytes: u64,
    thinned_bytes: u64,
    /// While the database has only some rows of the last entry: the revision and the tally before it.
    before_entry: Option<(i64, Tally)>,
    /// Time of the oldest write since the last checkpoint.
    dirty_since: Option<Instant>,
    /// Longest time between a write and its checkpoint. Depends on the cost of the last checkpoint.
    interval: Duration,
    /// What the last checkpoint has written beside the new data.
    last_extra_bytes: u64,
    /// The last checkpoint took far longer than its size explains.
    has_slow_syncs: bool,
    /// Estimated memory that the database uses for data written since it was opened.
    unevicted_bytes: u64,
    /// An idle writer considers reopening again once `unevicted_bytes` reaches this value.
    free_memory_from: u64,
    /// When to look for files that are worth freeing; `None` until more rows are removed.
    collect_at: Option<Instant>,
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
            thinned_bytes: 0,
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

    /// Writes deltas once the log has them. After a part, it also waits for the rest of that entry, so no other
    /// task sees an entry in part. Returns false if the log or the persister was closed first.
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
                // A rewrite must not copy the pairs of a checkpoint within an entry.
                return if has_flushed { self.checkpoint() } else { Ok(true) };
            }
            // sled keeps written rows in memory, and a deletion may have one for each key.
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

    /// `in_files` is the part of the bytes that leaves memory with the next checkpoint.
    fn add_dirty_bytes(&mut self, bytes: usize, in_files: usize) {
        self.dirty_bytes += bytes as u64;
        self.unevicted_bytes += (bytes - in_files) as u64;
        self.dirty_since.get_or_insert_with(Instant::now);
    }

    /// Returns the contents of all tables and the newest revision, as they are after `queued`: the
    /// deltas that follow the written ones.
    fn tables_after(&mut self, queued: &[Delta]) -> Result<(Tables, i64), EngineError> {
        // By key; `None` for a removed pair.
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
        // The database still has the position and the chain of the last checkpoint.
        let (applied, chain) =
            queued.last().map_or((self.applied, self.chain), |last| (last.id, last.chain));
        tables.applied = applied;
        tables.chain = Some(chain);
        Ok((tables, revision_after(self.revision, queued)))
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
        let mut removed_bytes = 0;
        let mut loaded_bytes = 0;
        let mut counted_until = Bytes::new();
        // Earlier compactions may have left few rows in each leaf.
        let leaves = self.shared.footprint.lock().leaves;
        let row_cost = ROW_COST + (LOADED_LEAF_BYTES * leaves / self.tally.rows.max(1)) as usize;
        for (revision, tombstone) in slice.rows {
            let key = keys::row_key(revision, tombstone);
            // Neither the number of rows between two revisions nor their sizes are known without a look.
            if key > counted_until {
                let range = keys::rows_from(revision);
                let leaf = self.backend().scan(range, LEAF_ROWS, BATCH_BYTES, Values::Skip)?;
                loaded_bytes += leaf.iter().map(|(_, row)| row.len() + row_cost).sum::<usize>();
                self.thinned_bytes += leaf.iter().map(|(_, row)| row_bytes(row.len())).sum::<u64>();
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
            self.announce(|progress| progress.finished_compaction.send_replace(slice.revision));
        } else {
            failpoint::hit("compactAfterCommitBatch");
            self.checkpoint_if_due()?;
        }
        Ok(())
    }

    fn is_collection_due(&self) -> bool {
        self.collect_at.is_some_and(|at| at <= Instant::now())
    }

    /// Does one step to free the space of removed values.
    fn collect(&mut self) -> Result<(), EngineError> {
        if !self.is_collection_due() {
            return Ok(());
        }
        // It needs space before it frees any.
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
                // A checkpoint writes the moved values before it removes their old files, and the
                // quota counts both. So each one gets the values of one file only.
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

/// The revision after these deltas. As at a start, a compaction beyond the last row counts: it has raised the revision.
fn revision_after(before: i64, deltas: &[Delta]) -> i64 {
    let rows = deltas.iter().filter_map(|delta| delta.rows.last()).map(|row| row.key.main);
    let changes = deltas.iter().flat_map(|delta| &delta.meta);
    let compactions = changes.filter_map(|change| match change {
        MetaChange::ScheduledCompaction(revision) => Some(*revision),
        _ => None,
    });
    rows.chain(compactions).fold(before, i64::max)
}
