//! The code that the Lock and Election services share. Each candidate is a key under a common
//! prefix, attached to a lease, and the oldest key wins. All operations call the other services in
//! this process with the client's metadata, so that those services check and limit each operation
//! as if the client had sent it. No state is kept between calls. `candidate` implements a single
//! Lock or Campaign call.

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::request_op::Request as Operation;
use kelson_api::etcdserverpb::response_op::Response as OperationResponse;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use kelson_api::mvccpb::KeyValue;
use kelson_api::prefix_end;
use tonic::metadata::{KeyRef, MetadataMap};
use tonic::service::Routes;
use tonic::{Extensions, Request, Status, Streaming};

/// TTL of the lease that is granted for a candidate whose request has no lease. Unit: seconds.
/// Source: etcd.
const SESSION_TTL: i64 = 60;

/// Clients for the other services in this process.
#[derive(Clone)]
pub(super) struct InternalServices {
    kv: KvClient<Routes>,
    lease: LeaseClient<Routes>,
    watch: WatchClient<Routes>,
}

impl InternalServices {
    /// Creates clients for the services in `routes`.
    pub(super) fn new(routes: &Routes) -> Self {
        // The responses come from this process, so they need no size limit.
        Self {
            kv: KvClient::new(routes.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(routes.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(routes.clone()).max_decoding_message_size(usize::MAX),
        }
    }

    /// Returns a client that calls the services on behalf of the sender of `request`.
    pub(super) fn client_for<T>(&self, request: &Request<T>) -> InternalClient {
        InternalClient {
            services: self.clone(),
            metadata: forwarded_metadata(request.metadata()),
            extensions: request.extensions().clone(),
        }
    }
}

/// Returns the metadata to forward to the other services, without the headers that apply only to
/// the original call. `hasleader` is omitted because the call has already passed that check, and a
/// waiting candidate keeps waiting while there is no leader.
fn forwarded_metadata(metadata: &MetadataMap) -> MetadataMap {
    let mut kept = metadata.clone();
    for key in metadata.keys() {
        let name = match key {
            KeyRef::Ascii(key) => key.as_str(),
            KeyRef::Binary(key) => key.as_str(),
        };
        if name.starts_with("grpc-") || name == "hasleader" || name == "content-type" {
            kept.remove(name);
        }
    }
    kept
}

/// Replaces the code of an `etcdserver:` error with `Unknown`, as etcd's lock and election code
/// does: that code recognizes the server's errors by their text and loses the status code.
/// `Stopped` keeps its code, so that clients still retry on another member.
fn without_code(status: Status) -> Status {
    let text = status.message();
    if text.starts_with("etcdserver: ") && text != Error::Stopped.text() {
        return Status::unknown(text);
    }
    status
}

/// Calls the other services on behalf of one client.
#[derive(Clone)]
pub(super) struct InternalClient {
    services: InternalServices,
    metadata: MetadataMap,
    /// The extensions of the original request, which describe the client's connection.
    extensions: Extensions,
}

impl InternalClient {
    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    pub(super) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let mut kv = self.services.kv.clone();
        let answer = kv.txn(self.request(request)).await.map_err(without_code)?;
        Ok(answer.into_inner())
    }

    /// The oldest key under the prefix, if there is one, and the response header. `revision` 0
    /// reads the newest revision.
    pub(super) async fn oldest(
        &self,
        prefix: &Bytes,
        revision: i64,
    ) -> Result<(Option<ResponseHeader>, Option<KeyValue>), Status> {
        let mut kv = self.services.kv.clone();
        let request = RangeRequest { revision, ..oldest(prefix) };
        let answer = kv.range(self.request(request)).await.map_err(without_code)?;
        let RangeResponse { header, kvs, .. } = answer.into_inner();
        Ok((header, kvs.into_iter().next()))
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<Option<ResponseHeader>, Status> {
        let mut kv = self.services.kv.clone();
        let request = DeleteRangeRequest { key, ..Default::default() };
        let answer = kv.delete_range(self.request(request)).await.map_err(without_code)?;
        Ok(answer.into_inner().header)
    }

    /// Returns the client's lease `own`, or grants a new lease if `own` is 0.
    pub(super) async fn lease(&self, own: i64) -> Result<CandidateLease, Status> {
        if own != 0 {
            return Ok(CandidateLease { id: own, is_granted: false });
        }
        let mut lease = self.services.lease.clone();
        let request = LeaseGrantRequest { ttl: SESSION_TTL, id: 0 };
        let answer = lease.lease_grant(self.request(request)).await.map_err(without_code)?;
        Ok(CandidateLease { id: answer.into_inner().id, is_granted: true })
    }

    pub(super) async fn revoke(&self, id: i64) -> Result<(), Status> {
        let mut lease = self.services.lease.clone();
        lease.lease_revoke(self.request(LeaseRevokeRequest { id })).await.map(drop)
    }

    /// Opens a stream that watches these key ranges.
    pub(super) async fn watch(
        &self,
        creates: Vec<WatchCreateRequest>,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let mut watch = self.services.watch.clone();
        let requests = creates.into_iter().map(|create| WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        });
        // The request stream is kept open, because the watch stream would otherwise end as soon as
        // it has no watchers.
        let requests = futures::StreamExt::chain(
            futures::stream::iter(requests.collect::<Vec<_>>()),
            futures::stream::pending(),
        );
        let answer = watch.watch(self.request(requests)).await.map_err(without_code)?;
        Ok(answer.into_inner())
    }
}

/// Returns the next response of a watch, or `None` if a compaction has removed the watched
/// revisions and the watch must be restarted.
///
/// # Errors
/// `Unknown` if the watch was refused, and otherwise the status that ended the stream.
pub(super) async fn next(
    responses: &mut Streaming<WatchResponse>,
) -> Result<Option<WatchResponse>, Status> {
    let response = responses.message().await.map_err(without_code)?;
    let Some(response) = response else {
        return Err(Status::unknown("the watch of the contenders ended"));
    };
    if !response.canceled {
        return Ok(Some(response));
    }
    if response.compact_revision > 0 {
        Ok(None)
    } else {
        Err(Status::unknown(response.cancel_reason))
    }
}

/// The lease to which a candidate's key is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CandidateLease {
    pub(super) id: i64,
    /// Whether the lease was granted for this call, in which case only this candidate uses it.
    pub(super) is_granted: bool,
}

