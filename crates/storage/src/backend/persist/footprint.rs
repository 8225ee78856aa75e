//! What the database takes on disk and in sled's indexes. The files change only at checkpoints, so the writer
//! measures them then, and nobody else has to read a directory.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::Persister;
use crate::backend::disk_space::{DiskSpace, used_bytes};
use crate::backend::engine::Backend;
use crate::backend::engine::sled::{INDEXED_LEAF_BYTES, tree_size};
use crate::backend::keys::Tally;

/// All zero for an in-memory database.
#[derive(Clone, Copy, Default)]
pub(crate) struct Footprint {
    pub(crate) files_bytes: u64,
    /// The parts of them that hold sled's leaves, and values that no row needs.
    pub(crate) tree_bytes: u64,
    pub(crate) unused_bytes: u64,
    /// At least the number of leaves with rows.
    pub(crate) leaves: u64,
    /// What a running defragmentation has written.
    pub(crate) copy_bytes: u64,
}

impl Footprint {
    /// Measures the database in `dir`, which has these rows.
    pub(super) fn of(dir: Option<&Path>, backend: &dyn Backend, tally: Tally) -> Self {
        let Some(dir) = dir else { return Self::default() };
        let (tree_bytes, slots) = tree_size(dir);
        Self {
            files_bytes: used_bytes(dir),
            tree_bytes,
            unused_bytes: backend.unused_bytes(),
            leaves: slots.min(tally.rows),
            copy_bytes: 0,
        }
    }
}

impl Persister {
    pub(crate) fn footprint(&self) -> Footprint {
        *self.shared.footprint.lock()
    }

    /// Memory that sled needs for its leaves, also for those that are not loaded. Unit: bytes.
    pub(crate) fn leaves_memory(&self) -> i64 {
        (self.footprint().leaves * INDEXED_LEAF_BYTES).cast_signed()
    }

    /// Free disk space, and the whole reserve; `None` for an in-memory database. Beside its base, the reserve
    /// has room for the deltas that no checkpoint has yet, for `deletion_bytes` of new rows, and for a second
    /// tree: a compaction may write each leaf again before the old ones are freed, and so does a
    /// defragmentation.
    pub(crate) fn disk_space(&self, deletion_bytes: u64) -> Option<DiskSpace> {
        // First, so that a checkpoint in between counts twice rather than not at all.
        let unflushed = self.shared.unflushed_bytes.load(Ordering::Relaxed);
        let Footprint { tree_bytes, copy_bytes, .. } = self.footprint();
        let mut space = DiskSpace::of(&self.generation_dir()?)?;
        space.wanted_bytes += unflushed + deletion_bytes + tree_bytes.saturating_sub(copy_bytes);
        Some(space)
    }
}
