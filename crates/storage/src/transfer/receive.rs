//! The receiving side of a transfer. The receiver verifies each chunk and writes it into a new
//! generation of the database, without touching the live generation or the `CURRENT` file. A new
//! generation that is never installed is removed when it is dropped, or else at the next start.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kelson_api::etcdserverpb::Member;

use super::TransferError;
use super::wire::{
    Chunk, ChunkContent, DICTIONARIES_MAX, Head, TRANSFER_VERSION, Totals, decode_compressed,
    next_pair,
};
use crate::backend::copy::DatabaseCopy;
use crate::backend::disk_space;
use crate::backend::engine::watchdog::Watchdog;
use crate::backend::engine::{Backend, CompressedRow, CompressedRows, EngineError, Pair};
use crate::backend::generation::{self, GenerationClaim, StateDir};
use crate::backend::keys::{self, Tables, Tally};

use crate::backend::values::Database;
use crate::backend::{pointer, recover};
use crate::base::compressed::Dictionary;
use crate::base::failpoint;
use crate::base::row;
use crate::base::types::{HashChain, LogId};
use crate::mvcc::load::RowRun;
use crate::mvcc::maintenance::StoreMaintenance;

/// The size limits of one batch that is written and flushed together, in pairs and in bytes.
/// Batches are large because each flush costs several fsyncs.
const STEP_PAIRS: usize = 32_768;
const STEP_BYTES: usize = 8 << 20;
/// While a state is received, written rows may occupy memory up to this multiple of sled's cache
/// size, if the memory limit allows it. Freeing that memory requires reopening the database, which
/// gets slower as the database grows.
const WRITTEN_CACHES: u64 = 8;

/// A function that opens the database of a `GenerationDraft`. It is called again each time the
/// database is reopened.
type OpenDatabase = Box<dyn FnMut() -> Result<Box<dyn Backend>, EngineError> + Send>;

/// A generation (a complete copy of the database) that is being filled. Dropping it removes its
/// files.
pub(crate) struct GenerationDraft {
    pub(crate) state_dir: StateDir,
    pub(crate) dir: PathBuf,
    copy: DatabaseCopy<OpenDatabase>,
    /// The pairs that are buffered for the next write.
    waiting: Vec<Pair>,
    waiting_compressed: CompressedRows,
    waiting_bytes: usize,
    is_kept: bool,
    _claim: GenerationClaim,
}

impl GenerationDraft {
    /// Creates a draft in the directory that `dir` returns. `dir` is called only after the
    /// `GenerationClaim` has been taken, because the current generation can change until then.
    fn new(
        state_dir: &StateDir,
        written_bytes: u64,
        dir: impl FnOnce() -> Result<PathBuf, TransferError>,
    ) -> Result<Self, TransferError> {
        let claim = state_dir.claim().ok_or(TransferError::Busy)?;
        require_space(state_dir)?;
        let dir = dir()?;
        let path = dir.clone();
        let cache_bytes = state_dir.cache_bytes;
        let watchdog = Watchdog::of_disk(&state_dir.path)
            .map_err(|error| TransferError::Storage(format!("start a thread: {error}")))?;
        let open: OpenDatabase = Box::new(move || {
            Ok(watchdog.wrap(watchdog.watch("open", || Database::open(&path, cache_bytes))?))
        });
        Ok(Self {
            copy: DatabaseCopy::begin(open, written_bytes.min(cache_bytes * WRITTEN_CACHES))?,
            state_dir: state_dir.clone(),
            dir,
            waiting: Vec::new(),
            waiting_compressed: Vec::new(),
            waiting_bytes: 0,
            is_kept: false,
            _claim: claim,
        })
    }

    fn put(&mut self, pair: Pair) -> Result<(), TransferError> {
        let bytes = pair.0.len() + pair.1.len();
        self.waiting.push(pair);
        self.added(bytes)
    }

    fn put_compressed(&mut self, key: &Bytes, row: CompressedRow) -> Result<(), TransferError> {
        let bytes = key.len() + row.pointer.len() + row.value.bytes.len();
        self.waiting_compressed.push((key.clone(), row));
        self.added(bytes)
    }

