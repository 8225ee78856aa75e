//! Which nightly steps a change makes due.

use std::path::Path;

use crate::changes;

const CONSENSUS: &[&str] = &["simulation", "soak"];

/// Each row that is a prefix of a changed path counts. A path without a row, such as `Cargo.lock`,
/// makes every step due.
pub(super) const TABLE: [(&str, &[&str]); 24] = [
    ("crates/raft/", CONSENSUS),
    ("crates/raft/src/etcd/", &["etcd"]),
    ("crates/raft/src/offline/", &["etcd", "operator"]),
    ("crates/raft/src/core/", &["upgrade"]),
    ("crates/storage/", CONSENSUS),
    ("crates/storage/src/backend/", &["crates", "upgrade"]),
    ("crates/storage/src/transfer/", &["upgrade"]),
    ("crates/storage/src/wal/", &["crates", "upgrade"]),
    ("crates/storage/src/etcd/", &["etcd", "pasts", "fuzzers"]),
    ("crates/server/", &["members", "kube"]),
    ("crates/server/src/watch/", &["soak", "kube-integration"]),
    ("crates/server/src/lease/", &["soak"]),
    ("crates/server/src/report/", &["doctor", "status-page"]),
    ("crates/backup/", &["crates", "members", "kube-undelete"]),
    ("crates/http2/", &["clients", "fuzzers"]),
    ("crates/net/", &["clients", "faults"]),
    ("crates/config/", &["etcd"]),
    ("crates/client/", &["clients"]),
    ("crates/lab/", &["members"]),
    ("crates/cli/", &["members"]),
    ("crates/commands/", &["members"]),
    ("crates/commands/src/backup/", &["kube-undelete"]),
    ("crates/commands/src/ctl/", &["clients"]),
    ("crates/commands/src/mirror/", &["etcd"]),
];

/// Whether a step that has passed on `commit` must run again on HEAD. It must if the repository
/// lacks that commit.
pub(super) fn is_due(repository: &Path, step: &str, commit: &str) -> bool {
    let concerns = |path: &String| {
        let mut rows = TABLE.iter().filter(|(prefix, _)| path.starts_with(prefix)).peekable();
        rows.peek().is_none() || rows.any(|(_, steps)| steps.contains(&step))
    };
    changes::since(repository, commit).map_or(true, |paths| paths.iter().any(concerns))
}
