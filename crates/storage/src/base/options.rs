//! Settings of the store, and their defaults.

use std::path::PathBuf;
use std::time::Duration;

/// Settings of the store.
#[derive(Clone, Debug)]
pub struct Options {
    /// Data directory of the member; the store uses only its `member` directory.
    pub data_dir: PathBuf,
    /// The persister makes a checkpoint after this many changed bytes.
    pub checkpoint_bytes: u64,
    /// Longest time between a change and the checkpoint that holds it.
    pub checkpoint_interval: Duration,
    /// Revisions that a compaction removes in one batch.
    pub compaction_batch_limit: usize,
    /// Pause between two batches of a compaction.
    pub compaction_sleep: Duration,
    /// A command that takes longer to apply is logged and counted; zero disables this.
    pub slow_apply: Duration,
    /// Memory for recent revisions, which serve watchers; older ones are read from disk.
    pub recent_bytes: usize,
    /// Memory for keys, their revisions and leases. The newest values get
    /// what is left; the others are read from disk. Unit: bytes.
    pub keys_bytes: i64,
    /// Values also leave memory while they and the keys take more than this. Unit: bytes.
    pub values_bytes: i64,
    /// Memory that the engine may use for clean pages. It may use about as much again for pages
    /// written since it was opened; for a large database more, up to `written_bytes`. Unit: bytes.
    pub sled_cache_bytes: u64,
    /// See `sled_cache_bytes`.
    pub written_bytes: u64,
    /// For simulations, which must be deterministic: after each applied entry the store waits until
    /// all its background work is done.
    pub synchronous: bool,
}

impl Options {
    /// The defaults for a data directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            checkpoint_bytes: 32 << 20,
            checkpoint_interval: Duration::from_secs(1),
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::from_millis(10),
            slow_apply: Duration::from_millis(100),
            recent_bytes: 64 << 20,
            keys_bytes: i64::MAX,
            values_bytes: i64::MAX,
            sled_cache_bytes: 16 << 20,
            written_bytes: u64::MAX,
            synchronous: false,
        }
    }

    /// The memory of the index above which values leave it.
    pub(crate) fn index_bytes(&self) -> i64 {
        self.keys_bytes.min(self.values_bytes)
    }
}
