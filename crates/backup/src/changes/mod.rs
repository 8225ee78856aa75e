//! The changes between two backups, so that any moment can be restored. The leader saves them a few
//! seconds after they were made, as rows of etcd's bucket `key`, together with leases and users.
//!
//! - `block` and `file`: what is saved, and under which names.
//! - `marks` notes the time of revisions, and `retention` removes what no backup needs.
//! - `moments` finds a moment by its time, its revision or a `deletion`, and `merge` makes a snapshot of
//!   it from a backup and the changes after that.
//!
//! Changes belong to a *chain*: files that continue each other without a gap, in one history. A new
//! leader goes on with the chain of the last one if it can prove that this is right: the last file was
//! written by a member that still belongs to the cluster, and the leader has the same last revision and
//! everything after it. Otherwise it begins another chain, and a backup is made at once. Each backup
//! names the chain that follows it, so changes of a lost history or of another cluster never get into a
//! restored one.

mod block;
mod deletion;
mod file;
mod marks;
mod merge;
mod moments;
mod retention;

pub use block::{Block, Blocks, ChangedRow, Lease, LeaseChanges, Mark, Users, fuzz};
pub use file::{ChangeFile, files, new_chain};
pub use marks::Marks;
pub use moments::{Moment, MomentError, Moments, Range};
pub use retention::remove_superseded;
