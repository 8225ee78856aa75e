//! The persister writes the state to disk in the background. Clients get their responses without
//! waiting for the persister, because the raft log already has the entries.
//!
//! A writer thread takes deltas (the changes of each log entry) from a queue, and writes each delta
//! only after its entry is durable in the log. A checkpoint then makes rows, tables and the applied
//! position durable in one flush. Old rows are read through separate database handles, and rows that
//! are still queued are read from memory.
//!
//! The first error or panic of the database ends the process. Nothing is retried: after a failed
//! flush the database may report success for data that it lost.

mod failure;
mod footprint;
mod moves;
mod queue;
mod reads;
mod rows;
mod writer;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::watch;

use crate::backend::disk_space::volume_bytes;
use crate::backend::engine::Backend;
use crate::backend::engine::watchdog::{CALL_MAX, Watchdog, wait_out_disk_stall};
use crate::backend::generation::{self, StateDir};
use crate::backend::keys::{Tables, Tally};
use crate::backend::pointer::INLINE_MAX;
use crate::backend::rewrite::DefragmentError;
use crate::base::blocking::blocking;
use crate::base::types::{Delta, Fatal, HashChain, LogId, RevisionKey, Row};
use crate::wal::DurableIndex;
pub use failure::on_damage;
use failure::{damaged, die};
use footprint::Footprint;
pub(crate) use moves::Moves;
use queue::{
    CompactionSlice, GATHER_BYTES, HeldRows, Queue, RewriteRequest, TablesRequest, cost, disk_cost,
};
use reads::ReadHandles;
pub(crate) use reads::{READ_HANDLES, SCAN_BYTES, SCAN_ROWS};
pub(crate) use reads::{Scan, Scanned};

/// Size limit of the queue of unwritten changes. At the limit `push` blocks, which slows down the
/// apply loop. Unit: bytes. If memory is short, the limit is `written_bytes`.
const QUEUE_BYTES: u64 = 256 << 20;
/// The queue is also limited to the size of the volume divided by this number, because the log must
/// keep the entries of all queued deltas. This limit matters only on small volumes.
const QUEUE_VOLUME_PART: u64 = 8;
/// The parts of a large log entry may fill only the queue's limit divided by this number. Such
/// entries are mostly deletions, which tend to happen when memory is full. Their short rows use
/// twice as much memory as is counted for them.
const QUEUE_PARTS_PART: usize = 4;
/// The maximum number of compaction slices (batches of rows to remove) in the queue. At the limit
/// `remove_rows` blocks, which slows down the compaction thread.
const QUEUE_SLICES: usize = 4;
/// The limit that replaces `QUEUE_SLICES` while a snapshot or a hash computation prevents the
/// removal of rows. The limit is high enough that the compaction thread does not block, because
/// blocking would also delay a shutdown. At the limit, the queued row keys take about 30 MiB.
const QUEUE_SLICES_HELD: usize = 1000;

/// Settings of the persister.
#[derive(Clone)]
pub(crate) struct PersistConfig {
    /// A checkpoint is made after this many bytes have been written. Until the checkpoint, the
    /// written bytes stay in memory.
    pub(crate) checkpoint_bytes: u64,
    /// The longest time between a write and its checkpoint. The writer extends this interval while
    /// checkpoints are expensive.
    pub(crate) checkpoint_interval: Duration,
    /// Once written data occupies this much of the database's memory, the database is reopened to
    /// free that memory, however long reopening takes. Unit: bytes.
    pub(crate) written_bytes: u64,
    /// If true, `push` returns only when the writer is idle.
    pub(crate) synchronous: bool,
    /// Directory of the database. `None` for an in-memory database.
    pub(crate) state_dir: Option<StateDir>,
}

/// Lets the persister wait until a log entry is durable. Members use `wal::DurableIndex`, and tests
/// have their own implementations.
pub(crate) trait DurableLog: Send + 'static {
    /// Blocks until the entry at `index` is durable. Returns false if the log was closed first.
    fn wait_for(&self, index: u64) -> bool;
}

impl DurableLog for DurableIndex {
    fn wait_for(&self, index: u64) -> bool {
        DurableIndex::wait_for(self, index)
    }
}

