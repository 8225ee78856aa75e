//! Estimates and reserves the memory that the responses of the KV service take. A read for which no
//! memory is available is repeated later. A write cannot be repeated, so it first waits for the
//! memory that its response will probably need.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use kelson_api::mvccpb::KeyValue;
use kelson_storage::{Listing, Reader};
use tonic::Status;

use super::caller::Caller;
use crate::clients::budget::{CHUNK, Use};
use crate::clients::call::Call;

/// The memory that a key-value pair takes in a response, in addition to the bytes of its key and
/// value.
const KEY_BYTES: usize = 160;

/// The size of a response: its number of keys, and the total bytes of its keys and values.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    keys: usize,
    bytes: usize,
}

impl Size {
    fn plus(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }

    fn total(&self) -> usize {
        self.keys * KEY_BYTES + self.bytes
    }

    /// Returns the memory that the call must reserve for a response of this size. Values that are
    /// shared with the store are not counted, but rows of older revisions may be copies from disk.
    pub(super) fn memory(self, reader: &Reader, call: &Call, has_old_rows: bool) -> usize {
        if self.total() <= CHUNK {
            return self.total();
        }
        let may_share = !has_old_rows && call.takes_chunks.load(Relaxed) && reader.has_all_values();
        let sharing =
            may_share.then(|| call.connection_budget.budget.share_values(reader.stats().put_bytes));
        let shared = sharing.flatten().map(|sharing| (sharing, self.bytes));
        let memory = if shared.is_some() { self.keys * KEY_BYTES } else { self.total() };
        call.notes().shared = shared;
        memory
    }
}

pub(super) fn of_keys(kvs: &[KeyValue]) -> Size {
    Size { keys: kvs.len(), bytes: kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum() }
}

pub(super) fn of_txn(response: &TxnResponse) -> Size {
    let sizes =
        response.responses.iter().flat_map(|op| &op.response).map(|response| match response {
            Response::ResponseRange(range) => of_keys(&range.kvs),
            Response::ResponsePut(put) => of_keys(put.prev_kv.as_slice()),
            Response::ResponseDeleteRange(deletion) => of_keys(&deletion.prev_kvs),
            Response::ResponseTxn(nested) => of_txn(nested),
        });
    sizes.fold(Size::default(), Size::plus)
}

/// Whether any range in a transaction reads at an explicit revision, and so may return historical
/// rows.
pub(super) fn reads_old_rows(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.revision > 0,
        Some(Request::RequestTxn(nested)) => reads_old_rows(nested),
        _ => false,
    })
}

/// Estimates the size of a range response. `may_list` is true if a [`Listing`] can replace a large
/// set of keys. A single key counts as zero, so that the most common calls need no lookup in the
/// store.
pub(super) fn expected_of_range(reader: &Reader, request: &RangeRequest, may_list: bool) -> Size {
    if request.range_end.is_empty() || may_list && Listing::is_possible(request) {
        return Size::default();
    }
    estimate(reader, request)
}

fn estimate(reader: &Reader, request: &RangeRequest) -> Size {
    let (keys, bytes) = reader.estimate(request);
    Size { keys: keys as usize, bytes: bytes as usize }
}

pub(super) fn expected_of_deletion(reader: &Reader, request: &DeleteRangeRequest) -> Size {
    if !request.prev_kv {
        return Size::default();
    }
    let key = request.key.clone();
    let range_end = request.range_end.clone();
    expected_of_range(reader, &RangeRequest { key, range_end, ..Default::default() }, false)
}

pub(super) fn expected_of_txn(reader: &Reader, request: &TxnRequest, may_list: bool) -> Size {
    let is_nested = |op: &RequestOp| matches!(op.request, Some(Request::RequestTxn(_)));
    let has_several = |branch: &[RequestOp]| branch.len() > 1 || branch.iter().any(is_nested);
    let counts_single_keys = has_several(&request.success) || has_several(&request.failure);
    expected_of_branches(reader, request, may_list, counts_single_keys)
}

fn expected_of_branches(
    reader: &Reader,
    request: &TxnRequest,
    may_list: bool,
    counts_single_keys: bool,
) -> Size {
    let of_key = |key: &Bytes, is_returned: bool| match is_returned && counts_single_keys {
        true => estimate(reader, &RangeRequest { key: key.clone(), ..Default::default() }),
        false => Size::default(),
    };
    let of_operation = |operation: &Request| match operation {
        Request::RequestRange(range) if range.range_end.is_empty() => {
            of_key(&range.key, !range.keys_only && !range.count_only)
        }
        Request::RequestRange(range) => expected_of_range(reader, range, may_list),
        Request::RequestPut(put) => of_key(&put.key, put.prev_kv),
        Request::RequestDeleteRange(deletion) if deletion.range_end.is_empty() => {
            of_key(&deletion.key, deletion.prev_kv)
        }
        Request::RequestDeleteRange(deletion) => expected_of_deletion(reader, deletion),
        Request::RequestTxn(nested) => expected_of_branches(reader, nested, false, true),
    };
    let [success, failure] = [&request.success, &request.failure].map(|branch| {
        branch.iter().flat_map(|op| &op.request).map(of_operation).fold(Size::default(), Size::plus)
    });
    std::cmp::max_by_key(success, failure, Size::total)
}

impl Caller {
    /// Refuses a transaction whose response would take more than half of the memory limit. The
    /// response is built in one piece while the transaction is applied, which cannot fail.
    pub(super) fn check_fits(&self, expected: Size, has_old_rows: bool) -> Result<(), Status> {
        let half_of_limit = self.call.connection_budget.budget.bytes.saturating_mul(4);
        if expected.total() > half_of_limit
            && expected.memory(&self.app.reader, &self.call, has_old_rows) > half_of_limit
        {
            return Err(Status::resource_exhausted(
                "etcdserver: the response of the transaction does not fit into --memory-limit; read its ranges separately",
            ));
        }
        Ok(())
    }

    /// Waits until memory for the expected response to a write is reserved.
    pub(super) async fn make_room(&self, expected: Size, has_old_rows: bool) -> Result<(), Status> {
        self.wait_for_room(expected.memory(&self.app.reader, &self.call, has_old_rows)).await
    }

    /// Waits until `memory` bytes are reserved for a response. The reservation lasts until the call
    /// ends.
    pub(super) async fn wait_for_room(&self, memory: usize) -> Result<(), Status> {
        if memory > CHUNK {
            // The budget depends on whether the connection has logged in, so the credentials are
            // checked now rather than when the write is proposed.
            self.has_login().await;
            let reservation = self.call.connection_budget.wait_for(Use::Response, memory).await?;
            self.call.notes().response = Some(reservation);
        }
        Ok(())
    }

    /// Reserves memory for the actual response to a write, until the call ends.
    pub(super) fn keep(&self, size: Size, has_old_rows: bool) {
        let memory = size.memory(&self.app.reader, &self.call, has_old_rows);
        if memory > CHUNK {
            self.call.reserve_response(memory);
        }
    }
}
