//! Accounting of the memory for keys and values. The module `unload` evicts values to keep that
//! memory within its limit.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::cache::RowCache;
use super::costs::KeyCosts;

/// The row cache may use the memory limit divided by this number, in addition to the limit.
const CACHE_PART: i64 = 16;
/// When the keys fill more than this share of their memory limit, the addresses of values are
/// evicted too. Writes are refused at 100, so this level is reached only if the data was written
/// while the memory limit was higher, or on a member with more memory. Unit: percent.
const ADDRESSES_FILL_MAX: i64 = 110;

/// The memory limits of the store, the current usage, and flags that record whether values have
/// been evicted.
pub(crate) struct MemoryLimit {
    /// Memory limit for keys, revisions and values. The effective limit is lower if leases and
    /// sled's indexes leave less than this of `keys_max`. Unit: bytes.
    max: i64,
    /// Memory limit for keys, revisions and leases. It is at least `max`. Unit: bytes.
    pub(super) keys_max: i64,
    /// Caches recently read rows whose values are not loaded in the index.
    pub(super) cache: RowCache,
    /// True once the index may contain an entry whose value is not loaded.
    is_partial: AtomicBool,
    /// True once a value has been evicted because of the memory limit.
    is_exceeded: AtomicBool,
    /// The newest revision whose events in the feed (the in-memory ring of recent revisions) may
    /// lack the previous value of a key.
    missing_prev_revision: AtomicI64,
    /// True if a state was loaded without reading all values, and the scrubber has not begun to
    /// verify them.
    is_scrub_requested: AtomicBool,
    /// `taken` is the used part of `keys_max`, and `outside_index` is the part of `taken` that is
    /// used outside the index. Unit: bytes.
    taken: AtomicI64,
    outside_index: AtomicI64,
    /// The disk space that deleting all keys would need, in bytes. See `KeyCosts`.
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
            missing_prev_revision: AtomicI64::new(0),
            is_scrub_requested: AtomicBool::new(false),
            taken: AtomicI64::new(0),
            outside_index: AtomicI64::new(0),
            deletion_disk: AtomicI64::new(0),
            is_stopping: Mutex::new(false),
            stop: Condvar::new(),
        }
    }

    /// Whether the index may contain an entry whose value is not loaded. While this is false, reads
    /// can skip the check for missing values.
    pub(super) fn is_partial(&self) -> bool {
        self.is_partial.load(Ordering::Relaxed)
    }

    /// Records that some values may not be loaded. This must be called before the first value is
    /// evicted.
    pub(super) fn set_partial(&self) {
        self.is_partial.store(true, Ordering::Relaxed);
    }

    /// Like [`Self::set_partial`], and also records that the memory limit caused the eviction.
    pub(super) fn set_exceeded(&self) {
        self.set_partial();
        self.is_exceeded.store(true, Ordering::Relaxed);
    }

    pub(super) fn record_missing_prev_value(&self, revision: i64) {
        self.missing_prev_revision.store(revision, Ordering::Relaxed);
    }

    /// Whether the feed (the in-memory ring of recent revisions) may lack a value that was replaced
    /// after this revision.
    pub(super) fn feed_lacks_values_of(&self, revision: i64) -> bool {
        revision < self.missing_prev_revision.load(Ordering::Relaxed)
    }

    /// Requests a background verification of the values, after a state was loaded without reading
    /// all of them.
    pub(super) fn request_scrub(&self) {
        self.set_partial();
        self.is_scrub_requested.store(true, Ordering::Release);
    }

    pub(super) fn take_scrub_request(&self) -> bool {
        self.is_scrub_requested.swap(false, Ordering::AcqRel)
    }

    /// Updates the current usage from the costs of the keys and from `others`, which is the memory
    /// of the leases and of sled's index.
    pub(super) fn set_costs(&self, keys: KeyCosts, others: i64) {
        debug_assert!(keys.memory >= 0 && others >= 0, "{keys:?}");
        self.taken.store(keys.memory + others, Ordering::Relaxed);
        self.outside_index.store(others, Ordering::Relaxed);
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

    /// Returns the memory limit of the index, above which values are evicted. Unit: bytes.
    pub(crate) fn index_max(&self) -> i64 {
        self.max.min(self.tiny_values_max()).max(0)
    }

    /// Returns the memory of the index above which even tiny values are evicted. They may use the
    /// memory for keys until keys need it. Unit: bytes.
    pub(super) fn tiny_values_max(&self) -> i64 {
        (self.keys_max - self.outside_index.load(Ordering::Relaxed)).max(0)
    }

    pub(super) fn keeps_addresses(&self) -> bool {
        self.keys_fill() <= ADDRESSES_FILL_MAX
    }

    /// Returns the memory limit for an index that is being loaded. Unit: bytes.
    pub(super) fn loading_max(&self) -> i64 {
        self.max
    }

    /// Returns the cache for rows that are read from the persister. Returns `None` as long as all
    /// data fits into memory, because until then only old revisions are read from the persister.
    pub(crate) fn disk_cache(&self) -> Option<&RowCache> {
        self.is_exceeded.load(Ordering::Relaxed).then_some(&self.cache)
    }

    /// Signals the thread that evicts values to stop.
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
