//! Predicts whether a read is short and needs no disk access. Such a read may run directly on an
//! async thread instead of a blocking thread.

use bytes::Bytes;
use kelson_api::etcdserverpb::compare::CompareTarget;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{RangeRequest, TxnRequest};

use super::entry::IndexEntry;
use super::range;
use super::reader::Reader;
use super::span::KeySpan;
use crate::base::types::RecentRevisions;

/// Maximum number of keys, including deleted keys, that a read on an async thread may visit.
/// Reading this many keys takes about 100 us. A read that visits more keys runs on a blocking
/// thread.
const QUICK_KEYS: usize = 1000;
/// Maximum number of bytes that a read on an async thread may decompress, which takes about as long
/// as reading `QUICK_KEYS` keys.
const QUICK_UNCOMPRESSED: u32 = 128 << 10;

impl Reader {
    /// Whether a range needs no disk access and visits so few keys that it may run on an async
    /// thread.
    pub fn is_quick(&self, request: &RangeRequest) -> bool {
        !self.state.is_loading() && self.keys_visited(request) <= QUICK_KEYS
    }

    /// Like `is_quick`, but for a read-only transaction. The limit applies to all its compares and
    /// ranges together.
    pub fn is_quick_txn(&self, request: &TxnRequest) -> bool {
        let compares = request.compare.iter().map(|compare| {
            let key = &compare.key;
            let range_end = &compare.range_end;
            let is_slow = compare.target == CompareTarget::Value as i32
                && self.has_slow_values(key, range_end, usize::MAX);
            if is_slow { usize::MAX } else { self.keys_passed(key, range_end, usize::MAX) }
        });
        let operations = request.success.iter().chain(&request.failure);
        let ranges = operations.map(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => self.keys_visited(range),
            _ => usize::MAX,
        });
        !self.state.is_loading()
            && compares.chain(ranges).try_fold(QUICK_KEYS, usize::checked_sub).is_some()
    }

    /// Estimates how many keys a range request holds in memory, and their total size in bytes.
    pub fn estimate(&self, request: &RangeRequest) -> (u64, u64) {
        if request.count_only {
            return (0, 0);
        }
        let limit = u64::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let limit = limit.unwrap_or(u64::MAX);
        let stops_at_limit = range::is_key_order(request) && !range::has_filters(request);
        let span = KeySpan::new(&request.key, &request.range_end);
        let mut keys = 0;
        let mut bytes = 0;
        let mut largest_mean = 0;
        for (part_keys, part_bytes) in self.state.index.read().sizes(&span) {
            keys += part_keys;
            bytes += part_bytes;
            largest_mean = largest_mean.max(part_bytes / part_keys.max(1));
            if stops_at_limit && keys >= limit {
                break;
            }
        }
        // A sort holds half as many rows again before it drops those beyond the limit.
        let keys = keys.min(if stops_at_limit { limit } else { limit.saturating_add(limit / 2) });
        (keys, if range::needs_values(request) { bytes.min(keys * largest_mean) } else { 0 })
    }

    /// Returns the number of keys that a range request visits, including deleted keys, or
    /// `usize::MAX` if the request may read the disk. Above `QUICK_KEYS` the number is not exact.
    fn keys_visited(&self, request: &RangeRequest) -> usize {
        let is_old = request.revision > 0 && request.revision < self.revision();
        let may_lack_values = self.state.memory.feed_lacks_values_of(request.revision);
        if is_old && (may_lack_values || request.revision < self.state.feed.first() - 1) {
            return usize::MAX;
        }
        if request.range_end.is_empty() {
            let is_slow = range::needs_values(request)
                && self.has_slow_values(&request.key, &request.range_end, 1);
            return if is_slow { usize::MAX } else { 1 };
        }
        // A read at an older revision visits the later changes to count the keys. Each later change
        // may also have created a key that the read has to skip.
        let later = if is_old { self.changes_after(request.revision) } else { 0 };
        if request.count_only || later > QUICK_KEYS {
            return later;
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let can_stop_early = limit > 0 && request.sort_order == 0 && !range::has_filters(request);
        let wanted = if can_stop_early { limit.saturating_add(later) } else { usize::MAX };
        let visited = self.keys_passed(&request.key, &request.range_end, wanted);
        // The read also looks at the next key, to find out whether there are more.
        let is_slow = range::needs_values(request)
            && self.has_slow_values(&request.key, &request.range_end, visited + 1);
        if is_slow { usize::MAX } else { visited }
    }

    /// Whether reading the values of the first `keys` keys of a range needs the disk or too much
    /// decompression. Examines at most `QUICK_KEYS` keys.
    fn has_slow_values(&self, key: &Bytes, range_end: &Bytes, keys: usize) -> bool {
        if !self.state.memory.is_partial() {
            return false;
        }
        let span = KeySpan::new(key, range_end);
        let index = self.state.index.read();
        let mut uncompressed = 0_u32;
        let mut is_slow = |entry: &IndexEntry| {
            if entry.is_loaded() || !entry.is_live() {
                return false;
            }
            uncompressed = uncompressed.saturating_add(entry.size());
            // The cache may evict a row before the read runs, so a cached row only counts if the
            // index also has the address of its value.
            let is_cached = !entry.is_only_on_disk() && self.state.memory.cache.has(entry.at());
            uncompressed > QUICK_UNCOMPRESSED || !is_cached && !entry.is_in_memory()
        };
        if let Some(key) = span.single() {
            return index.get(key).is_some_and(is_slow);
        }
        let Some(bounds) = span.bounds(None) else { return false };
        index.range(bounds).take(keys.min(QUICK_KEYS)).any(&mut is_slow)
    }

    /// Returns the number of keys, including deleted keys, that a walk visits before it finds more
    /// than `wanted` live keys. Above `QUICK_KEYS` the number is not exact.
    fn keys_passed(&self, key: &Bytes, range_end: &Bytes, wanted: usize) -> usize {
        if range_end.is_empty() {
            return 1;
        }
        let span = KeySpan::new(key, range_end);
        self.state.index.read().count_before(&span, wanted, QUICK_KEYS + 1)
    }

    /// Number of changes after an older revision. `usize::MAX` if they are no longer all in memory.
    /// Above `QUICK_KEYS` the number is not exact.
    fn changes_after(&self, revision: i64) -> usize {
        let revisions = usize::try_from(self.revision() - revision).unwrap_or(0);
        if revisions > QUICK_KEYS {
            return revisions;
        }
        match self.state.feed.recent(revision) {
            RecentRevisions::Batches(later) => later.iter().map(|batch| batch.events.len()).sum(),
            RecentRevisions::TooOld => usize::MAX,
        }
    }
}
