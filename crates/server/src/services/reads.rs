//! Runs the reads of the KV service: short reads on the calling task, and long reads on other
//! threads. A large range becomes a listing, whose keys are read while the response is sent. Any
//! other large response is read once memory has been reserved for it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use kelson_storage::{Listing, Reader};
use tonic::Status;

use super::listed::listed;
use super::sizes::{self, Size};
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::{CHUNK, LARGE, Use};
use crate::clients::call::Call;
use crate::clients::limited::{DELAY_MIN, Limit};
use crate::clients::throttle::Throttle;

/// A request that only reads.
pub(super) trait Read: Send + Sync + 'static {
    type Response: Send + 'static;

    fn is_quick(&self, reader: &Reader) -> bool;
    /// Runs the read. Where possible, rows beyond the first `room` bytes are returned as listings
    /// (cursors that are read while the response is sent) instead of being loaded.
    fn run(&self, reader: &Reader, room: usize) -> Result<Answer<Self::Response>, Error>;
    /// Estimates the size of the response.
    fn expected(&self, reader: &Reader, may_list: bool) -> Size;
    fn reads_old_rows(&self) -> bool;
    /// Returns the range response within `response` to which the listing at index `at` belongs.
    fn range_at(response: &mut Self::Response, at: usize) -> Option<&mut RangeResponse>;
}

pub(super) struct Answer<T> {
    response: T,
    revision: i64,
    size: Size,
    listings: Vec<Option<Box<Listing>>>,
}

impl Read for RangeRequest {
    type Response = RangeResponse;

    fn is_quick(&self, reader: &Reader) -> bool {
        reader.is_quick(self)
    }

    fn run(&self, reader: &Reader, room: usize) -> Result<Answer<RangeResponse>, Error> {
        let ((response, listing), revision) = reader.list(self, room)?;
        let listings = listing.into_iter().map(Some).collect();
        Ok(Answer { size: sizes::of_keys(&response.kvs), response, revision, listings })
    }

    fn expected(&self, reader: &Reader, may_list: bool) -> Size {
        sizes::expected_of_range(reader, self, may_list)
    }

    fn reads_old_rows(&self) -> bool {
        self.revision > 0
    }

    fn range_at(response: &mut RangeResponse, _: usize) -> Option<&mut RangeResponse> {
        Some(response)
    }
}

impl Read for TxnRequest {
    type Response = TxnResponse;

    fn is_quick(&self, reader: &Reader) -> bool {
        reader.is_quick_txn(self)
    }

    fn run(&self, reader: &Reader, room: usize) -> Result<Answer<TxnResponse>, Error> {
        let ((response, listings), revision) = reader.list_txn(self, room)?;
        Ok(Answer { size: sizes::of_txn(&response), response, revision, listings })
    }

    fn expected(&self, reader: &Reader, may_list: bool) -> Size {
        sizes::expected_of_txn(reader, self, may_list)
    }

    fn reads_old_rows(&self) -> bool {
        sizes::reads_old_rows(self)
    }

    fn range_at(response: &mut TxnResponse, at: usize) -> Option<&mut RangeResponse> {
        match &mut response.responses.get_mut(at)?.response {
            Some(Response::ResponseRange(range)) => Some(range),
            _ => None,
        }
    }
}

/// Runs a read, and returns the response and the store revision. The memory of the response stays
/// reserved until the call ends.
pub(super) async fn run<R: Read>(
    reader: &Reader,
    (blocking, throttle): (&BlockingPool, &Throttle),
    call: &Call,
    request: R,
) -> Result<(R::Response, i64), Status> {
    let may_list = call.takes_chunks.load(Relaxed);
    let is_small = |answer: &Answer<_>| {
        let memory = answer.size.memory(reader, call, request.reads_old_rows());
        memory <= CHUNK && answer.listings.iter().all(Option::is_none)
    };
    let quick = request.is_quick(reader).then(|| noted(call, timed(&request, reader, may_list)));
    match quick.transpose()? {
        Some(answer) if is_small(&answer) => Ok((answer.response, answer.revision)),
        // The future is boxed, because each small call would otherwise copy its large state.
        first => Box::pin(run_large(reader, blocking, throttle, call, request, first)).await,
    }
}

fn timed<R: Read>(
    request: &R,
    reader: &Reader,
    may_list: bool,
) -> (Result<Answer<R::Response>, Error>, Duration) {
    let start = Instant::now();
    let room = if may_list { LARGE } else { usize::MAX };
    (request.run(reader, room), start.elapsed())
}

