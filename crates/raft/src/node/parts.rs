//! Starts the components of a member in dependency order: the state, consensus, the handling of
//! writes and reads, membership changes, the peer adapter, and the housekeeping tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use kelson_storage::log::Log;
use kelson_storage::{DataDir, Identity, Reader};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::ending::Waiting;
use super::opened::{FirstStart, Hooks, OpenedFiles, Parts};
use super::{Inner, close};
use crate::core::abort::abort;
use crate::core::config::NodeConfig;
use crate::core::error::StartError;
use crate::core::ids::{MemberId, Term};
use crate::core::progress::Progress;
use crate::core::types::Vote;
use crate::hooks::PeerAdapter;
use crate::membership::campaign::Campaign;
use crate::membership::changes::MembershipChanger;
use crate::membership::disk_stall::DiskStallMonitor;
use crate::membership::leader_host::LeaderHost;
use crate::membership::succession::Succession;
use crate::membership::transfer::LeadershipTransfer;
use crate::peers::moved::Moved;
use crate::peers::{Directory, Peers};
use crate::requests::forward::Forwarder;
use crate::requests::proposer::{Proposer, ProposerLimits, first_request_id};
use crate::requests::read_index::LeadershipCheck;
use crate::requests::reads::ReadBarriers;
use crate::snapshot::Transfers;
use crate::snapshot::purge::{self, Retention};
use crate::storage::log_store::{self, LogStore};
use crate::storage::state_machine::{Raft, SharedStore, StateMachine};
use crate::storage::status::{self, Status, StatusTiming};
use crate::storage::waiters::Waiters;
use crate::transport::forwarded::Forwarded;
use crate::transport::heartbeats::Heartbeats;
use crate::transport::network::Network;
use crate::transport::pipeline::Pipeline;

pub(super) async fn start(
    files: OpenedFiles,
    config: &NodeConfig,
    retention: Retention,
    first_start: Option<FirstStart>,
    mut hooks: Hooks,
) -> Result<Inner, StartError> {
    let openraft_config = config.openraft_config()?;
    let waiting = hooks.pending_files.take().map(|files| Waiting::new(files, config));
    let base = Base::new(files, config, first_start, hooks);
    let consensus = base.start_consensus(openraft_config, waiting.as_ref()).await?;
    let requests = base.start_requests(&consensus);
    let (membership_changer, leadership_transfer) = base.start_changes(&consensus, &requests);
    let adapter = base.start_adapter(&consensus, &requests, &membership_changer);
    base.start_housekeeping(&consensus, &membership_changer, retention);
    let succession = Succession::new(leadership_transfer.clone(), requests.proposer.clone());
    tokio::spawn(succession.clone().run().boxed());
    Ok(Inner {
        succession,
        forwarded: Forwarded::new(
            consensus.raft.clone(),
            requests.proposer.clone(),
            base.peers.binaries().clone(),
        ),
        pipeline: Pipeline::new(
            consensus.raft.clone(),
            base.progress.clone(),
            config.unsynced_bytes_max(),
        ),
        raft: consensus.raft,
        store: base.store,
        log: base.log,
        reader: base.reader,
        proposer: requests.proposer,
        reads: requests.reads,
        leadership_check: requests.leadership_check,
        progress: base.progress,
        peers: base.peers,
        forwarder: requests.forwarder,
        membership_changer,
        transfers: base.transfers,
        status: consensus.status,
        stopping: consensus.stopping,
        consensus_watch: Mutex::new(Some(consensus.watch)),
        campaign: consensus.campaign,
        heartbeats: consensus.heartbeats,
        leadership_transfer,
        adapter,
        election_timeout: config.election_timeout,
        timeout: config.request_timeout(),
        identity: base.identity,
        member_id: base.identity.member_id,
        storage_uuid: base.data_dir.storage_uuid(),
        waiting,
        second_log: base.hooks.second_log.map(|it| (Arc::clone(&it), tokio::spawn(it.keep()))),
        data_dir: Mutex::new(Some(base.data_dir)),
    })
}

/// The components of a member that exist before consensus starts.
struct Base<'a> {
    config: &'a NodeConfig,
    hooks: Hooks,
    identity: Identity,
    data_dir: Arc<DataDir>,
    log: Log,
    vote: Vote,
    store: SharedStore,
    reader: Reader,
    progress: Arc<Progress>,
    peers: Peers,
    transfers: Transfers,
    waiters: Arc<Waiters>,
}

/// openraft, and the tasks that drive and watch it.
struct Consensus {
    raft: Raft,
    campaign: Campaign,
    heartbeats: Heartbeats,
    status: watch::Receiver<Status>,
    stopping: Arc<AtomicBool>,
    watch: JoinHandle<()>,
}

/// The components that pass writes and linearizable reads to the leader.
struct Requests {
    proposer: Arc<Proposer>,
    forwarder: Forwarder,
    leadership_check: Arc<LeadershipCheck>,
    reads: Arc<ReadBarriers>,
}