    fn added(&mut self, bytes: usize) -> Result<(), TransferError> {
        self.waiting_bytes += bytes;
        let pairs = self.waiting.len() + self.waiting_compressed.len();
        if pairs >= STEP_PAIRS || self.waiting_bytes >= STEP_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TransferError> {
        require_space(&self.state_dir)?;
        self.waiting_bytes = 0;
        self.copy.put_compressed(std::mem::take(&mut self.waiting_compressed))?;
        Ok(self.copy.put(std::mem::take(&mut self.waiting))?)
    }

    /// Syncs all files and their directory entries.
    fn sync(&mut self) -> Result<(), TransferError> {
        self.flush()?;
        self.copy.close()?;
        generation::sync_tree(&self.dir).map_err(|error| {
            TransferError::Storage(format!("sync {}: {error}", self.dir.display()))
        })
    }
}

/// Fails with `NoSpace` if the disk has too little room for another write, because the database
/// cannot recover from a write to a full disk.
fn require_space(state_dir: &StateDir) -> Result<(), TransferError> {
    let has_room = disk_space::has_room_to_copy(&state_dir.path);
    if has_room { Ok(()) } else { Err(TransferError::NoSpace) }
}

/// Truncates all files below `dir`. Unlike removing the files, truncating frees their space even if
/// a failed database still has them open.
fn empty_files(dir: &Path) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        match fs::File::options().write(true).open(&path) {
            Ok(file) => drop(file.set_len(0)),
            Err(_) => empty_files(&path),
        }
    }
}

impl Drop for GenerationDraft {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        self.copy.discard();
        empty_files(&self.dir);
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            // A warning is enough, because the next start removes the directory.
            tracing::warn!(path = %self.dir.display(), %error, "cannot remove a part of a state");
        }
    }
}

/// The stage of a transfer, which determines the kind of chunk that may come next.
enum ReceiveStage {
    Head,
    /// The receiver expects pairs of the tables, until the first row arrives.
    Tables(TransferProgress),
    Rows(TransferProgress),
    /// The trailer has arrived, and its totals match the received data.
    Complete(TransferProgress),
    Failed,
}

/// The receiver's bookkeeping for a transfer whose first chunk has arrived.
struct TransferProgress {
    head: Head,
    transfer_id: u64,
    /// The key of the last pair received, which is used to check that keys arrive in ascending
    /// order.
    last: Bytes,
    totals: Totals,
    tally: Tally,
    dictionaries: Vec<Arc<Dictionary>>,
}

/// Receives the state of another member. All methods block. The receiver must be dropped before the
/// store is closed.
pub struct StateReceiver {
    draft: GenerationDraft,
    stage: ReceiveStage,
    number: u64,
}

impl StoreMaintenance {
    /// Prepares to receive a state into a new generation next to the live generation. Only one
    /// state can be received at a time. This call blocks.
    ///
    /// # Errors
    /// `Busy`, `NoSpace`, or `Storage` if the files cannot be made.
    pub fn receive(&self) -> Result<StateReceiver, TransferError> {
        let storage = &self.state.storage;
        let dir = || {
            let current = self.state.persister().generation_dir();
            let current =
                current.ok_or_else(|| TransferError::Storage("there is no state".into()))?;
            Ok(generation::next_generation(&storage.state_dir, &current)?)
        };
        let draft = GenerationDraft::new(&storage.state_dir, storage.persist.written_bytes, dir)?;
        Ok(StateReceiver { draft, stage: ReceiveStage::Head, number: 0 })
    }
}

impl StateReceiver {
    /// Creates a receiver that writes the first generation of an empty state directory.
    pub(crate) fn first_in(
        state_dir: &StateDir,
        written_bytes: u64,
    ) -> Result<Self, TransferError> {
        let dir = || Ok(generation::first_generation(state_dir));
        let draft = GenerationDraft::new(state_dir, written_bytes, dir)?;
        Ok(Self { draft, stage: ReceiveStage::Head, number: 0 })
    }

    /// Verifies and stores the next chunk. The call blocks, because it writes to the database and
    /// sometimes flushes it. After an error, no further chunk is accepted.
    ///
    /// # Errors
    /// See `TransferError`.
    pub fn take(&mut self, chunk: Bytes) -> Result<(), TransferError> {
        let stage = std::mem::replace(&mut self.stage, ReceiveStage::Failed);
        self.stage = self.step(stage, chunk)?;
        self.number += 1;
        Ok(())
    }

    fn bad(&self, reason: impl ToString) -> TransferError {
        TransferError::BadChunk { number: self.number, reason: reason.to_string() }
    }

