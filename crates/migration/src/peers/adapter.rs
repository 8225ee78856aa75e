//! An implementation of the service `Peer` that represents a member that runs etcd. The adapter
//! runs in this process, and receives the RPCs that would otherwise be sent to a Kelson member.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use http::Method;
use kelson_api::Error;
use kelson_api::nested::decode_batch;
use kelson_api::peer::forward_reply::Outcome;
use kelson_api::peer::peer_server::{Peer, PeerServer};
use kelson_api::peer::side_server::SideServer;
use kelson_api::peer::snapshot_part::Part;
use kelson_api::peer::{
    AppendReply, AppendRequest, ChangeMembersReply, ChangeMembersRequest, ConfirmReply,
    ConfirmRequest, DescribeReply, DescribeRequest, ForwardReply, ForwardRequest, ReadIndexReply,
    ReadIndexRequest, SnapshotPart, SnapshotReply, TransferLeaderReply, TransferLeaderRequest,
    VoteReply, VoteRequest,
};
use kelson_etcd_files::RaftEntry;
use kelson_raft::ProposeError;
use kelson_raft::internals::{Commands, MESSAGE_MAX, Vote, wire};
use openraft::async_runtime::watch::WatchReceiver;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::link::{EtcdLink, SILENCE, in_time};
use super::message::{Kind, Message};
use super::side::SideStandIn;
use super::{changes, replicate, snapshot};
use crate::entry::original_in;

/// Both services of an etcd.
pub(super) fn routes(link: &Arc<EtcdLink>) -> Routes {
    let peer = PeerServer::new(PeerStandIn(link.clone())).max_decoding_message_size(MESSAGE_MAX);
    Routes::new(peer).add_service(SideServer::new(SideStandIn(link.clone()))).prepare()
}

struct PeerStandIn(Arc<EtcdLink>);

type Replies<T> = BoxStream<'static, Result<T, Status>>;

impl PeerStandIn {
    fn reply<T>(&self, message: T) -> Result<Response<T>, Status> {
        Ok(Response::new(message))
    }

    /// Answers the requests of a stream one after the other.
    fn each<T: Send + 'static, R, F: Future<Output = Result<R, Status>> + Send + 'static>(
        &self,
        requests: Request<Streaming<T>>,
        answer: impl Fn(Arc<EtcdLink>, T) -> F + Copy + Send + 'static,
    ) -> Result<Response<Replies<R>>, Status> {
        let link = self.0.clone();
        let replies = requests.into_inner().then(move |request| {
            let link = link.clone();
            async move { answer(link, request?).await }
        });
        self.reply(replies.boxed())
    }
}

#[tonic::async_trait]
impl Peer for PeerStandIn {
    type AppendStream = Replies<AppendReply>;
    type ReadIndexStream = Replies<ReadIndexReply>;
    type ConfirmStream = Replies<ConfirmReply>;

    async fn append(
        &self,
        requests: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.each(requests, |link, request| async move {
            let outcome = replicate::append(&link, wire::decode_append_request(request)?).await?;
            Ok(wire::encode_append_result(&outcome))
        })
    }

