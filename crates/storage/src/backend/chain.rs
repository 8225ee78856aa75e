//! The hash chain: one hash per applied entry that covers the entry, its changes, and all entries
//! before it.
//!
//! If the chains of two members began at the same index but differ at some entry, the states of the
//! members differ. The hash does not show what differs, and it does not protect against someone who
//! deliberately constructs two states with the same hash.

use std::collections::VecDeque;

use super::keys;
use crate::base::types::{
    BACKUPS_MARK, Delta, ETCD_MARK, HashChain, MetaChange, Row, WINDOW_END_MARK,
};

/// The number of recent hashes that are kept in memory, where they take 64 KiB.
const HASHES_KEPT: usize = 4096;
/// The multiplier of the hash function. It is odd, so that the multiplication loses no information:
/// two inputs that differ in a single word always have different digests.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
/// A constant that is added after each word, so that zero words change the digest too.
const INCREMENT: u64 = 0xd1b5_4a32_d192_ed03;
/// The tag that is hashed before a pair that is put.
const PUT: u64 = 1;
/// The tag that is hashed before a key that is removed.
const REMOVE: u64 = 2;

/// A fast 64-bit digest of words and byte strings, at about a nanosecond per 8 bytes. Members
/// compare digests and store them on disk, so the algorithm is specified in
/// docs/internals/STORAGE_FORMAT.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ContentHasher(u64);

impl ContentHasher {
    /// Creates a digest that continues from an earlier value.
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Adds one word.
    pub(crate) fn add_word(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(FACTOR).rotate_left(29).wrapping_add(INCREMENT);
    }

    /// Adds the length and the bytes, as little-endian words. The last word is padded with zeros.
    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) {
        self.add_word(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.add_word(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            let mut last = [0; 8];
            last[..rest.len()].copy_from_slice(rest);
            self.add_word(u64::from_le_bytes(last));
        }
    }

    /// Returns the digest. Each of its bits depends on every input bit.
    pub(crate) fn finish(self) -> u64 {
        let mut mixed = self.0;
        for shift in [32, 29, 31] {
            mixed = (mixed ^ (mixed >> shift)).wrapping_mul(FACTOR);
        }
        mixed ^ (mixed >> 32)
    }
}

impl HashChain {
    /// Returns the hash chain after one more log entry. `delta` holds all changes of that entry.
    #[cfg(test)]
    pub(crate) fn after(self, delta: &Delta) -> Self {
        self.begin_entry(delta).finish(delta)
    }

    /// Starts to hash a log entry. `last` is the entry's final delta, which supplies the entry's ID
    /// and its total number of rows.
    pub(crate) fn begin_entry(self, last: &Delta) -> EntryHasher {
        let mut digest = ContentHasher::new(self.hash);
        digest.add_word(last.id.index);
        digest.add_word(last.id.term);
        digest.add_word((last.earlier_rows + last.rows.len()) as u64);
        EntryHasher { digest, since: self.since }
    }
}

/// Computes the hash of one log entry incrementally, as the entry's rows are added.
pub(crate) struct EntryHasher {
    digest: ContentHasher,
    since: u64,
}

impl EntryHasher {
    pub(crate) fn add(&mut self, rows: &[Row]) {
        for row in rows {
            self.digest.add_word(row.key.main.cast_unsigned());
            self.digest.add_word(row.key.sub.cast_unsigned() << 1 | u64::from(row.tombstone));
            self.digest.add_bytes(&row.kv);
        }
    }

    /// Adds the last delta of the entry, and returns the chain after the entry.
    pub(crate) fn finish(mut self, last: &Delta) -> HashChain {
        self.add(&last.rows);
        last.meta.iter().for_each(|change| add_meta(&mut self.digest, change));
        HashChain { hash: self.digest.finish(), since: self.since }
    }
}

fn add_meta(digest: &mut ContentHasher, change: &MetaChange) {
    // Skip the rows with these reserved ids. Members of older versions do not write them, and all
    // members must compute the same hash.
    if matches!(change, MetaChange::MemberUuid(ETCD_MARK | WINDOW_END_MARK | BACKUPS_MARK, _)) {
        return;
    }
    let writes = keys::encode_meta(change);
    for (key, value) in &writes.puts {
        digest.add_word(PUT);
        digest.add_bytes(key);
        digest.add_bytes(value);
    }
    for key in &writes.removes {
        digest.add_word(REMOVE);
        digest.add_bytes(key);
    }
}

/// The current chain and its recent hashes.
#[derive(Debug)]
pub(crate) struct HashChainHistory {
    newest: HashChain,
    /// The recent hashes as (index, hash) pairs in ascending index order, at most `HASHES_KEPT` of
    /// them.
    recent: VecDeque<(u64, u64)>,
}

