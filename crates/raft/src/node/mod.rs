//! A running member, as the server sees it. [`Node`] starts consensus and its background tasks and
//! passes each call to the module that implements it.

mod disk;
mod ending;
mod failover;
mod membership;
pub(crate) mod opened;
mod parts;
mod scheduling;
mod start;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kelson_api::Error;
use kelson_api::command::AuthInfo;
use kelson_api::command::command::Op;
use kelson_api::peer::donor_server::DonorServer;
use kelson_api::peer::repair_server::RepairServer;
use kelson_storage::log::Log;
use kelson_storage::{DataDir, Identity, Outcome, Reader};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

pub use self::ending::Ending;
use self::ending::Waiting;
pub use self::failover::FailoverState;
use self::opened::{Hooks, Opened};
use crate::core::config::NodeConfig;
use crate::core::connect::PeerConnector;
use crate::core::error::StartError;
use crate::core::ids::{LogIndex, MemberId, Term};
use crate::core::progress::Progress;
use crate::core::propose_error::ProposeError;
use crate::core::types::{RaftLogId, storage_log_id};
use crate::hooks::{PeerAdapter, SecondLog};
use crate::membership::campaign::Campaign;
use crate::membership::changes::MembershipChanger;
use crate::membership::succession::Succession;
use crate::membership::transfer::LeadershipTransfer;
use crate::peers::link::PeerCounters;
use crate::peers::{PeerChannel, Peers};
use crate::requests::forward::Forwarder;
use crate::requests::proposer::{Proposer, Urgency};
use crate::requests::read_index::LeadershipCheck;
use crate::requests::reads::ReadBarriers;
use crate::snapshot::Transfers;
use crate::snapshot::donor::DonorService;
use crate::snapshot::purge::Retention;
use crate::snapshot::repair::RepairService;
use crate::storage::state_machine::{Raft, SharedStore};
use crate::storage::status::{LeaderSigns, NodeCounters, Status};
use crate::storage::waiters::ProposalTimes;
use crate::transport::forwarded::Forwarded;
use crate::transport::frames::Offers;
use crate::transport::heartbeats::Heartbeats;
use crate::transport::peer_service::PeerService;
use crate::transport::pipeline::Pipeline;

/// Pause between two attempts of a starting member to pass a read barrier.
const READY_RETRY: Duration = Duration::from_millis(50);

/// A member of a cluster. Clones are handles to the same member.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    store: SharedStore,
    log: Log,
    reader: Reader,
    proposer: Arc<Proposer>,
    reads: Arc<ReadBarriers>,
    leadership_check: Arc<LeadershipCheck>,
    progress: Arc<Progress>,
    peers: Peers,
    forwarder: Forwarder,
    membership_changer: Arc<MembershipChanger>,
    campaign: Campaign,
    heartbeats: Heartbeats,
    pipeline: Pipeline,
    offers: Offers,
    forwarded: Arc<Forwarded>,
    leadership_transfer: LeadershipTransfer,
    succession: Arc<Succession>,
    adapter: Arc<dyn PeerAdapter>,
    transfers: Transfers,
    status: watch::Receiver<Status>,
    stopping: Arc<AtomicBool>,
    consensus_watch: Mutex<Option<JoinHandle<()>>>,
    election_timeout: Duration,
    timeout: Duration,
    identity: Identity,
    member_id: u64,
    storage_uuid: [u8; 16],
    /// Only while the data still belong to etcd.
    waiting: Option<Waiting>,
    /// The second log that the member had at its start, and the task that keeps it.
    second_log: Option<(Arc<dyn SecondLog>, JoinHandle<()>)>,
    /// Holds the lock on the data directory. The `consensus_watch` task holds another reference.
    data_dir: Mutex<Option<Arc<DataDir>>>,
}

