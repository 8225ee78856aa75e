//! The states of a running call, and the code that sends its response.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header};
use hyper::body::{Body as _, Frame};
use kelson_http2::{Connection, ErrorCode, Fields, Head};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::body::Body;
use tonic::{Code, Status};

use super::meter::{Meter, SendState};
use super::{GRPC_HEAD, GRPC_OK, Slot};
use crate::clients::budget::{CHUNK, LARGE, Reservation, SMALL, Use};
use crate::clients::call::Call;
use crate::net::counted_call::CountedCall;
use crate::net::fast_path::{
    ChunkEncoder, FastPathFuture, FastPathReply, OpenFuture, Progress, ReplyStream,
};
use crate::net::grpc_layer::{deadline_exceeded, timeout_in};
use crate::net::listen::HttpResponse;

const HEAD: Fields<'_> = &[field(GRPC_HEAD)];
const OK: Fields<'_> = &[field(GRPC_OK)];

const fn field(field: (&'static str, &'static str)) -> (&'static [u8], &'static [u8]) {
    (field.0.as_bytes(), field.1.as_bytes())
}

/// The remaining work of a running call.
pub(super) enum Work {
    FastPath(AwaitedReply),
    Open(OpeningStream),
    Stream(SentStream),
    Response(AwaitedResponse),
    Chunks(SentChunks),
    Body(Box<SentBody>),
}

/// A unary call on the fast path whose service has not answered yet.
pub(super) struct AwaitedReply {
    pub(super) reply: FastPathFuture,
    pub(super) counted: CountedCall,
    pub(super) deadline: Option<Deadline>,
}

/// A streaming call on the fast path that its service has not accepted yet.
pub(super) struct OpeningStream {
    pub(super) opening: OpenFuture,
    pub(super) counted: CountedCall,
    pub(super) deadline: Option<Deadline>,
}

/// A streaming call on the fast path whose response headers have been sent.
pub(super) struct SentStream {
    replies: Box<dyn ReplyStream>,
    counted: CountedCall,
    deadline: Option<Deadline>,
}

/// A request that the listener's handler serves, and whose response headers are not ready yet.
pub(super) struct AwaitedResponse {
    pub(super) response: BoxFuture<'static, HttpResponse>,
    pub(super) is_head: bool,
    pub(super) deadline: Option<Deadline>,
}

/// A long response to a unary call on the fast path, which is being sent in chunks.
pub(super) struct SentChunks {
    chunks: Box<ChunkEncoder>,
    is_large: bool,
    counted: CountedCall,
    deadline: Option<Deadline>,
}

/// The body of a response from the listener's handler, which is being sent.
pub(super) struct SentBody {
    body: Body,
    call: Option<Arc<Call>>,
    /// The part of the body's current frame that has not been sent yet.
    rest: Bytes,
    /// The memory reservation for the current frame, unless the service has already reserved memory
    /// for the response.
    reservation: Option<Reservation>,
    is_large: bool,
    /// The deadline of the call. The body enforces the deadline itself, but only while it is being
    /// polled.
    deadline: Option<Deadline>,
}

/// The time at which an unanswered call is ended. The timer starts only if the call has to wait.
pub(super) enum Deadline {
    Passed,
    At(Instant),
    Running(Pin<Box<Sleep>>),
}

impl Deadline {
    /// The deadline in the headers of a call.
    pub(super) fn of(head: &Head) -> Option<Self> {
        let timeout = head.get("grpc-timeout").and_then(|value| timeout_in(value))?;
        if timeout.is_zero() {
            return Some(Self::Passed);
        }
        Some(Self::At(Instant::now() + timeout))
    }
}

/// The HTTP/2 stream to which a call writes its response, with the connection's shared state.
struct Output<'a> {
    connection: &'a mut Connection<Slot>,
    stream: u32,
    /// A scratch buffer for encoded messages, which all calls share.
    messages: &'a mut Vec<u8>,
    meter: &'a mut Meter,
}

impl Output<'_> {
    fn send_state(&mut self, call: Option<&Arc<Call>>, context: &Context<'_>) -> SendState {
        self.meter.send_state(self.connection, self.stream, call, context.waker())
    }
}

/// The result of polling one state of a call.
enum Step {
    /// The call continues immediately in this state.
    Next(Work),
    /// The call continues in this state when it is woken.
    Wait(Work),
    Done,
}

