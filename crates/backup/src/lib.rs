//! Backups as they lie in a directory or a bucket: how they are written, read back, checked and
//! removed. The server decides when, and `kelson backup` lists, verifies and restores them.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a backup cannot be written or read.
//! - `utc`: times, as they stand in names and records.
//! - `streams`: readers and writers that hash, or spare the page cache.
//! - `timeline`: what tells the backups of two clusters apart, or of one before and after a restore.
//! - `keep`: the settings of retention.
//! - `record`: what is known about a backup.
//! - `deadline`: ends the wait for a directory that hangs.
//! - `files`: a directory as a backend.
//! - `credentials`: where the credentials for a bucket come from.
//! - `bucket`: a bucket as a backend.
//! - `encryption`: keys and files of age.
//! - `backend`: either backend, with or without encryption.
//! - `repository`: which files belong to a backup.
//! - `save`: writes a backup.
//! - `verification`: reads it back and checks it.
//! - `retention`: decides which old ones go.
//! - `changes`: what changes between two backups, and any recovery point in it.
//! - `cycle`: what the leader does each time that it looks at the repository.
//! - `choose`: the backup or the recovery point that a user means.
//! - `restore`: the one function that chooses a recovery point, and the snapshot of it.

mod backend;
mod bucket;
pub mod changes;
mod choose;
mod credentials;
mod cycle;
mod deadline;
mod encryption;
mod error;
mod files;
mod keep;
mod record;
mod repository;
mod restore;
mod retention;
mod save;
mod streams;
mod timeline;
mod utc;
mod verification;

pub use backend::Backend;
pub use bucket::{Bucket, BucketSettings};
pub use choose::RestoreTarget;
pub use cycle::{BackupCycle, CycleOutcome};
pub use encryption::Keys;
pub use error::BackupError;
pub use record::{BackupName, Cluster, Notes, Record};
pub use repository::{Backup, Found, Repository};
pub use restore::{RestorePlan, Until};
pub use retention::Keep;
pub use streams::AfterBytes;
pub use timeline::{Cause, End, Parent, Timeline};
pub use utc::UtcTime;
pub use verification::verify;
