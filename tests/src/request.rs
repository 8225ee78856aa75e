//! Makes the usual requests. A test sets further fields with `..`.

use kelson_api::etcdserverpb as pb;
use pb::request_op::Request as Op;

fn bytes(text: impl AsRef<[u8]>) -> bytes::Bytes {
    text.as_ref().to_vec().into()
}

/// A put without a lease.
pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() }
}

/// A put with a lease; 0 is none.
pub fn leased(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> pb::PutRequest {
    pb::PutRequest { lease, ..put(key, value) }
}

/// A linearizable read of one key.
pub fn get(key: impl AsRef<[u8]>) -> pb::RangeRequest {
    range(key, "")
}

/// A linearizable read of a range.
pub fn range(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

/// A deletion of a range, or of one key if `end` is empty.
pub fn delete(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(end), prev_kv: false }
}

/// The creation of a watch of a range, or of one key if `end` is empty.
pub fn watcher(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

/// The message of a watch stream that creates this watch.
pub fn watch(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) }
}

/// A put in a transaction.
pub fn put_op(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
    Op::RequestPut(put(key, value))
}

/// A deletion in a transaction.
pub fn delete_op(key: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Op {
    Op::RequestDeleteRange(delete(key, end))
}

/// A transaction without compares.
pub fn txn(operations: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// A request with the token of a login.
pub fn with_token<T>(token: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("ASCII"));
    request
}

/// A value that does not compress. The same seed gives the same bytes.
pub fn random_value(seed: u64, len: usize) -> Vec<u8> {
    let mut value = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut value);
    value
}