impl Work {
    /// Continues a call. Returns its remaining work, or `None` if the call has finished.
    pub(super) fn poll(
        mut self,
        connection: &mut Connection<Slot>,
        stream: u32,
        context: &mut Context<'_>,
        messages: &mut Vec<u8>,
        meter: &mut Meter,
    ) -> Option<Self> {
        let out = &mut Output { connection, stream, messages, meter };
        loop {
            let step = match self {
                Self::FastPath(state) => state.poll(out, context),
                Self::Open(state) => state.poll(out, context),
                Self::Stream(state) => state.poll(out, context),
                Self::Response(state) => state.poll(out, context),
                Self::Chunks(state) => state.poll(out, context),
                Self::Body(state) => state.poll(out, context),
            };
            match step {
                Step::Next(work) => self = work,
                Step::Wait(work) => return Some(work),
                Step::Done => return None,
            }
        }
    }
}

impl AwaitedReply {
    fn poll(mut self, out: &mut Output<'_>, context: &mut Context<'_>) -> Step {
        let result = match self.reply.as_mut().poll(context) {
            Poll::Ready(result) => result,
            Poll::Pending if has_passed(&mut self.deadline, context) => Err(deadline_exceeded()),
            Poll::Pending => return Step::Wait(Work::FastPath(self)),
        };
        answer(out.connection, out.stream, self.counted, self.deadline, result)
            .map_or(Step::Done, Step::Next)
    }
}

impl OpeningStream {
    fn poll(mut self, out: &mut Output<'_>, context: &mut Context<'_>) -> Step {
        let opened = match self.opening.as_mut().poll(context) {
            Poll::Ready(opened) => opened,
            Poll::Pending if has_passed(&mut self.deadline, context) => Err(deadline_exceeded()),
            Poll::Pending => return Step::Wait(Work::Open(self)),
        };
        let Self { mut counted, deadline, .. } = self;
        match opened {
            Ok(replies) => {
                out.connection.send_head(out.stream, 200, HEAD, false);
                Step::Next(Work::Stream(SentStream { replies, counted, deadline }))
            }
            Err(status) => {
                send_error(out.connection, out.stream, &mut counted, status);
                Step::Done
            }
        }
    }
}

impl SentStream {
    fn poll(mut self, out: &mut Output<'_>, context: &mut Context<'_>) -> Step {
        let is_all_sent = loop {
            match out.send_state(Some(&self.counted.call), context) {
                SendState::Send => {}
                SendState::Wait => break false,
                SendState::End => return Step::Done,
            }
            out.messages.clear();
            let (number, progress) = self.replies.write(context, out.messages);
            if !out.messages.is_empty() {
                self.counted.sent(number, out.messages.len());
                out.connection.send_slice(out.stream, out.messages);
            }
            match progress {
                Progress::Ready => {}
                Progress::Waiting => break out.connection.queued_on(out.stream) == 0,
                Progress::Ended(result) => {
                    end_stream(out.connection, out.stream, &mut self.counted, result);
                    return Step::Done;
                }
            }
        };
        if !has_passed(&mut self.deadline, context) {
            return Step::Wait(Work::Stream(self));
        }
        if is_all_sent {
            end_stream(out.connection, out.stream, &mut self.counted, Err(deadline_exceeded()));
        } else {
            abort_response(out.connection, out.stream, &mut self.counted, deadline_exceeded());
        }
        Step::Done
    }
}

impl AwaitedResponse {
    fn poll(mut self, out: &mut Output<'_>, context: &mut Context<'_>) -> Step {
        let Poll::Ready(response) = self.response.as_mut().poll(context) else {
            return Step::Wait(Work::Response(self));
        };
        let call = response.extensions().get().cloned();
        let Some(body) = send_head(out.connection, out.stream, response, self.is_head) else {
            return Step::Done;
        };
        Step::Next(Work::Body(Box::new(SentBody {
            body,
            call,
            rest: Bytes::new(),
            reservation: None,
            is_large: false,
            deadline: self.deadline,
        })))
    }
}