/// Handle to the writer thread. Dropping it calls `shutdown`.
pub(crate) struct Persister {
    shared: Arc<PersisterShared>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Directory of the database; `None` for an in-memory database.
    state_dir: Option<StateDir>,
}

/// State that the handle and the threads share.
struct PersisterShared {
    queue: Mutex<Queue>,
    /// Signals new work for the writer.
    work: Condvar,
    /// Signals space in the queue, an idle writer, or the end of a removal.
    changed: Condvar,
    /// Rows that were pushed but are not yet in the database, in revision order.
    queued_rows: RwLock<VecDeque<Row>>,
    reads: ReadHandles,
    moves: Mutex<Moves>,
    /// The newest revision whose rows have all been pushed.
    newest_revision: AtomicI64,
    /// An upper bound on the bytes that the pushed deltas will add to the files when they are
    /// checkpointed.
    unflushed_bytes: AtomicU64,
    footprint: Mutex<Footprint>,
    newest_long_revision: AtomicI64,
    progress: Arc<PersistProgress>,
    checkpoints: Mutex<CheckpointStats>,
    /// Directory of the current generation. It changes when the database is rewritten.
    generation_dir: Mutex<Option<PathBuf>>,
    /// The size limit of the queue in bytes, after the adjustments described at `QUEUE_BYTES`.
    queue_bytes: usize,
    synchronous: bool,
}

/// The persister's progress, which other parts of the store watch. The watch channels stay valid
/// when the persister is replaced.
pub(crate) struct PersistProgress {
    durable_applied: watch::Sender<LogId>,
    /// All rows up to this revision are on disk.
    durable_revision: AtomicI64,
    finished_compaction: watch::Sender<i64>,
}

impl PersistProgress {
    pub(crate) fn new(applied: LogId, revision: i64, finished: i64) -> Arc<Self> {
        Arc::new(Self {
            durable_applied: watch::Sender::new(applied),
            durable_revision: AtomicI64::new(revision),
            finished_compaction: watch::Sender::new(finished),
        })
    }
}

/// The durations of the checkpoints since the last call of `take_checkpoints`, for a histogram.
/// Beyond `CHECKPOINT_SAMPLES` durations, the oldest are dropped.
#[derive(Default, Debug)]
struct CheckpointStats {
    samples: VecDeque<Duration>,
}

/// Number of durations kept between two collections of metrics: enough for an hour of checkpoints.
const CHECKPOINT_SAMPLES: usize = 4096;

impl Persister {
    /// Starts the threads on an opened database.
    ///
    /// `start` is the position that was read from the database.
    pub(crate) fn start(
        backend: Box<dyn Backend>,
        config: PersistConfig,
        durable: impl DurableLog,
        start: PersisterStart,
    ) -> Result<Self, std::io::Error> {
        let has_files = !backend.shared_files().is_empty();
        let footprint =
            Footprint::of(start.generation_dir.as_deref(), backend.as_ref(), start.tally);
        let volume = config.state_dir.as_ref().map_or(u64::MAX, |dir| volume_bytes(&dir.path));
        // Only tests use an in-memory database, which has no path.
        let state_dir = config.state_dir.clone();
        let path = state_dir.as_ref().map(|state_dir| state_dir.path.clone()).unwrap_or_default();
        let state_path = path.clone();
        let watchdog = Watchdog::start(CALL_MAX, move |doing| {
            if wait_out_disk_stall(&state_path) {
                return;
            }
            let text = format!("the state database does not come back from a {doing}");
            damaged(&state_path, &Fatal(text));
        })?;
        let backend = watchdog.wrap(backend);
        let shared = Arc::new(PersisterShared {
            queue: Mutex::default(),
            work: Condvar::new(),
            changed: Condvar::new(),
            queued_rows: RwLock::default(),
            reads: ReadHandles::new(backend.as_ref(), path),
            moves: Mutex::default(),
            newest_revision: AtomicI64::new(start.revision),
            unflushed_bytes: AtomicU64::new(0),
            footprint: Mutex::new(footprint),
            newest_long_revision: AtomicI64::new(if has_files { start.revision } else { 0 }),
            progress: start.progress.clone(),
            checkpoints: Mutex::default(),
            generation_dir: Mutex::new(start.generation_dir.clone()),
            queue_bytes: QUEUE_BYTES.min(config.written_bytes).min(volume / QUEUE_VOLUME_PART)
                as usize,
            synchronous: config.synchronous,
        });
        let writer_shared = shared.clone();
        let writer = std::thread::Builder::new().name("state-writer".into());
        let writer = writer.spawn(move || {
            writer::StateWriter::new(writer_shared, backend, watchdog, config, durable, &start)
                .run();
        })?;
        Ok(Self { shared, writer: Mutex::new(Some(writer)), state_dir })
    }

