//! Manages the directory of etcd's `--wal-dir`, and the guard files that keep etcd from starting in
//! place of a Kelson member.

use kelson_etcd_files::OutsideLog;
use kelson_raft::{NodeConfig, OpenedFiles};

/// The directory of `--wal-dir`, unless that is the usual one.
pub fn outside_log(config: &NodeConfig) -> Option<OutsideLog> {
    OutsideLog::at(&config.data_dir, config.etcd_wal_dir.as_deref()?)
}

/// Keeps an etcd with the same flags from starting in the member's place. Kelson needs none of these files,
/// so a failure is only logged.
pub fn keep_etcd_out(config: &NodeConfig, files: &OpenedFiles) {
    if let Err(error) = files.data_dir.write_placeholder() {
        tracing::warn!(%error, "cannot write the placeholder for etcd's files; installers may \
            mistake this member's volume for an empty one");
    }
    if let Some(Err(error)) = outside_log(config).map(|outside| outside.close(files.identity)) {
        tracing::warn!(%error, "cannot write the marker in --wal-dir that keeps etcd from starting by mistake");
    }
}