impl HashChainHistory {
    /// Starts with the chain of a state whose last applied entry is `applied`.
    pub(crate) fn new(chain: HashChain, applied: u64) -> Self {
        Self { newest: chain, recent: VecDeque::from([(applied, chain.hash)]) }
    }

    pub(crate) fn newest(&self) -> HashChain {
        self.newest
    }

    /// Records the chain after the entry at `index`, which must be higher than all earlier indexes.
    pub(crate) fn push(&mut self, index: u64, chain: HashChain) {
        if self.recent.len() == HASHES_KEPT {
            self.recent.pop_front();
        }
        self.recent.push_back((index, chain.hash));
        self.newest = chain;
    }

    /// Returns the hash after the entry at `index`, if it is still kept.
    pub(crate) fn hash_at(&self, index: u64) -> Option<u64> {
        let position = self.recent.binary_search_by_key(&index, |(index, _)| *index).ok()?;
        Some(self.recent[position].1)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::base::types::{LeaseRow, LogId, RevisionKey, Row};

    fn delta(index: u64, value: &'static [u8]) -> Delta {
        let kv = Bytes::from_static(value);
        let row = Row { key: RevisionKey { main: 7, sub: 0 }, tombstone: false, kv };
        let lease = LeaseRow { id: 1, ttl: 2, remaining_ttl: 0 };
        Delta {
            id: LogId { term: 3, index },
            rows: vec![row],
            meta: vec![MetaChange::LeasePut(lease), MetaChange::LeaseRemove(9)],
            chain: HashChain::default(),
            bytes: 0,
            ..Delta::default()
        }
    }

    #[test]
    fn hashes_match_the_documented_values() {
        let first = HashChain::default().after(&delta(1, b"a value of more than one word"));
        assert_eq!(first, HashChain { hash: FIRST, since: 0 });
        assert_eq!(first.after(&delta(2, b"")), HashChain { hash: SECOND, since: 0 });
    }

    const FIRST: u64 = 0x5fc6_f72d_6403_3285;
    const SECOND: u64 = 0xf5c4_f694_0c77_de12;

    #[test]
    fn every_part_of_an_entry_changes_the_hash() {
        let right = delta(1, b"value");
        let mut others = vec![delta(2, b"value"), delta(1, b"valuf"), delta(1, b"value\0")];
        let mut change = |alter: fn(&mut Delta)| {
            let mut other = right.clone();
            alter(&mut other);
            others.push(other);
        };
        change(|delta| delta.id.term = 4);
        change(|delta| delta.rows[0].tombstone = true);
        change(|delta| delta.rows[0].key.sub = 1);
        change(|delta| delta.rows[0].key.main = 8);
        change(|delta| drop(delta.rows.pop()));
        change(|delta| drop(delta.meta.pop()));
        change(|delta| delta.meta.swap(0, 1));
        change(|delta| delta.meta.clear());
        let hash = |delta: &Delta| HashChain::default().after(delta).hash;
        for other in &others {
            assert_ne!(hash(&right), hash(other), "{other:?}");
        }
        let later = HashChain { hash: 1, since: 0 };
        assert_ne!(later.after(&right).hash, hash(&right), "the past counts");
        assert_eq!(later.after(&right), later.after(&right.clone()));
    }

    #[test]
    fn a_digest_depends_on_where_strings_end() {
        let digest = |parts: &[&[u8]]| {
            let mut digest = ContentHasher::new(0);
            parts.iter().for_each(|part| digest.add_bytes(part));
            digest.finish()
        };
        assert_ne!(digest(&[b"ab", b"c"]), digest(&[b"a", b"bc"]));
        assert_ne!(digest(&[b"\0"]), digest(&[b"\0\0"]));
        assert_ne!(digest(&[b""]), digest(&[]));
    }

    #[test]
    fn only_recent_hashes_are_kept() {
        let mut chains = HashChainHistory::new(HashChain { hash: 5, since: 0 }, 10);
        assert_eq!((chains.hash_at(10), chains.hash_at(9)), (Some(5), None));
        for index in (12..).step_by(2).take(HASHES_KEPT) {
            chains.push(index, HashChain { hash: index * 3, since: 0 });
        }
        assert_eq!(
            (chains.hash_at(10), chains.hash_at(12), chains.hash_at(13)),
            (None, Some(36), None)
        );
        assert_eq!(chains.recent.len(), HASHES_KEPT);
        assert_eq!(chains.newest().hash, chains.hash_at(10 + 2 * HASHES_KEPT as u64).unwrap_or(0));
    }
}