    /// Like [`Self::push_up_to`], for a delta that holds a whole entry.
    #[cfg(test)]
    pub(crate) fn push(&self, delta: Delta) -> Result<(), Fatal> {
        let complete = delta.rows.last().map_or(0, |row| row.key.main);
        self.push_up_to(delta, complete)
    }

    /// Queues the changes of one log entry, or a part of those changes. `complete` is the newest
    /// revision whose rows have all been pushed once this delta is included. The delta's rows are
    /// readable when this call returns. The call blocks while the queue is over its limit.
    ///
    /// # Errors
    /// The persister was shut down.
    pub(crate) fn push_up_to(&self, delta: Delta, complete: i64) -> Result<(), Fatal> {
        let is_part = delta.is_part;
        let is_begun = is_part || delta.earlier_rows > 0;
        let mut queue = self.shared.queue.lock();
        // The remaining parts of a partly queued entry do not wait if the disk is full, because the
        // member must still be able to start and to stop.
        while queue.bytes > self.shared.queue_bytes / if is_part { QUEUE_PARTS_PART } else { 1 }
            && !queue.is_closed()
            && !(is_begun && queue.lacks_room)
        {
            blocking(|| self.shared.changed.wait(&mut queue));
        }
        if queue.is_closed() {
            return Err(stopped());
        }
        if !delta.rows.is_empty() {
            self.shared.queued_rows.write().extend(delta.rows.iter().cloned());
        }
        if let Some(row) = delta.rows.iter().rfind(|row| row.kv.len() > INLINE_MAX) {
            self.shared.newest_long_revision.store(row.key.main, Ordering::Release);
        }
        self.shared.newest_revision.fetch_max(complete, Ordering::AcqRel);
        self.shared.unflushed_bytes.fetch_add(disk_cost(&delta), Ordering::Relaxed);
        let is_first = queue.deltas.is_empty();
        if is_first {
            queue.first_pushed = Some(Instant::now());
        }
        let had_few = queue.bytes < GATHER_BYTES;
        queue.bytes += cost(&delta);
        queue.pushed += 1;
        queue.deltas.push_back(delta);
        queue.is_idle = false;
        // Wake the writer only for the first delta or for a full batch. In all other cases the
        // writer is already waiting with the right deadline.
        if is_first || had_few && queue.bytes >= GATHER_BYTES {
            self.shared.work.notify_one();
        }
        drop(queue);
        if self.shared.synchronous && !is_part {
            self.wait_until_idle();
        }
        Ok(())
    }

    /// Returns true if the queue is over its limit, so that a push would block. The result can
    /// change from false to true only through a push.
    pub(crate) fn is_full(&self) -> bool {
        let queue = self.shared.queue.lock();
        queue.bytes > self.shared.queue_bytes && !queue.is_closed()
    }

    /// Blocks until the writer is idle.
    pub(crate) fn wait_until_idle(&self) {
        let mut queue = self.shared.queue.lock();
        while !queue.is_idle && !queue.is_closed() {
            self.shared.changed.wait(&mut queue);
        }
    }

    /// Queues the removal of rows that a compaction to `revision` has made obsolete. `last` is true
    /// for the final slice of that compaction. The call blocks while too many slices are queued,
    /// and does nothing if this persister has been replaced by another persister.
    pub(crate) fn remove_rows(&self, rows: Vec<(RevisionKey, bool)>, revision: i64, last: bool) {
        let mut queue = self.shared.queue.lock();
        loop {
            let slices_max = if queue.guards.is_empty() { QUEUE_SLICES } else { QUEUE_SLICES_HELD };
            if queue.is_retired {
                return;
            }
            if queue.slices.len() < slices_max || queue.is_stopping {
                break;
            }
            self.shared.changed.wait(&mut queue);
        }
        let after = queue.pushed;
        queue.slices.push_back(CompactionSlice {
            rows,
            revision,
            last,
            after,
            only_tombstones_after: i64::MAX,
        });
        queue.is_idle = false;
        self.shared.work.notify_one();
    }

