//! Computes the most that a write can add to the database and to memory.

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use kelson_storage::put_memory;

/// The cost of a key in addition to its own bytes and its value. Unit: bytes.
pub(super) const KEY_OVERHEAD: usize = 256;

/// The cost of granting a lease.
pub(crate) const LEASE_COST: Cost = Cost { bytes: 64, memory: 640, kept: 0 };

/// How many copies of the retained value are in memory after a put with `ignore_value`: the old
/// row, the new row, and two in the checkpoint.
const KEPT_COPIES: i64 = 4;

/// The most that a request can add to the database and to memory. Unit: bytes.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct Cost {
    /// The growth of the database, as etcd counts it.
    pub(super) bytes: i64,
    /// The growth of the memory that cannot be evicted.
    pub(super) memory: i64,
    /// The part of `memory` that `ignore_value` needs, only until the next checkpoint.
    pub(super) kept: i64,
}

impl Cost {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            memory: self.memory + other.memory,
            kept: self.kept + other.kept,
        }
    }
}

/// Returns the cost of a put. `size_of` returns the current size of a key with its value, which
/// `ignore_value` writes again.
#[must_use]
pub(crate) fn put_cost(request: &PutRequest, size_of: &impl Fn(&[u8]) -> usize) -> Cost {
    let old = if request.ignore_value { size_of(&request.key) } else { 0 };
    let bytes = (KEY_OVERHEAD + request.key.len() + request.value.len() + old) as i64;
    let kept = KEPT_COPIES * old as i64;
    Cost { bytes, memory: put_memory(&request.key, bytes as usize) + kept, kept }
}

/// A transaction costs as much as its more expensive branch.
#[must_use]
pub(crate) fn txn_cost(request: &TxnRequest, size_of: &impl Fn(&[u8]) -> usize) -> Cost {
    let success = branch_cost(&request.success, size_of);
    let failure = branch_cost(&request.failure, size_of);
    Cost {
        bytes: success.bytes.max(failure.bytes),
        memory: success.memory.max(failure.memory),
        kept: success.kept.max(failure.kept),
    }
}

fn branch_cost(ops: &[RequestOp], size_of: &impl Fn(&[u8]) -> usize) -> Cost {
    let costs = ops.iter().map(|op| match &op.request {
        Some(Request::RequestPut(request)) => put_cost(request, size_of),
        Some(Request::RequestTxn(request)) => txn_cost(request, size_of),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => Cost::default(),
    });
    costs.fold(Cost::default(), Cost::plus)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn put(key: &'static str, value: &'static str) -> PutRequest {
        PutRequest {
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::from_static(value.as_bytes()),
            ..Default::default()
        }
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[test]
    fn a_put_costs_its_bytes_and_a_fixed_share() {
        assert_eq!(put_cost(&put("", ""), &|_| 1000).bytes, 256);
        assert_eq!(put_cost(&put("abc", "12345"), &|_| 1000).bytes, 264);
        let keeping = PutRequest { ignore_value: true, ..put("abc", "") };
        assert_eq!(put_cost(&keeping, &|_| 1000).bytes, 1259);
    }

    #[test]
    fn a_transaction_costs_its_dearer_branch() {
        let nested = TxnRequest {
            failure: vec![op(Request::RequestPut(put("k", "v")))],
            ..Default::default()
        };
        let request = TxnRequest {
            compare: Vec::new(),
            success: vec![op(Request::RequestPut(put("a", "1"))), op(Request::RequestTxn(nested))],
            failure: vec![op(Request::RequestDeleteRange(Default::default()))],
        };
        assert_eq!(txn_cost(&request, &|_| 0).bytes, 2 * 258);
        let reading = TxnRequest {
            success: vec![op(Request::RequestRange(Default::default()))],
            ..Default::default()
        };
        assert_eq!(txn_cost(&reading, &|_| 0), Cost::default());
    }
}