    fn step(&mut self, stage: ReceiveStage, chunk: Bytes) -> Result<ReceiveStage, TransferError> {
        if matches!(stage, ReceiveStage::Failed) {
            return Err(TransferError::Incomplete);
        }
        let chunk = Chunk::decode(chunk).map_err(|reason| self.bad(reason))?;
        if chunk.number != self.number {
            return Err(self.bad(format!("it is number {}", chunk.number)));
        }
        match (stage, chunk.content) {
            (ReceiveStage::Head, ChunkContent::Head(head)) => self.begin(head, chunk.transfer_id),
            (ReceiveStage::Tables(progress) | ReceiveStage::Rows(progress), _)
                if progress.transfer_id != chunk.transfer_id =>
            {
                Err(self.bad("it belongs to another transfer"))
            }
            (ReceiveStage::Tables(progress), ChunkContent::Pairs(pairs)) => {
                let is_row = pairs.get(8).is_some_and(|table| keys::is_row(&[*table]));
                if is_row {
                    return self.rows(progress, pairs).map(ReceiveStage::Rows);
                }
                self.tables(progress, pairs).map(ReceiveStage::Tables)
            }
            (ReceiveStage::Rows(progress), ChunkContent::Pairs(pairs)) => {
                self.rows(progress, pairs).map(ReceiveStage::Rows)
            }
            (
                ReceiveStage::Tables(mut progress) | ReceiveStage::Rows(mut progress),
                ChunkContent::Dictionary(bytes),
            ) if progress.dictionaries.len() < DICTIONARIES_MAX => {
                progress.totals.add(&bytes);
                progress.dictionaries.push(Dictionary::new(bytes.to_vec()));
                Ok(ReceiveStage::Rows(progress))
            }
            (
                ReceiveStage::Tables(progress) | ReceiveStage::Rows(progress),
                ChunkContent::Trailer(trailer),
            ) => {
                if progress.totals.trailer() != trailer {
                    return Err(self.bad("the received data differ from the sent data"));
                }
                Ok(ReceiveStage::Complete(progress))
            }
            _ => Err(self.bad("it is out of order")),
        }
    }

    fn begin(&self, head: Head, transfer_id: u64) -> Result<ReceiveStage, TransferError> {
        if head.schema > TRANSFER_VERSION {
            let found = head.schema;
            let known = TRANSFER_VERSION;
            return Err(TransferError::NewerVersion { found, known });
        }
        if head.revision < 1 {
            return Err(self.bad("its revision is below 1"));
        }
        let totals = Totals::new(&head);
        let tally = Tally::default();
        Ok(ReceiveStage::Tables(TransferProgress {
            head,
            transfer_id,
            last: Bytes::new(),
            totals,
            tally,
            dictionaries: Vec::new(),
        }))
    }

    fn tables(
        &mut self,
        mut progress: TransferProgress,
        pairs: Bytes,
    ) -> Result<TransferProgress, TransferError> {
        progress.totals.add(&pairs);
        self.each_pair(pairs, &mut progress, |progress, key, value| {
            progress.totals.tables += 1;
            if keys::is_row(key) || keys::is_member_specific(key) {
                return Err("it has a key that members do not exchange".into());
            }
            Tables::default().add_pair(key, value).map_err(|malformed| malformed.to_string())?;
            Ok(None)
        })?;
        Ok(progress)
    }

    fn rows(
        &mut self,
        mut progress: TransferProgress,
        pairs: Bytes,
    ) -> Result<TransferProgress, TransferError> {
        if progress.totals.rows == 0 {
            // Restart the order check, because the keys of rows sort before the keys of the tables
            // that were just received.
            progress.last = Bytes::new();
        }
        progress.totals.add(&pairs);
        self.each_pair(pairs, &mut progress, |progress, key, value| {
            progress.totals.rows += 1;
            let decode = || {
                decode_compressed(key, value, &progress.dictionaries)
                    .ok_or("it has a compressed row that cannot be decoded")
            };
            // A compressed value is not decompressed here. The sender has verified the value, and
            // the chunk's checksum has protected it in transit.
            let compressed = pointer::is_pointer(value).then(decode).transpose()?;
            let stored = compressed.as_ref().map_or(value, |row| &row.pointer);
            progress.tally.add(key, stored);
            let row =
                keys::check_scanned(key, stored).map_err(|malformed| malformed.to_string())?;
            if row.key.main > progress.head.revision {
                return Err("it has a row of a later revision".into());
            }
            let is_sound = row::parse(row.kv).is_some() && u32::try_from(row.key.sub).is_ok();
            if is_sound {
                Ok(compressed)
            } else {
                Err("it has a row that is not a key-value record".into())
            }
        })?;
        Ok(progress)
    }

    /// Verifies and writes all pairs of a chunk. `check` verifies one pair, and returns the decoded
    /// row if the pair holds a compressed row.
    fn each_pair(
        &mut self,
        mut rest: Bytes,
        progress: &mut TransferProgress,
        mut check: impl FnMut(
            &mut TransferProgress,
            &Bytes,
            &Bytes,
        ) -> Result<Option<CompressedRow>, String>,
    ) -> Result<(), TransferError> {
        while let Some((key, value)) = next_pair(&mut rest).map_err(|reason| self.bad(reason))? {
            if key <= progress.last {
                return Err(self.bad("its pairs are not in order"));
            }
            match check(progress, &key, &value).map_err(|reason| self.bad(reason))? {
                Some(row) => self.draft.put_compressed(&key, row)?,
                None => self.draft.put((key.to_vec(), value.to_vec()))?,
            }
            progress.last = key;
        }
        // Copy the key, because a slice would keep the whole chunk in memory.
        progress.last = Bytes::copy_from_slice(&progress.last);
        Ok(())
    }

