//! How much memory the responses of the KV service take. A read that finds no room is repeated later.
//! A write cannot be, so it waits beforehand for what its response will probably need.

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest, TxnResponse};
use kelson_api::mvccpb::KeyValue;
use kelson_storage::{Listing, Reader};
use tonic::Status;

use super::caller::Caller;
use crate::activity::budget::{PIECE, Use};
use crate::activity::call::Call;

/// Memory of a key in a response, beside its bytes.
const KEY_BYTES: usize = 160;

/// Values count although the store shares them, because it may drop them at any time.
pub(super) fn of_keys(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| KEY_BYTES + kv.key.len() + kv.value.len()).sum()
}

pub(super) fn of_txn(response: &TxnResponse) -> usize {
    let sizes =
        response.responses.iter().flat_map(|op| &op.response).map(|response| match response {
            Response::ResponseRange(range) => of_keys(&range.kvs),
            Response::ResponsePut(put) => of_keys(put.prev_kv.as_slice()),
            Response::ResponseDeleteRange(deletion) => of_keys(&deletion.prev_kvs),
            Response::ResponseTxn(nested) => of_txn(nested),
        });
    sizes.sum()
}

/// `may_list` says whether a [`Listing`] takes the place of many keys. Single keys count as nothing, so
/// that the usual calls need no look into the store.
pub(super) fn expected_of_range(reader: &Reader, request: &RangeRequest, may_list: bool) -> usize {
    if request.range_end.is_empty() || may_list && Listing::is_possible(request) {
        return 0;
    }
    let (keys, bytes) = reader.estimate(request);
    keys as usize * KEY_BYTES + bytes as usize
}

pub(super) fn expected_of_deletion(reader: &Reader, request: &DeleteRangeRequest) -> usize {
    if !request.prev_kv {
        return 0;
    }
    let (key, range_end) = (request.key.clone(), request.range_end.clone());
    expected_of_range(reader, &RangeRequest { key, range_end, ..Default::default() }, false)
}

pub(super) fn expected_of_txn(reader: &Reader, request: &TxnRequest, may_list: bool) -> usize {
    let of_operation = |operation: &Request| match operation {
        Request::RequestRange(range) => expected_of_range(reader, range, may_list),
        Request::RequestPut(_) => 0,
        Request::RequestDeleteRange(deletion) => expected_of_deletion(reader, deletion),
        Request::RequestTxn(nested) => expected_of_txn(reader, nested, false),
    };
    let [success, failure] = [&request.success, &request.failure]
        .map(|branch| branch.iter().flat_map(|op| &op.request).map(of_operation).sum::<usize>());
    success.max(failure)
}

/// Waits until there is room for the response to a write.
pub(super) async fn make_room(caller: &Caller, expected: usize) -> Result<(), Status> {
    if expected > PIECE {
        let call = &caller.call;
        let _known_to_the_holder = caller.has_login().await;
        let hold = call.holder.wait_for(Use::Response, expected * call.copies()).await?;
        call.notes().response = Some(hold);
    }
    Ok(())
}

/// Counts a response that exists, until its call ends.
pub(super) fn keep(call: &Call, bytes: usize) {
    if bytes > PIECE {
        call.hold_response(bytes * call.copies());
    }
}
