//! Usage statistics of the store: keys, bytes and revisions by key prefix, and the largest keys.
//! The index reports each row that is added or removed, so the statistics are exact without a scan.
//! They are kept only in memory.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::ops::AddAssign;
use std::sync::Arc;

use foldhash::fast::RandomState;

/// Maximum number of groups with their own statistics. A group is a key prefix such as a Kubernetes
/// resource with its namespace. The keys of further groups are counted only under their kind, the
/// shorter prefix without the namespace.
const GROUPS_MAX: usize = 32_768;
/// Maximum number of kinds (short key prefixes, such as a Kubernetes resource) with their own
/// statistics for the keys of groups beyond `GROUPS_MAX`. The keys of further kinds are counted
/// without a prefix.
const KINDS_MAX: usize = 1024;
/// Maximum length of a prefix for which statistics are kept. Unit: bytes.
const PREFIX_MAX: usize = 256;
/// Maximum length of the list of the largest keys.
const LARGEST_MAX: usize = 128;
/// Keys that are longer than this are left out of the list of the largest keys. Unit: bytes.
const LISTED_KEY_MAX: usize = 4096;

/// The key prefixes under which Kubernetes and OpenShift store their objects.
const KUBERNETES_ROOTS: [&[u8]; 3] = [b"/registry/", b"/kubernetes.io/", b"/openshift.io/"];

/// Returns two prefixes of a key, its kind and its group. For a Kubernetes key, the kind ends after
/// the resource and the group ends after the namespace. For other keys, they end after the first
/// and the second path segment.
#[must_use]
pub fn kind_and_group(key: &[u8]) -> (&[u8], &[u8]) {
    let key = &key[..key.len().min(PREFIX_MAX)];
    let folder_end = |start: usize| {
        let slash = key[start..].iter().position(|byte| *byte == b'/');
        slash.map_or(start, |at| start + at + 1)
    };
    let kind = match KUBERNETES_ROOTS.iter().find(|root| key.starts_with(root)) {
        Some(root) => {
            let end = folder_end(root.len());
            let folder = &key[root.len()..end];
            let is_api_group = folder.contains(&b'.') || folder == b"services/";
            if is_api_group { folder_end(end) } else { end }
        }
        None => folder_end(usize::from(key.starts_with(b"/"))),
    };
    (&key[..kind], &key[..folder_end(kind)])
}

/// Usage statistics for the keys with one prefix. The size of a revision is the size of its encoded
/// `KeyValue`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// Number of keys that currently exist.
    pub keys: i64,
    /// Total size of the newest revisions of the existing keys.
    pub bytes: i64,
    /// Number of revisions that no compaction has removed, including tombstones.
    pub revisions: i64,
    /// Total size of the revisions that no compaction has removed.
    pub history_bytes: i64,
    /// Number of revisions that were ever recorded. Only the difference between two readings is
    /// meaningful.
    pub writes: i64,
}

impl AddAssign for Figures {
    fn add_assign(&mut self, more: Self) {
        self.keys += more.keys;
        self.bytes += more.bytes;
        self.revisions += more.revisions;
        self.history_bytes += more.history_bytes;
        self.writes += more.writes;
    }
}

/// The usage statistics of a store. As long as a key has a revision, it is counted in exactly one
/// bucket: that of its group, that of its kind, or `others`.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    groups: ByPrefix,
    /// Statistics for the keys whose group did not fit into `groups`, by kind (a shorter key
    /// prefix).
    ungrouped: ByPrefix,
    /// Statistics for the keys that fit into neither `groups` nor `ungrouped`.
    others: Figures,
    total: Figures,
    largest: HashMap<Arc<[u8]>, u32, RandomState>,
    /// A lower bound for the sizes in `largest`.
    largest_min: u32,
}

impl Usage {
    /// Counts a new revision of `size` bytes. `replaced` is the size of the key's previous
    /// revision, if the key existed.
    pub fn record(&mut self, key: &[u8], size: u32, is_put: bool, replaced: Option<u32>) {
        let change = Figures {
            keys: i64::from(is_put) - i64::from(replaced.is_some()),
            bytes: i64::from(is_put) * i64::from(size) - i64::from(replaced.unwrap_or(0)),
            revisions: 1,
            history_bytes: size.into(),
            writes: 1,
        };
        self.add(key, change);
        if replaced.is_some_and(|size| size >= self.largest_min) {
            self.largest.remove(key);
        }
        let has_room = size > self.largest_min || self.largest.len() < LARGEST_MAX;
        if is_put && has_room && key.len() <= LISTED_KEY_MAX {
            self.list(key, size);
        }
    }

    /// Subtracts the revisions of a key that a compaction has removed.
    pub(super) fn forget(&mut self, key: &[u8], revisions: i64, bytes: i64) {
        self.add(
            key,
            Figures { revisions: -revisions, history_bytes: -bytes, ..Figures::default() },
        );
    }

    fn add(&mut self, key: &[u8], change: Figures) {
        self.total += change;
        let (kind, group) = kind_and_group(key);
        // If the bucket of a shorter prefix is in use, it may already count earlier revisions of
        // this key. No bucket for a longer prefix is then created for the key.
        if self.groups.add_to(group, change) || self.ungrouped.add_to(kind, change) {
            return;
        }
        let is_new = self.others.revisions == 0;
        if is_new && self.groups.len() < GROUPS_MAX {
            self.groups.insert(group, change);
        } else if is_new && self.ungrouped.len() < KINDS_MAX {
            self.ungrouped.insert(kind, change);
        } else {
            self.others += change;
        }
    }

