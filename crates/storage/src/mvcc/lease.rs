//! The replicated part of leases: id, TTL, the remaining TTL of the last checkpoint, and the
//! attached keys. Nothing expires here: the leader measures the time and revokes a lease
//! through the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::journal::mix;
use crate::base::types::{GrantedLease, LeaseRow};

/// Memory of a lease: its entries in this table and in the leader's deadline queue, its key-value
/// pair in sled, and the copies that a snapshot makes. Unit: bytes.
pub const LEASE_BYTES: i64 = 448;
/// Memory of the first B-tree node in the set of a lease's keys. Unit: bytes.
pub const KEY_SET_BYTES: i64 = 192;
/// Memory overhead of a key that is attached to a lease, in addition to the key's length.
/// Unit: bytes.
const KEY_BYTES: i64 = 48;

/// Maximum number of granted or removed lease ids that are recorded between two calls of
/// [`Leases::take_changed`].
const CHANGED_MAX: usize = 65_536;

/// All leases of the store.
#[derive(Default)]
pub(crate) struct Leases {
    by_id: BTreeMap<i64, Lease>,
    /// The wrapping sum of the digests of all leases.
    pub(super) digest: u64,
    /// Estimated memory of all leases and their attached keys. Unit: bytes.
    pub(super) memory: i64,
    /// The ids of the leases that were granted or removed since the last call of
    /// [`Leases::take_changed`]. `None` if the list has overflowed or has never been taken.
    changed: Option<Vec<i64>>,
}

struct Lease {
    row: LeaseRow,
    grant: u64,
    /// Attached keys in key order, which is also the order in which a revocation deletes them.
    keys: BTreeSet<Box<[u8]>>,
}

/// Returns a number that identifies one grant among all leases of this process. The index of the
/// log entry would not be enough: one entry may grant, revoke and grant the same id again, and
/// leases loaded from disk do not store that index.
fn next_grant() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Returns the memory that attaching this key adds to a lease. Unit: bytes.
pub fn key_memory(key: &[u8]) -> i64 {
    KEY_BYTES + key.len() as i64
}

fn digest(row: LeaseRow) -> u64 {
    mix([row.id, row.ttl, row.remaining_ttl].map(i64::cast_unsigned))
}

