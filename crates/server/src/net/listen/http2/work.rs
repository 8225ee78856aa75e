//! What is left to do for a call, and how its response is sent.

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

use super::meter::{Meter, Turn};
use super::{GRPC_HEAD, GRPC_OK, Slot};
use crate::activity::budget::{Hold, LARGE, PIECE, SMALL, Use};
use crate::activity::call::Call;
use crate::net::counted_call::CountedCall;
use crate::net::direct::{DirectFuture, DirectReply, OpenFuture, Pieces, Progress, ReplyStream};
use crate::net::grpc_layer::{deadline_exceeded, timeout_in};
use crate::net::listen::HttpResponse;

const HEAD: Fields<'_> = &[field(GRPC_HEAD)];
const OK: Fields<'_> = &[field(GRPC_OK)];

const fn field(field: (&'static str, &'static str)) -> (&'static [u8], &'static [u8]) {
    (field.0.as_bytes(), field.1.as_bytes())
}

/// What is left of a running call.
pub(super) enum Work {
    Direct {
        reply: DirectFuture,
        counted: CountedCall,
        deadline: Option<Deadline>,
    },
    Open {
        opening: OpenFuture,
        counted: CountedCall,
        deadline: Option<Deadline>,
    },
    Stream {
        replies: Box<dyn ReplyStream>,
        counted: CountedCall,
        deadline: Option<Deadline>,
    },
    Response {
        response: BoxFuture<'static, HttpResponse>,
        is_head: bool,
        deadline: Option<Deadline>,
    },
    Pieces {
        pieces: Box<Pieces>,
        is_large: bool,
        counted: CountedCall,
        deadline: Option<Deadline>,
    },
    Body(Box<SentBody>),
}

/// The response of a call that takes the way through all layers.
pub(super) struct SentBody {
    body: Body,
    call: Option<Arc<Call>>,
    /// What is left of its last frame.
    rest: Bytes,
    /// Counts that frame, if the service has not counted the response.
    hold: Option<Hold>,
    is_large: bool,
    /// The body ends by itself at the deadline, but only if it is asked for more.
    deadline: Option<Deadline>,
}

/// When a call ends without an answer. The timer starts only if the call has to wait.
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

impl Work {
    /// Continues a call. Returns what is left of it.
    pub(super) fn poll(
        mut self,
        connection: &mut Connection<Slot>,
        stream: u32,
        context: &mut Context<'_>,
        messages: &mut Vec<u8>,
        meter: &mut Meter,
    ) -> Option<Self> {
        loop {
            self = match self {
                Self::Direct { mut reply, counted, mut deadline } => {
                    let result = match reply.as_mut().poll(context) {
                        Poll::Ready(result) => result,
                        Poll::Pending if has_passed(&mut deadline, context) => {
                            Err(deadline_exceeded())
                        }
                        Poll::Pending => return Some(Self::Direct { reply, counted, deadline }),
                    };
                    answer(connection, stream, counted, deadline, result)?
                }
                Self::Pieces { mut pieces, is_large, mut counted, mut deadline } => {
                    loop {
                        let may_send = match meter.turn(
                            connection,
                            stream,
                            Some(&counted.call),
                            context.waker(),
                        ) {
                            Turn::Send => !is_large || meter.turns.allow_piece(context.waker()),
                            Turn::Wait => false,
                            Turn::End => return None,
                        };
                        messages.clear();
                        let piece = if may_send {
                            pieces.poll_piece(context, messages)
                        } else {
                            Poll::Pending
                        };
                        let Poll::Ready(result) = piece else { break };
                        if result.is_ok() {
                            counted.sent(0, messages.len());
                            connection.send_slice(stream, messages);
                        }
                        if is_large {
                            counted.call.client.share.count_sent(messages.len());
                        }
                        if let Err(status) = result {
                            break_off(connection, stream, &mut counted, status);
                            return None;
                        }
                        if pieces.left() == 0 {
                            end_stream(connection, stream, &mut counted, Ok(()));
                            return None;
                        }
                    }
                    if has_passed(&mut deadline, context) {
                        break_off(connection, stream, &mut counted, deadline_exceeded());
                        return None;
                    }
                    return Some(Self::Pieces { pieces, is_large, counted, deadline });
                }
                Self::Open { mut opening, mut counted, mut deadline } => {
                    let opened = match opening.as_mut().poll(context) {
                        Poll::Ready(opened) => opened,
                        Poll::Pending if has_passed(&mut deadline, context) => {
                            Err(deadline_exceeded())
                        }
                        Poll::Pending => return Some(Self::Open { opening, counted, deadline }),
                    };
                    match opened {
                        Ok(replies) => {
                            connection.send_head(stream, 200, HEAD, false);
                            Self::Stream { replies, counted, deadline }
                        }
                        Err(status) => {
                            send_error(connection, stream, &mut counted, status);
                            return None;
                        }
                    }
                }
                Self::Stream { mut replies, mut counted, mut deadline } => {
                    let is_all_sent = loop {
                        match meter.turn(connection, stream, Some(&counted.call), context.waker()) {
                            Turn::Send => {}
                            Turn::Wait => break false,
                            Turn::End => return None,
                        }
                        messages.clear();
                        let (number, progress) = replies.write(context, messages);
                        if !messages.is_empty() {
                            counted.sent(number, messages.len());
                            connection.send_slice(stream, messages);
                        }
                        match progress {
                            Progress::Ready => {}
                            Progress::Waiting => break connection.queued_on(stream) == 0,
                            Progress::Ended(result) => {
                                end_stream(connection, stream, &mut counted, result);
                                return None;
                            }
                        }
                    };
                    if !has_passed(&mut deadline, context) {
                        return Some(Self::Stream { replies, counted, deadline });
                    }
                    if is_all_sent {
                        end_stream(connection, stream, &mut counted, Err(deadline_exceeded()));
                    } else {
                        break_off(connection, stream, &mut counted, deadline_exceeded());
                    }
                    return None;
                }
                Self::Response { mut response, is_head, deadline } => {
                    let Poll::Ready(response) = response.as_mut().poll(context) else {
                        return Some(Self::Response { response, is_head, deadline });
                    };
                    let call = response.extensions().get().cloned();
                    let body = send_head(connection, stream, response, is_head)?;
                    Self::Body(Box::new(SentBody {
                        body,
                        call,
                        rest: Bytes::new(),
                        hold: None,
                        is_large: false,
                        deadline,
                    }))
                }
                Self::Body(mut sent) => {
                    match meter.turn(connection, stream, sent.call.as_ref(), context.waker()) {
                        Turn::Send => {}
                        Turn::Wait if has_passed(&mut sent.deadline, context) => {
                            connection.reset(stream, ErrorCode::Cancel);
                            return None;
                        }
                        Turn::Wait => return Some(Self::Body(sent)),
                        Turn::End => return None,
                    }
                    if sent.rest.is_empty() {
                        sent.hold = None;
                        let Poll::Ready(data) =
                            next_data(connection, stream, &mut sent.body, context)
                        else {
                            return Some(Self::Body(sent));
                        };
                        sent.rest = data?;
                        sent.hold = sent.call.as_ref().and_then(|it| hold_of(it, sent.rest.len()));
                        sent.is_large =
                            sent.rest.len() >= LARGE || sent.call.as_deref().is_some_and(is_bulk);
                        if let Some(call) = sent.call.as_ref().filter(|_| sent.is_large) {
                            call.client.share.count_sent(sent.rest.len());
                        }
                    }
                    if sent.is_large && !meter.turns.allow_piece(context.waker()) {
                        return Some(Self::Body(sent));
                    }
                    let piece = sent.rest.split_to(sent.rest.len().min(PIECE));
                    connection.send_slice(stream, &piece);
                    Self::Body(sent)
                }
            }
        }
    }
}

