//! The direct way to the services: decodes the requests of a call and starts it.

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
use crate::net::direct::{
    DirectFuture, DirectMethod, DirectReply, DirectRequest, DirectService, MessagePart, OpenFuture,
    RequestSource, Requests, decode,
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
        let source = request.input;
        let bytes_max = self.message_bytes_max;
        if request.method == DirectMethod::Watch {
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

fn call_info<T>(request: &DirectRequest<'_, T>) -> CallInfo {
    let DirectRequest { head, common_name, call, .. } = *request;
    CallInfo::read(|name| head.get(name).map(|value| &value[..]), common_name, Arc::clone(call))
}