impl Lease {
    fn granted(&self) -> GrantedLease {
        GrantedLease { row: self.row, grant: self.grant }
    }
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    pub(crate) fn contains(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(crate) fn get(&self, id: i64) -> Option<LeaseRow> {
        self.by_id.get(&id).map(|lease| lease.row)
    }

    /// Returns the lease with this id, together with the number that identifies its grant.
    pub(crate) fn granted(&self, id: i64) -> Option<GrantedLease> {
        self.by_id.get(&id).map(Lease::granted)
    }

    /// All leases by ascending id, with the numbers that identify their grants.
    pub(crate) fn all_granted(&self) -> Vec<GrantedLease> {
        self.by_id.values().map(Lease::granted).collect()
    }

    /// All leases by ascending id.
    pub(crate) fn rows(&self) -> Vec<LeaseRow> {
        self.by_id.values().map(|lease| lease.row).collect()
    }

    /// Returns the keys that are attached to a lease, in key order. The list is empty for an
    /// unknown lease.
    pub(crate) fn keys(&self, id: i64) -> Vec<Bytes> {
        let keys = self.by_id.get(&id).map(|lease| &lease.keys);
        keys.into_iter().flatten().map(|key| Bytes::copy_from_slice(key)).collect()
    }

    /// Returns the memory that the result of [`Self::keys`] would take. Unit: bytes.
    pub(crate) fn keys_memory(&self, id: i64) -> usize {
        let keys = self.by_id.get(&id).map(|lease| &lease.keys);
        keys.into_iter().flatten().map(|key| key.len() + size_of::<Bytes>()).sum()
    }

    /// The first attached key after `after`.
    pub(crate) fn next_key(&self, id: i64, after: Option<&[u8]>) -> Option<Bytes> {
        let keys = &self.by_id.get(&id)?.keys;
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let next = keys.range::<[u8], _>((start, Bound::Unbounded)).next()?;
        Some(Bytes::copy_from_slice(next))
    }

    pub(crate) fn take_changed(&mut self) -> Option<Vec<i64>> {
        self.changed.replace(Vec::new())
    }

    fn note_change(&mut self, id: i64) {
        match &mut self.changed {
            Some(changed) if changed.len() < CHANGED_MAX => changed.push(id),
            changed => *changed = None,
        }
    }

    /// Adds a lease, or replaces the TTLs of an existing one.
    pub(crate) fn put(&mut self, row: LeaseRow) {
        let known = self.get(row.id);
        if known.is_none() {
            self.note_change(row.id);
        }
        self.memory += if known.is_none() { LEASE_BYTES + KEY_SET_BYTES } else { 0 };
        let replaced = known.map_or(0, digest);
        self.digest = self.digest.wrapping_sub(replaced).wrapping_add(digest(row));
        let fresh = || Lease { row, grant: next_grant(), keys: BTreeSet::new() };
        self.by_id.entry(row.id).or_insert_with(fresh).row = row;
    }

    pub(crate) fn remove(&mut self, id: i64) {
        let Some(lease) = self.by_id.remove(&id) else { return };
        self.note_change(id);
        self.digest = self.digest.wrapping_sub(digest(lease.row));
        self.memory -= LEASE_BYTES + KEY_SET_BYTES;
        self.memory -= lease.keys.iter().map(|key| key_memory(key)).sum::<i64>();
    }

    /// Moves a key from one lease to another. 0 means no lease; unknown leases are ignored.
    pub(crate) fn reattach(&mut self, key: &[u8], from: i64, to: i64) {
        if let Some(lease) = self.by_id.get_mut(&from)
            && lease.keys.remove(key)
        {
            self.memory -= key_memory(key);
        }
        if let Some(lease) = self.by_id.get_mut(&to)
            && lease.keys.insert(key.into())
        {
            self.memory += key_memory(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_told_once_or_as_unknown() {
        let mut leases = Leases::default();
        let row = |id| LeaseRow { id, ttl: 5, remaining_ttl: 0 };
        leases.put(row(1));
        assert_eq!(leases.take_changed(), None, "a loaded state has no list");
        leases.put(row(2));
        leases.remove(1);
        assert_eq!(leases.take_changed(), Some(vec![2, 1]));
        assert_eq!(leases.take_changed(), Some(Vec::new()));
        (3..).take(CHANGED_MAX + 1).for_each(|id| leases.put(row(id)));
        assert_eq!(leases.take_changed(), None);
    }

    #[test]
    fn keys_follow_their_lease() {
        let mut leases = Leases::default();
        for id in [7, -3] {
            leases.put(LeaseRow { id, ttl: 5, remaining_ttl: 0 });
        }
        leases.reattach(b"b", 0, 7);
        leases.reattach(b"a", 99, 7);
        assert_eq!(leases.keys(7), [&b"a"[..], b"b"]);
        assert_eq!(leases.next_key(7, Some(b"a")).as_deref(), Some(&b"b"[..]));
        leases.reattach(b"a", 7, -3);
        leases.put(LeaseRow { id: -3, ttl: 5, remaining_ttl: 2 });
        assert_eq!(leases.keys(-3), [&b"a"[..]], "new times keep the keys");
        leases.remove(7);
        assert!(leases.keys(7).is_empty() && leases.next_key(7, None).is_none());
        assert_eq!(leases.rows().len(), 1);
    }

    #[test]
    fn each_grant_of_a_lease_has_its_own_number() {
        let mut leases = Leases::default();
        let mut grant = |row| {
            leases.put(row);
            leases.by_id[&7].grant
        };
        let first = grant(LeaseRow { id: 7, ttl: 5, remaining_ttl: 0 });
        assert_eq!(grant(LeaseRow { id: 7, ttl: 5, remaining_ttl: 2 }), first, "only new times");
        leases.remove(7);
        leases.put(LeaseRow { id: 7, ttl: 5, remaining_ttl: 0 });
        assert_ne!(leases.by_id[&7].grant, first, "another lease with the same id");
    }
}
