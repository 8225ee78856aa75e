//! The disk space that the database uses, and the memory of sled's indexes. The files change only
//! at checkpoints, so the writer measures them at each checkpoint, and no other thread has to read
//! a directory.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::Persister;
use crate::backend::disk_space::{DiskSpace, used_bytes};
use crate::backend::engine::Backend;
use crate::backend::engine::sled::{INDEXED_LEAF_BYTES, tree_size};
use crate::backend::keys::Tally;

/// The measured size of the database's files. All fields are zero for an in-memory database.
#[derive(Clone, Copy, Default)]
pub(crate) struct Footprint {
    pub(crate) files_bytes: u64,
    /// Two parts of `files_bytes`: the bytes that hold sled's leaves, and the bytes of values that
    /// no row refers to.
    pub(crate) tree_bytes: u64,
    pub(crate) unused_bytes: u64,
    /// An upper bound on the number of leaves that contain rows.
    pub(crate) leaves: u64,
    /// The number of bytes that a running defragmentation has written to its copy.
    pub(crate) copy_bytes: u64,
}

impl Footprint {
    /// Measures the database in `dir`. `tally` supplies the number of rows in the database.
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

    /// Returns the free disk space and the reserve that client writes must leave free, or `None`
    /// for an in-memory database. On top of a base amount, the reserve has room for the deltas that
    /// are not yet checkpointed, for `deletion_bytes` of new rows, and for a second copy of the
    /// tree. A compaction may rewrite every leaf before the old leaves are freed, and a
    /// defragmentation does so too.
    pub(crate) fn disk_space(&self, deletion_bytes: u64) -> Option<DiskSpace> {
        // Load this before measuring the disk, so that a concurrent checkpoint is counted twice
        // rather than not at all.
        let unflushed = self.shared.unflushed_bytes.load(Ordering::Relaxed);
        let Footprint { tree_bytes, copy_bytes, .. } = self.footprint();
        let mut space = DiskSpace::of(&self.generation_dir()?)?;
        space.wanted_bytes += unflushed + deletion_bytes + tree_bytes.saturating_sub(copy_bytes);
        Some(space)
    }
}
