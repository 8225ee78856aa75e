//! Answers range requests: selects, filters, sorts, limits and strips keys as etcd does. Reads the
//! disk only for revisions that are no longer in the feed (the in-memory ring of recent revisions),
//! and for values that were evicted from memory.

use std::cmp::Ordering;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse};
use kelson_api::mvccpb::KeyValue;

use super::span::KeySpan;
use super::state::{RequestError, State};
use super::walk::{FoundRow, KeyWalk, STEP, count_keys, find, find_row, resolve_all};

/// The approximate maximum size of one batch of reads from disk. Unit: bytes.
pub(super) const READ_BYTES: usize = 1 << 20;

/// Answers a request. `current` is the newest revision that the caller may see.
pub(crate) fn range(
    state: &State,
    request: &RangeRequest,
    current: i64,
) -> Result<RangeResponse, RequestError> {
    let response = range_within(state, request, current, &mut { usize::MAX })?;
    Ok(response.expect("no range has that many bytes"))
}

/// As [`range`], but returns `None` if the rows need more than `room` bytes. Otherwise reduces
/// `room` by the size of the rows.
pub(super) fn range_within(
    state: &State,
    request: &RangeRequest,
    current: i64,
    room: &mut usize,
) -> Result<Option<RangeResponse>, RequestError> {
    let revision = revision_to_read(state, request, current)?;
    let span = KeySpan::new(&request.key, &request.range_end);
    if request.count_only {
        let count = count_keys(state, &span, revision)?;
        state.compaction.check_readable(revision)?;
        return Ok(Some(RangeResponse { count, ..RangeResponse::default() }));
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let is_limited_before_sort =
        !has_filters(request) && request.sort_order == SortOrder::None as i32;
    let reads_all = limit == 0 || !(is_limited_before_sort || is_key_order(request));
    // One row beyond the limit shows whether there are more.
    let kept = if limit == 0 { usize::MAX } else { limit.saturating_add(1) };
    let wanted = if reads_all { usize::MAX } else { kept };
    // If the limit applies after a sort, most rows are discarded, so values are read only for the
    // rows that remain.
    let defers_values = reads_all && limit > 0 && request.sort_target != SortTarget::Value as i32;
    let fields = defers_values.then(|| RangeRequest { keys_only: true, ..request.clone() });
    let first = fields.as_ref().unwrap_or(request);
    let collected = collect(state, first, span.clone(), revision, wanted, kept, room)?;
    let Some(Collected { mut kvs, key_count }) = collected else { return Ok(None) };
    let count = match key_count {
        Some(count) => count,
        None => count_keys(state, &span, revision)?,
    };
    sort(request, &mut kvs);
    let more = limit > 0 && kvs.len() > limit;
    if more {
        kvs.truncate(limit);
    }
    if defers_values && !request.keys_only {
        for kv in &mut kvs {
            *kv = find(state, &kv.key, revision)?.unwrap_or_default();
            if !is_key_order(request) && !take(room, kv.value.len()) {
                return Ok(None);
            }
        }
    }
    kvs.iter_mut().for_each(|kv| clear_unrequested(request, kv));
    state.compaction.check_readable(revision)?;
    Ok(Some(RangeResponse { header: None, kvs, more, count }))
}

/// The revision to read. Fails if the requested revision is compacted or later than `current`.
pub(crate) fn revision_to_read(
    state: &State,
    request: &RangeRequest,
    current: i64,
) -> Result<i64, Error> {
    let revision = if request.revision <= 0 { current } else { request.revision };
    if revision > current {
        return Err(Error::FutureRevision);
    }
    state.compaction.check_readable(revision)?;
    Ok(revision)
}

struct Collected {
    kvs: Vec<KeyValue>,
    /// Number of keys in the span, if the walk reached its end.
    key_count: Option<i64>,
}

/// Reads up to `wanted` rows that pass the filters; `None` if they exceed `room`. Rows that cannot
/// be among the first `kept` in the requested order are dropped along the way, so memory depends on
/// the limit and not on the range.
fn collect(
    state: &State,
    request: &RangeRequest,
    span: KeySpan,
    revision: i64,
    wanted: usize,
    kept: usize,
    room: &mut usize,
) -> Result<Option<Collected>, RequestError> {
    let mut kvs = Vec::new();
    if let Some(key) = span.single() {
        let found = find_row(state, key, revision)?;
        let key_count = i64::from(found.is_some());
        resolve(state, request, revision, found, &mut kvs)?;
        return Ok(Some(Collected { kvs, key_count: Some(key_count) }));
    }
    let mut walk = KeyWalk::new(span, revision).with_values(needs_values(request));
    let mut found = Vec::with_capacity(STEP.min(wanted));
    let mut key_count = 0;
    // The memory of the rows that are held for a sort.
    let mut held = 0;
    while !walk.is_done() {
        if kvs.len() >= wanted {
            return Ok(Some(Collected { kvs, key_count: None }));
        }
        walk.step_within(state, wanted - kvs.len(), READ_BYTES, &mut found)?;
        key_count += i64::try_from(found.len()).expect("one step");
        if is_key_order(request) {
            if !take(room, found.iter().map(|row| row.cost(needs_values(request))).sum()) {
                return Ok(None);
            }
            resolve(state, request, revision, found.drain(..), &mut kvs)?;
            continue;
        }
        let before = kvs.len();
        resolve(state, request, revision, found.drain(..), &mut kvs)?;
        held += memory(&kvs[before..]);
        // Sorting only after the rows have grown by half keeps the total time at O(n log kept).
        if kvs.len() > kept.saturating_add(kept / 2) || held > *room && kvs.len() > kept {
            sort(request, &mut kvs);
            held -= memory(&kvs[kept..]);
            kvs.truncate(kept);
        }
        if held > *room {
            return Ok(None);
        }
    }
    *room -= held;
    Ok(Some(Collected { kvs, key_count: Some(key_count) }))
}

/// Reduces `room` by `bytes`. Returns false, and changes nothing, if `room` is smaller.
fn take(room: &mut usize, bytes: usize) -> bool {
    room.checked_sub(bytes).map(|left| *room = left).is_some()
}

/// The memory of rows that are held for a sort. Unit: bytes.
fn memory(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| size_of::<KeyValue>() + kv.key.len() + kv.value.len()).sum()
}

