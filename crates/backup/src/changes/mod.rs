//! The changes between two backups, so that any recovery point can be restored. The leader saves them a few seconds
//! after they were made: rows of etcd's bucket `key`, and each change of a lease, a user or a role.
//!
//! - `block` and `file`: what is saved, and under which names. `catalog` sorts a repository into timelines.
//! - `member` finds the `current_timeline` of a member, `resume` where it can go on, and `ship` saves its changes
//!   with the `time_index` of their times. `gaps` finds what is missing, and `retention` removes what no backup needs.
//!   `protection` holds each member to the encryption and the retention of its cluster.
//! - `points` finds a `point` by its revision, by `times` or by a `deletion`, and `merge` makes a snapshot
//!   of it from a backup and the changes after that.
//!
//! A new leader continues the last file only if it has the same state there, and all changes since. Otherwise
//! it leaves a gap and makes a backup. So files of one timeline that touch each other continue each other.

mod block;
mod catalog;
mod current_timeline;
mod deletion;
mod file;
mod gaps;
mod member;
mod merge;
mod point;
mod points;
mod protection;
mod resume;
mod retention;
mod ship;
mod time_index;
mod times;

pub use block::{TimeIndexEntry, fuzz};
pub use catalog::{Catalog, ListedTimeline};
pub use current_timeline::CurrentTimeline;
pub use deletion::Deletions;
pub use file::ChangeFile;
pub use gaps::Gap;
pub use member::Member;
pub use point::RecoveryPoint;
pub use points::{Range, RecoveryPointError, RecoveryPoints, Stretch};
pub(crate) use protection::Protection;
pub use resume::has_all_saved;
pub use retention::Superseded;
pub(crate) use retention::{Expiry, remove_strays};
pub use ship::{PinHandle, Shipper};
pub use time_index::TimeIndex;
