//! The commands of the binary `kelson` other than the server, the lab and the benchmark. They do
//! not use the server crate. The commands for a stopped member open its files through the raft
//! crate.
//!
//! Each module uses only those above it in this list:
//!
//! - `common`: what the commands share: output, progress, errors, signals and `--member-config`.
//! - `etcdutl`: the commands for snapshots and for the files of a stopped member.
//! - `etcdctl`: the command line client. Most later commands accept its connection flags.
//! - `restore`: writes earlier versions of Kubernetes objects and plain keys into a running
//!   cluster, for `kelson backup restore-keys` and `kelson undo`.
//! - `backup`: `kelson backup`, for the backups that a cluster makes by itself.
//! - `undo`: `kelson undo`, for objects of Kubernetes that were deleted or changed.
//! - `recover`: `kelson recover` and `readdress`, for a cluster that lost its quorum or its
//!   addresses.
//! - `diagnostics`: `kelson top`, `doctor`, `diagnose`, `events`, `inspect`, `history` and `log`.
//! - `migration`: `kelson preflight`, `finalize`, `hand-back` and `mirror`.

#[macro_use]
pub mod common;

pub mod backup;
pub mod diagnostics;
pub mod etcdctl;
pub mod etcdutl;
pub mod migration;
pub mod recover;
mod restore;
pub mod undo;
