//! Slows down work that reads or writes the whole state, such as a backup.

use std::time::Instant;

use kelson_storage::log::Log;

use crate::snapshot::throttle::{Fsyncs, Throttle};

/// A thread pauses at most once per this many bytes.
const STEP_BYTES: u64 = 64 << 10;

/// Slows down a thread's bulk I/O, so that it does not delay the fsyncs of the member's log.
pub struct BlockingThrottle {
    log: Log,
    throttle: Throttle,
    bytes: u64,
}

impl BlockingThrottle {
    /// Creates a throttle that uses the log's mean fsync duration so far as its baseline.
    pub fn new(log: &Log) -> Self {
        let throttle = Throttle::begin(Fsyncs::of(&log.stats()), Instant::now());
        Self { log: log.clone(), throttle, bytes: 0 }
    }

    /// Records that `bytes` were read or written, and sleeps if the log is being written. This
    /// method blocks. Call it every few hundred KiB.
    pub fn after(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            std::thread::sleep(
                self.throttle.pause(|| Fsyncs::of(&self.log.stats()), Instant::now()),
            );
        }
    }
}
