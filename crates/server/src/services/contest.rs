//! The common part of locks and elections. Contenders are keys under one prefix, each attached to a
//! lease, and the oldest key wins. Everything goes through the other services in this process, with
//! the client's metadata, so that they check and limit it as if the client had sent it. Nothing is
//! stored between calls.

use bytes::Bytes;
use kelson_api::DEBUG_LOG;
use kelson_api::Error;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::request_op::Request as Operation;
use kelson_api::etcdserverpb::response_op::Response as OperationResponse;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_create_request::FilterType;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use kelson_api::mvccpb::{KeyValue, event::EventType};
use kelson_api::prefix_end;
use tonic::metadata::{KeyRef, MetadataMap};
use tonic::service::Routes;
use tonic::{Extensions, Request, Status, Streaming};

/// TTL of the lease for a contender that brings none. Unit: seconds. Source: etcd.
const SESSION_TTL: i64 = 60;

/// Longest time to remove a contender whose client is gone. If that fails, it is removed when its
/// lease ends.
const WITHDRAWAL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(7);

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

    /// Calls the services on behalf of the client that sent this request.
    pub(super) fn client_for<T>(&self, request: &Request<T>) -> InternalClient {
        InternalClient {
            services: self.clone(),
            metadata: forwarded_metadata(request.metadata()),
            extensions: request.extensions().clone(),
        }
    }
}

/// The metadata for the other services: everything that does not belong to the call itself.
/// `hasleader` is left out because the call has already been checked for it, and a contender that
/// waits continues without a leader.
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

/// Changes a status as etcd's recipes do: they recognize the server's errors by their text and lose
/// the code. `Stopped` keeps its code, so that clients still try another member.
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
    /// What the connection tells about the client.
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

    /// The lease to use: the client's own, or a new one if `own` is 0.
    pub(super) async fn lease(&self, own: i64) -> Result<ContenderLease, Status> {
        if own != 0 {
            return Ok(ContenderLease { id: own, is_granted: false });
        }
        let mut lease = self.services.lease.clone();
        let request = LeaseGrantRequest { ttl: SESSION_TTL, id: 0 };
        let answer = lease.lease_grant(self.request(request)).await.map_err(without_code)?;
        Ok(ContenderLease { id: answer.into_inner().id, is_granted: true })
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
        // If the requests ended, the stream would end as soon as it has no watchers.
        let requests = futures::StreamExt::chain(
            futures::stream::iter(requests.collect::<Vec<_>>()),
            futures::stream::pending(),
        );
        let answer = watch.watch(self.request(requests)).await.map_err(without_code)?;
        Ok(answer.into_inner())
    }
}

/// The next response of a watch. `None` if a compaction removed its history, so it must start
/// again.
///
/// # Errors
/// Unknown if the watch was refused; otherwise the status that ended the stream.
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

/// The lease of a contender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ContenderLease {
    pub(super) id: i64,
    /// Granted for this call, so only this contender uses it.
    is_granted: bool,
}

