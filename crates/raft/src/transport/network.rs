//! openraft's network client. Log entries use one long-lived stream per member; heartbeats, votes
//! and leadership transfers use a second connection, and snapshots a third. Every wait in this
//! module is bounded, because openraft sets no timeout on streams.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::{FutureExt, Stream, StreamExt};
use kelson_api::Message;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tokio::sync::{Mutex, oneshot};
use tonic::Status;

use crate::core::progress::Progress;
use crate::core::types::{Peer, Snapshot, SnapshotHandle, TypeConfig, Vote};
use crate::core::wire;
use crate::hooks::QuorumRule;
use crate::membership::campaign::VoteRequests;
use crate::peers::Peers;
use crate::peers::link::Link;
use crate::snapshot::purge::lagging;
use crate::snapshot::{self, Transfers};
use crate::transport::append_replies::{
    AppendOutcome, AppendReplies, REPLY_ELECTION_TIMEOUTS, check_result, note_acknowledged,
    unreachable_error,
};
use crate::transport::commit_notices::with_notices_merged;
use crate::transport::heartbeat_client::HeartbeatClient;

/// The initial backoff after a member has rejected a snapshot. The backoff doubles with each
/// rejection, up to 32 s.
const REJECTED_PAUSE: Duration = Duration::from_millis(250);
const REJECTED_DOUBLINGS: u32 = 7;

/// State shared by all connections of this member.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Peers,
    pub(crate) progress: Arc<Progress>,
    pub(crate) transfers: Transfers,
    pub(crate) election_timeout: Duration,
    pub(crate) vote_requests: Arc<VoteRequests>,
    pub(crate) rule: Arc<dyn QuorumRule>,
}

