//! Tracks the work that is waiting for this member's disk. The member continues to serve with a
//! slow disk until the backlog reaches a limit in bytes.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct DiskBacklog {
    /// The payload bytes of the entries that are appended but not yet fsynced.
    pub(crate) unsynced_bytes: AtomicU64,
    pub(crate) last_append: parking_lot::Mutex<Option<tokio::time::Instant>>,
    /// The number of tasks that are blocked until an fsync completes, such as a task that saves a
    /// vote, or a replication stream that has reached the backlog limit.
    blocked: AtomicUsize,
    /// The number of log operations that have completed.
    pub(crate) finished: AtomicU64,
    pub(crate) stall_ms: AtomicU64,
    /// Whether the disk has stalled and the member can accept no more entries. Another member
    /// should then become leader.
    pub(crate) is_stuck: AtomicBool,
    /// Whether the disk has been stuck for so long that the member refuses requests.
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
