//! The changes between two backups, which allow any recovery point to be restored. The leader saves
//! the changes a few seconds after they were made. They consist of the rows of etcd's bucket `key`,
//! and of each change to a lease, a user or a role.
//!
//! - `block` and `file` define the contents and the names of change files. `catalog` groups the
//!   files of a repository into timelines.
//! - `member` finds the `current_timeline` of a member, and `resume` finds the position at which
//!   saving can continue. `ship` saves the changes together with their `time_index`. `gaps` finds
//!   missing changes, and `retention` removes the files that no backup needs. `protection` enforces
//!   the cluster's encryption and retention on each member.
//! - `points` finds a recovery `point` by revision, by time (`times`) or by a `deletion`. `merge`
//!   builds the snapshot of that point from a backup and the changes after it.
//!
//! A new leader continues after the last file only if it had the same state at that position and
//! has all changes since. Otherwise it leaves a gap and makes a backup. Adjacent files of one
//! timeline therefore always continue each other.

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
