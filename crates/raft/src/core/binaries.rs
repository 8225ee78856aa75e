//! Determines which members may run etcd, from the state and the log alone. The result therefore
//! survives a restart, and does not change when a member is unreachable.
//!
//! A connection to an etcd (`Link::is_etcd`) determines only how an RPC is transported. Nothing
//! that enters the log depends on the connection.

use std::sync::Arc;

use kelson_storage::Reader;

use crate::core::progress::Progress;

/// Determines which members run etcd and which run Kelson. Clones return the same results.
#[derive(Clone)]
pub struct Binaries {
    /// The state, which names the members that run etcd.
    pub reader: Reader,
    /// The log positions. They show whether the log has a membership change by an etcd that is not
    /// applied to the state yet.
    pub progress: Arc<Progress>,
}

impl Binaries {
    /// Whether any member may run etcd. If so, each new entry must also be encoded in etcd's
    /// format. The state alone is not sufficient to decide this, because it may lack the entry that
    /// added this member.
    pub fn is_mixed(&self) -> bool {
        // Check the log before the state, so that a change that is applied in between is not
        // missed.
        self.progress.awaits_etcd_change() || self.reader.is_mixed()
    }

    /// Whether the member runs etcd or is about to. Also true if the member has not yet published
    /// which server it runs, and an etcd can join the cluster.
    pub fn may_run_etcd(&self, member: u64) -> bool {
        self.is_mixed() && self.reader.storage_uuid(member).is_none()
    }
}
