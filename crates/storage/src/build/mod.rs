//! Builds a state from rows and tables that do not come from the raft log. [`StateBuilder`] fills a
//! new data directory, which stays unused until the caller renames it to its final name.
//! [`RowReceiver`] replaces the state of a running member.
//!
//! Every write of a `StateBuilder` includes a checkpoint of the rows added so far. An interrupted
//! build can therefore be resumed: the next builder reads the existing rows back and continues
//! after the last of them.

mod batch;

use std::fs;
use std::path::{Path, PathBuf};

use crate::backend::copy::DatabaseCopy;
use crate::backend::dir::{DataDir, is_there, make_dir};
use crate::backend::engine::{Backend, EngineError, Pair};
use crate::backend::generation::{self, StateDir};
use crate::backend::keys::{self, Tables, Tally};
use crate::backend::recover::read_unfinished;
use crate::backend::{disk_space, values};
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::base::types::{HashChain, LogId};
use crate::mvcc::maintenance::StoreMaintenance;
use crate::mvcc::marker;
use crate::transfer::{ReceivedState, StateReceiver, TransferError};
pub use batch::{RowBatch, RowBatcher};

/// The size limits of one step that is flushed together, in pairs and in stored bytes. Each flush
/// costs several fsyncs, so steps grow with the import: within the limits, a step holds the number
/// of rows added so far divided by `STEP_PART`.
const STEP_PAIRS: u64 = 4096;
const STEP_PAIRS_MAX: u64 = 65_536;
const STEP_PART: u64 = 4;
const STEP_BYTES: usize = 16 << 20;

/// Why a state could not be built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The target directory cannot be used.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The files of the target cannot be written.
    #[error("cannot write the state in {}: {reason}", path.display())]
    Write {
        /// The directory that could not be written.
        path: PathBuf,
        /// The text of the underlying error.
        reason: String,
    },
    /// The free disk space of the target may not suffice for the state.
    #[error("the disk that holds {} is too full", path.display())]
    NoSpace {
        /// The directory that was being written.
        path: PathBuf,
    },
}

/// Statistics of an import.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Imported {
    /// Number of rows.
    pub rows: u64,
    /// Size of the rows. Unit: bytes.
    pub bytes: u64,
    /// The estimated size of all rows in the source, or 0 if there is no estimate yet. Unit: bytes.
    pub total_bytes: u64,
    /// The number of rows that an earlier, interrupted import had already written.
    pub kept_rows: u64,
    /// The store revision.
    pub revision: i64,
    /// The revision of the last compaction, or -1 if the store was never compacted.
    pub compacted: i64,
    /// Number of leases.
    pub leases: usize,
    /// Number of users.
    pub users: usize,
}

fn failed(path: &Path, cause: &dyn std::fmt::Display) -> BuildError {
    BuildError::Write { path: path.to_owned(), reason: cause.to_string() }
}

/// The rows that an interrupted import has already written. They are a prefix of the source's rows.
#[derive(Clone, Copy, Default)]
struct KeptRows {
    tally: Tally,
    done: Imported,
}

impl KeptRows {
    /// Reads and verifies the state that an interrupted import left in `dir`. A damaged state is
    /// removed, so that the import starts from the beginning.
    fn read(
        dir: &Path,
        cache_bytes: u64,
        progress: &mut dyn FnMut(Imported),
    ) -> Result<Self, BuildError> {
        if !is_there(dir)? {
            return Ok(Self::default());
        }
        let mut done = Imported::default();
        let tally = read_unfinished(dir, cache_bytes, |advance| {
            done.rows += advance.rows;
            done.kept_rows += advance.rows;
            done.bytes += advance.bytes;
            done.revision = done.revision.max(advance.revision);
            progress(done);
        });
        if let Some(tally) = tally.map_err(|error| failed(dir, &error))? {
            return Ok(Self { tally, done });
        }
        fs::remove_dir_all(dir).map_err(|error| failed(dir, &error))?;
        Ok(Self::default())
    }

