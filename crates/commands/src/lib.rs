//! The commands of the binary `kelson` other than the server, the lab and the benchmark. They do not use
//! the server crate. Those for stopped members open its files through the raft crate.
//!
//! Each module uses only those above it in this list:
//!
//! - `output`: printing, also if nobody reads it.
//! - `interrupt`: Ctrl-C, and the temporary files that must not outlive it.
//! - `member_config`: `--member-config`, which takes the settings of a command from those of a member.
//! - `room`: the free space in a work directory.
//! - `tools`: the commands for snapshots and for the files of a stopped member.
//! - `ctl`: the command line client, `etcdctl`.
//! - `live`: the running cluster that keys are restored to.
//! - `objects`: restores objects of Kubernetes and plain keys into it.
//! - `backup`: `kelson backup`, for the backups that a cluster makes by itself.
//! - `sources`: earlier versions of keys, from a repository, a snapshot or a store.
//! - `undo`: `kelson undo`, for objects of Kubernetes that were deleted or changed.
//! - `recover`: `kelson recover` and `readdress`, for a cluster that lost its quorum or its addresses.
//! - `insight`: `kelson top`, `doctor`, `diagnose`, `inspect` and `history`.
//! - `preflight`: `kelson preflight`, which says whether a running etcd can be migrated.
//! - `finalize`: `kelson finalize`, which ends the rollback window.
//! - `hand_back`: `kelson hand-back`, which begins the rollback to etcd.
//! - `log`: `kelson log`, which shows the raft log of a member.
//! - `mirror`: `kelson mirror`, which copies a running cluster to another one.

#[macro_use]
pub mod output;

pub mod backup;
pub mod ctl;
pub mod finalize;
pub mod hand_back;
pub mod insight;
mod interrupt;
mod live;
pub mod log;
mod member_config;
pub mod mirror;
mod objects;
pub mod preflight;
pub mod recover;
mod room;
mod sources;
pub mod tools;
pub mod undo;