impl SentChunks {
    fn poll(mut self, out: &mut Output<'_>, context: &mut Context<'_>) -> Step {
        loop {
            let may_send = match out.send_state(Some(&self.counted.call), context) {
                SendState::Send => {
                    !self.is_large || out.meter.time_slices.allow_chunk(context.waker())
                }
                SendState::Wait => false,
                SendState::End => return Step::Done,
            };
            out.messages.clear();
            if !may_send {
                break;
            }
            let Poll::Ready(result) = self.chunks.poll_chunk(context, out.messages) else { break };
            if result.is_ok() {
                self.counted.sent(0, out.messages.len());
                out.connection.send_slice(out.stream, out.messages);
            }
            if self.is_large {
                self.counted.call.client.share.count_sent(out.messages.len());
            }
            if let Err(status) = result {
                abort_response(out.connection, out.stream, &mut self.counted, status);
                return Step::Done;
            }
            if self.chunks.left() == 0 {
                end_stream(out.connection, out.stream, &mut self.counted, Ok(()));
                return Step::Done;
            }
        }
        if has_passed(&mut self.deadline, context) {
            abort_response(out.connection, out.stream, &mut self.counted, deadline_exceeded());
            return Step::Done;
        }
        Step::Wait(Work::Chunks(self))
    }
}

impl SentBody {
    /// Sends at most one chunk.
    fn poll(mut self: Box<Self>, out: &mut Output<'_>, context: &mut Context<'_>) -> Step {
        match out.send_state(self.call.as_ref(), context) {
            SendState::Send => {}
            SendState::Wait if has_passed(&mut self.deadline, context) => {
                out.connection.reset(out.stream, ErrorCode::Cancel);
                return Step::Done;
            }
            SendState::Wait => return Step::Wait(Work::Body(self)),
            SendState::End => return Step::Done,
        }
        if self.rest.is_empty() {
            self.reservation = None;
            match next_data(out.connection, out.stream, &mut self.body, context) {
                Poll::Ready(Some(data)) => self.begin_frame(data),
                Poll::Ready(None) => return Step::Done,
                Poll::Pending => return Step::Wait(Work::Body(self)),
            }
        }
        if self.is_large && !out.meter.time_slices.allow_chunk(context.waker()) {
            return Step::Wait(Work::Body(self));
        }
        let chunk = self.rest.split_to(self.rest.len().min(CHUNK));
        out.connection.send_slice(out.stream, &chunk);
        Step::Next(Work::Body(self))
    }

    fn begin_frame(&mut self, data: Bytes) {
        self.reservation = self.call.as_ref().and_then(|it| reservation_of(it, data.len()));
        self.is_large = data.len() >= LARGE || self.call.as_deref().is_some_and(is_bulk);
        if let Some(call) = self.call.as_ref().filter(|_| self.is_large) {
            call.client.share.count_sent(data.len());
        }
        self.rest = data;
    }
}

/// Whether a call sends a list or another long response of the KV service.
fn is_bulk(call: &Call) -> bool {
    let notes = call.notes();
    call.takes_chunks.load(Relaxed) && (notes.response.is_some() || notes.shared.is_some())
}

fn reservation_of(call: &Call, bytes: usize) -> Option<Reservation> {
    if bytes <= SMALL || call.notes().response.is_some() {
        return None;
    }
    let mut reservation = call.connection_budget.reserve(Use::Response);
    reservation.set(bytes);
    Some(reservation)
}

fn has_passed(deadline: &mut Option<Deadline>, context: &mut Context<'_>) -> bool {
    if let Some(Deadline::At(time)) = deadline {
        *deadline = Some(Deadline::Running(Box::pin(sleep_until(*time))));
    }
    match deadline {
        Some(Deadline::Running(timer)) => timer.as_mut().poll(context).is_ready(),
        Some(Deadline::Passed) => true,
        _ => false,
    }
}

/// Ends a response whose current message the client has only partly received. The stream is reset
/// if a reset code matches `status`: trailers would be queued behind data that the client does not
/// read, and Go's client reports `unexpected EOF` instead of the status in the trailers.
fn abort_response(
    connection: &mut Connection<Slot>,
    stream: u32,
    counted: &mut CountedCall,
    status: Status,
) {
    let Some(code) = reset_code(&status) else {
        return end_stream(connection, stream, counted, Err(status));
    };
    counted.finish(Some(&status));
    connection.reset(stream, code);
}

