//! Connects the fast path to the services: decodes the requests of a call and passes them to the
//! service.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use kelson_api::etcdserverpb::LeaseKeepAliveResponse;
use tonic::Status;

use super::admission::CallInfo;
use super::kv::KvService;
use super::lease::LeaseService;
use super::watch::WatchService;
use super::writer::writer;
use crate::net::fast_path::{
    FastPathFuture, FastPathMethod, FastPathReply, FastPathRequest, FastPathService, MessagePart,
    OpenFuture, RequestSource, Requests, decode,
};

/// The services whose most frequent methods are served on the fast path.
pub(super) struct FastPathCalls {
    pub(super) kv: Arc<KvService>,
    pub(super) watch: Arc<WatchService>,
    pub(super) lease: Arc<LeaseService>,
    pub(super) message_bytes_max: usize,
}

impl FastPathService for FastPathCalls {
    fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    fn call(&self, request: FastPathRequest<'_, Bytes>) -> FastPathFuture {
        let info = call_info(&request);
        let kv = Arc::clone(&self.kv);
        // This is a macro rather than a function, because each method has its own request and
        // response types.
        macro_rules! start {
            ($method:ident, $reply:ident) => {
                match decode(request.input) {
                    Ok(message) => Box::pin(async move {
                        kv.$method(info, message).await.map(FastPathReply::$reply)
                    }),
                    Err(status) => Box::pin(std::future::ready(Err(status))),
                }
            };
        }
        match request.method {
            FastPathMethod::Range => start!(answer_range, Range),
            FastPathMethod::Put => start!(answer_put, Put),
            FastPathMethod::DeleteRange => start!(answer_delete_range, DeleteRange),
            FastPathMethod::Txn => start!(answer_txn, Txn),
            FastPathMethod::Watch | FastPathMethod::LeaseKeepAlive => {
                let status = Status::internal("a stream was called as a unary method");
                Box::pin(std::future::ready(Err(status)))
            }
        }
    }

    fn open(&self, request: FastPathRequest<'_, RequestSource>) -> OpenFuture {
        let info = call_info(&request);
        let source = request.input;
        let bytes_max = self.message_bytes_max;
        if request.method == FastPathMethod::Watch {
            let service = Arc::clone(&self.watch);
            return Box::pin(async move {
                let replies = service.watch(info, Requests::new(source, bytes_max)).await?;
                Ok(writer(replies))
            });
        }
        let service = Arc::clone(&self.lease);
        Box::pin(async move {
            let replies = service.renewals(info, Requests::new(source, bytes_max)).await?;
            Ok(writer(replies.map_ok(MessagePart::<LeaseKeepAliveResponse>::from)))
        })
    }
}

fn call_info<T>(request: &FastPathRequest<'_, T>) -> CallInfo {
    let FastPathRequest { head, common_name, call, .. } = *request;
    CallInfo::read(|name| head.get(name).map(|value| &value[..]), common_name, Arc::clone(call))
}
