//! The Election service. The owner of the oldest key under a name is the leader, and the value of
//! that key is the value that the leader proclaims. `concurrency` and `candidate` implement the
//! rules, and the service itself stores no state.

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::request_op::Request as Operation;
use kelson_api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, ResponseHeader, TxnRequest, WatchCreateRequest,
};
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use kelson_api::v3electionpb::election_server::Election;
use kelson_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::admission::Admission;
use super::candidate::acquire;
use super::concurrency::{self, InternalClient, InternalServices, created_at, op};
use crate::app::App;

/// Maximum number of responses that are queued for one observer. When the queue is full, the
/// service waits for the client.
const OBSERVED_MAX: usize = 16;

/// Serves elections.
pub(super) struct ElectionService {
    admission: Admission,
    services: InternalServices,
}

impl ElectionService {
    pub(super) fn new(app: &App, services: InternalServices) -> Self {
        Self { admission: Admission::new(app), services }
    }

    fn client_for<T>(&self, request: &Request<T>) -> Result<InternalClient, Status> {
        // The caller's permissions are checked by the KV, Lease and Watch services that this
        // service calls.
        let _caller =
            self.admission.admit_unary(request.metadata(), request.extensions(), false)?;
        Ok(self.services.client_for(request))
    }
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn require_leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

/// Writes a new value to the leader's key, if the key is still the leader's.
async fn proclaim(
    client: &InternalClient,
    leader: LeaderKey,
    value: Bytes,
) -> Result<Option<ResponseHeader>, Status> {
    let LeaderKey { key, rev, lease, .. } = leader;
    let compare = vec![created_at(&key, rev)];
    let put = PutRequest { key, value, lease, ..Default::default() };
    let success = vec![op(Operation::RequestPut(put))];
    let answer = client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
    if answer.succeeded { Ok(answer.header) } else { Err(not_leader()) }
}

#[tonic::async_trait]
impl Election for ElectionService {
    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let client = self.client_for(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let lease = client.lease(lease).await?;
        // If the key was deleted, another client may be the leader. Unlike etcd, this service then
        // returns an error.
        let winner = acquire(client, &name, lease, Some(value)).await?.ok_or_else(not_leader)?;
        let leader = LeaderKey { name, key: winner.key, rev: winner.revision, lease: lease.id };
        Ok(Response::new(CampaignResponse { header: winner.entered, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let client = self.client_for(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let mut leader = require_leader_key(leader)?;
        leader.lease = client.lease(leader.lease).await?.id;
        let header = proclaim(&client, leader, value).await?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let client = self.client_for(&request)?;
        let prefix = concurrency::prefix(&request.get_ref().name);
        let (header, kv) = client.oldest(&prefix, 0).await?;
        if kv.is_none() {
            return Err(Status::unknown("election: no leader"));
        }
        Ok(Response::new(LeaderResponse { header, kv }))
    }

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let metadata = request.metadata();
        let extensions = request.extensions();
        let (_caller, mut leader_watch) =
            self.admission.admit_stream(metadata, extensions, false).await?;
        let client = self.services.client_for(&request);
        let prefix = concurrency::prefix(&request.get_ref().name);
        let (observer, observed) = mpsc::channel(OBSERVED_MAX);
        tokio::spawn(async move {
            let status = tokio::select! {
                status = observe(&client, &prefix, &observer) => status,
                error = leader_watch.ended() => error.into(),
                () = observer.closed() => return,
            };
            // The client may already be gone.
            let _unheard = observer.send(Err(status)).await;
        });
        Ok(Response::new(ReceiverStream::new(observed)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let client = self.client_for(&request)?;
        let LeaderKey { key, rev, .. } = require_leader_key(request.into_inner().leader)?;
        let compare = vec![created_at(&key, rev)];
        let delete = DeleteRangeRequest { key, ..Default::default() };
        let success = vec![op(Operation::RequestDeleteRange(delete))];
        let answer = client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
        Ok(Response::new(ResignResponse { header: answer.header }))
    }
}

/// The key and revision of the last response, which keep a restarted watch from repeating that
/// response. The key of a new leader is always sent, even if its revision is lower.
#[derive(Default)]
struct LastSent {
    key: Bytes,
    revision: i64,
}

type Observer = mpsc::Sender<Result<LeaderResponse, Status>>;

/// Sends the current leader and every later change to the observer, in order. Returns only with the
/// error that prevents it from continuing.
async fn observe(client: &InternalClient, prefix: &Bytes, observer: &Observer) -> Status {
    let mut last_sent = LastSent::default();
    let mut from_revision = 0;
    loop {
        match observe_one(client, prefix, observer, &mut last_sent, from_revision).await {
            Ok(next) => from_revision = next,
            // The revisions in between were compacted: continue from the newest one.
            Err(status) if from_revision > 0 && status.message() == Error::Compacted.text() => {
                from_revision = 0
            }
            Err(status) => return status,
        }
    }
}

/// Sends the leader at `revision` (0 means the newest revision), and then each new value until the
/// leader's key is deleted. Returns the revision to continue from, or 0 if a compaction has removed
/// the following revisions.
async fn observe_one(
    client: &InternalClient,
    prefix: &Bytes,
    observer: &Observer,
    last_sent: &mut LastSent,
    revision: i64,
) -> Result<i64, Status> {
    let (header, kv) = client.oldest(prefix, revision).await?;
    let header = header.map(|header| match revision {
        0 => header,
        // The response describes this revision, not the newest one.
        revision => ResponseHeader { revision, ..header },
    });
    let from = header.as_ref().map_or(0, |header| header.revision) + 1;
    let (header, kv) = match kv {
        Some(kv) => (header, kv),
        None => match first_put(client, prefix, from).await? {
            Some(put) => put,
            None => return Ok(0),
        },
    };
    let from = header.as_ref().map_or(0, |header| header.revision) + 1;
    let key = kv.key.clone();
    send_if_new(observer, header, kv, last_sent).await?;
    let create = WatchCreateRequest { key, start_revision: from, ..Default::default() };
    let mut watch = Some(client.watch(vec![create]).await?);
    while let Some(responses) = &mut watch {
        let Some(response) = concurrency::next(responses).await? else { return Ok(0) };
        // If the events do not fit into the observer's queue, the watch is closed, because an
        // unread watch could delay compaction while it sends a revision whose events are too large
        // to hold in memory.
        if response.events.len() > observer.capacity() {
            watch = None;
        }
        for event in response.events {
            let Some(kv) = event.kv else { continue };
            if event.r#type == EventType::Delete as i32 {
                return Ok(kv.mod_revision);
            }
            send_if_new(observer, response.header, kv, last_sent).await?;
        }
    }
    Ok(last_sent.revision.max(from - 1))
}

/// Waits for the first put under the prefix at or after revision `from`. Returns the key with a
/// header for its revision, or `None` if the watch must be restarted.
async fn first_put(
    client: &InternalClient,
    prefix: &Bytes,
    from: i64,
) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Status> {
    let create = WatchCreateRequest {
        key: prefix.clone(),
        range_end: kelson_api::prefix_end(prefix),
        start_revision: from,
        ..Default::default()
    };
    let mut responses = client.watch(vec![create]).await?;
    while let Some(response) = concurrency::next(&mut responses).await? {
        let is_put = |event: &kelson_api::mvccpb::Event| event.r#type == EventType::Put as i32;
        let put = response.events.into_iter().find(is_put).and_then(|event| event.kv);
        if let Some(kv) = put {
            let revision = kv.mod_revision;
            let header = response.header.map(|header| ResponseHeader { revision, ..header });
            return Ok(Some((header, kv)));
        }
    }
    Ok(None)
}

async fn send_if_new(
    observer: &Observer,
    header: Option<ResponseHeader>,
    kv: KeyValue,
    last_sent: &mut LastSent,
) -> Result<(), Status> {
    let new = LastSent { key: kv.key.clone(), revision: kv.mod_revision };
    if last_sent.key == new.key && last_sent.revision >= new.revision {
        return Ok(());
    }
    *last_sent = new;
    let gone = |_| Status::cancelled("context canceled");
    observer.send(Ok(LeaderResponse { header, kv: Some(kv) })).await.map_err(gone)
}
