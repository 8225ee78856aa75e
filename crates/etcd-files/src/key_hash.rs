//! Computes etcd's hash of the key space from the rows of a database, in one pass.
//!
//! A row up to the last compaction counts only if no later row replaces it. So the hash keeps the
//! checksum of each such row, and joins the checksums at the end.

use std::collections::HashMap;

use kelson_storage::hooks::{append_row, is_hashed, join_checksums, parse_row};
use kelson_storage::{HashKv, RevisionKey};

use super::EtcdFileError;

/// The length of a row's revision key in the hash, without the mark of a tombstone. Unit: bytes.
const REVISION_LEN: u64 = 17;

/// The hash of consecutive rows, and the number of bytes that it covers.
#[derive(Clone, Copy, Default)]
struct Part {
    hash: u32,
    len: u64,
}

pub(super) struct KeyHash {
    /// The revision to hash, or 0 for the newest.
    revision: i64,
    compacted: i64,
    newest: i64,
    /// The rows up to the compaction.
    old: Vec<Part>,
    /// All later rows.
    later: Part,
    /// The keys that exist so far. The value is the position of the key's newest row in `old`.
    live: HashMap<Box<[u8]>, Option<usize>>,
}

impl KeyHash {
    /// `compacted` is the revision of the last compaction, or -1.
    pub(super) fn new(revision: i64, compacted: i64) -> Self {
        let newest = compacted.max(1);
        let later = Part::default();
        Self { revision, compacted, newest, old: Vec::new(), later, live: HashMap::new() }
    }

    /// Adds the next row. Returns false if the row is not a key-value record.
    pub(super) fn add(&mut self, at: RevisionKey, tombstone: bool, kv: &[u8]) -> bool {
        self.newest = self.newest.max(at.main);
        if self.revision != 0 && at.main > self.revision {
            return true;
        }
        // The row written by `--bump-revision` counts as a row with an empty key, as in etcd.
        let Some(parsed) = parse_row(kv) else { return false };
        let len = REVISION_LEN + u64::from(tombstone) + kv.len() as u64;
        let mut position = None;
        if is_hashed(at, tombstone, self.compacted, || false) {
            self.later.hash = append_row(self.later.hash, at, tombstone, kv);
            self.later.len += len;
        } else if is_hashed(at, tombstone, self.compacted, || true) {
            position = Some(self.old.len());
            self.old.push(Part { hash: append_row(0, at, tombstone, kv), len });
        }
        let key = &kv[parsed.key];
        match tombstone {
            true => self.live.remove(key),
            false => self.live.insert(key.into(), position),
        };
        true
    }

    /// Returns the hash, or etcd's error for a revision that is compacted or in the future.
    pub(super) fn finish(self) -> Result<HashKv, EtcdFileError> {
        let revision = if self.revision == 0 { self.newest } else { self.revision };
        if revision > self.newest {
            return Err(EtcdFileError::Unanswerable(
                "mvcc: required revision is a future revision",
            ));
        }
        if revision < self.compacted {
            return Err(EtcdFileError::Unanswerable("mvcc: required revision has been compacted"));
        }
        // If no key exists at the revision, etcd hashes all rows.
        let mut is_kept = vec![self.live.is_empty(); self.old.len()];
        self.live.into_values().flatten().for_each(|position| is_kept[position] = true);
        let kept = self.old.into_iter().zip(is_kept).filter_map(|(row, it)| it.then_some(row));
        let join = |hash, part: Part| join_checksums(hash, part.hash, part.len);
        let hash = kept.chain([self.later]).fold(crc32c::crc32c(b"key"), join);
        Ok(HashKv { hash, hash_revision: revision, compact_revision: self.compacted })
    }
}
