//! Reopens and rewrites the database while the member runs. Closing and reopening the database
//! frees memory, and rewriting it frees disk space.
//!
//! sled never evicts a leaf that was written since the database was opened, so the whole written
//! history would stay in memory. Therefore the writer closes and reopens the database right after a
//! checkpoint, once enough has been written.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{EngineError, StateWriter};
use crate::backend::engine::Backend;
use crate::backend::keys::Tally;
use crate::backend::persist::{DurableLog, Moves};
use crate::backend::rewrite::{Contents, DefragmentError, RewriteSource, open_watched, rewrite};
use crate::backend::{disk_space, generation};

/// Reopening the database frees the memory of written data. It happens only once that memory
/// reaches the size of the database's files divided by this number, because opening takes time in
/// proportion to the size of the files.
const REOPEN_FILES_PART: u64 = 16;
/// An idle writer reopens the database only if written data in memory has reached the cache size
/// divided by this number. `IDLE_FILES_PART` sets a second condition.
const IDLE_CACHE_PART: u64 = 2;
/// An idle writer reopens the database only if written data in memory has reached the size of the
/// files divided by this number. `IDLE_CACHE_PART` sets a second condition.
const IDLE_FILES_PART: u64 = 64;
/// An upper bound on the size of one leaf's record in sled's metadata. Unit: bytes.
const METADATA_BYTES_PER_LEAF: u64 = 64;

impl<D: DurableLog> StateWriter<D> {
    /// Reopens the database if written data uses too much memory. Reopening happens only right
    /// after a checkpoint, because closing the database flushes it, and only a checkpoint may
    /// flush.
    pub(super) fn reopen_if_due(&mut self) -> Result<(), EngineError> {
        let Some(state_dir) = &self.config.state_dir else { return Ok(()) };
        if self.dirty_since.is_some() || self.unevicted_bytes < state_dir.cache_bytes {
            return Ok(());
        }
        let files_part = self.shared.footprint.lock().files_bytes / REOPEN_FILES_PART;
        // Reads from disk are blocked during the fsyncs of a reopening, so postpone it on a slow
        // disk until written data uses `written_bytes` of memory.
        let due = if self.has_slow_syncs { u64::MAX } else { files_part };
        if self.unevicted_bytes < due.min(self.config.written_bytes) {
            return Ok(());
        }
        self.reopen()
    }

    pub(super) fn may_free_memory(&self) -> bool {
        let Some(state_dir) = &self.config.state_dir else { return false };
        let least = (state_dir.cache_bytes / IDLE_CACHE_PART).max(self.free_memory_from).max(1);
        self.unevicted_bytes >= least && !self.has_slow_syncs
    }

    /// Frees memory while the writer is idle.
    pub(super) fn free_memory(&mut self) -> Result<(), EngineError> {
        let files_bytes = self.shared.footprint.lock().files_bytes;
        if self.unevicted_bytes < files_bytes / IDLE_FILES_PART {
            // Do not try again until more data has been written, because the same check would give
            // the same result.
            self.free_memory_from = files_bytes / IDLE_FILES_PART;
            return Ok(());
        }
        self.reopen()
    }

    /// Reopens the database to free memory.
    fn reopen(&mut self) -> Result<(), EngineError> {
        let Some(state_dir) = &self.config.state_dir else { return Ok(()) };
        let cache_bytes = state_dir.cache_bytes;
        let dir = self.shared.generation_dir.lock().clone();
        let Some(dir) = dir else { return Ok(()) };
        // sled writes all its metadata again when it opens a database, and cannot recover from a
        // full disk.
        let metadata_bytes = self.shared.footprint.lock().leaves * METADATA_BYTES_PER_LEAF;
        if disk_space::free_bytes(&dir) < self.needed_bytes() + metadata_bytes {
            return Ok(());
        }
        let start = Instant::now();
        let shared = Arc::clone(&self.shared);
        let read_handles = shared.reads.close();
        let files = self.backend().shared_files();
        if let Some(old) = self.backend.take() {
            old.close();
        }
        let mut reopened = open_watched(&dir, cache_bytes, &self.watchdog)?;
        reopened.inherit_files(files);
        // After an error in its own files, sled may open an older state as if it were the newest.
        for (key, value) in &self.checkpoint_pairs {
            let is_older = reopened.get(key)?.as_deref() != Some(value);
            if is_older {
                let cause = format!("{} is older than its last checkpoint", dir.display());
                return Err(EngineError { doing: "open the state again", cause });
            }
        }
        read_handles.reopen(reopened.as_ref());
        self.backend = Some(reopened);
        self.free_memory_from = 0;
        self.measure();
        let held_bytes = self.unevicted_bytes;
        let took = start.elapsed();
        tracing::debug!(held_bytes, ?took, "reopened the state");
        self.unevicted_bytes = 0;
        Ok(())
    }

