//! A cache of the rows that were recently read from disk or decompressed. A row never changes, so
//! the cache needs no invalidation.

use std::collections::HashMap;
use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use kelson_api::mvccpb::KeyValue;
use parking_lot::Mutex;

use crate::base::types::RevisionKey;

/// Memory of a cached row in addition to its key and value. Unit: bytes.
const ROW_COST: usize = 320;
/// Number of slots in the admission filter, which records the rows that have been read once.
/// `RowCache::offer` caches a row only on its second read.
const FIRST_READS: usize = 1 << 16;

/// An approximate LRU cache with two halves. When the recent half is full, the whole older half is
/// evicted and the recent half takes its place.
pub(crate) struct RowCache {
    /// Largest size of each half. Unit: bytes.
    half_max: usize,
    halves: Mutex<Halves>,
}

type Half = HashMap<RevisionKey, KeyValue, FixedState>;

#[derive(Default)]
struct Halves {
    recent: Half,
    recent_bytes: usize,
    older: Half,
    /// The admission filter: fingerprints of the rows that were passed to `offer`, each in the slot
    /// that the row's hash selects.
    offered: Vec<u16>,
}

impl RowCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { half_max: bytes_max / 2, halves: Mutex::default() }
    }

    pub(crate) fn has(&self, at: RevisionKey) -> bool {
        let halves = self.halves.lock();
        halves.recent.contains_key(&at) || halves.older.contains_key(&at)
    }

    pub(crate) fn get(&self, at: RevisionKey) -> Option<KeyValue> {
        let mut halves = self.halves.lock();
        if let Some(row) = halves.recent.get(&at) {
            return Some(row.clone());
        }
        let row = halves.older.remove(&at)?;
        drop(halves);
        self.add(at, &row);
        Some(row)
    }

    pub(crate) fn add(&self, at: RevisionKey, row: &KeyValue) {
        let cost = row.key.len() + row.value.len() + ROW_COST;
        if cost > self.half_max {
            return;
        }
        let mut halves = self.halves.lock();
        let forgotten = (halves.recent_bytes + cost > self.half_max).then(|| halves.rotate());
        if halves.recent.insert(at, row.clone()).is_none() {
            halves.recent_bytes += cost;
        }
        // Freeing the evicted half takes milliseconds, so the lock is released first.
        drop(halves);
        drop(forgotten);
    }

    /// Adds a row only if the same row has been offered before. A single scan of all keys therefore
    /// takes no cache memory and evicts nothing.
    pub(crate) fn offer(&self, at: RevisionKey, row: &KeyValue) {
        let hash = FixedState::default().hash_one(at);
        let fingerprint = (hash >> 48) as u16 | 1;
        let mut halves = self.halves.lock();
        halves.offered.resize(FIRST_READS, 0);
        let slot = &mut halves.offered[hash as usize % FIRST_READS];
        let is_repeated = std::mem::replace(slot, fingerprint) == fingerprint;
        drop(halves);
        if is_repeated {
            self.add(at, row);
        }
    }

    /// Clears the admission filter, and evicts the rows that have not been used since the previous
    /// call.
    pub(crate) fn age(&self) {
        let mut halves = self.halves.lock();
        halves.offered = Vec::new();
        let forgotten = halves.rotate();
        drop(halves);
        drop(forgotten);
    }
}

impl Halves {
    /// Makes the recent half the older half, and returns the evicted half.
    fn rotate(&mut self) -> Half {
        self.recent_bytes = 0;
        std::mem::replace(&mut self.older, std::mem::take(&mut self.recent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(main: i64) -> RevisionKey {
        RevisionKey { main, sub: 0 }
    }

    fn row(len: usize) -> KeyValue {
        KeyValue { value: vec![1; len].into(), ..KeyValue::default() }
    }

    #[test]
    fn rows_in_use_stay_and_others_go() {
        let cache = RowCache::new(10 * (100 + ROW_COST));
        for main in 0..100 {
            cache.add(key(main), &row(100));
            assert_eq!(cache.get(key(0)), Some(row(100)), "{main}");
        }
        let kept = (0..100).filter(|main| cache.has(key(*main))).count();
        assert!((5..=10).contains(&kept), "{kept}");
        cache.add(key(200), &row(2000));
        assert_eq!(cache.get(key(200)), None, "too large");
    }

    #[test]
    fn an_offered_row_comes_with_its_second_read_and_goes_when_nobody_reads_it() {
        let cache = RowCache::new(1 << 20);
        let kept = || (0..100).filter(|main| cache.has(key(*main))).count();
        let read_all = || (0..100).for_each(|main| cache.offer(key(main), &row(100)));
        read_all();
        assert_eq!(kept(), 0);
        cache.age();
        read_all();
        assert_eq!(kept(), 0, "the first read was long ago");
        read_all();
        assert!(kept() > 95, "few rows share a slot");
        cache.age();
        let read = cache.get(key(7));
        cache.age();
        assert_eq!((kept(), read), (1, Some(row(100))));
    }
}
