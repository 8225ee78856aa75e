//! The fast path for the most frequent RPCs. The HTTP/2 connection calls the service itself, and
//! bypasses the tonic layers that serve all other methods. Clients see the same behavior on both
//! paths.
//!
//! `message` assembles the request message of a unary call. `request_body` passes the body of any
//! other call to its service, and `requests` decodes the messages in that body. `chunks` encodes
//! long responses.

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

/// Length of the header that precedes each gRPC message: a compression flag and the message length.
pub(crate) const MESSAGE_HEADER: usize = 5;

/// Maximum length of a response message, in bytes. Source: etcd.
const SEND_MAX: usize = i32::MAX as usize;

/// A gRPC method that the fast path serves.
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
    /// Returns the method that a request calls, or `None` if the request must go through tonic, for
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

/// A call on the fast path. `T` is the request message of a unary call, or the source of requests
/// of a streaming call.
pub(crate) struct FastPathRequest<'a, T> {
    /// The method that the client calls.
    pub method: FastPathMethod,
    /// The HTTP/2 headers of the request.
    pub head: &'a Head,
    /// The common name in the client's certificate.
    pub common_name: Option<&'a str>,
    /// The record in which the service stores details of the call, for statistics and logs.
    pub call: &'a Arc<Call>,
    /// The encoded request message, or the source of the encoded requests of a stream.
    pub input: T,
}

/// The response to a unary call on the fast path.
#[derive(Debug)]
#[allow(missing_docs, reason = "the names are those of the API")]
pub(crate) enum FastPathReply {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
}

impl FastPathReply {
    /// Returns the encoded length of the response, including its gRPC message header.
    pub(crate) fn len(&self) -> usize {
        MESSAGE_HEADER
            + match self {
                Self::Range(reply) => reply.encoded_len(),
                Self::Put(reply) => reply.encoded_len(),
                Self::DeleteRange(reply) => reply.encoded_len(),
                Self::Txn(reply) => reply.encoded_len(),
            }
    }

    /// Appends the gRPC message header and the encoded response to `out`.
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

/// Returns the gRPC message header for a response of `len` bytes, or an error if the response is
/// too long.
pub(crate) fn message_header(len: usize) -> Result<[u8; MESSAGE_HEADER], Status> {
    if len > SEND_MAX {
        let text = format!("trying to send message larger than max ({len} vs. {SEND_MAX})");
        return Err(Status::resource_exhausted(text));
    }
    let [a, b, c, d] = (len as u32).to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Appends a gRPC message header to `out`, followed by the message that `write` appends.
pub(crate) fn put_message(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; MESSAGE_HEADER]);
    write(out);
    let len = u32::try_from(out.len() - start - MESSAGE_HEADER).unwrap_or(u32::MAX);
    out[start + 1..start + MESSAGE_HEADER].copy_from_slice(&len.to_be_bytes());
}

/// One response message of a stream, or one part of a long response message.
pub(crate) struct MessagePart<M> {
    /// The first fields of a new message, or `None` if this part continues the previous message.
    pub(crate) head: Option<M>,
    /// Further fields of the message, which are already encoded.
    pub(crate) fields: Vec<bytes::Bytes>,
    /// The number of bytes of the message that follow in later parts.
    pub(crate) remaining: usize,
}

impl<M> From<M> for MessagePart<M> {
    fn from(whole: M) -> Self {
        Self { head: Some(whole), fields: Vec::new(), remaining: 0 }
    }
}

/// The responses of a stream.
pub(crate) trait ReplyStream: Send {
    /// Appends the messages that are ready to `out`, each with its header, up to a size limit. The
    /// next call continues a message that did not fit. Returns the number of messages that were
    /// begun, and the state of the stream.
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress);
}

/// Converts the responses of a stream into a response body, for calls that go through tonic instead
/// of the fast path.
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

/// Returns the trailers frame that ends a call with `status`.
pub(crate) fn trailers(status: Status) -> Frame<bytes::Bytes> {
    let mut fields = status.into_http::<()>().into_parts().0.headers;
    fields.remove(http::header::CONTENT_TYPE);
    Frame::trailers(fields)
}

/// The state of a response stream after a call of [`ReplyStream::write`].
#[derive(Debug)]
pub(crate) enum Progress {
    /// More messages are ready.
    Ready,
    /// No message is ready. The task is woken when the next message is.
    Waiting,
    /// The call has ended with this status.
    Ended(Result<(), Status>),
}

/// The future of a unary call.
pub(crate) type FastPathFuture = BoxFuture<'static, Result<FastPathReply, Status>>;

/// The future that opens a streaming call. The future resolves when the call is admitted.
pub(crate) type OpenFuture = BoxFuture<'static, Result<Box<dyn ReplyStream>, Status>>;

/// The service that handles the methods of the fast path.
pub(crate) trait FastPathService: Send + Sync {
    /// Returns the maximum length of a request message, in bytes.
    fn message_bytes_max(&self) -> usize;

    /// Starts a unary call. Dropping the future cancels the call.
    fn call(&self, request: FastPathRequest<'_, bytes::Bytes>) -> FastPathFuture;

    /// Starts a streaming call. Dropping the future, or the response stream that it returns,
    /// cancels the call.
    fn open(&self, request: FastPathRequest<'_, RequestSource>) -> OpenFuture;
}
