//! Estimates the memory that Kelson needs for the keys of an etcd, which may be running.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use kelson_storage::hooks::{KEY_SET_BYTES, LEASE_BYTES, history_memory, key_memory, key_value_of};
use kelson_storage::put_memory;

use super::database::Database;

/// About so many keys are looked at, so that the estimate fits beside an etcd with little memory to spare.
const SAMPLE_KEYS: u64 = 50_000;

#[derive(Default)]
struct Key {
    revisions: usize,
    is_live: bool,
    /// What its newest row needs.
    memory: i64,
}

impl Database {
    /// What [`Reader::keys_fill`](kelson_storage::Reader::keys_fill) would count, for a store with `live` keys. A running etcd
    /// reuses pages, which can end the walk early; the rows until then stand for all. `None` if there were
    /// no keys among them. Unit: bytes.
    #[must_use]
    pub fn keys_memory(&self, live: u64) -> Option<u64> {
        let stride = live / SAMPLE_KEYS + 1;
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let mut sample = HashMap::<u64, Key>::new();
        let mut passed = 0.0;
        let walked = self.rows(|found| {
            passed = found.passed;
            let Some(kv) = key_value_of(&Bytes::copy_from_slice(found.kv)) else {
                return Ok(());
            };
            let hash = hasher.hash_one(&kv.key);
            if hash.is_multiple_of(stride) {
                let key = sample.entry(hash).or_default();
                key.revisions += 1;
                key.is_live = !found.tombstone;
                let in_lease = if kv.lease == 0 { 0 } else { key_memory(&kv.key) };
                key.memory = put_memory(&kv.key, found.kv.len()) + in_lease;
            }
            Ok(())
        });
        let mut leases = 0;
        // The leases that were counted before an error are the best that is known.
        drop(self.pairs("lease", |_, _| {
            leases += 1;
            Ok(())
        }));
        let sum = |of: fn(&Key) -> i64| sample.values().map(of).sum::<i64>() as f64;
        let sampled = sum(|key| key.is_live.into());
        if sampled == 0.0 && live > 0 {
            return None;
        }
        let of_live = sum(|key| if key.is_live { key.memory } else { 0 }) / sampled.max(1.0);
        let of_past =
            sum(|key| history_memory(key.revisions - 1) + if key.is_live { 0 } else { key.memory });
        let share = if walked.is_ok() || passed == 0.0 { 1.0 } else { passed };
        let bytes = of_live * live as f64 + of_past * stride as f64 / share;
        Some(bytes as u64 + leases * (LEASE_BYTES + KEY_SET_BYTES).unsigned_abs())
    }
}
