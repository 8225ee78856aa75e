//! Makes checkpoints: decides when a checkpoint is due, and waits for the disk space that it needs.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{EngineError, FULL_PAUSE, StateWriter};
use crate::backend::persist::{CHECKPOINT_SAMPLES, DurableLog, Footprint, PersistProgress};
use crate::backend::rewrite::DefragmentError;
use crate::backend::{disk_space, keys};
use crate::base::failpoint;

/// For each multiple of this much write overhead in a checkpoint, the next checkpoint is delayed by
/// one checkpoint interval. The overhead is what a checkpoint writes beyond the new data, and
/// arises because whole leaves are written however little has changed in them. Unit: bytes.
const CHEAP_BYTES: u64 = 1 << 20;
/// The maximum number of checkpoint intervals between two checkpoints, however expensive the
/// checkpoints are. Delaying a checkpoint is safe, because the log has all entries.
const INTERVALS_MAX: u32 = 60;
/// Free space that a checkpoint may need in addition to rows and leaves.
/// Unit: bytes.
const ROOM_BYTES: u64 = 2 << 20;
/// The threshold for slow fsyncs. A checkpoint counts as slow if it exceeds its expected duration
/// by this much. The expected duration assumes a write speed of `SLOW_BYTES_PER_MS`.
const SLOW_SYNCS: Duration = Duration::from_millis(150);
const SLOW_BYTES_PER_MS: u64 = 20_000;
/// The approximate number of bytes that one step of garbage collection in the value files moves.
const STEP_BYTES: u64 = 6 << 20;

