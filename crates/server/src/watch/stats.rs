//! Counters of all watches, for the metrics. They are plain atomics, so that updating them costs
//! little.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The watch metrics. The gauges are signed because several tasks add and subtract, and a reader
/// may see one half of a change without the other.
#[derive(Debug, Default)]
pub(crate) struct WatchStats {
    streams: AtomicI64,
    watchers: AtomicI64,
    slow_watchers: AtomicI64,
    /// The number of watchers that receive progress notifications.
    pub(super) listeners: Arc<AtomicI64>,
    pending_events: AtomicI64,
    events_sent: AtomicU64,
    streams_overflowed: AtomicU64,
}

impl WatchStats {
    /// Open watch streams (`etcd_debugging_mvcc_watch_stream_total`).
    pub(crate) fn streams(&self) -> i64 {
        self.streams.load(Ordering::Relaxed)
    }

    /// Watchers of all streams (`etcd_debugging_mvcc_watcher_total`).
    pub(crate) fn watchers(&self) -> i64 {
        self.watchers.load(Ordering::Relaxed)
    }

    /// Watchers that are behind and read history (`etcd_debugging_mvcc_slow_watcher_total`).
    pub(crate) fn slow_watchers(&self) -> i64 {
        self.slow_watchers.load(Ordering::Relaxed)
    }

    /// Events in the queues of streams (`etcd_debugging_mvcc_pending_events_total`).
    pub(crate) fn pending_events(&self) -> i64 {
        self.pending_events.load(Ordering::Relaxed)
    }

    /// Events handed to clients, once per watcher (`etcd_debugging_mvcc_events_total`).
    pub(crate) fn events_sent(&self) -> u64 {
        self.events_sent.load(Ordering::Relaxed)
    }

    /// How often watchers left the hub because the queue of their stream was full.
    #[cfg(test)]
    pub(crate) fn streams_overflowed(&self) -> u64 {
        self.streams_overflowed.load(Ordering::Relaxed)
    }

    pub(super) fn move_listeners(&self, by: i64) {
        self.listeners.fetch_add(by, Ordering::Relaxed);
    }

    pub(super) fn move_streams(&self, by: i64) {
        self.streams.fetch_add(by, Ordering::Relaxed);
    }

    pub(super) fn move_watchers(&self, by: i64) {
        self.watchers.fetch_add(by, Ordering::Relaxed);
    }

    pub(super) fn move_slow_watchers(&self, by: i64) {
        self.slow_watchers.fetch_add(by, Ordering::Relaxed);
    }

    pub(super) fn move_pending_events(&self, by: i64) {
        self.pending_events.fetch_add(by, Ordering::Relaxed);
    }

    pub(super) fn count_events_sent(&self, count: u64) {
        self.events_sent.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn count_overflow(&self) {
        self.streams_overflowed.fetch_add(1, Ordering::Relaxed);
    }
}
