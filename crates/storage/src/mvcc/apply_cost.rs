//! Estimates how long a command takes to apply. The command's size is not enough for this: a range
//! of a few bytes may cover millions of keys. The unit is the time that one byte of a value takes
//! to replicate.

use bytes::Bytes;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::TxnRequest;
use kelson_api::etcdserverpb::request_op::Request;

use super::range::is_key_order;
use super::reader::Reader;
use super::span::KeySpan;

/// The cost of reading one key of a range, and the cost of deleting one. The unit is the time to
/// replicate one byte of a value.
const READ_COST: usize = 16;
const DELETION_COST: usize = 256;

impl Reader {
    /// Estimates the time to apply the range reads and range deletions of a command. The unit is
    /// the time to replicate one byte of a value. Does not read the disk.
    pub fn apply_cost(&self, op: &Op) -> usize {
        match op {
            Op::DeleteRange(request) => {
                self.keys_in_range(&request.key, &request.range_end) * DELETION_COST
            }
            Op::Txn(request) => self.txn_cost(request),
            Op::LeaseRevoke(request) => self.lease_keys_memory(request.id),
            _ => 0,
        }
    }

    fn txn_cost(&self, txn: &TxnRequest) -> usize {
        let compares = txn.compare.iter().map(|it| self.keys_in_range(&it.key, &it.range_end));
        let requests = txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request);
        let costs = requests.map(|request| match request {
            Request::RequestRange(range) => {
                let limit = usize::try_from(range.limit).ok();
                let limit = limit.filter(|limit| *limit > 0 && is_key_order(range));
                let keys = self.keys_in_range(&range.key, &range.range_end);
                keys.min(limit.unwrap_or(keys)) * READ_COST
            }
            Request::RequestDeleteRange(deletion) => {
                self.keys_in_range(&deletion.key, &deletion.range_end) * DELETION_COST
            }
            Request::RequestTxn(nested) => self.txn_cost(nested),
            Request::RequestPut(_) => 0,
        });
        compares.sum::<usize>() * READ_COST + costs.sum::<usize>()
    }

    /// Returns 0 for a single key, so that the usual commands do not lock the index.
    fn keys_in_range(&self, key: &Bytes, range_end: &Bytes) -> usize {
        if range_end.is_empty() {
            return 0;
        }
        self.state.index.read().count(&KeySpan::new(key, range_end)) as usize
    }
}
