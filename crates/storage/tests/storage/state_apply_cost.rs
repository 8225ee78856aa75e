//! Tests that a small command which reads much stored data is charged for that data.

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::support::{Fixture, get, put, put_op};

#[test]
fn a_transaction_costs_the_bytes_that_it_reads() {
    let mut fixture = Fixture::new();
    fixture.entry((0..100).map(|n| put_op(&format!("k{n:03}"), &"v".repeat(10_000))).collect());
    let cost = |request| {
        let success = vec![RequestOp { request: Some(request) }];
        fixture.reader.apply_cost(&Op::Txn(TxnRequest { success, ..TxnRequest::default() }))
    };
    let first = RangeRequest { limit: 1, ..get("k", "l") };
    let highest = RangeRequest {
        sort_target: SortTarget::Value as i32,
        sort_order: SortOrder::Descend as i32,
        ..first.clone()
    };
    let whole_range = cost(Request::RequestRange(get("k", "l")));
    assert!(whole_range > 200_000, "{whole_range}");
    assert!(cost(Request::RequestRange(first)) < whole_range / 20);
    assert!(cost(Request::RequestRange(highest)) >= whole_range, "a sort reads all values");
    assert_eq!(cost(Request::RequestPut(put("k000", "new"))), 0);
    let copy = PutRequest { ignore_value: true, ..put("k000", "") };
    assert!(cost(Request::RequestPut(copy)) >= 10_000);
}
