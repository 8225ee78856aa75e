//! The gRPC service for other members: log entries, votes, snapshots, and the commands, reads and
//! membership changes of followers. Each call except `describe` first checks the sender (`peers`)
//! and then passes the work to openraft or to another module.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use kelson_api::peer::forward_reply::Outcome;
use kelson_api::peer::heartbeats_server::{self, HeartbeatsServer};
use kelson_api::peer::peer_server::{Peer, PeerServer};
use kelson_api::peer::{
    AppendReply, AppendRequest, ChangeMembersReply, ChangeMembersRequest, ConfirmReply,
    ConfirmRequest, DescribeReply, DescribeRequest, ForwardReply, ForwardRequest, HeartbeatReply,
    HeartbeatRequest, KnownIdentity, ReadIndexReply, ReadIndexRequest, SnapshotPart, SnapshotReply,
    TransferLeaderReply, TransferLeaderRequest, VoteReply, VoteRequest,
};
use kelson_api::{Error, Message};
use kelson_storage::log::Log;
use kelson_storage::{Identity, Reader, failpoint};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::core::progress::Progress;
use crate::core::types::{TypeConfig, storage_log_id};
use crate::core::wire;
use crate::membership::campaign::Campaign;
use crate::membership::changes::MembershipChanger;
use crate::peers::credentials::PROXIED;
use crate::peers::{ACKNOWLEDGED, HEARTBEAT_STREAM, MESSAGE_MAX, Peers};
use crate::requests::forward::{FINAL, NO_SPACE};
use crate::requests::proposer::Proposer;
use crate::requests::read_index::LeadershipCheck;
use crate::snapshot::{self, Transfers};
use crate::storage::state_machine::Raft;
use crate::storage::status;
use crate::transport::forwarded::Forwarded;
use crate::transport::heartbeats::Heartbeats;
use crate::transport::pipeline::Pipeline;

/// The pause between two checks of a log that is waiting for disk space.
const WRITTEN_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Implements `kelson.peer.Peer` and `kelson.peer.Heartbeats`. Clones serve the same member.
#[derive(Clone)]
pub(crate) struct PeerService {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) peers: Peers,
    pub(crate) identity: Identity,
    pub(crate) reader: Reader,
    pub(crate) progress: Arc<Progress>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) leadership_check: Arc<LeadershipCheck>,
    pub(crate) membership_changer: Arc<MembershipChanger>,
    pub(crate) transfers: Transfers,
    pub(crate) campaign: Campaign,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) pipeline: Pipeline,
    pub(crate) forwarded: Arc<Forwarded>,
    pub(crate) status: watch::Receiver<status::Status>,
}

impl PeerService {
    fn admit_append(
        &self,
        request: AppendRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let request = wire::decode_append_request(request)?;
        let entries = request.entries.iter().map(|entry| &entry.log_id);
        let ids =
            entries.chain(&request.prev_log_id).chain(&request.leader_commit).map(storage_log_id);
        self.peers.admit_leader(&request.vote, ids, || self.status.borrow().leader)?;
        self.progress.note_heard(&request.vote);
        Ok(request)
    }

    fn answer_appends(
        &self,
        from: u64,
        metadata: &MetadataMap,
        requests: Messages<AppendRequest>,
    ) -> Response<Messages<AppendReply>> {
        let data_dir = self.peers.named_data_dir(from, metadata);
        let open = self.campaign.watch_stream(from, metadata.contains_key(PROXIED));
        let requests = futures::stream::unfold(
            (requests, data_dir, Arc::new(self.clone()), open),
            move |(mut requests, data_dir, service, open)| async move {
                let request = requests.try_next().await;
                let bytes = request.iter().flatten().map(Message::encoded_len).sum();
                let request = data_dir.check().and(request);
                let request =
                    request.and_then(|it| it.map(|it| service.admit_append(it)).transpose());
                match request {
                    Ok(Some(request)) => {
                        // A new stream resends the entries that are still waiting for the disk.
                        // Their bytes already count against the backlog limit.
                        let last =
                            request.entries.last().map(|entry| storage_log_id(&entry.log_id));
                        let is_repeated = last.is_some_and(|id| {
                            id.index <= service.progress.last_index()
                                && service.log.id_at(id.index) == Some(id)
                        });
                        let bytes = if is_repeated { 0 } else { bytes };
                        Some(((request, bytes), (requests, data_dir, service, open)))
                    }
                    Ok(None) => None,
                    Err(status) => {
                        tracing::debug!(
                            { "remote-peer-id" = format!("{from:x}"), error = status.message() },
                            "a stream of entries ended"
                        );
                        None
                    }
                }
            },
        );
        let progress = self.progress.clone();
        let log = self.log.clone();
        let replies = self.pipeline.clone().run(requests).then(move |result| {
            let progress = progress.clone();
            let log = log.clone();
            async move {
                let result = result.map_err(consensus_stopped)?;
                if !matches!(&result, Err(AppendError::HigherVote(_))) {
                    progress.note_leader_contact();
                }
                if let Ok(Some(last)) = &result {
                    wait_until_written(&log, storage_log_id(last).index).await;
                }
                failpoint::hit("raftBeforeFollowerSend");
                Ok(wire::encode_append_result(&result))
            }
        });
        self.peers.stream_reply(replies.boxed(), self.progress.last_index())
    }