/// The prefix of all contenders for this name.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The key of a contender: the prefix, then the lease id in hexadecimal as Go prints it.
fn key(prefix: &Bytes, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [prefix.as_ref(), format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

fn oldest(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

/// `create_revision(key) = revision`; 0 means that the key does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

/// An operation of a transaction.
pub(super) fn op(operation: Operation) -> RequestOp {
    RequestOp { request: Some(operation) }
}

/// The first key-value pair that an operation of a transaction has read.
fn first_of(answer: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    match &answer.responses.get(operation)?.response {
        Some(OperationResponse::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}

/// Why a waiting contender can never win.
#[derive(Debug)]
pub(super) enum WaitError {
    /// Its key is gone: the lease ended, or a client deleted the key.
    Expired,
    /// Waiting failed.
    Failed(Status),
}

impl From<Status> for WaitError {
    fn from(status: Status) -> Self {
        WaitError::Failed(status)
    }
}

/// A contender for a lock or an election. Dropping it deletes its key, unless
/// [`Contender::keep_key`] was called, so that the contenders after it need not wait for its lease
/// to end.
pub(super) struct Contender {
    client: InternalClient,
    prefix: Bytes,
    lease: ContenderLease,
    pub(super) key: Bytes,
    /// Create revision of the key.
    pub(super) revision: i64,
    /// Header of the response that showed its place.
    pub(super) header: Option<ResponseHeader>,
    /// The value that the key had before this call, if it existed.
    pub(super) found_value: Option<Bytes>,
    is_first: bool,
    withdrawal: Withdrawal,
}

impl Contender {
    /// Enters with this value. If the lease has already entered, it keeps its place and its value.
    pub(super) async fn enter(
        client: InternalClient,
        name: &[u8],
        lease: ContenderLease,
        value: Bytes,
    ) -> Result<Contender, Status> {
        let prefix = prefix(name);
        let key = key(&prefix, lease.id);
        let mut withdrawal = Withdrawal::new(&client, lease);
        let put = PutRequest { key: key.clone(), value, lease: lease.id, ..Default::default() };
        let get = RangeRequest { key: key.clone(), ..Default::default() };
        let request = TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![
                op(Operation::RequestPut(put)),
                op(Operation::RequestRange(oldest(&prefix))),
            ],
            failure: vec![
                op(Operation::RequestRange(get)),
                op(Operation::RequestRange(oldest(&prefix))),
            ],
        };
        let answer = client.txn(request).await?;
        let found = if answer.succeeded { None } else { first_of(&answer, 0) };
        let revision = match found {
            Some(kv) => kv.create_revision,
            None => answer.header.as_ref().map_or(0, |header| header.revision),
        };
        withdrawal.set_entry(&key, revision);
        Ok(Contender {
            found_value: found.map(|kv| kv.value.clone()),
            is_first: first_of(&answer, 1).is_none_or(|kv| kv.create_revision == revision),
            header: answer.header,
            client,
            prefix,
            lease,
            key,
            revision,
            withdrawal,
        })
    }

    /// Id of its lease.
    pub(super) fn lease_id(&self) -> i64 {
        self.lease.id
    }

    /// Whether its key was the oldest when it entered.
    pub(super) fn is_first(&self) -> bool {
        self.is_first
    }

    /// Waits until its key is the oldest. Returns the header of the response that showed it.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the contender in its place.
    pub(super) async fn wait_until_first(&self) -> Result<Option<ResponseHeader>, WaitError> {
        loop {
            let answer = self.client.txn(self.neighbors()).await?;
            if first_of(&answer, 1).is_none_or(|kv| kv.create_revision != self.revision) {
                return Err(WaitError::Expired);
            }
            let Some(ahead) = first_of(&answer, 0) else { return Ok(answer.header) };
            let revision = answer.header.as_ref().map_or(0, |header| header.revision);
            self.wait_until_deleted(ahead.key.clone(), revision + 1).await?;
        }
    }

    /// Reads the key directly before its own, and its own.
    fn neighbors(&self) -> TxnRequest {
        let ahead = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            max_create_revision: self.revision - 1,
            keys_only: true,
            ..oldest(&self.prefix)
        };
        let own = RangeRequest { key: self.key.clone(), keys_only: true, ..Default::default() };
        TxnRequest {
            success: vec![op(Operation::RequestRange(ahead)), op(Operation::RequestRange(own))],
            ..Default::default()
        }
    }

    /// Returns when the key `ahead` or its own may have been deleted since the revision `from`.
    async fn wait_until_deleted(&self, ahead: Bytes, from: i64) -> Result<(), Status> {
        let create = |key: Bytes| WatchCreateRequest {
            key,
            start_revision: from,
            filters: vec![FilterType::Noput as i32],
            ..Default::default()
        };
        let creates = vec![create(ahead), create(self.key.clone())];
        let mut responses = self.client.watch(creates).await?;
        while let Some(response) = next(&mut responses).await? {
            let mut events = response.events.iter();
            if events.any(|event| event.r#type == EventType::Delete as i32) {
                break;
            }
        }
        Ok(())
    }

    /// Keeps its key when it is dropped.
    pub(super) fn keep_key(&mut self) {
        self.withdrawal.is_disarmed = true;
    }
}

/// Removes the key or the lease of a contender that is dropped before it has won.
struct Withdrawal {
    client: InternalClient,
    lease: ContenderLease,
    entry: Option<(Bytes, i64)>,
    is_disarmed: bool,
}

impl Withdrawal {
    fn new(client: &InternalClient, lease: ContenderLease) -> Self {
        Self { client: client.clone(), lease, entry: None, is_disarmed: false }
    }

    fn set_entry(&mut self, key: &Bytes, revision: i64) {
        self.entry = Some((key.clone(), revision));
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.is_disarmed {
            return;
        }
        let client = self.client.clone();
        let lease = self.lease;
        let entry = self.entry.take();
        // Each call starts at most one such task, and the task is short.
        runtime.spawn(async move {
            let withdrawn =
                tokio::time::timeout(WITHDRAWAL_TIMEOUT, withdraw(client, lease, entry));
            match withdrawn.await {
                Ok(Ok(())) => {}
                Ok(Err(status)) => tracing::info!(
                    target: DEBUG_LOG,
                    %status,
                    "cannot take a contender out"
                ),
                Err(_) => tracing::info!(target: DEBUG_LOG, "taking a contender out took too long"),
            }
        });
    }
}

async fn withdraw(
    client: InternalClient,
    lease: ContenderLease,
    entry: Option<(Bytes, i64)>,
) -> Result<(), Status> {
    if lease.is_granted {
        // This also deletes the key.
        let mut leases = client.services.lease.clone();
        leases.lease_revoke(client.request(LeaseRevokeRequest { id: lease.id })).await?;
        return Ok(());
    }
    // Without a response it is unknown whether this call created the key or an earlier one did.
    let Some((key, revision)) = entry else { return Ok(()) };
    let compare = vec![created_at(&key, revision)];
    let delete = DeleteRangeRequest { key, ..Default::default() };
    let success = vec![op(Operation::RequestDeleteRange(delete))];
    client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
    Ok(())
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
