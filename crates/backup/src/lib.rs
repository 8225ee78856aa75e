//! Backups in a directory or a bucket: how they are written, read back, checked and removed. The
//! server decides when a backup is made, and `kelson backup` lists, verifies and restores them.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a backup cannot be written or read.
//! - `utc`: times, as they appear in names and records.
//! - `streams`: readers and writers that hash, or bypass the page cache.
//! - `timeline`: distinguishes the backups of two clusters, or of one cluster before and after a
//!   restore.
//! - `keep`: the settings of retention.
//! - `record`: the metadata of a backup.
//! - `deadline`: timeouts for a directory that hangs.
//! - `files`: a directory as a backend.
//! - `credentials`: where the credentials for a bucket come from.
//! - `bucket`: a bucket as a backend.
//! - `encryption`: keys and files in the format of `age`.
//! - `backend`: either backend, with or without encryption.
//! - `repository`: which files belong to a backup.
//! - `save`: writes a backup.
//! - `verification`: reads a backup back and checks it.
//! - `retention`: decides which old backups are removed.
//! - `changes`: the changes between two backups, and their recovery points.
//! - `cycle`: one backup cycle of the leader.
//! - `choose`: selects the backup or the recovery point that a user has specified.
//! - `restore`: the one function that chooses a recovery point, and builds its snapshot.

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