    async fn answer_heartbeat(
        &self,
        from: u64,
        request: AppendRequest,
        acknowledged: Option<u64>,
    ) -> Result<AppendReply, Status> {
        let request = self.admit_append(request)?;
        self.campaign.signals.heartbeat.notify_one();
        let response = self.heartbeats.answer(request).await.map_err(consensus_stopped)?;
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            // A heartbeat refers only to entries that this member has acknowledged, so a missing
            // entry proves a loss of data.
            let lost = match &response {
                Err(AppendError::Conflict { log_id, .. }) => Some(storage_log_id(log_id).index),
                _ => acknowledged.filter(|index| !self.progress.has_reached(*index)),
            };
            if let Some(index) = lost {
                self.peers.admit_loss(from, index)?;
            }
            self.progress.note_leader_contact();
        }
        Ok(wire::encode_append_result(&response))
    }

    pub(crate) fn routes(self) -> Routes {
        let service = Arc::new(self);
        let server = PeerServer::from_arc(Arc::clone(&service))
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        Routes::new(server).add_service(HeartbeatsServer::from_arc(service))
    }
}

type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// Waits until the log has the entry at `index` on disk. openraft assumes that all earlier entries
/// are durable once a vote is durable, but on a full disk the log writes votes ahead of entries.
pub async fn wait_until_written(log: &Log, index: u64) {
    while !is_written(log, index) {
        tokio::time::sleep(WRITTEN_CHECK_INTERVAL).await;
    }
}

fn is_written(log: &Log, index: u64) -> bool {
    log.durable().index() >= index
}

/// Returns the leader or candidate that this member has voted for.
pub fn followed(raft: &Raft) -> u64 {
    raft.server_metrics().borrow_watched().vote.leader_id.voted_for
}

fn consensus_stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("consensus has stopped: {error}"))
}

#[tonic::async_trait]
impl heartbeats_server::Heartbeats for PeerService {
    type ExchangeStream = Messages<HeartbeatReply>;

    async fn exchange(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (metadata, _, requests) = request.into_parts();
        self.peers.check_sender(&metadata)?;
        let stream = Arc::new((self.clone(), metadata));
        let answer = move |request: HeartbeatRequest| {
            let stream = Arc::clone(&stream);
            async move {
                let (service, metadata) = &*stream;
                let from = service.peers.check_sender(metadata)?;
                let append = request.append.unwrap_or_default();
                let reply =
                    service.answer_heartbeat(from, append, Some(request.acknowledged)).await?;
                let is_unwatched = !service.reader.feed().is_followed();
                Ok(HeartbeatReply { append: Some(reply), is_unwatched })
            }
        };
        Ok(self.peers.reply(requests.and_then(answer).boxed()))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = Messages<AppendReply>;
    type ReadIndexStream = Messages<ReadIndexReply>;
    type ConfirmStream = Messages<ConfirmReply>;

    async fn append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (metadata, _, requests) = request.into_parts();
        let from = self.peers.check_sender(&metadata)?;
        Ok(self.answer_appends(from, &metadata, requests.boxed()))
    }

