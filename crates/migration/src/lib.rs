//! The migration from etcd and back: the takeover of etcd's files, clusters in which some members
//! run etcd, the rollback window and the export. [`hooks()`] connects the parts that run inside a
//! member to the consensus layer. `kelson-etcd-files` implements the file formats, and
//! `kelson-member` decides when a starting member takes over etcd's files.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a takeover fails.
//! - `entry`: log entries that have both etcd's form and Kelson's.
//! - `etcd_http`: calls to the peer port of an etcd.
//! - `outside`: etcd's `--wal-dir`, and the files that keep an etcd from starting by mistake.
//! - `seed`: writes identity, vote and log of a member that starts with existing data.
//! - `roster`: finds the members in etcd's records.
//! - `confirm`: compares those members with the members that the running cluster reports.
//! - `export`: writes a stopped member as a data directory for etcd.
//! - `takeover`: makes a member from the data directory of an etcd.
//! - `rollback`: keeps etcd's files current during the rollback window.
//! - `mixed`: the policy of a mixed cluster.
//! - `peers`: translates the messages to and from members that run etcd.
//! - `hooks`: connects the other modules to the consensus layer.

mod confirm;
mod entry;
mod error;
mod etcd_http;
mod export;
mod hooks;
mod mixed;
mod outside;
mod peers;
mod rollback;
mod roster;
pub mod seed;
mod takeover;

pub use error::{SeedError, TakeoverError};
pub use etcd_http::{FROM_KELSON, describe};
pub use export::{
    Export, ExportError, HandBack, NEWEST_RELEASE, export, exported_release, hand_back,
    keep_migrated_release, migrated_release,
};
pub use hooks::hooks;
pub use outside::{keep_etcd_out, outside_log};
#[doc(hidden)]
pub use peers::message as etcd_message;
pub use rollback::RollbackState;
pub use takeover::{EtcdMember, PendingTakeover, take_over};
