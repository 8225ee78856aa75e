//! Which compaction is in force for readers, which one still has rows to remove, and what delays
//! it. `compact` does the work.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::Error;
use parking_lot::{Condvar, Mutex};

/// The compaction revision, the remaining work, and the pins that delay it.
pub(crate) struct CompactionSchedule {
    compacted: AtomicI64,
    /// The compaction whose removal of rows has begun. A pin keeps it behind `compacted`.
    removed: AtomicI64,
    work: Mutex<PendingCompaction>,
    changed: Condvar,
}

struct PendingCompaction {
    /// Revision of the compaction to carry out; never above `compacted`.
    wanted: i64,
    /// Revision of the last compaction whose rows were all passed to the persister.
    done: i64,
    /// Number of pins by revision.
    pins: BTreeMap<i64, usize>,
    stop: bool,
    /// Number of times that the state was replaced.
    epoch: u64,
}

impl PendingCompaction {
    /// Whether a compaction is pending and no pin delays it.
    fn is_due(&self) -> bool {
        let is_free = self.pins.first_key_value().is_none_or(|(&pin, _)| pin >= self.wanted);
        self.wanted > self.done && is_free
    }
}

impl CompactionSchedule {
    /// `scheduled` and `finished` are -1 if there was never a compaction.
    pub(crate) fn new(scheduled: i64, finished: i64) -> Self {
        let work = PendingCompaction {
            wanted: scheduled,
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

    /// Reads below this revision fail; -1 = never compacted.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// Fails if a revision is compacted.
    pub(crate) fn check_readable(&self, revision: i64) -> Result<(), Error> {
        if revision < self.compacted() { Err(Error::Compacted) } else { Ok(()) }
    }

    /// Fails if rows of a revision may be gone. Call it after they were read.
    pub(crate) fn check_present(&self, revision: i64) -> Result<(), Error> {
        if revision < self.removed.load(Ordering::Acquire) { Err(Error::Compacted) } else { Ok(()) }
    }

    /// Puts a compaction into force for readers and wakes the compaction thread.
    pub(crate) fn schedule(&self, revision: i64) {
        let mut work = self.work.lock();
        self.compacted.store(revision, Ordering::Release);
        work.wanted = revision;
        self.changed.notify_all();
    }

    /// Continues with a new state. A running compaction of the replaced state is abandoned. The
    /// caller holds the index lock.
    pub(crate) fn restart(&self, scheduled: i64, finished: i64) {
        let mut work = self.work.lock();
        self.compacted.store(scheduled, Ordering::Release);
        self.removed.store(scheduled, Ordering::Release);
        (work.wanted, work.done) = (scheduled, finished);
        work.epoch += 1;
        self.changed.notify_all();
    }

    /// Ends the thread after its current slice. An unfinished compaction resumes at the next start.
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

    /// Number of existing pins.
    pub(crate) fn open_pins(&self) -> usize {
        self.work.lock().pins.values().sum()
    }

    pub(super) fn unpin(&self, revision: i64) {
        let mut work = self.work.lock();
        if let Some(holders) = work.pins.get_mut(&revision) {
            *holders -= 1;
            if *holders == 0 {
                work.pins.remove(&revision);
                if work.is_due() {
                    self.changed.notify_all();
                }
            }
        }
    }

    /// Waits for a compaction that no pin delays. Returns its revision and epoch; `None` = stop.
    pub(super) fn next(&self) -> Option<(i64, u64)> {
        let mut work = self.work.lock();
        loop {
            if work.stop {
                return None;
            }
            if work.is_due() {
                self.removed.store(work.wanted, Ordering::Release);
                return Some((work.wanted, work.epoch));
            }
            self.changed.wait(&mut work);
        }
    }

    pub(super) fn finish(&self, revision: i64, epoch: u64) {
        let mut work = self.work.lock();
        if work.epoch == epoch {
            work.done = work.done.max(revision);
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

    /// Sleeps between slices. Returns false if the thread has to stop.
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
