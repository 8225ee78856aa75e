//! Reads the versions of one key from a running store, by reads at earlier revisions. A watch from
//! the past would be simpler, but makes etcd load the values of all keys since the watch's start
//! revision at once.

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_client::CallError;

use crate::restore::live::{Live, failure};

/// The latest versions are read that fit into these limits.
const BYTES_MAX: usize = 16 << 20;
const VERSIONS_MAX: usize = 1000;
/// Where a key is missing, this many revisions before are each asked for it. Further back, the steps grow in proportion
/// to the distance.
const EXACT_REVISIONS: i64 = 5000;
/// Questions of one transaction. They need only the store's index.
const PROBES: usize = 128;

/// The revisions that a store has of a key.
pub(super) struct Past<'a> {
    live: &'a Live<'a>,
    key: &'a Bytes,
    /// The first and the last revision that can be read.
    first: i64,
    last: i64,
}

impl<'a> Past<'a> {
    pub(super) fn of(live: &'a Live<'a>, key: &'a Bytes) -> Result<Self, String> {
        let mut past = Self { live, key, first: 1, last: live.header()?.revision };
        // No RPC returns the compact revision, so a binary search finds the first readable revision.
        let mut readable = past.last;
        while past.first < readable {
            let middle = past.first.midpoint(readable);
            match live.range(past.probe(middle)) {
                Ok(_) => readable = middle,
                Err(error) if error.is(Error::Compacted) => past.first = middle + 1,
                Err(error) => return Err(past.failure(&error)),
            }
        }
        Ok(past)
    }

    fn probe(&self, revision: i64) -> RangeRequest {
        RangeRequest { key: self.key.clone(), revision, count_only: true, ..Default::default() }
    }

    fn failure(&self, error: &CallError) -> String {
        match error.is(Error::Compacted) {
            true => "the history was compacted while it was read: repeat the command".to_owned(),
            false => failure("read", self.key, error),
        }
    }

    fn at(&self, revision: i64) -> Result<Option<KeyValue>, String> {
        let request = RangeRequest { count_only: false, ..self.probe(revision) };
        Ok(self.live.range(request).map_err(|error| self.failure(&error))?.kvs.pop())
    }

    /// The version that a revision has written.
    pub(super) fn version(&self, revision: i64) -> Result<Option<KeyValue>, String> {
        Ok(self.at(revision.clamp(self.first, self.last))?.filter(|kv| kv.mod_revision == revision))
    }

    /// The last revision before `missing` at which the key is found. Sets `has_skipped` if some were not asked.
    fn last_seen(&self, missing: i64, has_skipped: &mut bool) -> Result<Option<i64>, String> {
        let earlier = |revision: &i64| {
            let step = 1 + (missing - revision) / EXACT_REVISIONS;
            (*revision > self.first).then(|| (revision - step).max(self.first))
        };
        let mut revisions = std::iter::successors(Some(missing), earlier).skip(1).peekable();
        let mut later = missing;
        while revisions.peek().is_some() {
            let probes = Vec::from_iter(revisions.by_ref().take(PROBES).map(|it| self.probe(it)));
            let answers = self.live.ranges(&probes).map_err(|error| self.failure(&error))?;
            for (probe, answer) in probes.iter().zip(answers) {
                let is_exact = probe.revision + 1 == later;
                *has_skipped |= !is_exact;
                match answer.count {
                    0 => later = probe.revision,
                    _ if is_exact => return Ok(Some(probe.revision)),
                    _ => return self.last_seen(later, has_skipped),
                }
            }
        }
        Ok(None)
    }

    /// The latest versions, the oldest first. A deletion has the version 0. Tells on standard error what is not read.
    pub(super) fn versions(&self) -> Result<Vec<KeyValue>, String> {
        let mut versions = Vec::new();
        let (mut bytes, mut has_skipped) = (0, false);
        let mut revision = self.last;
        while revision >= self.first && bytes <= BYTES_MAX && versions.len() < VERSIONS_MAX {
            if let Some(kv) = self.at(revision)? {
                revision = kv.mod_revision - 1;
                bytes += kv.value.len();
                versions.push(kv);
            } else if let Some(seen) = self.last_seen(revision, &mut has_skipped)? {
                revision = seen;
                versions.push(KeyValue {
                    key: self.key.clone(),
                    mod_revision: seen + 1,
                    ..Default::default()
                });
            } else {
                revision = 0;
            }
        }
        if revision >= self.first {
            eprintln!(
                "there may be earlier versions: use --from with a snapshot to list them, or \
                 --print-revision to print one of them"
            );
        } else if !versions.is_empty() && has_skipped {
            eprintln!(
                "versions that existed only briefly may be missing: use --from with a snapshot to \
                 list all versions"
            );
        }
        if self.first > 1 && revision < self.first && !versions.is_empty() {
            eprintln!("the history before revision {} is compacted", self.first);
        }
        versions.reverse();
        Ok(versions)
    }
}
