//! The memory for keys and values. `unload` keeps it within its limit.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::cache::RowCache;
use super::costs::KeyCosts;

/// The part of the limit that the cache gets in addition.
const CACHE_PART: i64 = 16;
/// Above this fill, addresses leave memory too. Only a state that was written under a higher limit gets there.
/// Unit: percent.
const ADDRESSES_FILL_MAX: i64 = 110;

/// The limit, and whether it has ever mattered.
pub(crate) struct MemoryLimit {
    /// Memory for keys, revisions and values, if `keys_max` leaves that much. Unit: bytes.
    max: i64,
    /// Memory for keys, revisions and leases; at least `max`. Unit: bytes.
    pub(super) keys_max: i64,
    /// Values that are not loaded, and were needed lately.
    pub(super) cache: RowCache,
    /// Some value may not be loaded.
    is_partial: AtomicBool,
    /// Some value has had no room.
    is_exceeded: AtomicBool,
    /// Newest revision whose event in the feed lacks the value before it.
    lacking_revision: AtomicI64,
    /// A state was loaded whose values are still to be checked.
    wants_scrub: AtomicBool,
    /// How much of `keys_max` is taken, and the part of that which lies outside the index. Unit: bytes.
    taken: AtomicI64,
    beside_index: AtomicI64,
    /// See `KeyCosts`.
    deletion_disk: AtomicI64,
    is_stopping: Mutex<bool>,
    stop: Condvar,
}

impl MemoryLimit {
    pub(crate) fn new(max: i64, keys_max: i64) -> Self {
        Self {
            max,
            keys_max,
            cache: RowCache::new(usize::try_from(max / CACHE_PART).unwrap_or(0)),
            is_partial: AtomicBool::new(false),
            is_exceeded: AtomicBool::new(false),
            lacking_revision: AtomicI64::new(0),
            wants_scrub: AtomicBool::new(false),
            taken: AtomicI64::new(0),
            beside_index: AtomicI64::new(0),
            deletion_disk: AtomicI64::new(0),
            is_stopping: Mutex::new(false),
            stop: Condvar::new(),
        }
    }

    /// Whether some value may not be loaded. Until then, no read has to look for that.
    pub(super) fn is_partial(&self) -> bool {
        self.is_partial.load(Ordering::Relaxed)
    }

    /// Must come before the first value leaves memory.
    pub(super) fn set_partial(&self) {
        self.is_partial.store(true, Ordering::Relaxed);
    }

    /// As [`Self::set_partial`], if the reason is a lack of room.
    pub(super) fn set_exceeded(&self) {
        self.set_partial();
        self.is_exceeded.store(true, Ordering::Relaxed);
    }

    pub(super) fn note_lacking(&self, revision: i64) {
        self.lacking_revision.store(revision, Ordering::Relaxed);
    }

    /// Whether the feed may lack a value that was replaced after this revision.
    pub(super) fn feed_lacks_values_of(&self, revision: i64) -> bool {
        revision < self.lacking_revision.load(Ordering::Relaxed)
    }

    /// For a state that was loaded without some of its values.
    pub(super) fn ask_for_scrub(&self) {
        self.set_partial();
        self.wants_scrub.store(true, Ordering::Release);
    }

    pub(super) fn take_scrub(&self) -> bool {
        self.wants_scrub.swap(false, Ordering::AcqRel)
    }

    /// `others` is the memory of leases and of sled's index.
    pub(super) fn set_costs(&self, keys: KeyCosts, others: i64) {
        debug_assert!(keys.memory >= 0 && others >= 0, "{keys:?}");
        self.taken.store(keys.memory + others, Ordering::Relaxed);
        self.beside_index.store(others, Ordering::Relaxed);
        self.deletion_disk.store(keys.deletion_disk, Ordering::Relaxed);
    }

    /// See [`Reader::keys_room`](crate::Reader::keys_room).
    pub(super) fn keys_room(&self) -> i64 {
        self.keys_max - self.taken.load(Ordering::Relaxed)
    }

    /// See [`Reader::keys_fill`](crate::Reader::keys_fill).
    pub(super) fn keys_fill(&self) -> i64 {
        self.taken.load(Ordering::Relaxed).saturating_mul(100) / self.keys_max.max(1)
    }

    pub(super) fn deletion_disk(&self) -> u64 {
        self.deletion_disk.load(Ordering::Relaxed).unsigned_abs()
    }

    /// The memory of the index above which values leave it. Unit: bytes.
    pub(crate) fn index_max(&self) -> i64 {
        self.max.min(self.keys_max - self.beside_index.load(Ordering::Relaxed)).max(0)
    }

    pub(super) fn keeps_addresses(&self) -> bool {
        self.keys_fill() <= ADDRESSES_FILL_MAX
    }

    /// The limit for an index that is being loaded.
    pub(super) fn loading_max(&self) -> i64 {
        self.max
    }

    /// The cache for rows from the persister. `None` as long as all data fits: only old revisions come from there.
    pub(crate) fn disk_cache(&self) -> Option<&RowCache> {
        self.is_exceeded.load(Ordering::Relaxed).then_some(&self.cache)
    }

    /// Ends the thread that takes values out of memory.
    pub(crate) fn stop(&self) {
        *self.is_stopping.lock() = true;
        self.stop.notify_all();
    }

    /// Sleeps. Returns false if the thread has to stop.
    pub(super) fn pause(&self, length: Duration) -> bool {
        let mut is_stopping = self.is_stopping.lock();
        if !*is_stopping {
            self.stop.wait_for(&mut is_stopping, length);
        }
        !*is_stopping
    }
}
