//! Backups as they lie in a folder or a bucket: how they are written, read back, checked and removed. The
//! server decides when, and `kelson backup` lists, verifies and restores them.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a backup cannot be written or read.
//! - `utc`: times, as they stand in names and records.
//! - `streams`: readers and writers that hash, or spare the page cache.
//! - `record`: what is known about a backup, and which ones belong to a cluster.
//! - `deadline`: ends the wait for a folder that hangs.
//! - `files`: a folder as a place.
//! - `credentials`: where the credentials for a bucket come from.
//! - `bucket`: a bucket as a place.
//! - `encryption`: the format of age.
//! - `place`: either place, with or without encryption.
//! - `folder`: which files belong to a backup.
//! - `save`: writes a backup.
//! - `trial`: reads it back and checks it.
//! - `retention`: decides which old ones go.
//! - `changes`: what changes between two backups, and any moment in it.

mod bucket;
pub mod changes;
mod credentials;
mod deadline;
mod encryption;
mod error;
mod files;
mod folder;
mod place;
mod record;
mod retention;
mod save;
mod streams;
mod trial;
mod utc;

pub use bucket::{Bucket, BucketSettings};
pub use error::BackupError;
pub use files::{PART, remove as remove_file};
pub use folder::{Folder, Found};
pub use place::Place;
pub use record::{Cluster, Record};
pub use retention::{Keep, superseded};
pub use save::save;
pub use streams::AfterBytes;
pub use trial::{unpack, verify};
pub use utc::UtcTime;