    /// Returns an upper bound on the revisions whose rows may have their values in the value files.
    pub(crate) fn newest_long_revision(&self) -> i64 {
        self.shared.newest_long_revision.load(Ordering::Acquire)
    }

    /// Newest revision whose rows this persister can read.
    pub(crate) fn newest_revision(&self) -> i64 {
        self.shared.newest_revision.load(Ordering::Acquire)
    }

    /// Returns the tables as of everything pushed so far, and the newest revision at that point.
    /// The call waits until all pushed deltas have been written, but not for a checkpoint. If the
    /// disk is full, the call does not wait, and includes the queued changes in the result instead.
    ///
    /// # Errors
    /// The persister was shut down.
    pub(crate) fn tables(&self) -> Result<(Tables, i64), Fatal> {
        let (answer, wait) = sync_channel(1);
        let mut queue = self.shared.queue.lock();
        if queue.is_closed() {
            return Err(stopped());
        }
        let after = queue.pushed;
        queue.tables_requests.push_back(TablesRequest { after, answer });
        self.shared.work.notify_one();
        drop(queue);
        wait.recv().map_err(|_| stopped())
    }

    /// Returns true if the queue of compaction slices is full, so that `remove_rows` would block.
    #[cfg(test)]
    pub(crate) fn is_removal_blocked(&self) -> bool {
        self.shared.queue.lock().slices.len() == QUEUE_SLICES
    }

    /// Store revision of the last completed checkpoint.
    pub(crate) fn durable_revision(&self) -> i64 {
        self.shared.progress.durable_revision.load(Ordering::Acquire)
    }

    /// Applied position of the last completed checkpoint.
    #[cfg(test)]
    pub(crate) fn durable_applied(&self) -> LogId {
        *self.shared.progress.durable_applied.borrow()
    }

    /// Watches the applied position of the last completed checkpoint.
    pub(crate) fn durable_watch(&self) -> watch::Receiver<LogId> {
        self.shared.progress.durable_applied.subscribe()
    }

    /// Returns a watch on the revision of the last compaction whose rows are gone from disk. The
    /// value is -1 if there was no such compaction.
    pub(crate) fn finished_compaction(&self) -> watch::Receiver<i64> {
        self.shared.progress.finished_compaction.subscribe()
    }

    /// Prevents the removal of any row from disk until the returned guard is dropped. If a removal
    /// is already running, the call waits for it to finish.
    pub(crate) fn block_removals(&self) -> RemovalGuard {
        let guard = RemovalGuard::new(&self.shared, i64::MAX, Arc::default());
        let mut queue = self.shared.queue.lock();
        while queue.is_removing {
            self.shared.changed.wait(&mut queue);
        }
        drop(queue);
        guard
    }

    /// Directory of the current generation; `None` for an in-memory database. It cannot change
    /// while the caller holds the claim to create a generation.
    pub(crate) fn generation_dir(&self) -> Option<PathBuf> {
        self.shared.generation_dir.lock().clone()
    }

    /// Rewrites the database into new files if that saves space, and returns true if it did. The
    /// call blocks, and compactions are delayed while it runs. `data_bytes` is the total length of
    /// all rows, or `u64::MAX` if the length is unknown.
    pub(crate) fn defragment(&self, data_bytes: u64) -> Result<bool, DefragmentError> {
        let (answer, wait) = sync_channel(1);
        let mut queue = self.shared.queue.lock();
        if queue.is_closed() {
            return Err(stopped().into());
        }
        queue.rewrites.push(RewriteRequest { data_bytes, answer });
        self.shared.work.notify_one();
        drop(queue);
        wait.recv().map_err(|_| stopped())?
    }

    /// Returns the durations of the checkpoints since the last call.
    pub(crate) fn take_checkpoints(&self) -> Vec<Duration> {
        self.shared.checkpoints.lock().samples.drain(..).collect()
    }