    fn list(&mut self, key: &[u8], size: u32) {
        self.largest.insert(key.into(), size);
        self.largest_min = self.largest_min.min(size);
        if self.largest.len() > LARGEST_MAX
            && let Some((key, size)) = self.largest.iter().min_by_key(|(_, size)| **size)
        {
            self.largest_min = *size;
            self.largest.remove(&Arc::clone(key));
        }
    }

    /// Returns the usage statistics of all keys together.
    #[must_use]
    pub fn total(&self) -> Figures {
        self.total
    }

    /// Returns each prefix with its statistics, which add up to the total. A prefix may appear
    /// twice.
    pub fn groups(&self) -> impl Iterator<Item = (&[u8], Figures)> {
        let named = self.groups.iter().chain(self.ungrouped.iter());
        let others = (self.others.revisions > 0).then_some((&[][..], self.others));
        named.chain(others)
    }

    /// Returns the statistics of each kind, sorted by descending size of the history.
    #[must_use]
    pub fn kinds(&self) -> Vec<(&[u8], Figures)> {
        let mut kinds = HashMap::<_, Figures>::new();
        for (prefix, figures) in self.groups() {
            *kinds.entry(kind_and_group(prefix).0).or_default() += figures;
        }
        let mut kinds = Vec::from_iter(kinds);
        kinds.sort_unstable_by_key(|(kind, figures)| (-figures.history_bytes, *kind));
        kinds
    }

    /// Returns the largest keys with their sizes, in descending order of size. When a listed key is
    /// deleted, only keys that are written later can take its place, so the list may miss older
    /// keys.
    #[must_use]
    pub fn largest(&self) -> Vec<(&[u8], u32)> {
        let mut keys: Vec<_> = self.largest.iter().map(|(key, size)| (&key[..], *size)).collect();
        keys.sort_unstable_by_key(|(key, size)| (std::cmp::Reverse(*size), *key));
        keys
    }
}

/// Usage statistics by prefix. The table is keyed by a randomly seeded 128-bit hash of the prefix,
/// because comparing the prefix itself would cost each write another CPU cache miss.
#[derive(Clone, Debug, Default)]
struct ByPrefix {
    hashers: [foldhash::quality::RandomState; 2],
    figures: HashMap<[u64; 2], Figures, RandomState>,
    prefixes: HashMap<[u64; 2], Arc<[u8]>, RandomState>,
}

impl ByPrefix {
    fn digest(&self, prefix: &[u8]) -> [u64; 2] {
        self.hashers.each_ref().map(|hasher| hasher.hash_one(prefix))
    }

    fn len(&self) -> usize {
        self.figures.len()
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], Figures)> {
        self.figures.iter().map(|(digest, figures)| (&self.prefixes[digest][..], *figures))
    }

    fn insert(&mut self, prefix: &[u8], figures: Figures) {
        let digest = self.digest(prefix);
        self.figures.insert(digest, figures);
        self.prefixes.insert(digest, prefix.into());
    }

    /// Adds `change` to the statistics of a prefix. Returns false if the table does not contain the
    /// prefix.
    fn add_to(&mut self, prefix: &[u8], change: Figures) -> bool {
        let digest = self.digest(prefix);
        let Some(figures) = self.figures.get_mut(&digest) else { return false };
        *figures += change;
        if figures.revisions == 0 {
            self.figures.remove(&digest);
            self.prefixes.remove(&digest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_and_namespaces_are_recognized() {
        for parts in [
            ["/registry/pods/", "shop/", "web"],
            ["/registry/minions/", "", "node.example"],
            ["/registry/services/specs/", "shop/", "web"],
            ["/registry/cert-manager.io/issuers/", "shop/", "web"],
            ["/a.b/", "c/", "d/e"],
            ["a/", "", "b"],
            ["", "", "plain"],
        ] {
            let key = parts.concat();
            let group = parts[..2].concat();
            let expected = (parts[0].as_bytes(), group.as_bytes());
            assert_eq!(kind_and_group(key.as_bytes()), expected);
            assert_eq!(kind_and_group(group.as_bytes()), expected);
        }
    }

    /// In this test, buckets become free while some existing keys are still without a bucket of
    /// their own.
    #[test]
    fn full_tables_stay_bounded_and_exact() {
        let mut usage = Usage::default();
        let keys = (1..40_000).map(|size| (format!("{size}/group/key").into_bytes(), size));
        keys.clone().for_each(|(key, size)| usage.record(&key, size, true, None));
        assert_eq!(usage.groups().count(), GROUPS_MAX + KINDS_MAX + 1);
        assert_eq!(usage.groups().map(|(_, figures)| figures.keys).sum::<i64>(), 39_999);
        assert!(usage.largest().iter().map(|key| key.1).eq((1..40_000).rev().take(LARGEST_MAX)));
        for (key, size) in keys {
            usage.record(&key, 5, false, Some(size));
            usage.forget(&key, 2, i64::from(size) + 5);
        }
        assert_eq!((usage.groups().count(), usage.largest().len()), (0, 0));
    }
}
