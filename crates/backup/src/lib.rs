//! Backups as they lie in a folder or a bucket: how they are written, read back, checked and removed. The
//! server decides when, and `kelson backup` lists, verifies and restores them.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a backup cannot be written or read.
//! - `utc`: times, as they stand in names and records.
//! - `streams`: readers and writers that hash, or spare the page cache.
//! - `history`: what tells the backups of two clusters apart, or of one before and after a restore.
//! - `record`: what is known about a backup.
//! - `deadline`: ends the wait for a folder that hangs.
//! - `files`: a folder as a place.
//! - `credentials`: where the credentials for a bucket come from.
//! - `bucket`: a bucket as a place.
//! - `encryption`: keys and files of age.
//! - `place`: either place, with or without encryption.
//! - `folder`: which files belong to a backup.
//! - `save`: writes a backup.
//! - `trial`: reads it back and checks it.
//! - `retention`: decides which old ones go.
//! - `changes`: what changes between two backups, and any moment in it.
//! - `turn`: what the leader does each time that it looks at the place.
//! - `choose`: the backup or the moment that a user means.
//! - `raise`: the revision with which a restored cluster begins.

mod bucket;
pub mod changes;
mod choose;
mod credentials;
mod deadline;
mod encryption;
mod error;
mod files;
mod folder;
mod history;
mod place;
mod raise;
mod record;
mod retention;
mod save;
mod streams;
mod trial;
mod turn;
mod utc;

pub use bucket::{Bucket, BucketSettings};
pub use choose::Wish;
pub use error::BackupError;
pub use folder::{Backup, Folder, Found};
pub use history::{Cause, End, History, Parent, RAISE};
pub use place::Place;
pub use raise::Raise;
pub use record::{Cluster, Notes, Record};
pub use retention::Keep;
pub use streams::AfterBytes;
pub use trial::{unpack, verify};
pub use turn::{Seen, Turn};
pub use utc::UtcTime;
