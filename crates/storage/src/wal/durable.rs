//! The durable index: the highest log index that survives a power cut.
//!
//! Every checkpoint of the state waits for the durable index, because the durable state must never
//! be ahead of the durable log. Only the log changes the index, except in tests and tools, which
//! use [`DurableIndex::manual`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

#[derive(Default)]
struct DurableState {
    index: AtomicU64,
    closed: AtomicBool,
    /// Held while `index` or `closed` changes, so that no waiting thread misses a change.
    lock: Mutex<()>,
    changed: Condvar,
}

/// A handle to read, or wait for, the highest index whose entry is durable on this member.
#[derive(Clone)]
pub struct DurableIndex(Arc<DurableState>);

impl DurableIndex {
    /// Creates a durable index that is not connected to a log, for tests and tools.
    pub fn manual(index: u64) -> (DurableIndex, DurableIndexPublisher) {
        let state =
            Arc::new(DurableState { index: AtomicU64::new(index), ..DurableState::default() });
        (DurableIndex(Arc::clone(&state)), DurableIndexPublisher(state))
    }

    /// The current durable index. It decreases only when the log is truncated.
    pub fn index(&self) -> u64 {
        self.0.index.load(Ordering::Acquire)
    }

    /// Waits until the entry at `index` is durable. Returns false if the log was closed first.
    ///
    /// Blocks the thread without a time limit, so never call it on an async worker.
    pub fn wait_for(&self, index: u64) -> bool {
        if self.index() >= index {
            return true;
        }
        let mut guard = self.0.lock.lock();
        loop {
            if self.index() >= index {
                return true;
            }
            if self.0.closed.load(Ordering::Acquire) {
                return false;
            }
            self.0.changed.wait(&mut guard);
        }
    }
}

/// Changes the index of a [`DurableIndex`]. Dropping it closes the durable index.
pub struct DurableIndexPublisher(Arc<DurableState>);

impl DurableIndexPublisher {
    /// Sets the durable index and wakes all waiting threads.
    pub fn publish(&self, index: u64) {
        if self.0.index.load(Ordering::Acquire) == index {
            return;
        }
        let _guard = self.0.lock.lock();
        self.0.index.store(index, Ordering::Release);
        self.0.changed.notify_all();
    }

    /// Makes all current and later waits for an index that is not yet durable return false.
    pub(crate) fn close(&self) {
        let _guard = self.0.lock.lock();
        self.0.closed.store(true, Ordering::Release);
        self.0.changed.notify_all();
    }
}

impl Drop for DurableIndexPublisher {
    fn drop(&mut self) {
        self.close();
    }
}
