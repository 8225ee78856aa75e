//! The requests that the floods and the modest client share.

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, WatchCreateRequest, WatchRequest,
};
use kelson_api::prefix_end;

/// The value is random, so that no compression makes it cheaper.
pub(super) fn put(key: String, bytes: usize) -> PutRequest {
    let mut value = vec![0; bytes];
    fastrand::fill(&mut value);
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub(super) fn get(key: String) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

pub(super) fn list(prefix: &str) -> RangeRequest {
    RangeRequest { range_end: prefix_end(prefix.as_bytes()), ..get(prefix.to_owned()) }
}

pub(super) fn watch(key: &'static str) -> WatchRequest {
    let create = WatchCreateRequest { key: key.into(), ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub(super) fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
