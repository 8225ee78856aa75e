//! The Raft log: a sequence of segment files, one writer thread, and one fdatasync per group of
//! appends.
//!
//! Raft submits entries and votes, and receives a callback when they are durable. Checkpoints of
//! the state wait on [`DurableIndex`]. The log treats payloads as opaque bytes, acknowledges
//! nothing before its fdatasync (unless `fsync` is off), and refuses to open rather than repair
//! entries that may have been acknowledged.
//!
//! Modules:
//! - `options` defines the settings and the lengths of segments, and `error` defines the errors.
//! - `memory` holds the newest entries and the file positions of all others.
//! - `writer` owns the active segment, and `spare` prepares the next one.
//! - `copy` syncs a second log in parallel with this log.
//! - `recovery` reads all segments when the log is opened, and `found` represents a log that has
//!   been read but is not yet open for writing.
//! - `record` and `segment` encode and decode the format of docs/internals/STORAGE_FORMAT.md.
//! - `dump` prints the records for people and tools.
//! - `disk` is the trait that tests replace, and `sim` is an in-memory disk that can lose power.
//!
//! Invariants:
//! - Entries are readable when `append` returns, and callbacks run in the order of the calls.
//! - A callback gets `Ok` only after the fdatasync of its operation and of all earlier ones.
//! - Indexes begin at 1 and have no gap above the purge mark. Terms never decrease.
//! - The file name of a segment becomes durable only after the segment's header, the vote and the
//!   purge mark are durable in that file.

mod copy;
mod disk;
mod dump;
mod durable;
mod error;
mod found;
mod fuzz;
mod memory;
mod options;
mod read;
mod record;
mod recovery;
mod segment;
mod sim;
mod spare;
mod stats;
mod writer;

use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::Mutex;

pub use copy::LogCopy;
pub use disk::{Disk, LogFile, ReadOnlyDisk, RealDisk};
pub use dump::{DumpedRecord, dump, dump_readable};
pub use durable::{DurableIndex, DurableIndexPublisher};
pub use error::LogError;
pub use found::{FoundLog, LogSummary, verify};
pub use fuzz::fuzz_segment;
pub use options::LogOptions;
pub use sim::{Crash, DiskCall, Faults, SimDisk};
pub use stats::LogStats;

use crate::base::times::DurationHistogram;
use crate::base::types::LogId;
use copy::CopySyncer;
use memory::Memory;
use spare::Spares;
use stats::LogCounters;
use writer::{LogWriter, Operation, VOTE_BYTES_MAX};

/// One Raft entry as the log stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Term and index. Indexes begin at 1.
    pub id: LogId,
    /// Payload kind, defined by the raft crate and opaque here.
    pub kind: u8,
    /// Opaque bytes, at most [`LogOptions::payload_bytes_max`].
    pub payload: Bytes,
}

/// Result of opening a log.
pub struct OpenedLog {
    /// The handle to the open log.
    pub log: Log,
    /// The last vote that was saved. `None` only in a new log.
    pub vote: Option<Bytes>,
    /// The purge mark: all entries up to here were purged. Index 0 means none.
    pub purged: LogId,
    /// ID of the last entry, or the purge mark if no entry follows it.
    pub last: LogId,
    /// ID of an entry that is known to be committed. The real commit index may be much higher.
    pub committed_hint: Option<LogId>,
}

/// The completion callback of one operation. The writer thread calls it exactly once, unless the
/// operation is rejected, in which case the submitting thread calls it immediately. The callback
/// must be quick and must not panic, because the next batch of operations waits for it.
pub type DoneCallback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// State that the threads and all handles share.
struct LogShared {
    options: LogOptions,
    disk: Arc<dyn Disk>,
    memory: Mutex<Memory>,
    durable: DurableIndex,
    publisher: DurableIndexPublisher,
    spares: Spares,
    counters: LogCounters,
    copy: OnceLock<CopySyncer>,
}

/// Handle of an open log. Clones share the log, and dropping the last one shuts it down.
#[derive(Clone)]
pub struct Log(Arc<Handle>);

