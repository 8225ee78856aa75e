//! Runs the reads of the KV service: small ones in place, long ones on other threads, and those with
//! large responses only when the client's share of the budget has room for them.

use std::sync::Arc;
use std::time::Instant;

use kelson_api::Error;
use kelson_api::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, request_op, response_op,
};
use kelson_storage::Reader;
use tonic::Status;

use super::blocking::BlockingPool;
use crate::activity::budget::LARGE;
use crate::activity::call::Call;

/// Memory of a key in a response, beside its bytes.
const KEY_BYTES: usize = 160;

/// A request that only reads.
pub(super) trait Read: Send + Sync + 'static {
    type Response: Send + 'static;

    fn is_quick(&self, reader: &Reader) -> bool;
    fn run(&self, reader: &Reader) -> Result<(Self::Response, i64), Error>;
    /// The keys and bytes that the response will probably have.
    fn expected(&self, reader: &Reader) -> Size;
    fn size(response: &Self::Response) -> Size;
}

/// The size of a response.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    keys: usize,
    bytes: usize,
}

impl Size {
    fn plus(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }

    fn memory(self) -> usize {
        self.keys * KEY_BYTES + self.bytes
    }
}

impl Read for RangeRequest {
    type Response = RangeResponse;

    fn is_quick(&self, reader: &Reader) -> bool {
        reader.is_quick(self)
    }

    fn run(&self, reader: &Reader) -> Result<(RangeResponse, i64), Error> {
        reader.range(self)
    }

    fn expected(&self, reader: &Reader) -> Size {
        let (keys, bytes) = reader.estimate(self);
        Size { keys: keys as usize, bytes: bytes as usize }
    }

    fn size(response: &RangeResponse) -> Size {
        let bytes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        Size { keys: response.kvs.len(), bytes }
    }
}

impl Read for TxnRequest {
    type Response = TxnResponse;

    fn is_quick(&self, reader: &Reader) -> bool {
        reader.is_quick_txn(self)
    }

    fn run(&self, reader: &Reader) -> Result<(TxnResponse, i64), Error> {
        reader.txn_read_only(self)
    }

    fn expected(&self, reader: &Reader) -> Size {
        let sizes = self.success.iter().chain(&self.failure).map(|op| match &op.request {
            Some(request_op::Request::RequestRange(range)) => range.expected(reader),
            _ => Size::default(),
        });
        sizes.fold(Size::default(), Size::plus)
    }

    fn size(response: &TxnResponse) -> Size {
        let sizes = response.responses.iter().map(|op| match &op.response {
            Some(response_op::Response::ResponseRange(range)) => RangeRequest::size(range),
            _ => Size::default(),
        });
        sizes.fold(Size::default(), Size::plus)
    }
}

/// Returns the response and the store revision. The call keeps the memory until it ends.
pub(super) async fn run<R: Read>(
    reader: &Reader,
    blocking: &BlockingPool,
    call: &Call,
    request: R,
) -> Result<(R::Response, i64), Status> {
    let share = &call.client.share;
    let mut is_quick = request.is_quick(reader);
    let mut wanted = if is_quick { 0 } else { request.expected(reader).memory() };
    let request = Arc::new(request);
    let timed = |request: &R, reader: &Reader| {
        let start = Instant::now();
        request.run(reader).map(|answer| (R::size(&answer.0), answer, start.elapsed()))
    };
    loop {
        // The box keeps the future of a small read small.
        let held = if wanted < LARGE { None } else { Some(Box::pin(share.reserve(wanted)).await?) };
        let (result, held) = if is_quick {
            (timed(&request, reader), held)
        } else {
            let (request, reader) = (Arc::clone(&request), reader.clone());
            // A canceled read runs to its end, and needs its memory until then.
            blocking.run(move || (timed(&request, &reader), held)).await?
        };
        let (size, answer, time) = result?;
        call.notes().apply = time;
        if size.memory() < LARGE {
            return Ok(answer);
        }
        if let Some(reservation) = share.try_extend(held, size.memory()) {
            share.charge(size.bytes);
            call.notes().reservation = Some(reservation);
            return Ok(answer);
        }
        // The response must not wait in memory, so it is read again. The range may grow until then.
        (wanted, is_quick) = (size.memory() + size.memory() / 8, false);
    }
}
