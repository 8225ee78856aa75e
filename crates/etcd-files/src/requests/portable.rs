//! Rewrites a transaction into a form that all releases of etcd apply in the same way as Kelson.
//! The releases differ in the checks that they make before they apply a transaction:
//!
//! - 3.5 and 3.6 skip the range operations on every member except the member that serves the
//!   client. They would therefore apply the writes of a transaction that Kelson refuses because one
//!   of its ranges fails. They do not skip ranges in nested transactions.
//! - Releases before 3.5.33, 3.6.14 and 3.7.1 let nested puts pass a NOSPACE alarm, and the oldest
//!   of them check no permissions of nested operations.
//! - Whether a user may name a range that ends before its start depends on the shape of etcd's tree
//!   of permissions.

use bytes::Bytes;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

/// Lets each range that ends before its start end at its start. It has no keys either way.
pub(super) fn straighten(txn: &mut TxnRequest) {
    let straight = |key: &Bytes, end: &mut Bytes| {
        if !matches!(&end[..], b"" | b"\0") && *end < *key {
            end.clone_from(key);
        }
    };
    txn.compare.iter_mut().for_each(|compare| straight(&compare.key, &mut compare.range_end));
    for request in txn.success.iter_mut().chain(&mut txn.failure).flat_map(|op| &mut op.request) {
        match request {
            Request::RequestRange(range) => straight(&range.key, &mut range.range_end),
            Request::RequestDeleteRange(delete) => straight(&delete.key, &mut delete.range_end),
            Request::RequestTxn(inner) => straighten(inner),
            Request::RequestPut(_) => {}
        }
    }
}

/// Whether a transaction may delete a key, and then put it. etcd's search for overlaps refuses that,
/// unless the deletion has no end. etcd then panics if the put keeps the value or lease. Otherwise a
/// compaction to this revision removes the new row, and etcd ends at the next read of the key.
pub(super) fn reuses_deleted_key(txn: &TxnRequest) -> bool {
    reuses(txn, &mut None)
}

/// `deleted` is the lowest key from which on all keys may be deleted so far.
fn reuses<'a>(txn: &'a TxnRequest, deleted: &mut Option<&'a Bytes>) -> bool {
    let before = *deleted;
    let lower = |one: Option<&'a Bytes>, other| one.into_iter().chain(other).min();
    [&txn.success, &txn.failure].into_iter().any(|branch| {
        let mut here = before;
        let is_found = branch.iter().flat_map(|op| &op.request).any(|request| match request {
            Request::RequestDeleteRange(delete) if delete.range_end[..] == *b"\0" => {
                here = lower(here, Some(&delete.key));
                false
            }
            Request::RequestPut(put) => here.is_some_and(|from| *from <= put.key),
            Request::RequestTxn(inner) => reuses(inner, &mut here),
            _ => false,
        });
        *deleted = lower(*deleted, here);
        is_found
    })
}

/// Whether a transaction has a read that can fail, or a nested one.
pub(super) fn needs_wrapping(txn: &TxnRequest) -> bool {
    requests(txn).any(|request| match request {
        Request::RequestRange(range) => range.revision != 0,
        other => matches!(other, Request::RequestTxn(_)),
    })
}

/// Makes a transaction the only operation of another one. The branch of that one which never runs names one
/// of its writes, a put if there is any. There each release sees the write, and refuses it during an alarm
/// or after a change of permissions.
pub(super) fn wrap(txn: TxnRequest) -> TxnRequest {
    let put = find(&txn, |request| match request {
        Request::RequestPut(put) => {
            Some(Request::RequestPut(PutRequest { key: put.key.clone(), ..PutRequest::default() }))
        }
        _ => None,
    });
    let delete = |request: &Request| {
        matches!(request, Request::RequestDeleteRange(_)).then(|| request.clone())
    };
    let write = put.or_else(|| find(&txn, delete));
    let op = |request| RequestOp { request: Some(request) };
    let success = vec![op(Request::RequestTxn(txn))];
    let failure = Vec::from_iter(write.map(op));
    TxnRequest { compare: Vec::new(), success, failure }
}

fn requests(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request)
}

fn find(txn: &TxnRequest, wanted: fn(&Request) -> Option<Request>) -> Option<Request> {
    requests(txn).find_map(|request| match request {
        Request::RequestTxn(inner) => find(inner, wanted),
        other => wanted(other),
    })
}