    fn mismatch_error(&self, dir: &Path) -> BuildError {
        let rows = self.tally.rows;
        failed(
            dir,
            &format!("the {rows} rows that an earlier attempt has left are not the source's"),
        )
    }
}

type Opener = Box<dyn FnMut() -> Result<Box<dyn Backend>, EngineError>>;

/// Fills the state of a new data directory. All methods block. After any error, the partly built
/// state must not be used.
pub struct StateBuilder<'a> {
    state_dir: StateDir,
    dir: PathBuf,
    copy: DatabaseCopy<Opener>,
    applied: LogId,
    kept: KeptRows,
    /// The number of pairs and of stored bytes since the last checkpoint.
    step_pairs: u64,
    step_bytes: usize,
    tally: Tally,
    progress: &'a mut dyn FnMut(Imported),
    /// The progress so far: the number of rows and bytes added, and the revision of the last row.
    pub done: Imported,
}

impl<'a> StateBuilder<'a> {
    /// Starts to build a state whose last applied log entry is `applied`. If an interrupted attempt
    /// with the same rows left a partial state, the builder resumes that attempt. The builder calls
    /// `progress` regularly.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn begin(
        data_dir: &DataDir,
        applied: LogId,
        progress: &'a mut dyn FnMut(Imported),
    ) -> Result<Self, BuildError> {
        let path = data_dir.state_dir();
        make_dir(&path)?;
        let cache_bytes = Options::new("").sled_cache_bytes;
        let state_dir = StateDir { path, cache_bytes, claimed: Default::default() };
        let dir = generation::first_generation(&state_dir);
        let kept = KeptRows::read(&dir, cache_bytes, progress)?;
        let opened = dir.clone();
        let open: Opener = Box::new(move || values::Database::open(&opened, cache_bytes));
        let mut copy =
            DatabaseCopy::begin(open, cache_bytes).map_err(|error| failed(&dir, &error))?;
        copy.count_existing(kept.done.bytes);
        Ok(Self {
            state_dir,
            dir,
            copy,
            applied,
            kept,
            step_pairs: 0,
            step_bytes: 0,
            tally: Tally::default(),
            progress,
            done: Imported { kept_rows: kept.done.rows, ..Imported::default() },
        })
    }

    /// Returns the batcher through which all rows of the source must pass.
    #[must_use]
    pub fn batcher(&self) -> RowBatcher {
        let mut batcher = RowBatcher::default();
        batcher.kept_rows = self.kept.tally.rows;
        batcher
    }

    /// Adds the next rows. `passed` is the fraction of the source that has been read so far, from 0
    /// to 1.
    ///
    /// # Errors
    /// The rows cannot be written, or the rows left by an interrupted attempt differ from the rows
    /// added so far.
    pub fn add(&mut self, batch: RowBatch, passed: f64) -> Result<(), BuildError> {
        self.tally.append(batch.tally);
        self.done.rows += batch.tally.rows;
        self.done.bytes += batch.bytes;
        self.done.revision = self.done.revision.max(batch.revision);
        if passed > 0.0 {
            self.done.total_bytes = (self.done.bytes as f64 / passed) as u64;
        }
        if self.tally.rows <= self.kept.tally.rows {
            if self.tally.rows == self.kept.tally.rows && self.tally != self.kept.tally {
                return Err(self.kept.mismatch_error(&self.dir));
            }
            (self.progress)(self.kept.done);
            return Ok(());
        }
        self.step_pairs += batch.long.len() as u64;
        self.step_bytes += batch.long.iter().map(|(_, row)| row.value.bytes.len()).sum::<usize>();
        self.copy.put_compressed(batch.long).map_err(|error| failed(&self.dir, &error))?;
        if self.put(batch.short)? {
            (self.progress)(self.done);
        }
        Ok(())
    }

    /// Adds the tables and the revision of [etcd's marker row](crate::Reader::etcd_marker). The
    /// state is on disk when this returns.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::add`].
    pub fn finish(mut self, tables: &Tables, marker: i64) -> Result<Imported, BuildError> {
        if self.tally.rows < self.kept.tally.rows {
            return Err(self.kept.mismatch_error(&self.dir));
        }
        for pairs in keys::encode_tables(tables).chunks(STEP_PAIRS as usize) {
            self.put(pairs.to_vec())?;
        }
        self.flush()?;
        let Self { state_dir, dir, mut copy, progress, done, .. } = self;
        copy.close().map_err(|error| failed(&dir, &error))?;
        generation::sync_tree(&dir).map_err(|error| failed(&dir, &error))?;
        marker::save(&state_dir.path, marker)?;
        generation::make_current(&state_dir, &dir)?;
        progress(done);
        Ok(done)
    }

    /// Writes pairs, and ends the step if it is full. Returns true if the step was ended.
    fn put(&mut self, pairs: Vec<Pair>) -> Result<bool, BuildError> {
        self.step_pairs += pairs.len() as u64;
        self.step_bytes += pairs.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        self.copy.put_unflushed(pairs).map_err(|error| failed(&self.dir, &error))?;
        let pairs_max = (self.done.rows / STEP_PART).clamp(STEP_PAIRS, STEP_PAIRS_MAX);
        let is_full = self.step_pairs >= pairs_max || self.step_bytes >= STEP_BYTES;
        if is_full {
            self.flush()?;
        }
        Ok(is_full)
    }

    /// Flushes the written pairs together with a checkpoint that covers all rows added so far.
    fn flush(&mut self) -> Result<(), BuildError> {
        // Check for free space first, because the database cannot recover from a write to a full
        // disk.
        if disk_space::is_low(&self.dir) {
            return Err(BuildError::NoSpace { path: self.dir.clone() });
        }
        self.step_pairs = 0;
        self.step_bytes = 0;
        let chain = HashChain::beginning(self.applied.index);
        let checkpoint = keys::encode_checkpoint(self.applied, chain, self.tally);
        self.copy.put(checkpoint.into()).map_err(|error| failed(&self.dir, &error))
    }
}