/// Adds the duration of one step to the time that the call has spent in the store, and returns the
/// step's result.
fn noted<T>(call: &Call, (result, time): (T, Duration)) -> T {
    call.notes().apply += time;
    result
}

/// Continues [`run`] for a slow read or a large response. `first` is the result of a first attempt,
/// if the read was quick enough for one.
async fn run_large<R: Read>(
    reader: &Reader,
    blocking: &BlockingPool,
    throttle: &Throttle,
    call: &Call,
    request: R,
    mut first: Option<Answer<R::Response>>,
) -> Result<(R::Response, i64), Status> {
    let blocking = &blocking.for_connection(&call.connection_budget);
    let may_list = call.takes_chunks.load(Relaxed);
    let has_old_rows = request.reads_old_rows();
    let memory = |size: Size| size.memory(reader, call, has_old_rows);
    let mut wanted = if first.is_some() { 0 } else { memory(request.expected(reader, may_list)) };
    let request = Arc::new(request);
    loop {
        let mut reservation = None;
        if wanted > CHUNK {
            reservation = Some(call.connection_budget.wait_for(Use::Response, wanted).await?);
            let read = || noted(call, timed(&*request, reader, may_list));
            first = request.is_quick(reader).then(read).transpose()?;
        }
        let (result, reservation) = if let Some(answer) = first.take() {
            (Ok(answer), reservation)
        } else {
            let request = Arc::clone(&request);
            let reader = reader.clone();
            // The closure owns the reservation, because a canceled read runs to its end and needs
            // its memory until then.
            let read = move || (timed(&*request, &reader, may_list), reservation);
            let (step, reservation) = on_thread(blocking, call, read).await?;
            (noted(call, step), reservation)
        };
        let Answer { mut response, revision, size, mut listings } = result.map_err(explained)?;
        for (at, position) in listings.iter_mut().enumerate() {
            if let Some((listing, range)) = position.take().zip(R::range_at(&mut response, at)) {
                range.more =
                    position.insert(measured(listing, blocking, throttle, call).await?).is_cut();
            }
        }
        let pinned = listings.iter().flatten().map(|listing| listing.revision()).min();
        let bytes = memory(size);
        if bytes <= CHUNK && pinned.is_none() {
            return Ok((response, revision));
        }
        let chunk = listings.iter().flatten().map(|listing| listing.chunk_bytes_max()).max();
        let needed = bytes + chunk.unwrap_or(0);
        let mut reservation =
            reservation.unwrap_or_else(|| call.connection_budget.reserve(Use::Response));
        if reservation.try_set(needed) {
            let listed =
                listings.into_iter().map(|listing| Some(listed(listing?, reader, blocking, call)));
            let mut notes = call.notes();
            notes.response = Some(reservation);
            notes.listed = listed.collect();
            notes.pinned = pinned;
            return Ok((response, revision));
        }
        // The response must not stay in memory without a reservation, so it is dropped and read
        // again. The next reservation has a margin, because the range may grow in the meantime.
        wanted = (needed + needed / 8).max(CHUNK + 1);
    }
}

/// Runs one step of a long read on the blocking pool. Reports the call as delayed if the step
/// waited behind other reads of the same connection.
async fn on_thread<T: Send + 'static>(
    blocking: &BlockingPool,
    call: &Call,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let queued = Instant::now();
    let (waited, result) = blocking.run(move || (queued.elapsed(), work())).await?;
    if waited >= DELAY_MIN && blocking.is_backlogged() {
        call.report(Limit::ReadDelay);
    }
    Ok(result)
}

/// Replaces the store's error for a sort that does not fit into memory with an error that names the
/// cause.
fn explained(error: Error) -> Status {
    match error {
        Error::RequestTooLarge => Status::resource_exhausted(
            "etcdserver: the sorted range does not fit into --memory-limit; set a low limit, or read it in key order",
        ),
        other => other.into(),
    }
}

/// Computes the encoded length of the keys that a listing (a cursor over a large range) will
/// return. The work is divided into time slices, like the sending of those keys.
async fn measured(
    mut listing: Box<Listing>,
    blocking: &BlockingPool,
    throttle: &Throttle,
    call: &Call,
) -> Result<Box<Listing>, Status> {
    while !listing.is_measured() {
        let slice = move || {
            let start = Instant::now();
            (listing.measure().map(|()| listing), start.elapsed())
        };
        let (measured, time) = on_thread(blocking, call, slice).await?;
        listing = noted(call, (measured, time))?;
        throttle.end_slice(time).await;
    }
    Ok(listing)
}
