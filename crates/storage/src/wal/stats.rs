//! Counters of the log for the metrics endpoint.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::times::AtomicHistogram;

/// Counters since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LogStats {
    /// Finished fdatasync calls of the writer.
    pub fsyncs: u64,
    /// The total duration of the writer's fdatasync calls. Unit: seconds.
    pub fsync_seconds: f64,
    /// Bytes of records written, headers and padding included.
    pub bytes_written: u64,
    /// The number of records written.
    pub records: u64,
    /// The number of segments that the writer has started.
    pub segments: u64,
}

/// Durations in the buckets of `etcd_disk_wal_fsync_duration_seconds`: 1 ms, 2 ms, ... 8.192 s.
type DiskTimes = AtomicHistogram<14>;

pub(super) struct LogCounters {
    pub(super) fsyncs: DiskTimes,
    /// Durations of the write calls, without the fdatasync calls.
    pub(super) writes: DiskTimes,
    bytes_written: AtomicU64,
    records: AtomicU64,
    segments: AtomicU64,
}

impl Default for LogCounters {
    fn default() -> Self {
        let times = || DiskTimes::new(Duration::from_millis(1));
        Self {
            fsyncs: times(),
            writes: times(),
            bytes_written: AtomicU64::new(0),
            records: AtomicU64::new(0),
            segments: AtomicU64::new(0),
        }
    }
}

impl LogCounters {
    pub(super) fn wrote(&self, records: u64, bytes: usize) {
        self.records.fetch_add(records, Ordering::Relaxed);
        self.bytes_written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn segment(&self) {
        self.segments.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> LogStats {
        let fsyncs = self.fsyncs.read();
        LogStats {
            fsyncs: fsyncs.count,
            fsync_seconds: fsyncs.seconds,
            bytes_written: self.bytes_written.load(Ordering::Relaxed),
            records: self.records.load(Ordering::Relaxed),
            segments: self.segments.load(Ordering::Relaxed),
        }
    }
}
