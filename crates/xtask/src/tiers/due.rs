//! Which nightly steps a change makes due.

use std::path::Path;

use crate::changes;

/// Any change of the product makes these due. They run every Rust test that is not ignored.
pub(super) const ALWAYS: [&str; 5] = ["packages", "crates", "members", "shim", "etcd"];

const CONSENSUS: &[&str] = &["promises", "simulation", "soak", "failpoints"];

/// What else a change makes due. Each row that is a prefix of a changed path counts. A path without
/// a row, such as `Cargo.lock`, makes every step due.
pub(super) const TABLE: [(&str, &[&str]); 30] = [
    ("crates/raft/", CONSENSUS),
    ("crates/raft/src/etcd/", &["kube-migration"]),
    ("crates/raft/src/offline/", &["operator"]),
    ("crates/raft/src/core/", &["upgrade", "kube-failover", "mutants"]),
    ("crates/storage/", CONSENSUS),
    ("crates/storage/src/backend/", &["upgrade"]),
    ("crates/storage/src/mvcc/", &["benches"]),
    ("crates/storage/src/transfer/", &["upgrade"]),
    ("crates/storage/src/wal/", &["upgrade", "benches"]),
    ("crates/storage/src/etcd/", &["migrations", "kube-migration", "fuzzers"]),
    ("crates/server/", &["promises", "kube"]),
    ("crates/server/src/watch/", &["soak", "kube-integration", "benches"]),
    ("crates/server/src/lease/", &["soak"]),
    ("crates/server/src/report/", &["doctor", "status-page"]),
    ("crates/report/", &["doctor", "status-page"]),
    ("crates/backup/", &["kube-undelete"]),
    ("crates/kubernetes/", &["kube-undelete"]),
    ("crates/http2/", &["clients", "fuzzers"]),
    ("crates/net/", &["clients", "faults"]),
    ("crates/config/", &[]),
    ("crates/client/", &["clients"]),
    ("crates/lab/", &[]),
    ("crates/cli/", &[]),
    ("crates/commands/", &[]),
    ("crates/commands/src/backup/", &["kube-undelete"]),
    ("crates/commands/src/live.rs", &["kube-undelete"]),
    ("crates/commands/src/objects/", &["kube-undelete"]),
    ("crates/commands/src/sources/", &["kube-undelete"]),
    ("crates/commands/src/undo/", &["kube-undelete"]),
    ("crates/commands/src/ctl/", &["clients"]),
];

/// Whether a step that has passed on `commit` must run again on HEAD. It must if the repository
/// lacks that commit.
pub(super) fn is_due(repository: &Path, step: &str, commit: &str) -> bool {
    let concerns = |path: &String| {
        let mut rows = TABLE.iter().filter(|(prefix, _)| path.starts_with(prefix)).peekable();
        ALWAYS.contains(&step)
            || rows.peek().is_none()
            || rows.any(|(_, steps)| steps.contains(&step))
    };
    changes::since(repository, commit).map_or(true, |paths| paths.iter().any(concerns))
}
