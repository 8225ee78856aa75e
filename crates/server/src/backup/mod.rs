//! Scheduled backups (`--backup-to`). The leader writes a snapshot to a folder or a bucket, reads it back
//! and checks it, and then removes the oldest ones. If something fails, it says so and tries again; the
//! member goes on serving.
//!
//! - `utc` and `record`: what is known about a backup, and which ones belong to a cluster.
//! - `place`: where the files are kept, in a folder (`files`) or in a bucket (`bucket`, `credentials`), and how they
//!   are encrypted (`encryption`).
//! - `folder`: which files belong to a backup.
//! - `save` writes a backup, `trial` reads it back, both through `streams`.
//! - `leader`: which member makes the backups, and what it knows about its cluster and its failures.
//! - `changes` saves what changes between two backups, and finds any moment in it.
//! - `schedule` decides when a backup is due, and `retention` which old ones go.
//!
//! `kelson backup` uses the same code to list, verify and restore them.

mod bucket;
pub mod changes;
mod credentials;
mod encryption;
mod error;
mod files;
mod folder;
mod leader;
mod place;
mod record;
mod retention;
mod save;
mod schedule;
mod streams;
mod trial;
mod utc;

use std::io;

pub use bucket::{Bucket, BucketSettings};
pub use error::BackupError;
pub use folder::{Folder, Found};
pub(crate) use leader::is_on_duty;
pub use place::Place;
pub use record::Record;
pub use schedule::Schedule;
pub(crate) use schedule::run;
pub use trial::{unpack, verify};
pub use utc::UtcTime;

/// Called with the number of bytes after each step of a long work, so that the caller can pause or,
/// with an error, stop.
pub type AfterBytes<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;