impl<'a> Base<'a> {
    fn new(
        files: OpenedFiles,
        config: &'a NodeConfig,
        first_start: Option<FirstStart>,
        hooks: Hooks,
    ) -> Self {
        let OpenedFiles { log, vote, store, reader, identity, .. } = files;
        let own = MemberId(identity.member_id);
        let term = Term(vote.leader_id.term);
        let progress = Arc::new(Progress::new(own, term, store.applied(), log.last_id()));
        progress.note_elected(&vote);
        progress.note_etcd_change(files.last_etcd_change);
        let data_dir = files.data_dir;
        let moved = Moved {
            addresses: Mutex::new(files.addresses),
            data_dir: Arc::downgrade(&data_dir),
            reader: reader.clone(),
            has_asked: false.into(),
        };
        let directory = Directory {
            uuid: data_dir.storage_uuid(),
            began_empty: files.began_empty,
            was_empty_at_start: log_store::is_empty(&log, &reader),
            data_dir: Arc::downgrade(&data_dir),
        };
        let peers = Peers::new(
            identity,
            directory,
            reader.clone(),
            config.connect.clone(),
            config.election_timeout,
            progress.clone(),
            moved,
        );
        // Include members that have been removed since, because the state has no record of them
        // until the log is applied.
        let in_log = files.memberships.iter().flat_map(|(_, membership)| membership.nodes());
        let in_cluster = first_start.iter().flat_map(|first_start| &first_start.members);
        for (id, peer) in in_log.chain(in_cluster) {
            peers.record_urls(*id, &peer.peer_urls);
        }
        let transfers = Transfers::new(reader.clone(), log.clone(), config.simulated.is_some());
        let store = Arc::new(Mutex::new(Some(store)));
        let waiters = Arc::default();
        Self {
            config,
            hooks,
            identity,
            data_dir,
            log,
            vote,
            store,
            reader,
            progress,
            peers,
            transfers,
            waiters,
        }
    }

    async fn start_consensus(
        &self,
        openraft_config: openraft::Config,
        waiting: Option<&Waiting>,
    ) -> Result<Consensus, StartError> {
        let Self { config, log, progress, .. } = self;
        let hook = config.simulated.as_ref().map(|simulated| simulated.completion_hook.clone());
        let barrier = waiting.map(|waiting| Arc::clone(&waiting.barrier));
        let mut log_store =
            LogStore::new(log.clone(), Some(self.vote), progress.clone(), hook, barrier);
        log_store.second_log = self.hooks.second_log.clone();
        let network = self.network();
        let state_machine = self.state_machine(&log_store);
        let vote_requests = Arc::clone(&network.vote_requests);
        let own = self.identity.member_id;
        let settings = Arc::new(openraft_config);
        let raft = match Raft::new(own, settings, network, log_store, state_machine).await {
            Ok(raft) => raft,
            Err(error) => {
                close(&self.store, log).await;
                return Err(StartError::consensus(error));
            }
        };
        let campaign = Campaign {
            raft: raft.clone(),
            progress: progress.clone(),
            vote_requests,
            peers: self.peers.clone(),
            signals: Arc::default(),
            election_timeout: config.election_timeout,
        };
        let heartbeats = self.start_heartbeats(&raft);
        let stopping = Arc::new(AtomicBool::new(false));
        let status = self.start_status(&raft);
        let data_dir = self.data_dir.clone();
        let watch =
            abort_when_consensus_ends(raft.clone(), status.clone(), stopping.clone(), data_dir);
        let watch = tokio::spawn(watch.boxed());
        Ok(Consensus { raft, campaign, heartbeats, status, stopping, watch })
    }

    fn network(&self) -> Network {
        let own = self.identity.member_id;
        let rule = (self.hooks.quorum_rule)(own, self.log.clone(), self.peers.clone());
        Network {
            rule,
            peers: self.peers.clone(),
            progress: self.progress.clone(),
            transfers: self.transfers.clone(),
            election_timeout: self.config.election_timeout,
            vote_requests: Arc::default(),
        }
    }

    fn state_machine(&self, log_store: &LogStore) -> StateMachine {
        StateMachine {
            store: self.store.clone(),
            log_store: log_store.clone(),
            reader: self.reader.clone(),
            waiters: self.waiters.clone(),
            progress: self.progress.clone(),
            peers: self.peers.clone(),
            member_id: self.identity.member_id,
            is_simulated: self.config.simulated.is_some(),
        }
    }

    fn start_heartbeats(&self, raft: &Raft) -> Heartbeats {
        let heartbeats = Heartbeats {
            raft: raft.clone(),
            log: self.log.clone(),
            progress: self.progress.clone(),
            election_timeout: self.config.election_timeout,
            unanswered_since: Arc::default(),
            late: Arc::default(),
        };
        tokio::spawn(heartbeats.clone().send(self.config.heartbeat_interval).boxed());
        heartbeats
    }

    fn start_status(&self, raft: &Raft) -> watch::Receiver<Status> {
        let initial = Status::initial(self.identity, self.vote.leader_id.term);
        let (sender, status) = watch::channel(initial.with_positions(&self.progress));
        let NodeConfig { heartbeat_interval, election_timeout, .. } = *self.config;
        let timing = StatusTiming { heartbeat_interval, election_timeout };
        let progress = self.progress.clone();
        let reader = self.reader.clone();
        tokio::spawn(
            status::publish_changes(raft.clone(), progress, sender, timing, reader).boxed(),
        );
        status
    }