/// Returns the HTTP/2 reset code that gRPC clients translate into a suitable status. Clients retry
/// a call after a `RefusedStream` reset, which is safe because only reads fail midway. If the
/// revision of a read was compacted, the retry returns either newer data or a complete error
/// response.
fn reset_code(status: &Status) -> Option<ErrorCode> {
    match status.code() {
        Code::DeadlineExceeded => Some(ErrorCode::Cancel),
        Code::Unavailable | Code::OutOfRange => Some(ErrorCode::RefusedStream),
        Code::ResourceExhausted => Some(ErrorCode::EnhanceYourCalm),
        _ => None,
    }
}

/// Sends the response to a unary call on the fast path. Returns the remaining work if the response
/// is too long to send at once.
fn answer(
    connection: &mut Connection<Slot>,
    stream: u32,
    mut counted: CountedCall,
    deadline: Option<Deadline>,
    result: Result<FastPathReply, Status>,
) -> Option<Work> {
    let listed = std::mem::take(&mut counted.call.notes().listed);
    let chunks = match result.map(|reply| (reply.len(), reply)) {
        Ok((len, reply)) if len <= CHUNK && listed.is_empty() => {
            counted.sent(1, len);
            counted.finish(None);
            connection.respond(stream, HEAD, len, |out| reply.write(out), OK);
            return None;
        }
        long => long.and_then(|(_, reply)| ChunkEncoder::new(reply, listed)),
    };
    match chunks {
        Ok(chunks) => {
            let is_large = chunks.left() >= LARGE || counted.call.notes().pinned.is_some();
            counted.sent(1, 0);
            connection.send_head(stream, 200, HEAD, false);
            Some(Work::Chunks(SentChunks { chunks: Box::new(chunks), is_large, counted, deadline }))
        }
        Err(status) => {
            send_error(connection, stream, &mut counted, status);
            None
        }
    }
}

/// Sends a response that consists of an error only.
pub(super) fn send_error(
    connection: &mut Connection<Slot>,
    stream: u32,
    counted: &mut CountedCall,
    status: Status,
) {
    counted.finish(Some(&status));
    let response = status.into_http::<()>();
    connection.send_head(stream, 200, &fields(response.headers()), true);
}

/// Sends the trailers that end a response whose headers were already sent.
fn end_stream(
    connection: &mut Connection<Slot>,
    stream: u32,
    counted: &mut CountedCall,
    result: Result<(), Status>,
) {
    let Err(status) = result else {
        counted.finish(None);
        return connection.send_end(stream, OK);
    };
    counted.finish(Some(&status));
    let mut response = status.into_http::<()>();
    response.headers_mut().remove(header::CONTENT_TYPE);
    connection.send_end(stream, &fields(response.headers()));
}

/// Sends the headers of a response. Returns the body if there is one to send.
fn send_head(
    connection: &mut Connection<Slot>,
    stream: u32,
    response: HttpResponse,
    is_head: bool,
) -> Option<Body> {
    let (mut parts, body) = response.into_parts();
    let is_grpc = parts
        .headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if !is_grpc {
        let date = httpdate::fmt_http_date(SystemTime::now());
        if let Ok(date) = HeaderValue::try_from(date) {
            parts.headers.entry(header::DATE).or_insert(date);
        }
        if let Some(len) = body.size_hint().exact() {
            parts.headers.entry(header::CONTENT_LENGTH).or_insert(len.into());
        }
    }
    let is_end = is_head || body.is_end_stream();
    connection.send_head(stream, parts.status.as_u16(), &fields(&parts.headers), is_end);
    (!is_end).then_some(body)
}

/// Returns the next bytes of a body. At the end of the body, this function ends the HTTP/2 stream
/// and returns `None`.
fn next_data(
    connection: &mut Connection<Slot>,
    stream: u32,
    body: &mut Body,
    context: &mut Context<'_>,
) -> Poll<Option<Bytes>> {
    match ready!(Pin::new(body).poll_frame(context)).map(|frame| frame.map(Frame::into_data)) {
        Some(Ok(Ok(data))) => return Poll::Ready(Some(data)),
        Some(Ok(Err(frame))) => {
            connection.send_end(stream, &fields(&frame.into_trailers().unwrap_or_default()))
        }
        Some(Err(status)) => {
            drop(connection.reset(stream, reset_code(&status).unwrap_or(ErrorCode::InternalError)))
        }
        None => connection.send_end(stream, &[]),
    }
    Poll::Ready(None)
}

pub(super) fn fields(headers: &HeaderMap) -> Vec<(&[u8], &[u8])> {
    headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes())).collect()
}
