//! Backups as they lie in a folder or a bucket: how they are written, read back, checked and removed. The
//! server decides when, and `kelson backup` lists, verifies and restores them.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a backup cannot be written or read.
//! - `utc`: times, as they stand in names and records.
//! - `streams`: readers and writers that hash, or spare the page cache.
//! - `timeline`: what tells the backups of two clusters apart, or of one before and after a restore.
//! - `record`: what is known about a backup.
//! - `deadline`: ends the wait for a folder that hangs.
//! - `files`: a folder as a place.
//! - `credentials`: where the credentials for a bucket come from.
//! - `bucket`: a bucket as a place.
//! - `encryption`: keys and files of age.
//! - `backend`: either place, with or without encryption.
//! - `repository`: which files belong to a backup.
//! - `save`: writes a backup.
//! - `verification`: reads it back and checks it.
//! - `retention`: decides which old ones go.
//! - `changes`: what changes between two backups, and any moment in it.
//! - `cycle`: what the leader does each time that it looks at the place.
//! - `choose`: the backup or the moment that a user means.
//! - `bump`: the revision with which a restored cluster begins.

mod backend;
mod bucket;
mod bump;
pub mod changes;
mod choose;
mod credentials;
mod cycle;
mod deadline;
mod encryption;
mod error;
mod files;
mod record;
mod repository;
mod retention;
mod save;
mod streams;
mod timeline;
mod utc;
mod verification;

pub use backend::Place;
pub use bucket::{Bucket, BucketSettings};
pub use bump::Raise;
pub use choose::Wish;
pub use cycle::{Seen, Turn};
pub use error::BackupError;
pub use record::{Cluster, Notes, Record};
pub use repository::{Backup, Folder, Found};
pub use retention::Keep;
pub use streams::AfterBytes;
pub use timeline::{Cause, End, History, Parent, RAISE};
pub use utc::UtcTime;
pub use verification::{unpack, verify};