    async fn heartbeat(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<AppendReply>, Status> {
        let request = wire::decode_append_request(request.into_inner())?;
        self.reply(wire::encode_append_result(&replicate::heartbeat(&self.0, request).await?))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let request = request.into_inner();
        let response =
            replicate::vote(&self.0, wire::decode_vote_request(&request, 0)?, request.is_pre_vote);
        self.reply(wire::encode_vote_response(&response.await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        let request = request.into_inner();
        let term = wire::decode_vote(request.leader.as_ref())?.leader_id.term;
        // etcd campaigns at once, so it must have the whole log. The caller repeats its request.
        let last = wire::decode_log_id(request.last_log_id.as_ref());
        if request.target == self.0.id && self.0.matched(term) >= last.index {
            self.0.send(Message::new(Kind::TimeoutNow, term));
        }
        self.reply(TransferLeaderReply::default())
    }

    async fn forward(
        &self,
        request: Request<ForwardRequest>,
    ) -> Result<Response<ForwardReply>, Status> {
        let outcome = forward(&self.0, Commands(request.into_inner().batch)).await?;
        self.reply(ForwardReply { outcome: outcome.into() })
    }

    async fn read_index(
        &self,
        requests: Request<Streaming<ReadIndexRequest>>,
    ) -> Result<Response<Self::ReadIndexStream>, Status> {
        self.each(requests, |link, _| async move {
            let entries = vec![RaftEntry { data: link.local.context(), ..RaftEntry::default() }];
            let question = Message { entries: entries.clone(), ..Message::new(Kind::ReadIndex, 0) };
            let mut answers = link.ask(question)?;
            let index = answers.first(|answer| {
                let is_ours =
                    answer.entries.first().is_some_and(|entry| entry.data == entries[0].data);
                (answer.kind() == Kind::ReadIndexReply && is_ours).then_some(answer.index)
            });
            Ok(ReadIndexReply { index: in_time(link.local.election_timeout, index).await? })
        })
    }

    async fn confirm(
        &self,
        requests: Request<Streaming<ConfirmRequest>>,
    ) -> Result<Response<Self::ConfirmStream>, Status> {
        self.each(requests, |link, _| async move {
            // The question is a heartbeat, which keeps the etcd from campaigning. A leader without a
            // quorum, or one whose hand-over has failed, is silent so that another can be elected.
            // A new leader has its quorum in a moment.
            let mut status = link.local.status.clone();
            let has_quorum = status.wait_for(|status| status.is_leader);
            let has_quorum = in_time(link.local.election_timeout, has_quorum).await?.is_ok();
            match link.local.progress.leading_term() {
                term if term == 0 || !has_quorum => Err(Error::NotLeader.into()),
                term => Ok(ConfirmReply { voted_term: replicate::term_of(&link, term, 0).await? }),
            }
        })
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersReply>, Status> {
        let change = request.into_inner().change.ok_or(Error::MemberNotFound)?;
        self.reply(match changes::change(&self.0, change).await {
            Ok(()) => {
                ChangeMembersReply { index: self.0.local.progress.applied(), error: String::new() }
            }
            Err(error) => ChangeMembersReply { index: 0, error: error.to_string() },
        })
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<SnapshotReply>, Status> {
        let Some(Part::Header(header)) =
            request.into_inner().message().await?.and_then(|part| part.part)
        else {
            return Err(Status::invalid_argument("a snapshot begins with a header"));
        };
        let ours = wire::decode_vote(header.leader.as_ref())?;
        let term = snapshot::send(&self.0, ours.leader_id.term).await?;
        let theirs = if term == ours.leader_id.term { ours } else { Vote::new(term, self.0.id) };
        self.reply(SnapshotReply { vote: Some(wire::encode_vote(&theirs)) })
    }

    /// Only tells that the etcd runs. The missing id tells it from a Kelson member.
    async fn describe(
        &self,
        _: Request<DescribeRequest>,
    ) -> Result<Response<DescribeReply>, Status> {
        self.0.call(Method::GET, "/version", "", SILENCE).await?;
        self.reply(DescribeReply::default())
    }
}

/// Proposes commands to the etcd that leads. etcd never answers a proposal, so this waits until their
/// callers have their results, or another term has begun.
async fn forward(link: &EtcdLink, commands: Commands) -> Result<Outcome, Status> {
    let local = &link.local;
    let mut entries = Vec::from_iter(original_in(&commands));
    let mut ids = Vec::new();
    if entries.is_empty() {
        let batch = decode_batch(commands.0)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        for command in &batch.commands {
            match RaftEntry::of(&local.reader, command) {
                Ok(entry) => entries.push(entry),
                Err(error) => local
                    .waiters
                    .fail([command.request_id].into_iter(), ProposeError::NotProposed(error)),
            }
            ids.push(command.request_id);
        }
    }
    let mut status = local.status.clone();
    let term = status.borrow().term;
    // etcd panics on a proposal without entries.
    if entries.is_empty() {
        return Ok(Outcome::Applied);
    }
    if !link.is_present() || !link.send(Message { entries, ..Message::new(Kind::Propose, 0) }) {
        return Ok(Outcome::NotLeader);
    }
    let mut applied = local.raft.data_metrics();
    // A proposal that was lost must not keep later ones from being sent.
    let mut timeout = std::pin::pin!(tokio::time::sleep(local.election_timeout));
    while local.waiters.has_any(&ids) {
        tokio::select! {
            biased;
            changed = applied.changed() => changed.map_err(|_| Error::Stopped)?,
            _ = status.wait_for(|status| status.term != term || status.leader.is_none()) => {
                return Ok(Outcome::Unknown);
            }
            () = &mut timeout => break,
        }
    }
    Ok(Outcome::Applied)
}
