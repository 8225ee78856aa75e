//! Reads and writes the files of etcd: its database (`member/snap/db`, and snapshot files, which
//! have the same format) and its write-ahead log. Only `window` changes existing ones. The files are
//! not trusted: invalid content leads to an error that names the file and the position, and memory
//! use is bounded by the actual size of the file.
//!
//! - `snapshot` writes a database file, and `hash` computes the hashes that etcd has of one, with
//!   the help of `marker`.
//! - `bolt` reads pages and buckets, `database` and `metadata` what etcd stores in them. `compose`
//!   writes a snapshot file from rows of several sources.
//! - `wal` reads the log, whose records are in `record`; `requests` translates its entries into
//!   commands, and back. `v2_store` reads the members in a Raft snapshot, and `v2_keys` finds keys of the v2 API.
//! - `release` says which releases of etcd are known, and `names` makes text of any name of a user or role.
//! - `import` creates a state of this store from a database, in the directory that `target`
//!   prepares. `takeover` does this beside the files of an etcd, and later replaces them.
//!   `outside_log` keeps etcd from a log that is not in the data directory.
//! - `window` keeps etcd's files current after a takeover, so that etcd can start on them again.
//!   Meanwhile `snap/db` is a `stand_in`. `presence` finds out what etcd's files mean to a start.
//! - `export` creates a data directory for a new cluster of etcd. `hand_back` gives a member of a
//!   running cluster to etcd, with the state as `raft_snapshot` describes it.
//! - `notes` keeps what a member has to remember about these moves, and `quota` says whether etcd
//!   has room for the data. `keys_memory` says how much memory Kelson needs for them.

mod bolt;
mod compose;
mod database;
mod export;
mod fuzz;
mod hand_back;
mod import;
mod keys_memory;
mod metadata;
mod names;
mod notes;
mod outside_log;
mod presence;
mod quota;
mod raft_snapshot;
mod record;
mod release;
mod requests;
mod snapshot;
mod stand_in;
mod takeover;
mod target;
mod v2_keys;
mod v2_store;
mod wal;
mod window;

use std::io;
use std::path::{Path, PathBuf};

use kelson_storage::OpenError;

pub use compose::SnapshotWriter;
pub use database::{Compactions, Database, DatabaseStatus, DigestCheck, check_digest};
pub use export::{EXPORT_PART_DIR, EtcdVersion, NewClusterSpec, export};
#[doc(hidden)]
pub use fuzz::restore as fuzz_restore;
pub use hand_back::{HandedBack, finish_hand_back, prepare_hand_back};
pub use import::{ImportError, ImportPlan, import, import_restored, receive_database};
pub use metadata::{DatabaseMetadata, parse_member};
pub use notes::Note;
pub use outside_log::OutsideLog;
pub use presence::EtcdFiles;
pub use quota::{OverQuota, QuotaNeed, QuotaRule};
pub use raft_snapshot::ScratchFile;
pub use record::{CONF_CHANGE, ConfState, RaftEntry, RaftSnapshot, SnapshotMetadata};
pub use release::Release;
pub use requests::{ConfChange, ConfChangeKind, EtcdPayload, RequestTranslator, TranslateError};
pub use snapshot::{SnapshotFile, database_hash, storage_version};
pub use takeover::Takeover;
pub use target::{ImportTarget, is_etcd_dir};
pub use v2_keys::{V2_KEYS_ADVICE, v2_keys, v2_keys_in};
pub use v2_store::V2Cluster;
#[doc(hidden)]
pub use v2_store::fuzz as fuzz_snap;
pub use wal::{EtcdEntry, EtcdLog, read_wal};
pub use window::{
    GivenUp, LogChange, RollbackWindow, WindowEnd, WindowFiles, close_window, current_database,
};

/// Why a file of etcd cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum EtcdFileError {
    /// The operating system reported an error.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The file is not of the expected kind.
    #[error("{} is not {expected}: {reason}", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The expected kind.
        expected: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// The file is of the right kind, but damaged.
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where the damage is. Unit: bytes from the start.
        offset: u64,
        /// What does not fit.
        reason: String,
    },
    /// An entry of the log is valid, but has no equivalent here.
    #[error(
        "{} is damaged at byte {offset}: entry {index} cannot be carried out: {source}", path.display()
    )]
    Entry {
        /// The file.
        path: PathBuf,
        /// Where the entry is. Unit: bytes from the start.
        offset: u64,
        /// Index of the entry.
        index: u64,
        /// Why.
        source: TranslateError,
    },
    /// The pages are valid, but etcd would not store this content.
    #[error("{}, bucket {bucket:?}, key {key}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// Name of the bucket.
        bucket: String,
        /// The key, escaped.
        key: String,
        /// What does not fit.
        reason: String,
    },
    /// A release of etcd that is not known has written the file.
    #[error("{} comes from another release; {reason}", path.display())]
    Release {
        /// The file.
        path: PathBuf,
        /// The release, and the fix.
        reason: String,
    },
    /// The request cannot be answered from this file.
    #[error("{0}")]
    Unanswerable(&'static str),
    /// The file is in the place of a database, but its member runs Kelson.
    #[error(
        "{} is no backup: its member runs Kelson, which keeps the current data elsewhere; use `etcdctl \
         snapshot save` on a running member, and `kelson recover` or `kelson export` on a stopped one",
        path.display()
    )]
    NotCurrent {
        /// The file.
        path: PathBuf,
    },
    /// Another process uses the file.
    #[error("{} is in use by another process: stop etcd or Kelson first", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
}

impl EtcdFileError {
    /// Whether the file is missing, or its bytes are wrong.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
            other => matches!(other, Self::Foreign { .. } | Self::Damaged { .. }),
        }
    }

    /// Fails if the error leaves the contents of the file unknown. Otherwise they are damaged or missing.
    fn proves_damage(self) -> Result<Self, OpenError> {
        match self {
            Self::InUse { path } => Err(OpenError::Locked { path }),
            Self::Io { doing, path, source }
                if source.raw_os_error().is_some() && source.kind() != io::ErrorKind::NotFound =>
            {
                Err(OpenError::Unread { doing, path, source })
            }
            damage => Ok(damage),
        }
    }

    fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { doing, path: path.to_owned(), source }
    }

    fn damaged(path: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), offset, reason: reason.into() }
    }
}

/// Fuzz target: reads arbitrary bytes as a database file. The second attempt puts a valid meta page
/// in front, so that the code that reads the other pages is reached too.
#[doc(hidden)]
pub fn fuzz_bolt(data: &[u8], file: &Path) {
    for bytes in [data.to_vec(), bolt::with_valid_meta(data)] {
        if std::fs::write(file, bytes).is_err() {
            return;
        }
        let Ok(database) = Database::open(file) else { continue };
        let _ = database.status();
        let _ = database.hash_kv(0);
        let _ = database.metadata();
        let _ = database.conf_state();
        let _ = database.release();
    }
}

/// Fuzz target: reads arbitrary bytes as a file of etcd's log. The second attempt adds record
/// headers with correct checksums, and the third also wraps the bytes in entries, so that the
/// decoders of records and entries are reached too.
#[doc(hidden)]
pub fn fuzz_wal(data: &[u8], dir: &Path) {
    let file = dir.join("0000000000000000-0000000000000000.wal");
    for bytes in [data.to_vec(), wal::with_valid_checksums(data), wal::with_valid_entries(data)] {
        if std::fs::write(&file, bytes).is_err() {
            return;
        }
        // Entries that the database already has take another path.
        for position in [0, 4] {
            let _ = wal::read(dir, position, RequestTranslator::with_cheap_hashes());
        }
    }
}