impl<D: DurableLog> StateWriter<D> {
    pub(super) fn checkpoint_if_due(&mut self) -> Result<(), EngineError> {
        if self.dirty_bytes >= self.config.checkpoint_bytes {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Makes all earlier writes durable, together with their applied position. Waits while the disk
    /// is too full, and returns false if the persister is stopped during that wait.
    pub(super) fn checkpoint(&mut self) -> Result<bool, EngineError> {
        if !self.wait_for_room()? {
            return Ok(false);
        }
        let start = Instant::now();
        failpoint::hit("commitBeforePreCommitHook");
        let applied = self.applied;
        let checkpoint_pairs = Vec::from(match self.before_entry {
            None => keys::encode_checkpoint(applied, self.chain, self.tally),
            Some(before) => keys::encode_checkpoint_within_entry(applied, self.chain, before),
        });
        self.backend().write(checkpoint_pairs.clone())?;
        failpoint::hit("commitAfterPreCommitHook");
        failpoint::hit("beforeCommit");
        let written = self.backend().flush()?;
        failpoint::hit("afterCommit");
        // The more a checkpoint writes in addition to the new data, the longer the writer delays
        // the next checkpoint.
        let extra_bytes = written.saturating_sub(self.dirty_bytes);
        let intervals = u32::try_from(extra_bytes / CHEAP_BYTES).unwrap_or(INTERVALS_MAX);
        let intervals = intervals.clamp(1, INTERVALS_MAX);
        self.interval = self.config.checkpoint_interval.saturating_mul(intervals);
        self.last_extra_bytes = extra_bytes;
        self.measure();
        self.shared
            .unflushed_bytes
            .fetch_sub(std::mem::take(&mut self.delta_bytes), Ordering::Relaxed);
        self.moved_bytes = 0;
        self.compacted_leaf_bytes = 0;
        let usual = SLOW_SYNCS + Duration::from_millis(written / SLOW_BYTES_PER_MS);
        self.has_slow_syncs = !self.config.synchronous && start.elapsed() > usual;
        self.dirty_bytes = 0;
        self.dirty_since = None;
        self.checkpoint_pairs = checkpoint_pairs;
        let revision = self.before_entry.map_or(self.revision, |(revision, _)| revision);
        self.publish_progress(|progress| {
            progress.durable_revision.store(revision, Ordering::Release);
            progress.durable_applied.send_replace(applied);
        });
        // Report only the commit time, because the thresholds of etcd's alert assume the two fsyncs
        // of a commit. No client write waits for the earlier fsyncs of a checkpoint.
        let took = self.backend().commit_time().unwrap_or_else(|| start.elapsed());
        self.record(took);
        Ok(true)
    }

    /// Free space that the next checkpoint may need. Unit: bytes.
    pub(super) fn needed_bytes(&self) -> u64 {
        let tree_bytes = self.shared.footprint.lock().tree_bytes;
        let estimate = self.compacted_leaf_bytes + self.last_extra_bytes;
        // A checkpoint rewrites at most the whole tree, so cap the estimate if the tree's size is
        // known.
        let leaves = if tree_bytes == 0 { estimate } else { estimate.min(tree_bytes) };
        self.delta_bytes + self.moved_bytes + leaves + ROOM_BYTES
    }

    /// Returns true if the disk has enough free space for one more step of any task, and for the
    /// checkpoint after that step.
    pub(super) fn has_room_for_step(&self) -> bool {
        let needed = self.needed_bytes() + STEP_BYTES;
        self.config.state_dir.as_ref().is_none_or(|dir| disk_space::free_bytes(&dir.path) >= needed)
    }

    /// Measures the database's files again and updates the shared `Footprint`. Call this after the
    /// files have changed.
    pub(super) fn measure(&mut self) {
        let dir = self.shared.generation_dir.lock().clone();
        let tally = self.tally;
        let measured = Footprint::of(dir.as_deref(), self.backend(), tally);
        let mut footprint = self.shared.footprint.lock();
        *footprint = Footprint { copy_bytes: footprint.copy_bytes, ..measured };
    }

    /// Waits while the disk is too full. Waiting is safe, because the log has all entries, whereas
    /// a failed write would end the process. Requests for the tables are answered meanwhile, so
    /// that a backup can be made. Returns false if the persister stops first.
    fn wait_for_room(&mut self) -> Result<bool, EngineError> {
        let Some(state_dir) = self.config.state_dir.clone() else { return Ok(true) };
        let needed = self.needed_bytes();
        let mut has_warned = false;
        loop {
            let free = disk_space::free_bytes(&state_dir.path);
            let dir = state_dir.path.display();
            if free >= needed {
                if has_warned {
                    self.shared.queue.lock().lacks_room = false;
                    tracing::info!(%dir, free, "the disk has room again; the state is written");
                }
                return Ok(true);
            }
            if !has_warned {
                tracing::warn!(%dir, free, needed, "the disk is full; the state waits, the log has it");
                has_warned = true;
            }
            let mut queue = self.shared.queue.lock();
            queue.lacks_room = true;
            self.shared.changed.notify_all();
            if queue.is_stopping {
                return Ok(false);
            }
            // There is no space for a rewrite either, so fail all requests for one. Errors from
            // `send`, here and below, only mean that the caller has stopped waiting.
            let no_room =
                || Err(DefragmentError::NoRoom { free_bytes: free, needed_bytes: needed });
            queue.rewrites.drain(..).for_each(|request| drop(request.answer.send(no_room())));
            let early = self.before_entry.is_none().then(|| queue.take_tables_request_early());
            let Some((request, queued)) = early.flatten() else {
                self.shared.work.wait_for(&mut queue, FULL_PAUSE);
                continue;
            };
            drop(queue);
            let tables = self.tables_after(&queued)?;
            let _ = request.answer.send(tables);
        }
    }

    /// Updates the published progress, unless this persister has been replaced by another
    /// persister.
    pub(super) fn publish_progress<T>(&self, update: impl FnOnce(&PersistProgress) -> T) {
        let queue = self.shared.queue.lock();
        if !queue.is_retired {
            update(&self.shared.progress);
        }
    }

    fn record(&self, duration: Duration) {
        let mut checkpoints = self.shared.checkpoints.lock();
        if checkpoints.samples.len() == CHECKPOINT_SAMPLES {
            checkpoints.samples.pop_front();
        }
        checkpoints.samples.push_back(duration);
    }
}