struct Handle {
    shared: Arc<LogShared>,
    /// The queue of operations for the writer thread. The queue can be unbounded, because Raft
    /// waits for the callbacks and its proposer limits the bytes in flight.
    sender: Sender<Operation>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Log {
    /// Opens the log on the local file system, or creates a new one.
    ///
    /// The caller must hold the lock of the data directory. Blocks while all segments are read.
    ///
    /// # Errors
    /// Refuses damaged or missing segments, foreign files, and a log without a vote. An unfinished
    /// write at the end of the log is cut off.
    pub fn open(options: LogOptions) -> Result<OpenedLog, LogError> {
        Log::open_on(options, Arc::new(RealDisk))
    }

    /// Like [`Log::open`], but on another [`Disk`], for fault injection and simulation.
    pub fn open_on(options: LogOptions, disk: Arc<dyn Disk>) -> Result<OpenedLog, LogError> {
        Log::resume(FoundLog::read(options, disk)?)
    }

    /// Opens for writing a log that [`FoundLog::read`] has read, or creates a new log if none was
    /// found.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn resume(found: FoundLog) -> Result<OpenedLog, LogError> {
        let FoundLog { options, disk, accepted } = found;
        let recovered = recovery::resume(disk.as_ref(), &options, accepted)?;
        let spares =
            Spares::new(Arc::clone(&disk), options.dir.clone(), options.usual_segment_bytes());
        for path in recovered.spares {
            let adopted = spares.adopt(path);
            adopted.map_err(|error| LogError::io("adopt a spare in", &options.dir, error))?;
        }
        recovered.active.file.drop_cache(recovered.active.position);
        let purged = recovered.purged;
        let last = recovered.last;
        let has_vote = recovered.vote.is_some();
        let mut memory =
            Memory::new(recovered.segments, purged, last, has_vote, options.tail_bytes);
        // A crash may have happened after a purge and before its segments were removed.
        spares.retire(memory.retire(purged.index));
        let (durable, publisher) = DurableIndex::manual(last.index);
        let shared = Arc::new(LogShared {
            options,
            disk,
            memory: Mutex::new(memory),
            durable,
            publisher,
            spares,
            counters: LogCounters::default(),
            copy: OnceLock::new(),
        });
        let (sender, receiver) = channel();
        let vote = recovered.vote.clone();
        let writer =
            LogWriter::new(Arc::clone(&shared), receiver, recovered.active, vote, purged, last);
        let spares_owner = Arc::clone(&shared);
        let threads = vec![
            spawn("log-writer", &shared, move || writer.run())?,
            spawn("log-spare", &shared, move || spares_owner.spares.run())?,
        ];
        let log = Log(Arc::new(Handle { shared, sender, threads: Mutex::new(threads) }));
        let vote = recovered.vote;
        let committed_hint = recovered.committed;
        Ok(OpenedLog { log, vote, purged, last, committed_hint })
    }

    /// Registers a second log. Every later operation completes only after `copy` has been synced as
    /// well. Call this method at most once.
    ///
    /// # Errors
    /// The thread that syncs the copy cannot be started.
    pub fn keep_copy(&self, copy: Arc<dyn LogCopy>) -> Result<(), LogError> {
        let shared = &self.0.shared;
        let syncer = CopySyncer::start(copy);
        let failed = |error| LogError::io("start a thread for", &shared.options.dir, error);
        assert!(shared.copy.set(syncer.map_err(failed)?).is_ok(), "a log has one copy");
        Ok(())
    }

    /// Returns true if operations currently wait for a second log to be synced; see
    /// [`Log::keep_copy`].
    pub fn has_copy(&self) -> bool {
        self.0.shared.copy.get().is_some_and(|syncer| syncer.copy.is_kept())
    }

    /// Appends entries. They are readable when this returns. `done` is called after their
    /// fdatasync.
    ///
    /// # Errors
    /// `done` gets these errors at once, and the log stays unchanged: `OutOfOrder`, `TooLarge`,
    /// `VoteFirst` (no vote was ever saved), `Closed`.
    pub fn append(&self, entries: Vec<Entry>, done: DoneCallback) {
        let bytes_max = self.0.shared.options.payload_bytes_max();
        let mut memory = self.0.shared.memory.lock();
        let mut payload_lengths = entries.iter().map(|entry| entry.payload.len());
        let too_large = payload_lengths.find(|&bytes| bytes > bytes_max);
        let result = if memory.closed {
            Err(LogError::Closed)
        } else if !memory.has_vote {
            Err(LogError::VoteFirst)
        } else if let Some(bytes) = too_large {
            Err(LogError::TooLarge { bytes, bytes_max })
        } else {
            memory.append(&entries)
        };
        match result {
            // Send while the lock is held, so that the writer receives operations in the order in
            // which they changed the in-memory state.
            Ok(number) => self.send(Operation::Append { entries, number, done }),
            Err(error) => {
                drop(memory);
                done(Err(error));
            }
        }
    }

    /// Saves the vote, at most 1 KiB of opaque bytes. It replaces the previous vote.
    pub fn save_vote(&self, vote: Bytes, done: DoneCallback) {
        let mut memory = self.0.shared.memory.lock();
        let bytes = vote.len();
        let bytes_max = VOTE_BYTES_MAX;
        let refused = if memory.closed {
            Some(LogError::Closed)
        } else if bytes > bytes_max {
            Some(LogError::TooLarge { bytes, bytes_max })
        } else {
            None
        };
        if let Some(error) = refused {
            drop(memory);
            return done(Err(error));
        }
        memory.has_vote = true;
        self.send(Operation::Vote { vote, done });
    }

    /// Removes all entries after `index`; 0 removes all. Reads see this at once, the files follow
    /// later.
    ///
    /// The durable index is lowered at once as well. Otherwise a new entry would count as durable
    /// merely because the removed entry with the same index had been durable.
    ///
    /// # Errors
    /// `done` gets `Purged` if `index` is below the purge mark, or `Closed`.
    pub fn truncate_after(&self, index: u64, done: DoneCallback) {
        let mut memory = self.0.shared.memory.lock();
        let result =
            if memory.closed { Err(LogError::Closed) } else { memory.truncate_after(index) };
        match result {
            Ok((number, last)) => {
                let durable = self.0.shared.durable.index();
                self.0.shared.publisher.publish(durable.min(index));
                self.send(Operation::TruncateAfter { index, last, number, done });
            }
            Err(error) => {
                drop(memory);
                done(Err(error));
            }
        }
    }