    /// Makes the received state durable, then reads its tree back from disk and verifies it again.
    /// The call blocks for seconds per million keys.
    ///
    /// # Errors
    /// `Incomplete` if the last chunk was not received, `BadChunk` if the chunks are valid but do
    /// not form a state, `Storage` if the files cannot be written or read back.
    pub fn finish(self) -> Result<ReceivedState, TransferError> {
        self.finish_with_progress(|_| ())
    }

    /// Like [`StateReceiver::finish`], but reports progress. `read` is called with the size of the
    /// rows that were read back since its previous call, about 1 MiB. `read` may sleep briefly to
    /// leave resources for other work on this machine.
    ///
    /// # Errors
    /// Returns the same errors as [`StateReceiver::finish`].
    pub fn finish_with_progress(
        mut self,
        read: impl FnMut(u64),
    ) -> Result<ReceivedState, TransferError> {
        let stage = std::mem::replace(&mut self.stage, ReceiveStage::Failed);
        let ReceiveStage::Complete(progress) = stage else { return Err(TransferError::Incomplete) };
        let Head { applied, chain, revision, .. } = progress.head;
        self.complete(applied, chain, progress.tally, revision, read)
    }

    /// Adds a single pair that does not come from a chunk. The caller must have verified the pair.
    pub(crate) fn put(&mut self, pair: Pair) -> Result<(), TransferError> {
        self.draft.put(pair)
    }

    /// Like [`Self::put`], for a row whose value is already compressed.
    pub(crate) fn put_compressed(
        &mut self,
        key: &Bytes,
        row: CompressedRow,
    ) -> Result<(), TransferError> {
        self.draft.put_compressed(key, row)
    }

    /// Writes the final checkpoint, makes the new generation durable, and verifies the generation
    /// by reading it back.
    pub(crate) fn complete(
        mut self,
        applied: LogId,
        chain: HashChain,
        tally: Tally,
        revision: i64,
        mut read: impl FnMut(u64),
    ) -> Result<ReceivedState, TransferError> {
        failpoint::hit("raftBeforeSaveSnap");
        self.draft.put(keys::encode_installed(applied))?;
        for pair in keys::encode_checkpoint(applied, chain, tally) {
            self.draft.put(pair)?;
        }
        self.draft.sync()?;
        let mut newest = 0;
        let check = |rows: &[keys::RowRef<'_>]| RowRun::new(rows).map(drop);
        let (_, backend, tables) = recover::load(
            &self.draft.dir,
            self.draft.state_dir.cache_bytes,
            check,
            |advance, ()| {
                read(advance.bytes);
                newest = newest.max(advance.revision);
                Ok(())
            },
        )?;
        backend.close();
        if (tables.applied, tables.hash_chain(), tables.tally) != (applied, chain, tally) {
            return Err(EngineError { doing: "read back", cause: "it differs".to_owned() }.into());
        }
        let found = tables.revision(newest);
        if found != revision {
            return Err(self.bad(format!("revision {revision} is missing, the newest is {found}")));
        }
        failpoint::hit("raftAfterSaveSnap");
        let Tables { members, membership, .. } = tables;
        Ok(ReceivedState { draft: self.draft, applied, revision, members, membership })
    }
}

/// A received state that is durable, verified and ready to be installed. Dropping this value
/// removes the state's files.
pub struct ReceivedState {
    draft: GenerationDraft,
    applied: LogId,
    revision: i64,
    members: Vec<Member>,
    membership: Option<(LogId, Bytes)>,
}

impl ReceivedState {
    /// The last log entry that the state contains.
    pub fn applied(&self) -> LogId {
        self.applied
    }

    /// The store revision of the state.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The members of the state.
    pub fn members(&self) -> Vec<Member> {
        self.members.clone()
    }

    /// The raft membership of the state, and the log position of that change.
    pub fn membership(&self) -> Option<(LogId, Bytes)> {
        self.membership.clone()
    }

    /// Prevents the state's files from being removed on drop, because they may become the live
    /// generation. No other generation can be created while the returned draft exists.
    pub(crate) fn keep(mut self) -> GenerationDraft {
        self.draft.is_kept = true;
        self.draft
    }
}
