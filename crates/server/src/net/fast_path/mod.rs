//! The direct way of the most frequent calls: from the HTTP/2 connection to their service, without
//! the layers that serve all other methods. The behavior is the same.
//!
//! `message` puts the message of a unary call together. `request_body` brings the body of any other
//! call to its service, and `requests` reads the messages in it.

mod chunks;
mod message;
mod request_body;
mod requests;

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http_body_util::StreamBody;
use hyper::body::Frame;
use kelson_api::Message;
use kelson_api::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse};
use kelson_http2::Head;
use tonic::Status;
use tonic::body::Body;

pub(crate) use self::chunks::ChunkEncoder;
pub(crate) use self::message::{NOT_PROTOBUF, PartialMessage, decode};
use self::request_body::RequestBody;
pub(crate) use self::request_body::{BodySender, channel};
pub(crate) use self::requests::{RequestSource, Requests};
use crate::clients::call::Call;

/// Compression flag and length, before each message.
pub(crate) const MESSAGE_HEADER: usize = 5;

/// Longest response. Source: etcd.
const SEND_MAX: usize = i32::MAX as usize;

/// A method that can be called directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the API")]
pub(crate) enum FastPathMethod {
    Range,
    Put,
    DeleteRange,
    Txn,
    Watch,
    LeaseKeepAlive,
}

impl FastPathMethod {
    /// The method that a request calls; `None` if it has to take the way through all layers, for
    /// example because its message is compressed.
    pub(crate) fn of(head: &Head) -> Option<Self> {
        let method = match &head.path[..] {
            b"/etcdserverpb.KV/Range" => Self::Range,
            b"/etcdserverpb.KV/Put" => Self::Put,
            b"/etcdserverpb.KV/DeleteRange" => Self::DeleteRange,
            b"/etcdserverpb.KV/Txn" => Self::Txn,
            b"/etcdserverpb.Watch/Watch" => Self::Watch,
            b"/etcdserverpb.Lease/LeaseKeepAlive" => Self::LeaseKeepAlive,
            _ => return None,
        };
        let is_grpc = head.get("content-type").is_some_and(|value| value == "application/grpc");
        let is_plain = head.get("grpc-encoding").is_none_or(|value| value == "identity");
        (is_grpc && is_plain && head.method == "POST").then_some(method)
    }

    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Self::Watch | Self::LeaseKeepAlive)
    }
}

/// A call. `T` is the message of a unary one, and the requests of a stream.
pub(crate) struct FastPathRequest<'a, T> {
    /// Its method.
    pub method: FastPathMethod,
    /// Its headers.
    pub head: &'a Head,
    /// The common name in the client's certificate.
    pub common_name: Option<&'a str>,
    /// Where the service notes what it learns about the call.
    pub call: &'a Arc<Call>,
    /// What the client sends, not decoded.
    pub input: T,
}

/// The response to a direct call.
#[derive(Debug)]
#[allow(missing_docs, reason = "the names are those of the API")]
pub(crate) enum FastPathReply {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
}

impl FastPathReply {
    /// Length of the message with its header.
    pub(crate) fn len(&self) -> usize {
        MESSAGE_HEADER
            + match self {
                Self::Range(reply) => reply.encoded_len(),
                Self::Put(reply) => reply.encoded_len(),
                Self::DeleteRange(reply) => reply.encoded_len(),
                Self::Txn(reply) => reply.encoded_len(),
            }
    }

    /// Appends the message with its header.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let written = |out: &mut Vec<u8>| match self {
            Self::Range(reply) => reply.encode(out),
            Self::Put(reply) => reply.encode(out),
            Self::DeleteRange(reply) => reply.encode(out),
            Self::Txn(reply) => reply.encode(out),
        };
        put_message(out, |out| written(out).expect("a vector grows as needed"));
    }
}

/// The header of a response of `len` bytes.
pub(crate) fn message_header(len: usize) -> Result<[u8; MESSAGE_HEADER], Status> {
    if len > SEND_MAX {
        let text = format!("trying to send message larger than max ({len} vs. {SEND_MAX})");
        return Err(Status::resource_exhausted(text));
    }
    let [a, b, c, d] = (len as u32).to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Appends a message with its header.
pub(crate) fn put_message(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; MESSAGE_HEADER]);
    write(out);
    let len = u32::try_from(out.len() - start - MESSAGE_HEADER).unwrap_or(u32::MAX);
    out[start + 1..start + MESSAGE_HEADER].copy_from_slice(&len.to_be_bytes());
}

/// A response of a stream, or a part of a long one.
pub(crate) struct MessagePart<M> {
    /// `None` if it continues a message.
    pub(crate) head: Option<M>,
    /// The encoded fields that follow.
    pub(crate) fields: Vec<bytes::Bytes>,
    /// Bytes of the message that come in later parts.
    pub(crate) remaining: usize,
}

impl<M> From<M> for MessagePart<M> {
    fn from(whole: M) -> Self {
        Self { head: Some(whole), fields: Vec::new(), remaining: 0 }
    }
}

/// The responses of a stream.
pub(crate) trait ReplyStream: Send {
    /// Appends messages that are ready, with their headers, up to some size; the next call continues
    /// a long one. Returns how many it has begun, and how the stream goes on.
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress);
}

/// The responses as the body of a call that takes the way through all layers.
pub(crate) fn into_body(replies: Box<dyn ReplyStream>) -> Body {
    let mut replies = Some(replies);
    let mut end = None;
    let frames = futures::stream::poll_fn(move |context| {
        let mut out = Vec::new();
        match replies.as_mut().map(|replies| replies.write(context, &mut out).1) {
            Some(Progress::Ended(result)) => (replies, end) = (None, Some(result)),
            Some(Progress::Waiting) if out.is_empty() => return Poll::Pending,
            _ => {}
        }
        if !out.is_empty() {
            return Poll::Ready(Some(Ok::<_, Status>(Frame::data(bytes::Bytes::from(out)))));
        }
        Poll::Ready(end.take().map(|result| Ok(trailers(result.err().unwrap_or(Status::ok(""))))))
    });
    Body::new(StreamBody::new(frames))
}

/// The last frame of a call.
pub(crate) fn trailers(status: Status) -> Frame<bytes::Bytes> {
    let mut fields = status.into_http::<()>().into_parts().0.headers;
    fields.remove(http::header::CONTENT_TYPE);
    Frame::trailers(fields)
}

/// How a stream goes on.
#[derive(Debug)]
pub(crate) enum Progress {
    /// More messages are ready.
    Ready,
    /// The task is woken when there is more.
    Waiting,
    /// The call has ended with this status.
    Ended(Result<(), Status>),
}

/// The future of a unary call.
pub(crate) type FastPathFuture = BoxFuture<'static, Result<FastPathReply, Status>>;

/// The future of a stream's begin: it resolves when the call is admitted.
pub(crate) type OpenFuture = BoxFuture<'static, Result<Box<dyn ReplyStream>, Status>>;

/// The service behind the direct methods.
pub(crate) trait FastPathService: Send + Sync {
    /// Longest message that it accepts.
    fn message_bytes_max(&self) -> usize;

    /// Starts a unary call. Dropping the future cancels it.
    fn call(&self, request: FastPathRequest<'_, bytes::Bytes>) -> FastPathFuture;

    /// Starts a stream. Dropping the future, or later the responses, cancels it.
    fn open(&self, request: FastPathRequest<'_, RequestSource>) -> OpenFuture;
}