impl Node {
    /// Starts a member on its open files.
    ///
    /// A member that is the only voter of its cluster has become leader and applied its log when
    /// this returns, unless it must first listen for other members (`NodeConfig::sole_voter_wait`).
    /// In a cluster of several members this returns at once, so that the caller can serve
    /// [`Node::peer_routes`] to the others; use [`Node::ready`] to wait.
    ///
    /// The member runs until [`Node::shutdown`]. Dropping all handles does not stop it.
    #[inline(never)]
    pub fn start(
        config: NodeConfig,
        opened: Opened,
        hooks: Hooks,
    ) -> BoxFuture<'static, Result<(Node, Reader), StartError>> {
        // The body of an `async fn` would be compiled in each caller's crate, and openraft with it.
        Box::pin(async move {
            let volume =
                config.simulated.is_none().then(|| kelson_storage::volume_bytes(&config.data_dir));
            let retention = Retention::keeping(config.snapshot_catchup_entries);
            let retention = retention.on_volume(volume.unwrap_or(u64::MAX));
            Self::start_with(config, opened, hooks, retention).await
        })
    }

    /// Waits until this member has a leader and has applied everything that was committed at that
    /// time, so that reads after a restart do not see an older state than before. Waits
    /// indefinitely while there is no quorum.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn ready(&self) -> Result<(), Error> {
        loop {
            match self.read_barrier().await {
                Ok(_) => return Ok(()),
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(_) => tokio::time::sleep(READY_RETRY).await,
            }
        }
    }

    /// The gRPC service for other members. Serve it on the peer listeners only.
    pub fn peer_routes(&self) -> Routes {
        let inner = &self.inner;
        let service = PeerService {
            raft: inner.raft.clone(),
            log: inner.log.clone(),
            peers: inner.peers.clone(),
            identity: inner.identity,
            reader: inner.reader.clone(),
            progress: inner.progress.clone(),
            proposer: inner.proposer.clone(),
            leadership_check: inner.leadership_check.clone(),
            membership_changer: inner.membership_changer.clone(),
            transfers: inner.transfers.clone(),
            campaign: inner.campaign.clone(),
            heartbeats: inner.heartbeats.clone(),
            pipeline: inner.pipeline.clone(),
            offers: inner.offers.clone(),
            forwarded: inner.forwarded.clone(),
            status: inner.status.clone(),
        };
        let donor = DonorService {
            transfers: inner.transfers.clone(),
            peers: inner.peers.clone(),
            progress: inner.progress.clone(),
        };
        let repair = RepairService {
            raft: inner.raft.clone(),
            transfers: inner.transfers.clone(),
            identity: inner.identity,
        };
        let routes = service.routes().add_service(DonorServer::new(donor));
        routes.add_service(RepairServer::new(repair))
    }

    /// A channel to another member, for the server's own services. It connects on the first call.
    pub fn peer_channel(&self, member: u64) -> PeerChannel {
        self.inner.peers.channel(member)
    }

    /// The peer URLs of all members, each with the id of its member.
    pub fn peer_urls(&self) -> Vec<(u64, String)> {
        let peers = &self.inner.peers;
        let urls_of = |id| peers.urls_of(id).into_iter().map(move |url| (id, url));
        peers.members().into_iter().flat_map(urls_of).collect()
    }

    /// What opens the connections to other members.
    pub fn connector(&self) -> &PeerConnector {
        self.inner.peers.connector()
    }

    /// Keeps the other connections to a member open, so that a failover needs no new one. Returns when one of
    /// them has broken.
    pub fn hold_connections(&self, member: u64) -> BoxFuture<'static, ()> {
        let link = self.inner.peers.link(member);
        Box::pin(async move { link.hold_connections().await })
    }

    /// Checks a refused call over [`Node::peer_channel`] for the notice that this member was
    /// removed from the cluster. A removed learner needs this: it never asks for votes, and no
    /// leader contacts it. A restored member ignores the notice of a member from before the restore.
    pub fn check_refusal(&self, member: u64, status: &tonic::Status) {
        self.inner.peers.check_refusal(Some(member), status);
    }

    /// A request over [`Node::peer_channel`] that tells its receiver that the cluster has removed
    /// it, so that it stops. A member that misses this request learns of its removal from the next
    /// call it makes.
    pub fn removal_notice<T>(message: T) -> tonic::Request<T> {
        Peers::removal_notice(message)
    }

    /// Returns the sender of a call on a peer listener. The call may also carry the notice that
    /// this member was removed.
    ///
    /// # Errors
    /// `FailedPrecondition` or `InvalidArgument`: the sender is not a member that may call this
    /// one.
    pub fn check_peer(&self, metadata: &MetadataMap) -> Result<u64, tonic::Status> {
        self.inner.peers.check_sender(metadata)
    }

    /// Since when another member has answered every call. `None` if the last call to it failed or
    /// it was never called.
    pub fn active_since(&self, member: u64) -> Option<std::time::Instant> {
        self.inner.peers.active_since(member)
    }

    /// Counters for each other member. Each call returns the samples taken since the previous call,
    /// at most 4096 of each kind.
    pub fn take_peer_counters(&self) -> Vec<(u64, PeerCounters)> {
        self.inner.peers.take_counters()
    }

    /// Waits until this member cannot go on, and says why.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn ended(&self) -> Ending {
        let mut removed = self.removed();
        let mut outdated = self.outdated();
        let ending = tokio::select! {
            _ = removed.wait_for(|removed| *removed) => Ending::Removed,
            _ = outdated.wait_for(|outdated| *outdated) => Ending::Outdated,
            () = Waiting::needed(self.inner.waiting.as_ref()) => Ending::Restart,
        };
        if let (Ending::Restart, Some(waiting)) = (ending, &self.inner.waiting) {
            waiting.allow_restart();
        }
        ending
    }

    /// Becomes true when this member learns that it was permanently removed from the cluster. It
    /// should then stop.
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.inner.peers.removed().subscribe()
    }

    /// Becomes true when this member is fenced, because its data directory is an old copy or has been
    /// emptied. It must then stop.
    pub fn outdated(&self) -> watch::Receiver<bool> {
        self.inner.peers.fenced()
    }

    /// The reason to stop, once [`Self::outdated`] is true.
    pub fn outdated_error(&self) -> StartError {
        self.inner.peers.fence_error()
    }

    /// The voters in the Raft membership that this member knows. A newly added voter is missing
    /// until it has caught up.
    pub fn voters(&self) -> Vec<u64> {
        self.inner.raft.voter_ids().collect()
    }

    /// On the leader, the last index known to be replicated to each member; 0 = none.
    pub fn matched(&self) -> BTreeMap<MemberId, LogIndex> {
        let metrics = self.inner.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        let index = |matched: &Option<RaftLogId>| matched.map_or(0, |id| storage_log_id(&id).index);
        matched.map(|(id, matched)| (MemberId(*id), LogIndex(index(matched)))).collect()
    }

    /// Waits until this member has applied the log up to `index`, for at most the request timeout.
    ///
    /// # Errors
    /// `Timeout`.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn applied_at_least(&self, index: u64) -> Result<(), Error> {
        let inner = &self.inner;
        if inner.progress.applied() < index {
            let applied = inner.raft.wait(Some(inner.timeout));
            let applied = applied.applied_index_at_least(Some(index - 1), "an index asked for");
            applied.await.map_err(|_| Error::Timeout)?;
        }
        Ok(())
    }

    /// Replicates a command and returns its result once it is committed and applied locally.
    ///
    /// # Errors
    /// The command was not proposed, or its outcome is unknown. If a command is applied and refused,
    /// its error is in the outcome.
    ///
    /// # Cancel safety
    /// If the future is dropped while the command is queued, the command is not proposed. After
    /// that its outcome is unknown.
    pub async fn propose(&self, op: Op) -> Result<Outcome, ProposeError> {
        Ok(self.inner.proposer.propose(None, op, Urgency::Normal).await?.0)
    }

    /// Like [`Node::propose`], on behalf of a client. The client's permissions are checked when the
    /// command is applied.
    ///
    /// # Errors
    /// As [`Node::propose`]. A denied permission is an error inside the outcome.
    ///
    /// # Cancel safety
    /// As [`Node::propose`].
    pub async fn propose_for(&self, auth_info: AuthInfo, op: Op) -> Result<Outcome, ProposeError> {
        Ok(self.inner.proposer.propose(Some(auth_info), op, Urgency::Normal).await?.0)
    }

    /// Like [`Node::propose_for`], and also tells where the time went. `is_urgent` has the effect of
    /// [`Node::propose_urgent`].
    pub async fn propose_timed(
        &self,
        auth_info: AuthInfo,
        op: Op,
        is_urgent: bool,
    ) -> Result<(Outcome, ProposalTimes), ProposeError> {
        let urgency = if is_urgent { Urgency::Urgent } else { Urgency::Normal };
        self.inner.proposer.propose(Some(auth_info), op, urgency).await
    }

    /// Like [`Node::propose`], but ahead of queued client commands and with twice their limit on
    /// committed entries that are not yet applied. Commands that free resources use it, such as
    /// lease revocations and compactions.
    pub async fn propose_urgent(&self, op: Op) -> Result<Outcome, ProposeError> {
        Ok(self.inner.proposer.propose(None, op, Urgency::Urgent).await?.0)
    }

    /// Like [`Node::propose_urgent`], but only while this member leads `term`; the command is never
    /// forwarded to another leader. For decisions based on the leader's own clock, such as lease
    /// expiry: a leader that has been deposed without noticing must not have them carried out.
    ///
    /// # Errors
    /// As [`Node::propose`]; `NotProposed` with `NotLeader` if this member does not lead the term.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn propose_as_leader(&self, op: Op, term: Term) -> Result<Outcome, ProposeError> {
        let inner = &self.inner;
        Ok(inner.proposer.propose_as_leader(&inner.raft, inner.peers.binaries(), op, term).await?.0)
    }

    /// Waits until this member has applied every write that any member acknowledged before the
    /// call, and returns that index. A local read after it is linearizable.
    ///
    /// # Errors
    /// `Timeout` if no quorum confirmed a leader in time, `TooManyRequests`, `Stopped`.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn read_barrier(&self) -> Result<u64, Error> {
        self.inner.reads.barrier().await
    }

    /// This member's current view of its cluster. It shows no leader without a recent sign of it, even if
    /// the thread of consensus stands still.
    pub fn status(&self) -> Status {
        let Inner { raft, progress, election_timeout, .. } = &*self.inner;
        let status = self.inner.status.borrow().clone();
        let mut status = status.with_positions(progress);
        status.drop_silent_leader(LeaderSigns::now(raft, progress, *election_timeout));
        // A new voter is a learner in Raft until it has caught up. Clients see what was requested,
        // which is in the members table.
        let id = self.inner.member_id;
        if status.is_learner || status.awaits_vote {
            let members = self.inner.reader.members();
            let is_to_learn = members.iter().any(|row| row.id == id && row.is_learner);
            status.is_learner &= is_to_learn;
            status.awaits_vote &= !is_to_learn;
        }
        status
    }

    /// As in [`Node::status`], without its lock.
    pub fn term(&self) -> u64 {
        self.inner.progress.shown_term()
    }

    /// As in [`Node::status`], which only a learner in Raft has to read for it.
    pub fn is_learner(&self) -> bool {
        self.inner.progress.is_shown_as_learner() && self.status().is_learner
    }

    /// The ids of the cluster and of this member.
    pub fn ids(&self) -> (u64, u64) {
        (self.inner.identity.cluster_id, self.inner.identity.member_id)
    }

    /// The index up to which this member would apply its log after a kill, without a leader.
    pub fn durable_commit(&self) -> u64 {
        let checkpoint = self.inner.reader.durable_applied().borrow().index;
        checkpoint.max(self.inner.progress.saved_commit())
    }

    /// Counters since this member started.
    pub fn counters(&self) -> NodeCounters {
        let (proposals_pending, proposals_failed) = self.inner.proposer.pending_and_failed();
        let (reads_failed, reads_slow) = self.inner.reads.failed_and_slow();
        NodeCounters { proposals_pending, proposals_failed, reads_failed, reads_slow }
    }

    /// Notifies of changes of leader, term and role. The log positions in it date from the last
    /// such change; [`Node::status`] returns current ones.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.inner.status.clone()
    }

    /// Whether this member was made from the files of an etcd, and waits for a leader or an election.
    /// It then ends with [`Ending::Restart`].
    pub fn waits_for_majority(&self) -> bool {
        self.inner.waiting.is_some()
    }

    /// Random id of the data directory, created with it. The member publishes it along with its
    /// name, so that other members notice if it returns with an empty directory.
    pub fn storage_uuid(&self) -> [u8; 16] {
        self.inner.storage_uuid
    }

    /// The locked data directory, until the shutdown.
    pub fn data_dir(&self) -> Option<Arc<DataDir>> {
        self.inner.data_dir.lock().clone()
    }

    /// Read access to this member's state.
    pub fn reader(&self) -> &Reader {
        &self.inner.reader
    }

    /// This member's log, for statistics.
    pub fn log(&self) -> &Log {
        &self.inner.log
    }

    /// Whether any member may run etcd, see [`Node::may_run_etcd`].
    pub fn is_mixed(&self) -> bool {
        self.inner.peers.binaries().is_mixed()
    }

    /// Whether the log says that a member runs etcd or is about to, or leaves that open. The answer does
    /// not depend on whether the member replies.
    pub fn may_run_etcd(&self, member: u64) -> bool {
        self.inner.peers.binaries().may_run_etcd(member)
    }

    /// Whether an etcd is connected in this member's place now, so that calls go to it. For an etcd that
    /// is down, ask [`Node::may_run_etcd`].
    pub fn runs_etcd(&self, member: u64) -> bool {
        self.inner.peers.link_to_etcd(member).is_some()
    }

    /// Answers a request of an etcd for a path that begins with `/raft`. Serve it on the peer listeners
    /// only.
    pub async fn answer_etcd(&self, request: http::Request<Body>) -> http::Response<Body> {
        self.inner.adapter.clone().answer(request).await
    }

    /// Whether this member's disk is so full that it may soon accept no more entries.
    pub fn is_short_of_disk(&self) -> bool {
        self.inner.proposer.is_short_of_disk(&self.inner.reader)
    }

    /// Stops the member: waiting callers get `Stopped`, consensus ends, the state is checkpointed a
    /// last time, and the log is closed. Other handles can still read the state.
    pub async fn shutdown(self) {
        let inner = self.inner;
        inner.stopping.store(true, Ordering::SeqCst);
        inner.proposer.close();
        inner.reads.close();
        inner.adapter.close();
        inner.transfers.incoming.cancel();
        inner.waiting.iter().for_each(|waiting| waiting.barrier.close());
        if let Err(error) = inner.raft.shutdown().await {
            tracing::warn!(%error, "consensus did not stop cleanly");
        }
        close(&inner.store, &inner.log).await;
        if let Some((second_log, keeping)) = &inner.second_log {
            keeping.abort();
            second_log.close();
        }
        let consensus_watch = inner.consensus_watch.lock().take();
        if let Some(Err(error)) = futures::future::OptionFuture::from(consensus_watch).await {
            tracing::warn!(%error, "the task that watches consensus failed");
        }
        // Release the directory lock, so that a new member can start there even if handles remain.
        drop(inner.data_dir.lock().take());
        inner.waiting.iter().for_each(Waiting::release_files);
    }
}

/// Closes the log, and then writes the last checkpoint. In the other order, the checkpoint could
/// wait forever for entries that the log cannot write, because the disk is full.
async fn close(store: &SharedStore, log: &Log) {
    let store = store.lock().take();
    let log = log.clone();
    let closing = tokio::task::spawn_blocking(move || {
        log.shutdown();
        if let Some(store) = store {
            store.shutdown();
        }
    });
    if let Err(error) = closing.await {
        tracing::error!(%error, "the last checkpoint failed");
    }
}