    /// Retires this persister in favor of another persister, whose state is at the log position
    /// `applied` and at `revision`, and has completed the compaction to `finished`. From now on
    /// this persister writes nothing and publishes no progress. Its pushed rows stay readable until
    /// the last user drops the persister, which then removes its files.
    pub(crate) fn retire(&self, applied: LogId, revision: i64, finished: i64) {
        let mut queue = self.shared.queue.lock();
        queue.is_retired = true;
        queue.deltas.clear();
        queue.slices.clear();
        queue.tables_requests.clear();
        queue.rewrites.clear();
        self.shared.progress.durable_applied.send_replace(applied);
        self.shared.progress.durable_revision.store(revision, Ordering::Release);
        self.shared.progress.finished_compaction.send_replace(finished);
        self.shared.work.notify_all();
        self.shared.changed.notify_all();
    }

    /// Returns the progress values that this persister publishes.
    pub(crate) fn progress(&self) -> Arc<PersistProgress> {
        self.shared.progress.clone()
    }

    /// Writes the queued deltas that are durable in the log, makes a last checkpoint and ends the
    /// thread. A second call does nothing.
    pub(crate) fn shutdown(&self) {
        let mut queue = self.shared.queue.lock();
        queue.is_stopping = true;
        self.shared.work.notify_all();
        self.shared.changed.notify_all();
        drop(queue);
        if let Some(thread) = self.writer.lock().take() {
            // The join cannot fail, because a panic of the writer thread ends the process.
            let _ = thread.join();
        }
    }
}

impl Drop for Persister {
    fn drop(&mut self) {
        self.shutdown();
        let is_retired = self.shared.queue.lock().is_retired;
        if is_retired
            && let Some(state_dir) = &self.state_dir
            && let Some(dir) = self.generation_dir()
        {
            generation::remove_replaced(state_dir, &dir);
        }
    }
}

/// The position of a database when its persister starts.
pub(crate) struct PersisterStart {
    pub(crate) applied: LogId,
    /// The store revision.
    pub(crate) revision: i64,
    pub(crate) tally: Tally,
    pub(crate) chain: HashChain,
    /// The revision of the last scheduled compaction, or -1 if there was none.
    pub(crate) scheduled: i64,
    /// The length of the long rows that an older format stores in the tree. See
    /// `Tables::long_bytes`.
    pub(crate) long_bytes: u64,
    pub(crate) progress: Arc<PersistProgress>,
    pub(crate) generation_dir: Option<PathBuf>,
}

#[cfg(test)]
impl PersisterStart {
    /// The position of an empty database in memory.
    pub(crate) fn empty() -> Self {
        Self {
            applied: LogId::default(),
            revision: 1,
            tally: Tally::default(),
            chain: HashChain::default(),
            scheduled: -1,
            long_bytes: 0,
            progress: PersistProgress::new(LogId::default(), 1, -1),
            generation_dir: None,
        }
    }
}

/// Prevents compactions from removing rows from disk. While the guard exists, no row up to the
/// revision stored in the guard is removed.
pub(crate) struct RemovalGuard {
    shared: Arc<PersisterShared>,
    rows: Arc<HeldRows>,
}

impl RemovalGuard {
    fn new(shared: &Arc<PersisterShared>, revision: i64, except: Arc<Vec<RevisionKey>>) -> Self {
        let rows = Arc::new(HeldRows { revision, except });
        shared.queue.lock().guards.push(rows.clone());
        Self { shared: shared.clone(), rows }
    }

    /// Returns a second guard that protects the same rows as this guard, except for `rows`, which
    /// must be sorted.
    pub(crate) fn except(&self, rows: Arc<Vec<RevisionKey>>) -> Self {
        Self::new(&self.shared, self.rows.revision, rows)
    }

    /// Narrows the guard to the rows up to `revision`. Compactions can then remove later rows, so
    /// that the files do not keep growing with each write while the guard exists.
    pub(crate) fn up_to(self, revision: i64) -> Self {
        Self::new(&self.shared, revision, Arc::default())
    }
}

impl Drop for RemovalGuard {
    fn drop(&mut self) {
        let mut queue = self.shared.queue.lock();
        queue.guards.retain(|rows| !Arc::ptr_eq(rows, &self.rows));
        self.shared.work.notify_one();
    }
}

fn stopped() -> Fatal {
    Fatal("the store was shut down".to_owned())
}

#[cfg(test)]
mod tests;
