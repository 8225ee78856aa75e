//! Estimates how long a command takes to apply. The command's size is not enough for this: a range
//! of a few bytes may cover millions of keys. The unit is the time that one byte of a value takes
//! to replicate.

use bytes::Bytes;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::compare::CompareTarget;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};

use super::range::{has_filters, is_key_order};
use super::reader::Reader;
use super::span::KeySpan;

/// The cost of reading one key of a range, and the cost of deleting one. The unit is the time to
/// replicate one byte of a value.
const READ_COST: usize = 16;
const DELETION_COST: usize = 256;
/// Reading this many bytes of stored values takes about as long as replicating one byte.
const READ_BYTES_PER_COST: usize = 4;

impl Reader {
    /// Estimates the time that a command needs to read, copy or delete stored data. The unit is
    /// the time to replicate one byte of a value. Does not read the disk.
    pub fn apply_cost(&self, op: &Op) -> usize {
        match op {
            Op::DeleteRange(request) => {
                self.keys_in_range(&request.key, &request.range_end) * DELETION_COST
            }
            Op::Put(request) => self.put_cost(request),
            Op::Txn(request) => self.txn_cost(request),
            Op::LeaseRevoke(request) => self.lease_keys_memory(request.id),
            _ => 0,
        }
    }

    fn txn_cost(&self, txn: &TxnRequest) -> usize {
        let compares = txn.compare.iter().filter(|it| !it.range_end.is_empty()).map(|compare| {
            let key = compare.key.clone();
            let range_end = compare.range_end.clone();
            let keys_only = compare.target != CompareTarget::Value as i32;
            self.read_cost(&RangeRequest { key, range_end, keys_only, ..RangeRequest::default() })
        });
        let requests = txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request);
        let costs = requests.map(|request| match request {
            Request::RequestRange(range) => self.read_cost(range),
            Request::RequestDeleteRange(deletion) => {
                self.keys_in_range(&deletion.key, &deletion.range_end) * DELETION_COST
            }
            Request::RequestTxn(nested) => self.txn_cost(nested),
            Request::RequestPut(put) => self.put_cost(put),
        });
        compares.chain(costs).sum()
    }

    fn put_cost(&self, put: &PutRequest) -> usize {
        if put.ignore_value { self.size_of(&put.key) } else { 0 }
    }

    /// Returns 0 for a single key, so that the usual commands do not lock the index.
    fn read_cost(&self, range: &RangeRequest) -> usize {
        if range.range_end.is_empty() {
            return 0;
        }
        // With a sort or a filter, the limit does not reduce the number of keys that are read.
        let limit = if is_key_order(range) && !has_filters(range) { range.limit } else { 0 };
        let (keys, bytes) = self.estimate(&RangeRequest { limit, ..range.clone() });
        keys as usize * READ_COST + bytes as usize / READ_BYTES_PER_COST
    }

    /// Returns 0 for a single key, so that the usual commands do not lock the index.
    fn keys_in_range(&self, key: &Bytes, range_end: &Bytes) -> usize {
        if range_end.is_empty() {
            return 0;
        }
        self.state.index.read().count(&KeySpan::new(key, range_end)) as usize
    }
}
