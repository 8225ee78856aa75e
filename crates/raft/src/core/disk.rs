//! What waits for this member's disk. The member serves beside a slow disk up to a bound in bytes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct DiskBacklog {
    /// Payload of the entries that are appended and not synced.
    pub(crate) unsynced_bytes: AtomicU64,
    pub(crate) last_append: parking_lot::Mutex<Option<tokio::time::Instant>>,
    /// Tasks that cannot go on before a sync: one that saves a vote, or a stream that is at its bound.
    blocked: AtomicUsize,
    /// Counts the finished operations of the log.
    pub(crate) finished: AtomicU64,
    pub(crate) stall_ms: AtomicU64,
    /// The disk has stalled, and the member has no room for more. Another one should lead.
    pub(crate) is_stuck: AtomicBool,
    /// It has been stuck for so long that it refuses requests.
    pub(crate) is_exhausted: AtomicBool,
}

pub(crate) struct Blocked<'a>(&'a DiskBacklog);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.blocked.fetch_sub(1, Relaxed);
    }
}

impl DiskBacklog {
    pub(crate) fn block(&self) -> Blocked<'_> {
        self.blocked.fetch_add(1, Relaxed);
        Blocked(self)
    }

    pub(crate) fn is_blocking(&self) -> bool {
        self.blocked.load(Relaxed) > 0
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.load(Relaxed)
    }

    pub(crate) fn stall(&self) -> Duration {
        Duration::from_millis(self.stall_ms.load(Relaxed))
    }
}
