//! Measures the load that one client causes over all its connections.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

/// A client is reported as greedy if, per minute, it reads more than `USUAL_READS` times the
/// store's size and more than `USUAL_BYTES_MIN` bytes. A kube-apiserver reads the whole store once
/// when it starts.
const USUAL_READS: u64 = 2;
const USUAL_BYTES_MIN: u64 = 512 << 20;
const TICKS_PER_MINUTE: u64 = 60;

/// The load of one client, for reports. No limit depends on it.
#[derive(Default)]
pub(crate) struct Share {
    streams: AtomicUsize,
    /// The bytes of large responses that the client has received beyond the allowance of
    /// [`USUAL_READS`].
    excess: AtomicU64,
    is_greedy: AtomicBool,
}

/// Counts as one open stream of a client until it is dropped.
pub(super) struct OpenStream(Arc<Share>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

impl Share {
    pub(super) fn open_stream(self: &Arc<Self>) -> OpenStream {
        self.streams.fetch_add(1, Relaxed);
        OpenStream(Arc::clone(self))
    }

    /// Number of the client's open streams.
    pub(crate) fn streams(&self) -> usize {
        self.streams.load(Relaxed)
    }

    /// Whether the client reads the store over and over.
    pub(crate) fn is_greedy(&self) -> bool {
        self.is_greedy.load(Relaxed)
    }

    /// Counts bytes of a large response that were sent.
    pub(crate) fn count_sent(&self, bytes: usize) {
        self.excess.fetch_add(bytes as u64, Relaxed);
    }

    /// Subtracts one tick's read allowance (see [`USUAL_READS`]) from `excess`. Returns whether
    /// there was any excess.
    pub(super) fn tick(&self, store_bytes: u64) -> bool {
        let usual = (USUAL_READS * store_bytes).max(USUAL_BYTES_MIN);
        let forget =
            |excess: u64| Some(excess.min(2 * usual).saturating_sub(usual / TICKS_PER_MINUTE));
        let before = self.excess.try_update(Relaxed, Relaxed, forget).unwrap_or_default();
        self.is_greedy.store(before > usual, Relaxed);
        before > 0
    }
}
