//! Reads and writes the files of etcd: its database (`member/snap/db`, and snapshot files, which
//! have the same format) and its write-ahead log. Only the module `window` modifies existing files.
//! The files are not trusted: invalid content leads to an error that names the file and the
//! position, and memory use is bounded by the actual size of the file.
//!
//! Each module uses only those above it:
//! - `error`: why a file cannot be used.
//! - `last_writer`: whether etcd or Kelson has run last in a directory that has the files of both.
//! - `names`: converts the names of users and roles from arbitrary bytes to UTF-8, and back.
//! - `record`: the records of the log.
//! - `bolt`: reads the pages and buckets of a database.
//! - `snapshot`: writes a database file from a view of the state.
//! - `stand_in`: the placeholder `snap/db` of a rollback window, which no tool can restore.
//! - `digest`: checks the SHA-256 at the end of a snapshot file.
//! - `key_hash`: computes etcd's hash of the key space from rows.
//! - `database`: reads the rows of a database, and computes etcd's hashes of them.
//! - `metadata`: reads the other buckets of a database.
//! - `release`: the supported releases of etcd.
//! - `compose`: writes a snapshot file from rows of several sources.
//! - `streamed`: checks a snapshot file while its bytes pass.
//! - `keys_memory`: how much memory Kelson needs for the keys of a database.
//! - `quota`: whether the data fit into etcd's quota.
//! - `notes`: local records about a member's migration from etcd and back.
//! - `requests`: translates the entries of the log into commands, and back.
//! - `wal`: reads the log.
//! - `v2_store`: reads the members in a Raft snapshot.
//! - `v2_keys`: finds keys of the v2 API.
//! - `raft_snapshot`: describes a state as a Raft snapshot of etcd.
//! - `import`: builds a state from a database.
//! - `target`: prepares the directory of an import.
//! - `outside_log`: keeps etcd from starting on a stale log in its `--wal-dir`.
//! - `window`: keeps etcd's files current after a takeover, so that etcd can start on them again.
//! - `presence`: classifies the etcd files that a starting member finds.
//! - `hand_back`: converts a member of a running cluster back to etcd.
//! - `export`: creates a data directory for a new cluster of etcd.
//! - `takeover`: imports beside the files of an etcd, and later replaces them.
//! - `fuzz`: the bodies of the fuzz targets.

mod bolt;
mod compose;
mod database;
mod digest;
mod error;
mod export;
mod fuzz;
mod hand_back;
mod import;
mod key_hash;
mod keys_memory;
mod last_writer;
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
mod streamed;
mod takeover;
mod target;
mod v2_keys;
mod v2_store;
mod wal;
mod window;

pub use compose::SnapshotWriter;
pub use database::{Compactions, Database, DatabaseStatus};
pub use digest::{DigestCheck, DigestChecker, check_digest, has_digest};
pub use error::{EtcdFileError, TranslateError};
pub use export::{EXPORT_PART_DIR, EtcdVersion, NewClusterSpec, export};
#[doc(hidden)]
pub use fuzz::{fuzz_bolt, fuzz_wal, restore as fuzz_restore};
pub use hand_back::{HandedBack, finish_hand_back, prepare_hand_back};
pub use import::{ImportError, ImportPlan, import, import_restored, receive_database};
pub use last_writer::{inspect_member, open_member};
pub use metadata::{DatabaseMetadata, parse_member};
pub use notes::Note;
pub use outside_log::OutsideLog;
pub use presence::EtcdFiles;
pub use quota::{OverQuota, QuotaNeed, QuotaRule};
pub use raft_snapshot::ScratchFile;
pub use record::{CONF_CHANGE, ConfState, RaftEntry, RaftSnapshot, SnapshotMetadata};
pub use release::Release;
pub use requests::{ConfChange, ConfChangeKind, EtcdPayload, RequestTranslator};
pub use snapshot::{SnapshotFile, database_hash, storage_version};
pub use streamed::StreamedSnapshot;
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