/// Builds a replacement state for a running member from batches of rows. All
/// methods block.
pub struct RowReceiver {
    store: StoreMaintenance,
    receiver: StateReceiver,
    tally: Tally,
}

impl RowReceiver {
    /// Starts to build a new state next to the current state of `store`.
    ///
    /// # Errors
    /// Returns the same errors as [`StoreMaintenance::receive`].
    pub fn begin(store: StoreMaintenance) -> Result<Self, TransferError> {
        Ok(Self { receiver: store.receive()?, store, tally: Tally::default() })
    }

    /// Adds the next rows.
    ///
    /// # Errors
    /// The rows cannot be written.
    pub fn add(&mut self, batch: RowBatch) -> Result<(), TransferError> {
        self.tally.append(batch.tally);
        batch
            .long
            .into_iter()
            .try_for_each(|(key, row)| self.receiver.put_compressed(&key, row))?;
        batch.short.into_iter().try_for_each(|pair| self.receiver.put(pair))
    }

    /// Adds the tables and the revision of [etcd's marker row](crate::Reader::etcd_marker), and
    /// reads the state back.
    ///
    /// # Errors
    /// The state cannot be written or read.
    pub fn finish(
        mut self,
        tables: &Tables,
        marker: i64,
        applied: LogId,
        revision: i64,
    ) -> Result<ReceivedState, TransferError> {
        keys::encode_tables(tables).into_iter().try_for_each(|pair| self.receiver.put(pair))?;
        let kept = self.store.keep_etcd_marker(marker);
        kept.map_err(|error| TransferError::Storage(error.to_string()))?;
        let chain = HashChain::beginning(applied.index);
        self.receiver.complete(applied, chain, self.tally, revision, |_| ())
    }
}