/// Adds found rows that pass the filters to `kvs`. Values that are only on disk are read together.
pub(crate) fn resolve(
    state: &State,
    request: &RangeRequest,
    revision: i64,
    found: impl IntoIterator<Item = FoundRow>,
    kvs: &mut Vec<KeyValue>,
) -> Result<(), RequestError> {
    if !has_filters(request) {
        return resolve_all(state, revision, needs_values(request), found, kvs);
    }
    let mut read = Vec::new();
    resolve_all(
        state,
        revision,
        needs_values(request),
        found.into_iter().filter(|row| may_pass(request, row)),
        &mut read,
    )?;
    kvs.extend(read.into_iter().filter(|kv| passes_filters(request, kv)));
    Ok(())
}

/// Returns false if the index alone shows that a row does not pass the filters.
pub(super) fn may_pass(request: &RangeRequest, row: &FoundRow) -> bool {
    !has_filters(request) || row.without_value().is_none_or(|kv| passes_filters(request, &kv))
}

/// Whether the values are needed, either in the response or for sorting.
pub(crate) fn needs_values(request: &RangeRequest) -> bool {
    !request.keys_only || request.sort_target == SortTarget::Value as i32
}

/// Clears the value for a request with `keys_only`. The lease stays, as in etcd 3.4 to 3.6:
/// programs use the lease to recognize held locks.
pub(crate) fn clear_unrequested(request: &RangeRequest, kv: &mut KeyValue) {
    if request.keys_only && !kv.value.is_empty() {
        // The key is copied, because it may share its buffer with the value.
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::new();
    }
}

/// Whether any revision filter is on.
pub(crate) fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

pub(super) fn passes_filters(request: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |low: i64, high: i64, revision: i64| {
        (low == 0 || revision >= low) && (high == 0 || revision <= high)
    };
    within(request.min_mod_revision, request.max_mod_revision, kv.mod_revision)
        && within(request.min_create_revision, request.max_create_revision, kv.create_revision)
}

/// Whether keys are requested in the order of the walk, so that a limit can end the walk early.
pub(super) fn is_key_order(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Key as i32 && request.sort_order != SortOrder::Descend as i32
}

/// Sorts as requested. A sort target other than the key without an order means ascending, applied
/// after the limit. Equal items stay in key order, which etcd does not guarantee. An unknown target
/// counts as the key.
pub(crate) fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    if is_key_order(request) {
        return;
    }
    let compare: fn(&KeyValue, &KeyValue) -> Ordering =
        match SortTarget::try_from(request.sort_target).unwrap_or_default() {
            SortTarget::Key => |a, b| a.key.cmp(&b.key),
            SortTarget::Version => |a, b| a.version.cmp(&b.version),
            SortTarget::Create => |a, b| a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => |a, b| a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => |a, b| a.value.cmp(&b.value),
        };
    let is_descending = request.sort_order == SortOrder::Descend as i32;
    kvs.sort_by(|a, b| if is_descending { compare(b, a) } else { compare(a, b) });
}