/// Returns the key prefix of all candidates for the lock or election `name`.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Returns the key of a candidate: the prefix, followed by the lease id in hexadecimal as Go prints
/// it.
pub(super) fn key(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [prefix.as_ref(), format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

pub(super) fn oldest(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

/// Returns the comparison `create_revision(key) = revision`. Revision 0 means that the key does not
/// exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// Wraps an operation for use in a transaction.
pub(super) fn op(operation: Operation) -> RequestOp {
    RequestOp { request: Some(operation) }
}

/// The first key-value pair that an operation of a transaction has read.
pub(super) fn first_of(answer: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    match &answer.responses.get(operation)?.response {
        Some(OperationResponse::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_show_the_lease_as_go_prints_it() {
        let prefix = prefix(b"name");
        assert_eq!(key(&prefix, 255), "name/ff");
        assert_eq!(key(&prefix, -5), "name/-5");
        assert_eq!(key(&prefix, i64::MIN), "name/-8000000000000000");
        assert_eq!(prefix_end(&prefix), "name0");
    }

    #[test]
    fn what_belongs_to_the_call_is_not_passed_on() {
        let mut metadata = MetadataMap::new();
        for name in ["grpc-timeout", "hasleader", "content-type", "token", "grpcgateway-accept"] {
            metadata.insert(name, "x".parse().expect("a value"));
        }
        let kept = forwarded_metadata(&metadata).into_headers();
        let mut names: Vec<_> = kept.keys().map(|name| name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["grpcgateway-accept", "token"]);
    }

    #[test]
    fn the_code_of_the_server_s_errors_is_lost() {
        let code = |error: Error| without_code(error.into()).code();
        assert_eq!(code(Error::LeaseNotFound), tonic::Code::Unknown);
        assert_eq!(code(Error::Stopped), tonic::Code::Unavailable);
        let own = without_code(Status::internal("something else"));
        assert_eq!(own.code(), tonic::Code::Internal);
    }
}
