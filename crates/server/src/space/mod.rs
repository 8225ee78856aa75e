//! The limits on the size of the store, and the NOSPACE alarm.
//!
//! - `quota` admits writes, and raises the alarm if a write does not fit.
//! - `disks` asks the voters for their free disk space, and `disk` keeps the alarm raised while a quorum has none.
//! - `reclaim` defragments the store, and clears the alarm when the store is below its quota again.
//! - `compact` implements automatic compaction.

pub(crate) mod compact;
pub(crate) mod disk;
pub(crate) mod disks;
pub(crate) mod quota;
pub(crate) mod reclaim;
