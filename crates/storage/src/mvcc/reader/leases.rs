//! The reads that serve the lessor (the leader's task that expires leases) and the lease RPCs.

use bytes::Bytes;
use tokio::sync::watch;

use super::Reader;
use crate::base::types::{GrantedLease, LeaseRow};

impl Reader {
    /// Returns the lease with this id, if it exists.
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

    /// Returns the lease with this id, together with the number that identifies its grant.
    pub fn granted_lease(&self, id: i64) -> Option<GrantedLease> {
        self.state.loaded_leases().granted(id)
    }

    /// All leases by ascending id, with the numbers that identify their grants.
    pub fn granted_leases(&self) -> Vec<GrantedLease> {
        self.state.loaded_leases().all_granted()
    }

    /// Returns the ids of the leases that were granted or removed since the last call of this
    /// method on any reader. Returns `None` if the list is incomplete, in which case any lease may
    /// have changed.
    pub fn take_changed_leases(&self) -> Option<Vec<i64>> {
        self.state.leases.write().take_changed()
    }

    /// The keys attached to a lease, in key order.
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.state.loaded_leases().keys(id)
    }

    /// Returns the memory that the result of [`Reader::lease_keys`] would take. Unit: bytes.
    pub fn lease_keys_memory(&self, id: i64) -> usize {
        self.state.loaded_leases().keys_memory(id)
    }

    /// A watch channel that changes each time a lease is granted or revoked.
    pub fn lease_changes(&self) -> watch::Receiver<u64> {
        self.state.lease_changes.subscribe()
    }
}
