//! Checks a key-value request before it is proposed or read. The checks run in etcd's order, so a
//! request with several faults gets the same error as from etcd. Checks that depend on the stored
//! data are made when the entry is applied.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use kelson_api::Error;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// Checks a range: it needs a key and known sort options.
///
/// # Errors
/// `EmptyKey`, `InvalidSortOption`.
pub(crate) fn range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if known { Ok(()) } else { Err(Error::InvalidSortOption) }
}

/// Checks a range for streaming: its keys must come in key order and unfiltered.
///
/// # Errors
/// As [`range`], then `StreamSort`, then `StreamFilter`.
pub(crate) fn range_stream(request: &RangeRequest) -> Result<(), Error> {
    range(request)?;
    // Without a sort order the keys come in key order, whatever the sort target.
    let by_key = request.sort_target == SortTarget::Key as i32;
    let in_key_order = request.sort_order == SortOrder::None as i32
        || (by_key && request.sort_order == SortOrder::Ascend as i32);
    if !in_key_order {
        return Err(Error::StreamSort);
    }
    let filtered = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filtered.iter().any(|bound| *bound != 0) { Err(Error::StreamFilter) } else { Ok(()) }
}

/// Checks a put: it needs a key, and must not set a value or lease that it also asks to ignore.
///
/// # Errors
/// `EmptyKey`, `ValueProvided`, `LeaseProvided`.
pub(crate) fn put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete: it needs a key.
///
/// # Errors
/// `EmptyKey`.
pub(crate) fn delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Maximum nesting depth of transactions, including the outermost. Each level takes two levels of
/// protobuf messages, and the decoder refuses more than a hundred levels. A command that members
/// can append to the log but cannot decode again would stop every member.
const LEVELS_MAX: usize = 32;

/// Checks a transaction: its nesting depth, the size of each level, each operation in order, and
/// finally whether the transaction would change a key twice.
///
/// # Errors
/// `TooManyOps`, the errors of the single operations, `KeyNotFound` for an empty operation,
/// `DuplicateKey`.
pub(crate) fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_level(request, max_ops, LEVELS_MAX)?;
    changed_keys(&request.success)?;
    changed_keys(&request.failure)?;
    Ok(())
}

/// Whether the transaction contains only ranges, so it can be answered without a log entry. A
/// nested transaction counts as a write even if it only reads.
#[must_use]
pub(crate) fn is_read_only(request: &TxnRequest) -> bool {
    branches(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether a read-only transaction may be answered from local state: all its ranges are
/// serializable.
#[must_use]
pub(crate) fn is_serializable(request: &TxnRequest) -> bool {
    branches(request)
        .all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

/// The operations of both branches of this level.
pub(crate) fn branches(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// Checks one nesting level. A nested transaction may use `max_ops` minus the length of its
/// parent's longest list, and may nest one level less deep.
fn check_level(request: &TxnRequest, max_ops: usize, levels: usize) -> Result<(), Error> {
    let levels = levels.checked_sub(1).ok_or(Error::TooManyOps)?;
    let widest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(left) = max_ops.checked_sub(widest) else {
        return Err(Error::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in branches(request) {
        match &op.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Request::RequestTxn(request)) => check_level(request, left, levels)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that one branch changes, including those of nested transactions.
#[derive(Default)]
struct ChangedKeys<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: KeyIntervals,
}

/// Collects the keys that a branch changes and refuses a key that it changes twice.
///
/// The steps run in etcd's order, which determines the overlaps that are detected. The deletes of
/// this level come first. The nested transactions follow one by one, each checked against the
/// deletes collected so far but not against its own deletes. The puts of this level come last. The
/// nested siblings [put k], [delete k] therefore pass, while [delete k], [put k] do not.
fn changed_keys(ops: &[RequestOp]) -> Result<ChangedKeys<'_>, Error> {
    let mut found = ChangedKeys::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(request)) = &op.request {
            found.deletes.insert(request);
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            let then = changed_keys(&nested.success)?;
            let otherwise = changed_keys(&nested.failure)?;
            merge_nested(&mut found, then, otherwise)?;
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(request)) = &op.request {
            add_put(&mut found, &request.key)?;
        }
    }
    Ok(found)
}

/// Merges a nested transaction into its parent. Only one of its branches runs, so both may put the
/// same key.
fn merge_nested<'a>(
    found: &mut ChangedKeys<'a>,
    then: ChangedKeys<'a>,
    otherwise: ChangedKeys<'a>,
) -> Result<(), Error> {
    for key in &then.puts {
        add_put(found, key)?;
    }
    for key in otherwise.puts {
        // If both branches put the key, the key was already checked for the first branch.
        if !then.puts.contains(key) {
            add_put(found, key)?;
        }
    }
    found.deletes.merge(then.deletes);
    found.deletes.merge(otherwise.deletes);
    Ok(())
}

fn add_put<'a>(found: &mut ChangedKeys<'a>, key: &'a [u8]) -> Result<(), Error> {
    if found.deletes.contains(key) || !found.puts.insert(key) {
        return Err(Error::DuplicateKey);
    }
    Ok(())
}

/// A union of half-open key intervals. The intervals are kept disjoint, so that a lookup examines
/// only one interval.
#[derive(Default)]
struct KeyIntervals {
    /// Maps the start of each interval to its exclusive end.
    by_start: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl KeyIntervals {
    /// Adds the keys of a delete. As in etcd's check, the open range end `\0` is compared like any
    /// other key, and is the smallest key. The interval is then empty, so such a delete never
    /// conflicts with a put.
    fn insert(&mut self, request: &DeleteRangeRequest) {
        let start = request.key.to_vec();
        let end = if request.range_end.is_empty() {
            let mut end = start.clone();
            end.push(0);
            end
        } else {
            request.range_end.to_vec()
        };
        self.insert_interval(start, end);
    }

    fn insert_interval(&mut self, mut start: Vec<u8>, mut end: Vec<u8>) {
        if end <= start {
            return;
        }
        // Each iteration merges one stored interval that touches the new interval. The remaining
        // intervals are disjoint from it.
        while let Some((key, value)) = self.by_start.range(..=end.clone()).next_back() {
            if *value < start {
                break;
            }
            let key = key.clone();
            let value = self.by_start.remove(&key).expect("the key was just read from the map");
            start = start.min(key);
            end = end.max(value);
        }
        self.by_start.insert(start, end);
    }

    fn merge(&mut self, other: KeyIntervals) {
        for (start, end) in other.by_start {
            self.insert_interval(start, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let mut up_to = self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        up_to.next_back().is_some_and(|(_, end)| end.as_slice() > key)
    }
}

#[cfg(test)]
mod tests;
