//! What is left to do for a call, and how its response is sent.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header};
use hyper::body::{Body as _, Frame};
use kelson_http2::{Connection, ErrorCode, Fields, Head};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;

use super::meter::{Meter, Turn};
use super::{GRPC_HEAD, GRPC_OK, Slot};
use crate::activity::budget::LARGE;
use crate::activity::call::Call;
use crate::net::counted_call::CountedCall;
use crate::net::direct::{
    DirectFuture, DirectReply, LargeReply, OpenFuture, Progress, ReplyStream,
};
use crate::net::grpc_layer::timeout_in;
use crate::net::listen::HttpResponse;

const HEAD: Fields<'_> = &[field(GRPC_HEAD)];
const OK: Fields<'_> = &[field(GRPC_OK)];

const fn field(field: (&'static str, &'static str)) -> (&'static [u8], &'static [u8]) {
    (field.0.as_bytes(), field.1.as_bytes())
}

/// What is left of a running call.
pub(super) enum Work {
    Direct { reply: DirectFuture, counted: CountedCall, deadline: Option<Deadline> },
    Open { opening: OpenFuture, counted: CountedCall, deadline: Option<Deadline> },
    Stream { replies: Box<dyn ReplyStream>, counted: CountedCall },
    Response { response: BoxFuture<'static, HttpResponse>, is_head: bool },
    Large { reply: Box<LargeReply>, counted: CountedCall },
    Body(Body, Option<Arc<Call>>),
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
        meter: &Meter,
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
                    answer(connection, stream, counted, result, meter)?
                }
                Self::Large { mut reply, mut counted } => {
                    match meter.turn(connection, stream, Some(&counted.call), context.waker()) {
                        Turn::Send => {}
                        Turn::Wait => return Some(Self::Large { reply, counted }),
                        Turn::End => return None,
                    }
                    match reply.poll_piece(&counted.call.client.share, context) {
                        Poll::Pending => return Some(Self::Large { reply, counted }),
                        Poll::Ready(Some(piece)) => connection.send_data(stream, piece),
                        Poll::Ready(None) => {
                            end_stream(connection, stream, &mut counted, Ok(()));
                            return None;
                        }
                    }
                    Self::Large { reply, counted }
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
                            Self::Stream { replies, counted }
                        }
                        Err(status) => {
                            send_error(connection, stream, &mut counted, status);
                            return None;
                        }
                    }
                }
                Self::Stream { mut replies, mut counted } => {
                    match meter.turn(connection, stream, Some(&counted.call), context.waker()) {
                        Turn::Send => {}
                        Turn::Wait => return Some(Self::Stream { replies, counted }),
                        Turn::End => return None,
                    }
                    messages.clear();
                    let (number, progress) = replies.write(context, messages);
                    if number > 0 {
                        counted.sent(number, messages.len());
                        connection.send_slice(stream, messages);
                    }
                    match progress {
                        Progress::Ready => Self::Stream { replies, counted },
                        Progress::Waiting => return Some(Self::Stream { replies, counted }),
                        Progress::Ended(result) => {
                            end_stream(connection, stream, &mut counted, result);
                            return None;
                        }
                    }
                }
                Self::Response { mut response, is_head } => {
                    let Poll::Ready(response) = response.as_mut().poll(context) else {
                        return Some(Self::Response { response, is_head });
                    };
                    let call = response.extensions().get().cloned();
                    Self::Body(send_head(connection, stream, response, is_head)?, call)
                }
                Self::Body(mut body, call) => {
                    let sent = match meter.turn(connection, stream, call.as_ref(), context.waker())
                    {
                        Turn::Send => send_frame(connection, stream, &mut body, context),
                        Turn::Wait => Poll::Pending,
                        Turn::End => return None,
                    };
                    match sent {
                        Poll::Pending => return Some(Self::Body(body, call)),
                        Poll::Ready(has_more) => has_more.then_some(Self::Body(body, call))?,
                    }
                }
            }
        }
    }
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

pub(super) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Sends the answer of a direct call. Returns what is left to do for a large one.
fn answer(
    connection: &mut Connection<Slot>,
    stream: u32,
    mut counted: CountedCall,
    result: Result<DirectReply, Status>,
    meter: &Meter,
) -> Option<Work> {
    let result = result.and_then(|reply| {
        if matches!(reply, DirectReply::Range(_)) {
            meter.admit_read(connection.queued())?;
        }
        Ok((reply.len()?, reply))
    });
    match result {
        Ok((len, reply)) => {
            counted.sent(1, len);
            if len >= LARGE {
                connection.send_head(stream, 200, HEAD, false);
                return Some(Work::Large { reply: Box::new(LargeReply::new(reply, len)), counted });
            }
            counted.finish(None);
            connection.respond(stream, HEAD, len, |out| reply.write(out), OK);
        }
        Err(status) => send_error(connection, stream, &mut counted, status),
    }
    None
}

/// Sends a response that consists of an error only.
fn send_error(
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

/// Sends the next frame of a body. Returns whether more may follow.
fn send_frame(
    connection: &mut Connection<Slot>,
    stream: u32,
    body: &mut Body,
    context: &mut Context<'_>,
) -> Poll<bool> {
    match ready!(Pin::new(body).poll_frame(context)).map(|frame| frame.map(Frame::into_data)) {
        Some(Ok(Ok(data))) => {
            connection.send_data(stream, data);
            return Poll::Ready(true);
        }
        Some(Ok(Err(frame))) => {
            connection.send_end(stream, &fields(&frame.into_trailers().unwrap_or_default()))
        }
        Some(Err(_)) => drop(connection.reset(stream, ErrorCode::InternalError)),
        None => connection.send_end(stream, &[]),
    }
    Poll::Ready(false)
}

fn fields(headers: &HeaderMap) -> Vec<(&[u8], &[u8])> {
    headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes())).collect()
}
