//! The direct way to the services: decodes the requests of a call, starts it, and writes the
//! responses of streams.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use kelson_api::Message;
use tonic::Status;

use super::admission::CallInfo;
use super::kv::KvService;
use super::lease::LeaseService;
use super::watch::WatchService;
use crate::activity::budget::PIECE;
use crate::net::direct::{
    DirectFuture, DirectMethod, DirectReply, DirectRequest, DirectService, OpenFuture, Progress,
    ReplyStream, RequestSource, Requests, decode, message_header,
};

/// The methods that clients call most.
pub(super) struct DirectCalls {
    pub(super) kv: Arc<KvService>,
    pub(super) watch: Arc<WatchService>,
    pub(super) lease: Arc<LeaseService>,
    pub(super) message_bytes_max: usize,
}

impl DirectService for DirectCalls {
    fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    fn call(&self, request: DirectRequest<'_, Bytes>) -> DirectFuture {
        let info = call_info(&request);
        let kv = Arc::clone(&self.kv);
        // Each method has types of its own, so that this cannot be a function.
        macro_rules! start {
            ($method:ident, $reply:ident) => {
                match decode(request.input) {
                    Ok(message) => {
                        Box::pin(
                            async move { kv.$method(info, message).await.map(DirectReply::$reply) },
                        )
                    }
                    Err(status) => Box::pin(std::future::ready(Err(status))),
                }
            };
        }
        match request.method {
            DirectMethod::Range => start!(answer_range, Range),
            DirectMethod::Put => start!(answer_put, Put),
            DirectMethod::DeleteRange => start!(answer_delete_range, DeleteRange),
            DirectMethod::Txn => start!(answer_txn, Txn),
            DirectMethod::Watch | DirectMethod::LeaseKeepAlive => {
                let status = Status::internal("a stream was called as a unary method");
                Box::pin(std::future::ready(Err(status)))
            }
        }
    }

    fn open(&self, request: DirectRequest<'_, RequestSource>) -> OpenFuture {
        let info = call_info(&request);
        let (source, bytes_max) = (request.input, self.message_bytes_max);
        if request.method == DirectMethod::Watch {
            let service = Arc::clone(&self.watch);
            return Box::pin(async move {
                let replies = service.watch(info, Requests::new(source, bytes_max)).await?;
                Ok(writer(replies, |reply| (reply.head, reply.events)))
            });
        }
        let service = Arc::clone(&self.lease);
        Box::pin(async move {
            let replies = service.renewals(info, Requests::new(source, bytes_max)).await?;
            Ok(writer(replies, |reply| (reply, Vec::new())))
        })
    }
}

fn call_info<T>(request: &DirectRequest<'_, T>) -> CallInfo {
    let DirectRequest { head, common_name, call, .. } = *request;
    CallInfo::read(|name| head.get(name).map(|value| &value[..]), common_name, Arc::clone(call))
}

/// Writes the responses of a stream as bytes, about one piece at a time.
struct Writer<S, W> {
    replies: S,
    split: W,
    /// What is missing of the last message.
    rest: VecDeque<Bytes>,
}

/// `split` divides a response into a message and the encoded fields that follow it.
pub(super) fn writer<S, T, M, W>(replies: S, split: W) -> Box<dyn ReplyStream>
where
    S: Stream<Item = Result<T, Status>> + Send + 'static,
    M: Message,
    W: Fn(T) -> (M, Vec<Bytes>) + Send + 'static,
{
    Box::new(Writer { replies: Box::pin(replies), split, rest: VecDeque::new() })
}

impl<S, T, M, W> ReplyStream for Writer<S, W>
where
    S: Stream<Item = Result<T, Status>> + Send + Unpin,
    M: Message,
    W: Fn(T) -> (M, Vec<Bytes>) + Send,
{
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress) {
        let mut messages = 0;
        while out.len() < PIECE {
            if let Some(bytes) = self.rest.front_mut() {
                let len = bytes.len().min(PIECE - out.len());
                out.extend_from_slice(&bytes[..len]);
                bytes.advance(len);
                if bytes.is_empty() {
                    self.rest.pop_front();
                }
                continue;
            }
            // An idle stream keeps no buffer.
            self.rest = VecDeque::new();
            match self.replies.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(reply))) => {
                    let (first, rest) = (self.split)(reply);
                    let len = first.encoded_len() + rest.iter().map(Bytes::len).sum::<usize>();
                    match message_header(len) {
                        Ok(header) => out.extend_from_slice(&header),
                        Err(status) => return (messages, Progress::Ended(Err(status))),
                    }
                    first.encode(out).expect("a vector grows as needed");
                    (self.rest, messages) = (rest.into(), messages + 1);
                }
                Poll::Ready(Some(Err(status))) => return (messages, Progress::Ended(Err(status))),
                Poll::Ready(None) => return (messages, Progress::Ended(Ok(()))),
                Poll::Pending => return (messages, Progress::Waiting),
            }
        }
        (messages, Progress::Ready)
    }
}
