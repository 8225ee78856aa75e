//! The sizes, remaining capacities and counters that the quota and the metrics read.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_api::Message;

use super::Reader;
use crate::backend::disk_space::DiskSpace;
use crate::base::times::StoreTimes;
use crate::base::types::{Sizes, Stats};
use crate::mvcc::usage::Usage;

impl Reader {
    /// Bytes on disk, and bytes in use by the rows of keys and members.
    pub fn sizes(&self) -> Sizes {
        let on_disk = self.state.persister().footprint().files_bytes;
        let members = self.members().iter().map(Message::encoded_len).sum::<usize>();
        let members = i64::try_from(members).unwrap_or(i64::MAX);
        let in_use = self.state.index.read().in_use().saturating_add(members);
        Sizes { total: i64::try_from(on_disk).unwrap_or(i64::MAX), in_use }
    }

    /// Returns the size that counts against the quota: the size of the files without the space that
    /// compactions have freed in them, but at least half the size of the files. Unit: bytes.
    pub fn charged_bytes(&self) -> i64 {
        let Sizes { total, in_use } = self.sizes();
        let unused = self.state.persister().footprint().unused_bytes.cast_signed();
        in_use.min(total - unused).clamp(total / 2, total)
    }

    /// Memory of keys, their revisions, leases, and the values that are in memory. Unit: bytes.
    pub fn keys_memory(&self) -> i64 {
        let index = self.state.index.read().memory();
        let leases = self.state.leases.read().memory;
        index + leases + self.state.persister().leaves_memory()
    }

    /// Whether all newest values are on the heap, so that responses share them with the store.
    pub fn has_all_values(&self) -> bool {
        !self.state.memory.is_partial() || self.state.index.read().unloaded() == 0
    }

    /// Returns how much of the memory limit for keys is used by data that cannot be evicted: keys,
    /// revisions and leases. At 100, the store must not grow. Unit: percent.
    pub fn keys_fill(&self) -> i64 {
        self.state.memory.keys_fill()
    }

    /// Returns how much of the memory limit for keys is still free. The result is negative if the
    /// limit is exceeded. Unit: bytes.
    pub fn keys_room(&self) -> i64 {
        self.state.memory.keys_room()
    }

    /// Returns the free space on the file system of the state, and the reserve that writes must
    /// leave free. Returns `None` if the file system does not report its free space.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.state.persister().disk_space(self.state.memory.deletion_disk())
    }

    /// Durations of the checkpoints since the last call.
    pub fn take_checkpoints(&self) -> Vec<Duration> {
        self.state.persister().take_checkpoints()
    }

    /// Returns a copy of the usage statistics by key prefix.
    pub fn usage(&self) -> Usage {
        self.state.index.read().usage().clone()
    }

    /// Returns the size of the newest row of a key, including its value, or 0 if the key is not in
    /// the index. Does not read the disk. Unit: bytes.
    pub fn size_of(&self, key: &[u8]) -> usize {
        self.state.index.read().get(key).map_or(0, |entry| entry.size() as usize)
    }

    /// Estimates the size of all revisions of a key that are not compacted. Returns `None` if the
    /// key does not exist. Does not read the disk. Unit: bytes.
    pub fn history_size(&self, key: &[u8]) -> Option<usize> {
        self.state.index.read().history_size(key)
    }

    /// Number of keys that exist at the store revision.
    pub fn key_count(&self) -> u64 {
        self.state.index.read().live()
    }

    /// Number of pins that currently keep old revisions on disk.
    pub fn open_pins(&self) -> usize {
        self.state.compaction.open_pins()
    }

    /// Returns the durations of commands and compactions since the store was opened.
    pub fn times(&self) -> StoreTimes {
        self.state.times.read()
    }

    /// Returns the operation counters since the store was opened.
    pub fn stats(&self) -> Stats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.state.counters;
        Stats {
            puts: read(&counters.puts),
            put_bytes: read(&counters.put_bytes),
            deletes: read(&counters.deletes),
            ranges: read(&counters.ranges),
            txns: read(&counters.txns),
            events: read(&counters.events),
            compactions: read(&counters.compactions),
            compacted_rows: read(&counters.compacted_rows),
            disk_reads: read(&counters.disk_reads),
        }
    }
}
