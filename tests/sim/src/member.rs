//! The storage of one member without consensus: its data directory, log and state, opened through
//! the public API in the same order and with the same checks as in a real member. Every entry of
//! the log counts as committed.

use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::command::Batch;
use kelson_storage::log::{DoneCallback, DurableIndex, Entry, Log, LogError, LogOptions};
use kelson_storage::{DataDir, Identity, LogId, Options, Reader, Store};

/// Size of a log segment: small, so that a run has many segments. Unit: bytes.
const SEGMENT_BYTES: u64 = 64 << 10;
/// Size of the payloads that the log keeps in memory: small, so that older entries are read from
/// files. Unit: bytes.
const TAIL_BYTES: usize = 32 << 10;
/// Number of written bytes that trigger a checkpoint: low, so that a run has many checkpoints.
const CHECKPOINT_BYTES: u64 = 24 << 10;
/// Longest time between a change and the checkpoint that includes it.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for each wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Cluster and member id in all data directories.
const IDENTITY: Identity = Identity { cluster_id: 0x51, member_id: 0x52 };

/// Kind of the entries that contain an operation.
pub const OPERATION: u8 = 1;
/// Kind of the entries that get truncated again, as if a new leader had replaced them.
pub const STRANGER: u8 = 2;

/// A running member.
pub struct Member {
    /// Keeps the lock on the data directory.
    _dir: DataDir,
    /// The log.
    pub log: Log,
    /// The state.
    pub store: Store,
    /// Reads the state.
    pub reader: Reader,
    /// The newest vote. In this simulation a vote consists of a term only.
    pub vote: u64,
}

/// Storage options for a state in this directory.
pub fn options(dir: &Path) -> Options {
    Options {
        checkpoint_bytes: CHECKPOINT_BYTES,
        checkpoint_interval: CHECKPOINT_INTERVAL,
        compaction_sleep: Duration::ZERO,
        sled_cache_bytes: 1 << 20,
        ..Options::new(dir)
    }
}

impl Member {
    /// Opens the directory, the log and the state, or creates them, as a starting member does.
    pub fn open(dir: &Path) -> Result<Self, String> {
        let data_dir = DataDir::open(dir).map_err(|error| error.to_string())?;
        if data_dir.identity().is_none() {
            data_dir.set_identity(IDENTITY).map_err(|error| error.to_string())?;
        }
        let log_options = LogOptions {
            segment_bytes: SEGMENT_BYTES,
            tail_bytes: TAIL_BYTES,
            ..LogOptions::new(data_dir.wal_dir(), data_dir.storage_uuid())
        };
        let opened = Log::open(log_options).map_err(|error| error.to_string())?;
        let vote = match opened.vote {
            Some(bytes) => term_of(&bytes)?,
            None => {
                save_vote(&opened.log, 0)?;
                0
            }
        };
        let options = options(dir);
        let (store, reader) = kelson_storage::open(&options, opened.log.durable())
            .map_err(|error| error.to_string())?;
        let state = store.applied();
        let purged = opened.purged.index;
        let last = opened.last.index.max(purged);
        if state.index > last {
            if reader.installed() != state {
                return Err(format!("the log ends at {last}, the state at {}", state.index));
            }
            settled(|done| opened.log.purge(state, done))?;
        }
        if state.index < purged {
            return Err(format!(
                "the log begins after {purged}, the state ends at {}",
                state.index
            ));
        }
        Ok(Self { _dir: data_dir, log: opened.log, store, reader, vote })
    }

    /// Applies the entries of the log that the state does not have yet, up to the index `upto`.
    pub fn replay(&mut self, upto: u64) -> Result<(), String> {
        while self.store.applied().index < upto {
            let next = self.store.applied().index + 1;
            let entries = self.log.read(next, upto + 1, 1 << 20).map_err(|e| e.to_string())?;
            if entries.is_empty() {
                return Err(format!("entry {next} of the log is missing"));
            }
            entries.iter().try_for_each(|entry| self.apply(entry))?;
        }
        Ok(())
    }

    /// Appends entries to the log and waits until they are on disk.
    pub fn append(&self, kind: u8, payloads: Vec<Bytes>) -> Result<Vec<Entry>, String> {
        let first = self.log.last_id().index + 1;
        let entry = |(at, payload)| {
            let id = LogId { term: self.vote, index: first + at as u64 };
            Entry { id, kind, payload }
        };
        let entries: Vec<Entry> = payloads.into_iter().enumerate().map(entry).collect();
        settled(|done| self.log.append(entries.clone(), done))?;
        Ok(entries)
    }

    /// Applies an entry that contains an operation.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), String> {
        let batch = Batch::decode(entry.payload.clone()).map_err(|error| error.to_string())?;
        let applied = self.store.apply(entry.id, &batch.commands);
        applied.map(drop).map_err(|error| error.to_string())
    }

    /// Saves a vote for a later term and waits until it is on disk.
    pub fn vote(&mut self, term: u64) -> Result<(), String> {
        save_vote(&self.log, term)?;
        self.vote = term;
        Ok(())
    }

    /// Waits until everything that was applied is on disk.
    pub fn settle(&self) -> Result<(), String> {
        let applied = self.store.applied();
        let durable = self.store.durable_applied();
        let until = Instant::now() + TIMEOUT;
        while durable.borrow().index < applied.index {
            if Instant::now() > until {
                return Err(format!("no checkpoint covers entry {}", applied.index));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Shuts down cleanly.
    pub fn close(self) {
        self.store.shutdown();
        self.log.shutdown();
    }
}

/// A state without a log, in a temporary directory. Operations are applied to it directly.
pub struct Scratch {
    /// The directory, which must exist as long as the store is open.
    pub home: tempfile::TempDir,
    /// The state.
    pub store: Store,
    /// Reads the state.
    pub reader: Reader,
}

impl Scratch {
    /// Creates an empty state.
    pub fn new() -> Result<Self, String> {
        let home = tempfile::tempdir().map_err(|error| format!("make a directory: {error}"))?;
        std::fs::create_dir(home.path().join("member")).map_err(|error| error.to_string())?;
        // The store treats every entry as durable in the log.
        let (durable, _log) = DurableIndex::manual(u64::MAX);
        let options = options(home.path());
        let (store, reader) =
            kelson_storage::open(&options, durable).map_err(|error| error.to_string())?;
        Ok(Self { home, store, reader })
    }
}

/// The path of a state that was found damaged and set aside, if there is one.
pub fn set_aside(dir: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(dir.join("member")).ok()?;
    let mut paths = entries.flatten().map(|entry| entry.path());
    paths.find(|path| path.file_name().is_some_and(|it| it.to_string_lossy().contains(".bad-")))
}

fn save_vote(log: &Log, term: u64) -> Result<(), String> {
    let bytes = Bytes::copy_from_slice(&term.to_le_bytes());
    settled(|done| log.save_vote(bytes, done))
}

fn term_of(vote: &[u8]) -> Result<u64, String> {
    let bytes = vote.try_into().map_err(|_| format!("a vote of {} bytes", vote.len()))?;
    Ok(u64::from_le_bytes(bytes))
}

/// Starts an operation of the log and waits until it is on disk.
pub fn settled(start: impl FnOnce(DoneCallback)) -> Result<(), String> {
    let (sender, receiver) = channel::<Result<(), LogError>>();
    start(Box::new(move |result| drop(sender.send(result))));
    match receiver.recv_timeout(TIMEOUT) {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("the log does not answer".to_owned()),
    }
}