    /// Copies the database into a new generation if that saves space. A shutdown of the persister
    /// cancels the copy.
    pub(in super::super) fn rewrite(
        &mut self,
        data_bytes: u64,
    ) -> Result<Result<bool, DefragmentError>, EngineError> {
        let state_dir = self.config.state_dir.clone();
        let free = state_dir
            .as_ref()
            .map_or(u64::MAX, |state_dir| disk_space::free_bytes(&state_dir.path));
        // If the disk is full, the caller gets an answer at once instead of waiting for space.
        let needed_bytes = self.needed_bytes();
        if free < needed_bytes {
            return Ok(Err(DefragmentError::NoRoom { free_bytes: free, needed_bytes }));
        }
        if !self.checkpoint()? {
            return Ok(Ok(false));
        }
        let Some(state_dir) = state_dir else { return Ok(Ok(false)) };
        // The right to create a generation is unavailable while a state is being received from
        // another member. That state will replace this database, so a rewrite is not worth the
        // work.
        let Some(_claim) = state_dir.claim() else { return Ok(Ok(false)) };
        // A received state may have replaced this state since the rewrite was requested, and a copy
        // of the old state must not overwrite the received state. From here on, holding the claim
        // prevents such a replacement.
        if self.shared.queue.lock().is_retired {
            return Ok(Ok(false));
        }
        let current = self.shared.generation_dir.lock().clone();
        let Some(current) = current else { return Ok(Ok(false)) };
        let watchdog = self.watchdog.clone();
        let open = |dir: &Path| open_watched(dir, state_dir.cache_bytes, &watchdog);
        let unused_bytes = self.backend().unused_bytes();
        let rows = Contents { long_bytes: self.long_bytes, data_bytes, unused_bytes };
        let tally = self.tally;
        let mut source = LiveSource { writer: self, next_write: Instant::now() };
        let rewritten = rewrite(&state_dir, &current, &mut source, rows, open)?;
        self.shared.footprint.lock().copy_bytes = 0;
        let Ok(Some((dir, new_backend))) = rewritten else { return Ok(rewritten.map(|_| false)) };
        let shared = Arc::clone(&self.shared);
        let read_handles = shared.reads.close();
        if let Some(old) = self.backend.replace(new_backend) {
            old.close();
        }
        read_handles.reopen(self.backend());
        *self.shared.moves.lock() = Moves::All;
        generation::remove_superseded(&state_dir, &dir);
        *self.shared.generation_dir.lock() = Some(dir);
        self.long_bytes = 0;
        self.measure();
        if self.tally == tally {
            self.unevicted_bytes = 0;
        }
        Ok(Ok(true))
    }
}

/// During a rewrite, the copy gets this many times as much of the writer's time as regular writes
/// do.
const COPY_SHARE: u32 = 3;
/// The maximum duration that one regular write contributes when the copy's share of the writer's
/// time is computed. A longer write has been waiting for the disk.
const WRITE_TIME_MAX: Duration = Duration::from_millis(300);

/// Presents the state writer as the source of a rewrite, so that queued deltas are still written
/// between the steps of the copy.
struct LiveSource<'a, D> {
    writer: &'a mut StateWriter<D>,
    next_write: Instant,
}

impl<D: DurableLog> RewriteSource for LiveSource<'_, D> {
    fn backend(&mut self) -> &mut dyn Backend {
        self.writer.backend()
    }

    fn revision(&self) -> i64 {
        self.writer.revision
    }

    fn note_copied(&mut self, bytes: u64) {
        self.writer.shared.footprint.lock().copy_bytes = bytes;
    }

    fn is_wanted(&self) -> bool {
        !self.writer.shared.queue.lock().is_stopping
    }

    fn write_pending(&mut self) -> Result<bool, EngineError> {
        let writer = &mut *self.writer;
        let start = Instant::now();
        let shared = writer.shared.clone();
        let mut queue = shared.queue.lock();
        if queue.is_stopping || start < self.next_write || writer.config.synchronous {
            return Ok(!queue.is_stopping);
        }
        if let Some(request) = queue.take_tables_request() {
            drop(queue);
            // An error only means that the caller has stopped waiting.
            let _ = request.answer.send(writer.tables_after(&[])?);
        } else if !queue.deltas.is_empty()
            && queue.gathers_until().is_none()
            && writer.has_room_for_step()
        {
            let deltas = queue.take_deltas();
            drop(queue);
            if !writer.write_entries(deltas)? {
                // The log is closed, so these deltas were not written. Drop all later deltas too,
                // because they must not be written without the earlier ones.
                let mut queue = shared.queue.lock();
                queue.is_stopping = true;
                queue.deltas.clear();
                return Ok(false);
            }

            writer.checkpoint_if_due()?;
            writer.reopen_if_due()?;
        }
        self.next_write = Instant::now() + start.elapsed().min(WRITE_TIME_MAX) * COPY_SHARE;
        Ok(true)
    }

    fn final_checkpoint(&mut self) -> Result<Option<Tally>, EngineError> {
        let writer = &mut *self.writer;
        let is_durable = writer.before_entry.is_none()
            && (writer.dirty_since.is_none()
                || writer.has_room_for_step() && writer.checkpoint()?);
        Ok(is_durable.then_some(writer.tally))
    }
}