    /// Removes all entries up to `upto`. If `upto` is past the end, the log becomes empty and
    /// continues after `upto`, as needed after a snapshot is installed. Does nothing if `upto` is
    /// below the purge mark.
    pub fn purge(&self, upto: LogId, done: DoneCallback) {
        let mut memory = self.0.shared.memory.lock();
        if memory.closed {
            drop(memory);
            return done(Err(LogError::Closed));
        }
        memory.purge(upto);
        self.send(Operation::Purge { upto, done });
    }

    /// Durably records that the previously appended entry `id` is committed. Unlike
    /// [`Log::hint_committed`], this method causes a write of its own.
    pub fn save_committed(&self, id: LogId, done: DoneCallback) {
        let memory = self.0.shared.memory.lock();
        if memory.closed {
            drop(memory);
            return done(Err(LogError::Closed));
        }
        self.send(Operation::Committed { id, done });
    }

    /// Notes that the entry `id` is committed, without causing a write. A later append stores the
    /// hint, and the next start returns it as [`OpenedLog::committed_hint`].
    pub fn hint_committed(&self, id: LogId) {
        let mut memory = self.0.shared.memory.lock();
        memory.committed = memory.committed.max(id);
    }

    /// Index of the first readable entry. In an empty log, the index that the next entry will have.
    pub fn first_index(&self) -> u64 {
        self.purged().index + 1
    }

    /// ID of the last entry, durable or not, or of the last purged entry if the log is empty.
    pub fn last_id(&self) -> LogId {
        self.0.shared.memory.lock().last
    }

    /// The purge mark: the ID of the last purged entry. Index 0 means that nothing was ever purged.
    pub fn purged(&self) -> LogId {
        self.0.shared.memory.lock().purged
    }

    /// ID of the entry at this index, without reading its payload. The last purged entry still has
    /// an ID.
    pub fn id_at(&self, index: u64) -> Option<LogId> {
        self.0.shared.memory.lock().id_at(index)
    }

    /// Returns the index up to which the log can be purged while at least `bytes` of entries remain
    /// in the segment files.
    pub fn index_keeping(&self, bytes: u64) -> u64 {
        self.0.shared.memory.lock().index_keeping(bytes)
    }

    /// Returns the approximate size of the entries after `index` that have been written to the
    /// segment files.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.0.shared.memory.lock().bytes_after(index)
    }

    /// A handle to the durable index of this log.
    pub fn durable(&self) -> DurableIndex {
        self.0.shared.durable.clone()
    }

    /// Returns false if the last attempt to prepare another segment failed. Client writes must then
    /// be refused with NOSPACE, while votes and Raft's own entries still have space for a while.
    pub fn can_grow(&self) -> bool {
        self.0.shared.spares.can_grow()
    }

    /// Counters since the log was opened.
    pub fn stats(&self) -> LogStats {
        self.0.shared.counters.read()
    }

    /// Durations of the write calls since the log was opened, without the fdatasync calls.
    pub fn write_times(&self) -> DurationHistogram {
        self.0.shared.counters.writes.read()
    }

    /// Durations of the writer's fdatasync calls since the log was opened.
    pub fn fsync_times(&self) -> DurationHistogram {
        self.0.shared.counters.fsyncs.read()
    }

    /// Blocks until the thread that prepares spare segments is idle. Simulations call this to keep
    /// the order of events deterministic.
    pub fn wait_until_idle(&self) {
        self.0.shared.spares.wait_until_idle();
    }

    /// Finishes all earlier operations, closes the log and waits for its threads. Later operations
    /// are refused with `Closed`, but reads still work. Must not be called from a `done` callback.
    pub fn shutdown(&self) {
        self.0.close();
    }

    fn send(&self, operation: Operation) {
        // The send cannot fail: the writer exits only after it has set `closed`, and the caller
        // holds the lock that guards `closed`.
        let sent = self.0.sender.send(operation);
        assert!(sent.is_ok(), "the writer of an open log is running");
    }
}

impl Handle {
    fn close(&self) {
        let threads = std::mem::take(&mut *self.threads.lock());
        if threads.is_empty() {
            return;
        }
        // An error means that the writer has already exited.
        let _ = self.sender.send(Operation::Shutdown);
        for thread in threads {
            // The helper thread stops last, because the writer may be waiting for a spare segment.
            if thread.thread().name() == Some("log-spare") {
                self.shared.spares.stop();
            }
            // A callback may drop the last handle. This code then runs on the writer thread, which
            // cannot join itself.
            if thread.thread().id() != std::thread::current().id() {
                let _ = thread.join();
            }
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.close();
    }
}

fn spawn(
    name: &'static str,
    shared: &LogShared,
    body: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, LogError> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(body)
        .map_err(|error| LogError::io("start a thread for", &shared.options.dir, error))
}
