//! What the lessor and the calls about leases read.

use bytes::Bytes;
use tokio::sync::watch;

use super::Reader;
use crate::base::types::{GrantedLease, LeaseRow};

impl Reader {
    /// One lease.
    pub fn lease(&self, id: i64) -> Option<LeaseRow> {
        self.state.loaded_leases().get(id)
    }

    /// Whether there is any lease.
    pub fn has_leases(&self) -> bool {
        !self.state.leases.read().is_empty()
    }

    /// All leases by ascending id.
    pub fn leases(&self) -> Vec<LeaseRow> {
        self.state.loaded_leases().rows()
    }

    /// One lease, with the number that identifies its grant.
    pub fn granted_lease(&self, id: i64) -> Option<GrantedLease> {
        self.state.loaded_leases().granted(id)
    }

    /// All leases by ascending id, with the numbers that identify their grants.
    pub fn granted_leases(&self) -> Vec<GrantedLease> {
        self.state.loaded_leases().all_granted()
    }

    /// The ids of the leases that were granted or have ended since the last call, by any reader; `None` if any
    /// lease may have.
    pub fn take_changed_leases(&self) -> Option<Vec<i64>> {
        self.state.leases.write().take_changed()
    }

    /// The keys attached to a lease, in key order.
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.state.loaded_leases().keys(id)
    }

    /// The memory of what [`Reader::lease_keys`] returns. Unit: bytes.
    pub fn lease_keys_memory(&self, id: i64) -> usize {
        self.state.loaded_leases().keys_memory(id)
    }

    /// A watch channel that changes each time a lease is granted or revoked.
    pub fn lease_changes(&self) -> watch::Receiver<u64> {
        self.state.lease_changes.subscribe()
    }
}
