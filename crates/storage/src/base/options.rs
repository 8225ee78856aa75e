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
    /// The longest time between a change and the checkpoint that makes the change durable.
    pub checkpoint_interval: Duration,
    /// The number of revisions that a compaction removes in one batch.
    pub compaction_batch_limit: usize,
    /// Pause between two batches of a compaction.
    pub compaction_sleep: Duration,
    /// A command that takes longer than this to apply is logged and counted as slow. Zero disables
    /// the check.
    pub slow_apply: Duration,
    /// The memory limit for the recent revisions that are kept for watchers. Older revisions are
    /// read from disk. Unit: bytes.
    pub recent_bytes: usize,
    /// The memory limit for keys, their revisions and leases. The newest values are cached in any
    /// memory that is left within the limit, and all other values are read from disk. Unit: bytes.
    pub keys_bytes: i64,
    /// A second limit that applies only to caching: values are evicted from memory while values and
    /// keys together use more than this. Unit: bytes.
    pub values_bytes: i64,
    /// The memory that sled may use for clean pages. Pages written since the database was opened
    /// may use about the same amount again, or up to `written_bytes` in a large database.
    /// Unit: bytes.
    pub sled_cache_bytes: u64,
    /// The memory limit for pages written since the database was opened. See `sled_cache_bytes`.
    /// Unit: bytes.
    pub written_bytes: u64,
    /// If true, the store waits after each applied entry until all of its background work is done.
    /// Simulations need this to be deterministic.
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

    /// Returns the memory use of the index above which values are evicted from the index.
    /// Unit: bytes.
    pub(crate) fn index_bytes(&self) -> i64 {
        self.keys_bytes.min(self.values_bytes)
    }
}