impl Network {
    fn client(&self, target: u64) -> MemberClient {
        let link = self.peers.link(target);
        MemberClient { network: self.clone(), link, target, heartbeats: None, rejections: 0 }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, target: u64, node: &Peer) -> MemberClient {
        self.peers.record_urls(target, &node.peer_urls);
        self.client(target)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> MemberClient {
        let mut client = self.new_client(target, node).await;
        client.heartbeats = Some(Mutex::new(client.heartbeat_client()));
        client
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> MemberClient {
        self.new_client(target, node).await
    }
}

/// openraft's client for one member.
pub(crate) struct MemberClient {
    network: Network,
    link: Arc<Link>,
    target: u64,
    /// Set only in the client that sends heartbeats. The mutex is needed because openraft requires
    /// `Sync`.
    heartbeats: Option<Mutex<HeartbeatClient>>,
    /// The number of snapshots that the member could not store.
    rejections: u32,
}

impl MemberClient {
    /// Waits up to `ttl` for the answer to a call, and checks it.
    async fn await_reply<T>(
        &self,
        ttl: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        let late = || Err(Status::deadline_exceeded(format!("no answer within {ttl:?}")));
        let answer = tokio::time::timeout(ttl, call).await.unwrap_or_else(|_| late());
        self.network.peers.check_reply(&self.link, answer)
    }

    fn heartbeat_client(&self) -> HeartbeatClient {
        HeartbeatClient::new(self.network.peers.clone(), self.link.clone())
    }

    async fn heartbeat(
        &self,
        client: &mut HeartbeatClient,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> AppendOutcome {
        let begun = Instant::now();
        // In a heartbeat, `prev_log_id` is the last entry that the member has acknowledged to
        // openraft.
        if let Some(previous) = &request.prev_log_id {
            self.link.note_matched(&request.vote, previous.index + 1);
        }
        note_committed(&self.network.progress, request);
        let call = async {
            let reply = client.send(wire::encode_append_request(request)).await?;
            let result = check_result(&self.link, &request.vote, reply.get_ref())?;
            Ok(reply.map(|_| result))
        };
        let result = self.await_reply(self.network.election_timeout, call).await;
        if result.is_ok() {
            self.network.progress.note_round_trip(begun.elapsed());
            self.link.note_heartbeat(begun.elapsed());
        }
        result.map_err(|status| unreachable_error(&status))
    }

    async fn open_stream(
        &self,
        first: Option<AppendEntriesRequest<TypeConfig>>,
        rest: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> Result<AppendReplies, RPCError<TypeConfig>> {
        let vote = first.as_ref().map(|request| request.vote);
        let term = vote.map_or(0, |vote| vote.leader_id.term);
        let former_voters =
            self.network.rule.former_voters(term).map_err(|status| unreachable_error(&status))?;
        let unanswered = Arc::new(AtomicU64::new(0));
        let largest_bytes = Arc::new(AtomicU64::new(0));
        let link = self.link.clone();
        let rest =
            with_notices_merged(rest, |it| it.entries.is_empty(), move || !link.awaits_commits());
        let requests = {
            let progress = self.network.progress.clone();
            let link = self.link.clone();
            let unanswered = unanswered.clone();
            let largest_bytes = largest_bytes.clone();
            let count = move |request: AppendEntriesRequest<TypeConfig>| {
                note_committed(&progress, &request);
                // Update the acknowledged commit index before sending, because the member may delay
                // its reply to a request that only carries a new commit index.
                if let Some(matched) = link.acknowledged_at_least(&request.vote, 0) {
                    note_acknowledged(&link, &progress, &request.vote, matched);
                }
                let message = wire::encode_append_request(&request);
                largest_bytes.fetch_max(message.encoded_len() as u64, Ordering::AcqRel);
                unanswered.fetch_add(1, Ordering::AcqRel);
                message
            };
            // Count the first request immediately, because the stream may end before anything is
            // sent.
            futures::stream::iter(first.map(&count)).chain(rest.map(count))
        };
        // If the reply stream is dropped, end the request stream too, because the next stream takes
        // its entries from the same source.
        let (stop_requests, stopped) = oneshot::channel();
        let requests = requests.take_until(stopped);
        let mut client = self.link.bulk();
        let call = async {
            let reply = client.append(requests).await?;
            let data_dir = self.network.peers.named_data_dir(self.target, reply.metadata());
            Ok(reply.map(|replies| (replies, data_dir)))
        };
        // Monitor the lag while the stream opens too, because the entries of the previous stream
        // may still saturate a slow connection.
        let mut lag = lagging(
            self.network.transfers.clone(),
            Arc::clone(&self.network.progress.clock),
            self.link.clone(),
            vote,
        )
        .boxed();
        let opened = tokio::select! {
            biased;
            opened = self.await_reply(self.network.election_timeout, call) => opened,
            status = &mut lag => return Err(RPCError::Network(NetworkError::new(&status))),
        };
        let (replies, data_dir) = opened.map_err(|status| unreachable_error(&status))?;
        Ok(AppendReplies {
            replies,
            data_dir,
            unanswered,
            largest_bytes,
            progress: self.network.progress.clone(),
            link: self.link.clone(),
            vote,
            rule: self.network.rule.clone(),
            target: self.target,
            former_voters,
            reply_timeout: self.network.election_timeout * REPLY_ELECTION_TIMEOUTS,
            lag,
            _stop_requests: stop_requests,
        })
    }
}

/// Ends the request stream when this member's leadership ends. Otherwise openraft would continue to
/// read the log after the next leader has changed it, and panic if that log is shorter.
fn while_leading<S: Stream + Unpin>(
    progress: Arc<Progress>,
    mut input: S,
) -> impl Stream<Item = S::Item> + Unpin {
    let term = progress.leading_term();
    futures::stream::poll_fn(move |context| match term == 0 || progress.leading_term() == term {
        true => input.poll_next_unpin(context),
        false => Poll::Ready(None),
    })
}

/// Waits for the first request, and returns it with the stream of the remaining requests. openraft
/// backs off after a failure only when the request stream is polled, but an RPC to a member that is
/// down fails before it polls the stream.
async fn wait_for_first<S: Stream + Unpin>(
    input: S,
) -> (Option<S::Item>, impl Stream<Item = S::Item>) {
    // The stream may end before the first request, and must not be polled after its end.
    let mut input = input.fuse();
    (input.next().await, input)
}

/// Records the commit index of a request before it is sent. Reads rely on this, see
/// `Progress::leadership`.
fn note_committed(progress: &Progress, request: &AppendEntriesRequest<TypeConfig>) {
    if let Some(committed) = &request.leader_commit {
        progress.set_committed(committed.index + 1);
    }
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> AppendOutcome {
        self.heartbeat(&mut self.heartbeat_client(), &request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            if let Some(client) = &self.heartbeats {
                let mut client = client.lock().await;
                let mut results = Vec::new();
                while let Some(request) = input.next().await {
                    results.push(Ok(self.heartbeat(&mut client, &request).await?));
                }
                return Ok(Box::pin(futures::stream::iter(results)) as BoxStream<'s, AppendOutcome>);
            }
            let input = while_leading(self.network.progress.clone(), input);
            let (first, rest) = wait_for_first(input).await;
            if let Some(first) = &first {
                let Network { transfers, peers, .. } = &self.network;
                let sent = snapshot::send_instead_of_raise(transfers, peers, &self.link, first);
                sent.await.map_err(|status| unreachable_error(&status))?;
            }
            let replies = self.open_stream(first, rest).await?;
            let results = futures::stream::unfold(Some(replies), |replies| async {
                let mut replies = replies?;
                let result = replies.next().await?;
                // No reply follows a refusal or a failure.
                let is_accepted = matches!(result, Ok(Ok(_)));
                Some((result, is_accepted.then_some(replies)))
            });
            Ok(Box::pin(results) as BoxStream<'s, AppendOutcome>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(&request, false).await
    }

    // openraft's default implementation grants every pre-vote, which makes the pre-vote useless.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(&request, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let network = self.network.clone();
        let link = self.link.clone();
        let mut entries = network.client(self.target);
        let from = snapshot.meta.last_log_id.map_or(0, |last| last.index + 1);
        let sending = async {
            match snapshot::catch_up(&mut entries, &network.transfers, &link, vote, from).await {
                Some(()) => Ok(vote),
                None => {
                    snapshot::send(&network.transfers, &network.peers, &link, &vote, from).await
                }
            }
        };
        let sending = pin!(sending);
        let cancel = pin!(cancel);
        match futures::future::select(sending, cancel).await {
            futures::future::Either::Left((Ok(receiver_vote), _)) => {
                if receiver_vote == vote && from > 0 {
                    self.link.note_matched(&vote, from);
                }
                Ok(SnapshotResponse::new(receiver_vote))
            }
            futures::future::Either::Left((Err(status), cancel)) => {
                tracing::warn!(
                    "remote-peer-id" = format!("{:x}", self.target),
                    error = status.message(),
                    "failed to send database snapshot"
                );
                // Back off, because the receiver's disk is probably full, and each attempt reads
                // the state of two members.
                if status.code() == tonic::Code::DataLoss {
                    let pause = REJECTED_PAUSE * (1 << self.rejections.min(REJECTED_DOUBLINGS));
                    self.rejections += 1;
                    if let Ok(closed) = tokio::time::timeout(pause, cancel).await {
                        return Err(StreamingError::Closed(closed));
                    }
                }
                Err(StreamingError::Unreachable(Unreachable::new(&status)))
            }
            futures::future::Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.link.control();
        let call = client.transfer_leader(wire::encode_transfer_request(&request));
        let reply = self.await_reply(self.network.election_timeout, call).await;
        let reply = reply.map_err(|status| unreachable_error(&status))?;
        if reply.refusal.is_empty() {
            return Ok(Ok(()));
        }
        // The reason does not matter here: openraft logs the refusal and remains leader.
        let text = std::io::Error::other(reply.refusal);
        Err(RPCError::Unreachable(Unreachable::new(&text)))
    }

    fn backoff(&self) -> Option<Backoff> {
        // The backoff equals two heartbeat intervals with the default settings, so that a member
        // that comes back does not wait long.
        let pause = self.network.election_timeout / 5;
        Some(Backoff::new(std::iter::repeat(pause)))
    }
}

impl MemberClient {
    async fn ask_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let Network { vote_requests, progress, election_timeout, rule, .. } = &self.network;
        // Send no pre-vote while a vote request to this voter is unanswered. The voter would answer
        // both together, and the granted pre-vote could end the term that the vote has just won.
        if is_pre_vote && vote_requests.is_unanswered(self.target, progress.candidate_term()) {
            return Err(unreachable_error(&Status::unavailable("it still saves its vote")));
        }
        let term = request.vote.leader_id.term;
        let _request_guard = vote_requests.begin(self.target, term, is_pre_vote);
        let mut client = self.link.control();
        let call = client.vote(wire::encode_vote_request(request, is_pre_vote));
        let reply = if is_pre_vote {
            self.await_reply(*election_timeout, call).await
        } else {
            // The request has no timeout and lasts until the term ends, because the voter saves its
            // vote before it responds, however long its disk takes.
            let term_ends = async {
                while progress.candidate_term() == term {
                    tokio::time::sleep(*election_timeout).await;
                }
            };
            tokio::select! {
                biased;
                reply = call => self.network.peers.check_reply(&self.link, reply),
                () = term_ends => Err(Status::cancelled("the election is over")),
            }
        };
        let reply = reply.map_err(|status| unreachable_error(&status))?;
        let mut response =
            wire::decode_vote_reply(&reply).map_err(|status| unreachable_error(&status))?;
        if progress.knows_other_leader(&response.vote) {
            // openraft would panic on a second leader in one term. The admission rule (see
            // `admission`) decides the conflict when that leader's own requests arrive.
            return Err(unreachable_error(&Status::failed_precondition("a term has two leaders")));
        }
        if response.vote_granted {
            let waiting = rule.wait_for_votes(request, is_pre_vote, self.target, *election_timeout);
            waiting.await.map_err(|status| unreachable_error(&status))?;
        }
        match (response.vote_granted, is_pre_vote) {
            // A leader that campaigns after a failed leadership transfer has no place in the order
            // in which followers campaign, so it does not yield to other voters.
            (true, true) if progress.leading_term() != 0 => {}
            (true, true) => response.vote_granted = !vote_requests.is_superseded(),
            (false, true) => vote_requests.note_refused_pre_vote(),
            (_, false) => {}
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This stream panics when it is polled after its end, like openraft's.
    #[test]
    fn requests_that_end_before_the_first_are_not_asked_again() {
        let ended = Box::pin(futures::stream::unfold((), |()| async { None::<(u8, ())> }));
        let (first, rest) = futures::executor::block_on(wait_for_first(ended));
        assert!(first.is_none());
        assert!(futures::executor::block_on(rest.collect::<Vec<_>>()).is_empty());
    }
}