/// Whether a call sends a list or another long response of the KV service.
fn is_bulk(call: &Call) -> bool {
    let notes = call.notes();
    call.takes_pieces.load(Relaxed) && (notes.response.is_some() || notes.shared.is_some())
}

fn hold_of(call: &Call, bytes: usize) -> Option<Hold> {
    if bytes <= SMALL || call.notes().response.is_some() {
        return None;
    }
    let mut hold = call.holder.hold(Use::Response);
    hold.set(bytes);
    Some(hold)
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

/// Ends a response of which the client lacks a part of a message. Trailers would wait behind what it does
/// not take, and Go's client reports `unexpected EOF` in place of their status.
fn break_off(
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

/// gRPC's clients translate these back. They repeat a refused call, and only reads fail half way. A read
/// whose revision is gone then gets new data, or its error as a whole response.
fn reset_code(status: &Status) -> Option<ErrorCode> {
    match status.code() {
        Code::DeadlineExceeded => Some(ErrorCode::Cancel),
        Code::Unavailable | Code::OutOfRange => Some(ErrorCode::RefusedStream),
        Code::ResourceExhausted => Some(ErrorCode::EnhanceYourCalm),
        _ => None,
    }
}

/// Sends the answer of a direct call. Returns what is left to do for a long one.
fn answer(
    connection: &mut Connection<Slot>,
    stream: u32,
    mut counted: CountedCall,
    deadline: Option<Deadline>,
    result: Result<DirectReply, Status>,
) -> Option<Work> {
    let listed = std::mem::take(&mut counted.call.notes().listed);
    let pieces = match result.map(|reply| (reply.len(), reply)) {
        Ok((len, reply)) if len <= PIECE && listed.is_empty() => {
            counted.sent(1, len);
            counted.finish(None);
            connection.respond(stream, HEAD, len, |out| reply.write(out), OK);
            return None;
        }
        long => long.and_then(|(_, reply)| Pieces::new(reply, listed)),
    };
    match pieces {
        Ok(pieces) => {
            let is_large = pieces.left() >= LARGE || counted.call.notes().pinned.is_some();
            counted.sent(1, 0);
            connection.send_head(stream, 200, HEAD, false);
            Some(Work::Pieces { pieces: Box::new(pieces), is_large, counted, deadline })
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

/// Ends a response that has begun.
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

/// Sends the head of a response. Returns its body, if it has one.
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

/// The next bytes of a body. At its end, it ends the stream instead.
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
