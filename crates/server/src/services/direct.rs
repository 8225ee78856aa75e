//! The direct way to the services: decodes the requests of a call, starts it, and writes the
//! responses of streams.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use kelson_api::Message;
use tonic::Status;

use super::admission::CallInfo;
use super::kv::KvService;
use super::lease::LeaseService;
use super::watch::WatchService;
use crate::net::direct::{
    DirectFuture, DirectMethod, DirectReply, DirectRequest, DirectService, OpenFuture, Progress,
    ReplyStream, RequestSource, Requests, decode, put_message,
};

/// Responses of a stream that are ready at the same time are sent together, up to this size.
const BATCH_BYTES: usize = 32 * 1024;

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
                Ok(writer(replies, |reply, out| reply.encode(out)))
            });
        }
        let service = Arc::clone(&self.lease);
        Box::pin(async move {
            let replies = service.renewals(info, Requests::new(source, bytes_max)).await?;
            Ok(writer(replies, |reply, out| {
                reply.encode(out).expect("a vector grows as needed");
            }))
        })
    }
}

fn call_info<T>(request: &DirectRequest<'_, T>) -> CallInfo {
    let DirectRequest { head, common_name, call, .. } = *request;
    CallInfo::read(|name| head.get(name).map(|value| &value[..]), common_name, Arc::clone(call))
}

/// Writes the responses of a stream as bytes.
struct Writer<S, W> {
    replies: S,
    write: W,
}

fn writer<S, T, W>(replies: S, write: W) -> Box<dyn ReplyStream>
where
    S: Stream<Item = Result<T, Status>> + Send + 'static,
    W: Fn(&T, &mut Vec<u8>) + Send + 'static,
{
    Box::new(Writer { replies: Box::pin(replies), write })
}

impl<S, T, W> ReplyStream for Writer<S, W>
where
    S: Stream<Item = Result<T, Status>> + Send + Unpin,
    W: Fn(&T, &mut Vec<u8>) + Send,
{
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress) {
        let mut messages = 0;
        while out.len() < BATCH_BYTES {
            match self.replies.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(reply))) => {
                    put_message(out, |out| (self.write)(&reply, out));
                    messages += 1;
                }
                Poll::Ready(Some(Err(status))) => return (messages, Progress::Ended(Err(status))),
                Poll::Ready(None) => return (messages, Progress::Ended(Ok(()))),
                Poll::Pending => return (messages, Progress::Waiting),
            }
        }
        (messages, Progress::Ready)
    }
}
