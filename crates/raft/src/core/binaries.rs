//! Decides which members may run etcd, from the state and the log alone. So the answer survives a
//! restart, and a member that does not reply is what it was.
//!
//! A connection to an etcd (`Link::is_etcd`) says only how a call travels. Nothing that enters the log
//! depends on it.

use std::sync::Arc;

use kelson_storage::Reader;

use crate::core::progress::Progress;

/// The binaries of the members. Clones give the same answers.
#[derive(Clone)]
pub struct Binaries {
    /// The state, which names the members that run etcd.
    pub reader: Reader,
    /// The log, which may have a change by an etcd that the state lacks.
    pub progress: Arc<Progress>,
}

impl Binaries {
    /// Whether any member may run etcd. Each new entry must then have a form for etcd. The state alone
    /// cannot tell, because it may lack the entry that has added this member.
    pub fn is_mixed(&self) -> bool {
        // In this order, so that a change that is applied meanwhile is not missed.
        self.progress.awaits_etcd_change() || self.reader.is_mixed()
    }

    /// Whether a member runs etcd, is about to, or has not said what it runs where etcd can join.
    pub fn may_run_etcd(&self, member: u64) -> bool {
        self.is_mixed() && self.reader.storage_uuid(member).is_none()
    }
}