    fn start_requests(&self, Consensus { raft, status, .. }: &Consensus) -> Requests {
        let Self { config, progress, peers, .. } = self;
        let own = self.identity.member_id;
        let timeout = config.request_timeout();
        let limits = ProposerLimits { max_request_bytes: config.max_request_bytes, timeout };
        let waiters = self.waiters.clone();
        let log = self.log.clone();
        let proposer = Proposer::new(
            own,
            limits,
            self.hooks.entry_of,
            waiters,
            progress.clone(),
            log,
            status.clone(),
        );
        let forwarder = Forwarder::new(peers.clone(), first_request_id(), timeout);
        let leadership_check =
            LeadershipCheck::new(own, progress.clone(), peers.clone(), config.election_timeout);
        let reads =
            ReadBarriers::new(progress.clone(), leadership_check.clone(), status.clone(), timeout);
        let binaries = peers.binaries().clone();
        let proposing =
            proposer.clone().run(raft.clone(), binaries, forwarder.clone(), reads.clone());
        tokio::spawn(proposing.boxed());
        tokio::spawn(proposer.clone().expire().boxed());
        tokio::spawn(reads.clone().run(raft.clone(), forwarder.clone()).boxed());
        Requests { proposer, forwarder, leadership_check, reads }
    }

    fn start_changes(
        &self,
        Consensus { raft, status, .. }: &Consensus,
        Requests { leadership_check, .. }: &Requests,
    ) -> (Arc<MembershipChanger>, LeadershipTransfer) {
        let Self { config, reader, peers, .. } = self;
        let transfer = LeadershipTransfer {
            raft: raft.clone(),
            peers: peers.clone(),
            progress: self.progress.clone(),
            status: status.clone(),
            election_timeout: config.election_timeout,
        };
        let rule =
            (self.hooks.change_rule)(transfer.clone(), self.log.clone(), config.max_learners);
        let changer = MembershipChanger::new(
            raft.clone(),
            reader.clone(),
            peers.clone(),
            leadership_check.clone(),
            rule,
            config,
        );
        (changer, transfer)
    }

    fn start_adapter(
        &self,
        consensus: &Consensus,
        requests: &Requests,
        membership_changer: &Arc<MembershipChanger>,
    ) -> Arc<dyn PeerAdapter> {
        (self.hooks.peer_adapter)(Parts {
            identity: self.identity,
            peer_urls: self.config.advertise_peer_urls.clone(),
            raft: consensus.raft.clone(),
            log: self.log.clone(),
            reader: self.reader.clone(),
            peers: self.peers.clone(),
            progress: self.progress.clone(),
            status: consensus.status.clone(),
            proposer: requests.proposer.clone(),
            waiters: self.waiters.clone(),
            forwarder: requests.forwarder.clone(),
            leadership_check: requests.leadership_check.clone(),
            membership_changer: membership_changer.clone(),
            transfers: self.transfers.clone(),
            election_timeout: self.config.election_timeout,
            request_timeout: self.config.request_timeout(),
            max_learners: self.config.max_learners,
            is_simulated: self.config.simulated.is_some(),
        })
    }

    fn start_housekeeping(
        &self,
        Consensus { raft, status, campaign, .. }: &Consensus,
        membership_changer: &Arc<MembershipChanger>,
        retention: Retention,
    ) {
        tokio::spawn(membership_changer.clone().promote_new_voters(status.clone()).boxed());
        let disk_stall = DiskStallMonitor {
            bytes_max: self.config.unsynced_bytes_max().into(),
            log: self.log.clone(),
            progress: self.progress.clone(),
            peers: self.peers.clone(),
            status: status.clone(),
            election_timeout: self.config.election_timeout,
        };
        tokio::spawn(disk_stall.run().boxed());
        let leader_host = LeaderHost {
            campaign: campaign.clone(),
            status: status.clone(),
            heartbeat_interval: self.config.heartbeat_interval,
            is_simulated: self.config.simulated.is_some(),
        };
        tokio::spawn(leader_host.run().boxed());
        let reader = self.reader.clone();
        let transfers = self.transfers.clone();
        tokio::spawn(purge::run(raft.clone(), reader, transfers, retention).boxed());
    }
}

/// Aborts the process when consensus ends without a shutdown.
async fn abort_when_consensus_ends(
    raft: Raft,
    mut status: watch::Receiver<Status>,
    stopping: Arc<AtomicBool>,
    _data_dir: Arc<DataDir>,
) {
    while status.changed().await.is_ok() {}
    if !stopping.load(Ordering::SeqCst) {
        // Dropping the runtime also ends consensus. In that case this task is canceled at this
        // await, and does not abort the process.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    if stopping.load(Ordering::SeqCst) {
        return;
    }
    let state = raft.metrics().borrow_watched().running_state.clone();
    match state {
        Err(fatal) => abort("run consensus", &fatal),
        Ok(()) => abort("run consensus", &"its task ended unexpectedly"),
    }
}