    async fn heartbeat(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<AppendReply>, Status> {
        let from = self.peers.check_sender(request.metadata())?;
        let acknowledged =
            request.metadata().get(ACKNOWLEDGED).and_then(|it| it.to_str().ok()?.parse().ok());
        let reply = self.answer_heartbeat(from, request.into_inner(), acknowledged).await?;
        let mut reply = self.peers.reply(reply);
        reply.metadata_mut().insert(HEARTBEAT_STREAM, MetadataValue::from_static("1"));
        Ok(reply)
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let from = self.peers.check_sender(request.metadata())?;
        let message = request.into_inner();
        let request = wire::decode_vote_request(&message, followed(&self.raft))?;
        self.peers.check_term(from, request.vote.leader_id.term)?;
        let keeps_leader = message.is_pre_vote && self.campaign.keeps_leader().await;
        let last = request.last_log_id.as_ref().map(storage_log_id).unwrap_or_default();
        let is_behind = message.is_pre_vote && self.peers.lacks_committed(last);
        let response = if message.is_pre_vote {
            self.raft.pre_vote(request).await
        } else {
            self.raft.vote(request).await
        };
        let mut response = response.map_err(consensus_stopped)?;
        response.vote_granted &= !(message.is_pre_vote && self.campaign.awaits_election(from));
        response.vote_granted &= !keeps_leader && !is_behind;
        if message.is_pre_vote && !response.vote_granted {
            self.campaign.signals.refused_candidate.notify_one();
        }
        // Record only the pre-votes granted to voters, so that unknown senders cannot make the list
        // grow.
        if response.vote_granted
            && message.is_pre_vote
            && self.raft.voter_ids().any(|id| id == from)
        {
            self.campaign.vote_requests.note_granted_pre_vote(from);
        }
        Ok(self.peers.reply(wire::encode_vote_response(&response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        self.peers.check_sender(request.metadata())?;
        let request = wire::decode_transfer_request(request.get_ref())?;
        let result = self.raft.handle_transfer_leader(request).await.map_err(consensus_stopped)?;
        let refusal = result.err().map(|refusal| refusal.to_string()).unwrap_or_default();
        Ok(self.peers.reply(TransferLeaderReply { refusal }))
    }

    async fn forward(
        &self,
        request: Request<ForwardRequest>,
    ) -> Result<Response<ForwardReply>, Status> {
        let from = self.peers.check_sender(request.metadata())?;
        self.peers.note_request(from);
        let (outcome, lacks_space) = match self.forwarded.receive(request).await? {
            Ok(outcome) => (outcome, false),
            Err(refusal) => (Outcome::Busy, refusal == Error::NoSpace),
        };
        let mut reply = self.peers.reply(ForwardReply { outcome: outcome.into() });
        reply.metadata_mut().insert(FINAL, MetadataValue::from_static("1"));
        if lacks_space {
            reply.metadata_mut().insert(NO_SPACE, MetadataValue::from_static("1"));
        }
        Ok(reply)
    }

    async fn read_index(
        &self,
        request: Request<Streaming<ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexStream>, Status> {
        let from = self.peers.check_sender(request.metadata())?;
        let data_dir = self.peers.named_data_dir(from, request.metadata());
        let raft = self.raft.clone();
        let leadership_check = self.leadership_check.clone();
        let progress = self.progress.clone();
        let peers = self.peers.clone();
        let replies = request.into_inner().then(move |request| {
            peers.note_request(from);
            let raft = raft.clone();
            let leadership_check = leadership_check.clone();
            let progress = progress.clone();
            let checked = data_dir.check();
            async move {
                checked?;
                // A caller that has voted in a higher term gets no read index, because this leader
                // may have been deposed.
                let index = if request?.voted_term > progress.leading_term() {
                    None
                } else {
                    let index = leadership_check.read_index(&raft, Some(from)).await;
                    index.map_err(|_| consensus_stopped("no reads any more"))?
                };
                Ok(ReadIndexReply { index: index.unwrap_or(0) })
            }
        });
        Ok(self.peers.reply(Box::pin(replies)))
    }

    async fn confirm(
        &self,
        request: Request<Streaming<ConfirmRequest>>,
    ) -> Result<Response<Self::ConfirmStream>, Status> {
        self.peers.check_sender(request.metadata())?;
        let progress = self.progress.clone();
        let replies = request.into_inner().map(move |request| {
            request.map(|_| ConfirmReply { voted_term: progress.voted_term() })
        });
        Ok(self.peers.reply(Box::pin(replies)))
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersReply>, Status> {
        self.peers.check_sender(request.metadata())?;
        let reply = match self.membership_changer.change(request.into_inner()).await {
            Ok(index) => ChangeMembersReply { index, error: String::new() },
            Err(error) => ChangeMembersReply { index: 0, error: error.to_string() },
        };
        Ok(self.peers.reply(reply))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<SnapshotReply>, Status> {
        let from = self.peers.check_sender(request.metadata())?;
        let link = self.peers.link(from);
        let parts = request.into_inner();
        Ok(self.peers.reply(snapshot::receive(&self.raft, &self.transfers, link, parts).await?))
    }

    /// Anyone who can connect may call this, because a member that is about to join has no identity
    /// yet.
    async fn describe(
        &self,
        _request: Request<DescribeRequest>,
    ) -> Result<Response<DescribeReply>, Status> {
        let members = self.reader.members();
        let known = members.iter().filter_map(|member| {
            let storage_uuid = self.reader.storage_uuid(member.id)?;
            Some(KnownIdentity { id: member.id, storage_uuid })
        });
        Ok(Response::new(DescribeReply {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            identities: known.collect(),
            removed: self.reader.removed_members(),
            cluster_version: self.reader.cluster_version().unwrap_or_default(),
            is_behind: self.progress.is_behind(),
            short_of_disk: self.proposer.is_short_of_disk(&self.reader),
            history: self.progress.epoch(),
            transfer_version: kelson_storage::TRANSFER_VERSION,
            incoming: self.transfers.incoming_position(),
            disk_room: Some(self.proposer.disk_room(&self.reader)),
            state_bytes: Some(self.reader.charged_bytes().unsigned_abs()),
            durable_index: self.reader.durable_applied().borrow().index,
            is_empty: crate::storage::log_store::is_empty(&self.log, &self.reader),
            applies_raises: true,
            members,
        }))
    }
}
