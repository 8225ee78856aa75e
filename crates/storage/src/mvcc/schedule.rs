//! The compaction schedule: the compaction revision that readers see, the compactions that still
//! have rows to remove, and the pins that delay them. The module `compact` removes the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::Error;
use parking_lot::{Condvar, Mutex};

/// Maximum number of earlier compactions that stay scheduled while pins (readers of old revisions)
/// delay them.
const EARLIER_MAX: usize = 1024;

/// The compaction revision, the remaining work, and the pins that delay it.
pub(crate) struct CompactionSchedule {
    compacted: AtomicI64,
    /// The revision of the newest compaction that has begun to remove rows. It lags behind
    /// `compacted` while a pin delays the removal.
    removed: AtomicI64,
    work: Mutex<PendingCompaction>,
    changed: Condvar,
}

struct PendingCompaction {
    /// Revision of the newest scheduled compaction. It is never above `compacted`.
    wanted: i64,
    /// The unfinished compactions to revisions below `wanted`. Overlapping pins could delay the
    /// newest compaction forever, so these earlier compactions run in the meantime.
    earlier: BTreeSet<i64>,
    /// Revision of the last compaction whose rows were all passed to the persister.
    done: i64,
    /// For each pinned revision, the number of readers that protect it from compaction.
    pins: BTreeMap<i64, usize>,
    stop: bool,
    /// Number of times that the state was replaced.
    epoch: u64,
}

impl PendingCompaction {
    /// The newest pending compaction that no pin delays.
    fn due(&self) -> Option<i64> {
        let pin = self.pins.first_key_value().map_or(i64::MAX, |(pin, _)| *pin);
        let free = if self.wanted <= pin {
            Some(&self.wanted)
        } else {
            self.earlier.range(..=pin).next_back()
        };
        free.copied().filter(|revision| *revision > self.done)
    }

    fn is_due(&self) -> bool {
        self.due().is_some()
    }
}

impl CompactionSchedule {
    /// Creates the schedule from the revisions of the last scheduled and the last finished
    /// compaction. Both are -1 if the store was never compacted.
    pub(crate) fn new(scheduled: i64, finished: i64) -> Self {
        let work = PendingCompaction {
            wanted: scheduled,
            earlier: BTreeSet::new(),
            done: finished,
            pins: BTreeMap::new(),
            stop: false,
            epoch: 0,
        };
        Self {
            compacted: AtomicI64::new(scheduled),
            removed: AtomicI64::new(scheduled),
            work: Mutex::new(work),
            changed: Condvar::new(),
        }
    }

    /// Returns the compaction revision, below which reads fail, or -1 if the store was never
    /// compacted.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// Fails if a revision is compacted.
    pub(crate) fn check_readable(&self, revision: i64) -> Result<(), Error> {
        if revision < self.compacted() { Err(Error::Compacted) } else { Ok(()) }
    }

    /// Fails if a compaction may have removed rows of the revision. Call this after reading the
    /// rows, so that a concurrent removal is detected.
    pub(crate) fn check_present(&self, revision: i64) -> Result<(), Error> {
        if revision < self.removed.load(Ordering::Acquire) { Err(Error::Compacted) } else { Ok(()) }
    }

    /// Makes reads below `revision` fail as compacted, and wakes the compaction thread.
    pub(crate) fn schedule(&self, revision: i64) {
        let mut work = self.work.lock();
        self.compacted.store(revision, Ordering::Release);
        let before = std::mem::replace(&mut work.wanted, revision);
        if before > work.done && work.earlier.len() < EARLIER_MAX {
            work.earlier.insert(before);
        }
        self.changed.notify_all();
    }

    /// Like [`Self::schedule`], but for a store whose revision jumps to `revision`. Readers with a
    /// pin also fail, because they would otherwise iterate over all skipped revisions.
    pub(crate) fn schedule_jump(&self, revision: i64) {
        self.schedule(revision);
        self.removed.fetch_max(revision, Ordering::AcqRel);
    }

    /// Resets the schedule after a snapshot has replaced the state. A running compaction of the
    /// replaced state is abandoned. The caller must hold the index lock.
    pub(crate) fn restart(&self, scheduled: i64, finished: i64) {
        let mut work = self.work.lock();
        self.compacted.store(scheduled, Ordering::Release);
        self.removed.store(scheduled, Ordering::Release);
        work.wanted = scheduled;
        work.done = finished;
        work.earlier.clear();
        work.epoch += 1;
        self.changed.notify_all();
    }

    /// Stops the compaction thread after its current batch of rows. An unfinished compaction
    /// resumes when the store is next opened.
    pub(crate) fn stop(&self) {
        self.work.lock().stop = true;
        self.changed.notify_all();
    }

    pub(super) fn pin(&self, revision: i64) -> Result<(), Error> {
        let mut work = self.work.lock();
        self.check_readable(revision)?;
        *work.pins.entry(revision).or_default() += 1;
        Ok(())
    }

    /// Pins a revision even if it is compacted, as long as its rows are still present. Otherwise
    /// pins the first later revision whose rows are all present. Returns the pinned revision.
    pub(super) fn pin_present(&self, revision: i64) -> i64 {
        let mut work = self.work.lock();
        let revision = revision.max(self.removed.load(Ordering::Acquire));
        *work.pins.entry(revision).or_default() += 1;
        revision
    }

    /// Number of existing pins.
    pub(crate) fn open_pins(&self) -> usize {
        self.work.lock().pins.values().sum()
    }

    pub(super) fn unpin(&self, revision: i64) {
        let mut work = self.work.lock();
        if let Some(count) = work.pins.get_mut(&revision) {
            *count -= 1;
            if *count == 0 {
                work.pins.remove(&revision);
                if work.is_due() {
                    self.changed.notify_all();
                }
            }
        }
    }

    /// Waits for a compaction that no pin delays, and returns its revision and epoch. Returns
    /// `None` if the thread has to stop.
    pub(super) fn next(&self) -> Option<(i64, u64)> {
        let mut work = self.work.lock();
        loop {
            if work.stop {
                return None;
            }
            if let Some(revision) = work.due() {
                self.removed.fetch_max(revision, Ordering::AcqRel);
                return Some((revision, work.epoch));
            }
            self.changed.wait(&mut work);
        }
    }

    pub(super) fn finish(&self, revision: i64, epoch: u64) {
        let mut work = self.work.lock();
        if work.epoch == epoch {
            work.done = work.done.max(revision);
            work.earlier.retain(|earlier| *earlier > revision);
            self.changed.notify_all();
        }
    }

    /// Waits until no compaction is pending, except those that a pin delays.
    pub(crate) fn wait_until_idle(&self) {
        let mut work = self.work.lock();
        while work.is_due() && !work.stop {
            self.changed.wait(&mut work);
        }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.work.lock().epoch
    }

    /// Sleeps between two batches of a compaction. Returns false if the thread has to stop.
    pub(super) fn pause(&self, length: Duration) -> bool {
        let until = Instant::now() + length;
        let mut work = self.work.lock();
        while !work.stop {
            if self.changed.wait_until(&mut work, until).timed_out() {
                break;
            }
        }
        !work.stop
    }
}
