//! Starts a member: its consensus, the background tasks, and a new cluster if there is none yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kelson_storage::{DataDir, Reader};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::ending::Waiting;
use super::{Inner, Node, close};
use crate::core::abort::abort;
use crate::core::config::NodeConfig;
use crate::core::error::{StartError, TakeoverError};
use crate::core::ids::{MemberId, Term};
use crate::core::progress::Progress;
use crate::core::types::Peer;
use crate::etcd::{EtcdPeers, Local};
use crate::membership::campaign::Campaign;
use crate::membership::changes::MembershipChanger;
use crate::membership::disk_stall::DiskStallMonitor;
use crate::membership::etcd_changes::EtcdChanges;
use crate::membership::etcd_rule::EtcdRule;
use crate::membership::join::{self, FirstStart};
use crate::membership::transfer::LeadershipTransfer;
use crate::membership::{readdress, sole_voter};
use crate::offline::open::{OpenedFiles, open_files, run_blocking};
use crate::offline::takeover::{self, PendingTakeover};
use crate::peers::Peers;
use crate::peers::moved::Moved;
use crate::requests::forward::Forwarder;
use crate::requests::proposer::{Proposer, ProposerLimits, first_request_id};
use crate::requests::read_index::{self, LeadershipCheck};
use crate::requests::reads::ReadBarriers;
use crate::snapshot::Transfers;
use crate::snapshot::purge::{self, Retention};
use crate::storage::log_store::LogStore;
use crate::storage::state_machine::{Raft, SharedStore, StateMachine};
use crate::storage::status::{self, Status, StatusTiming};
use crate::storage::waiters::Waiters;
use crate::transport::heartbeats::Heartbeats;
use crate::transport::network::Network;

impl Node {
    pub(super) async fn start_with(
        mut config: NodeConfig,
        retention: Retention,
    ) -> Result<(Node, Reader), StartError> {
        let openraft_config = config.openraft_config()?;
        let is_simulated = config.simulated.is_some();
        let found = {
            let config = config.clone();
            run_blocking(is_simulated, move || Ok(takeover::find(&config)?)).await?
        };
        if let Some(view) = found.as_ref().map(|files| &files.view)
            && !config.force_new_cluster
        {
            view.confirm(&config.connect).await.map_err(TakeoverError::Refused)?;
        }
        let opened = {
            let config = config.clone();
            run_blocking(is_simulated, move || {
                let pending =
                    found.map(|files| takeover::take_over(files, &config)).transpose()?.flatten();
                let path = pending.as_ref().map_or(config.data_dir, PendingTakeover::data_dir);
                Ok((DataDir::open(&path)?, path, pending))
            })
        };
        let (data_dir, path, pending_takeover) = opened.await?;
        config.data_dir = path;
        let first_start = match data_dir.identity() {
            Some(_) => None,
            None => Some(join::prepare_first_start(&config).await?),
        };
        let first_identity = first_start.as_ref().map(|first_start| first_start.identity);
        let stored_member_id = data_dir.identity().map(|identity| identity.member_id);
        let files = {
            let (config, is_in_place) = (config.clone(), pending_takeover.is_none());
            run_blocking(is_simulated, move || {
                let files = open_files(&config, data_dir, first_identity)?;
                if is_in_place {
                    takeover::keep_etcd_out(&config, files.identity);
                }
                Ok(files)
            })
        };
        let files = files.await.map_err(|error| error.for_member(stored_member_id))?;
        let reader = files.reader.clone();
        let waiting = pending_takeover.map(|takeover| Waiting::new(takeover, &config));
        let inner =
            Inner::start(files, &config, openraft_config, retention, first_start, waiting).await?;
        let node = Node { inner: Arc::new(inner) };
        let resumed = tokio::select! {
            biased;
            resumed = node.inner.bootstrap_or_resume(&config) => resumed,
            // Consensus stands still from now on, and `ended` tells the caller why.
            () = Waiting::needed(node.inner.waiting.as_ref()) => Ok(()),
        };
        if let Err(error) = resumed {
            node.shutdown().await;
            return Err(error);
        }
        Ok((node, reader))
    }
}

impl Inner {
    /// Starts consensus and the background tasks.
    async fn start(
        files: OpenedFiles,
        config: &NodeConfig,
        openraft_config: openraft::Config,
        retention: Retention,
        first_start: Option<FirstStart>,
        waiting: Option<Waiting>,
    ) -> Result<Inner, StartError> {
        let last_etcd_change = files.last_etcd_change;
        let OpenedFiles {
            data_dir,
            log,
            vote,
            store,
            reader,
            identity,
            memberships,
            addresses,
            ..
        } = files;
        let member_id = identity.member_id;
        let storage_uuid = data_dir.storage_uuid();
        let voted_term = vote.leader_id.term;
        let progress =
            Progress::new(MemberId(member_id), Term(voted_term), store.applied(), log.last_id());
        progress.note_etcd_change(last_etcd_change);
        let progress = Arc::new(progress);
        let data_dir = Arc::new(data_dir);
        let moved = Moved {
            addresses: Mutex::new(addresses),
            data_dir: Arc::downgrade(&data_dir),
            reader: reader.clone(),
        };
        let peers = Peers::new(
            identity,
            storage_uuid,
            reader.clone(),
            config.connect.clone(),
            config.election_timeout,
            progress.clone(),
            moved,
        );
        // Include members that have left since: the state learns of them only when the log is
        // applied.
        let in_log = memberships.iter().flat_map(|(_, membership)| membership.nodes());
        let in_cluster = first_start.iter().flat_map(|first_start| &first_start.members);
        for (id, peer) in in_log.chain(in_cluster) {
            peers.record_urls(*id, &peer.peer_urls);
        }
        let is_simulated = config.simulated.is_some();
        let transfers = Transfers::new(reader.clone(), log.clone(), is_simulated);
        let waiters = Arc::new(Waiters::default());
        let store: SharedStore = Arc::new(Mutex::new(Some(store)));
        let completion_hook =
            config.simulated.as_ref().map(|simulated| simulated.completion_hook.clone());
        let hold = waiting.as_ref().map(|waiting| Arc::clone(&waiting.hold));
        let log_store =
            LogStore::new(log.clone(), Some(vote), progress.clone(), completion_hook, hold);
        let state_machine = StateMachine {
            store: store.clone(),
            log_store: log_store.clone(),
            reader: reader.clone(),
            waiters: waiters.clone(),
            progress: progress.clone(),
            peers: peers.clone(),
            member_id,
            is_simulated,
        };
        let vote_requests = Arc::default();
        let rule = EtcdRule {
            own: member_id,
            log: log.clone(),
            peers: peers.clone(),
            consents: Arc::default(),
        };
        let network = Network {
            rule,
            peers: peers.clone(),
            log: log.clone(),
            progress: progress.clone(),
            transfers: transfers.clone(),
            election_timeout: config.election_timeout,
            vote_requests: Arc::clone(&vote_requests),
        };
        let raft = Raft::new(
            member_id,
            Arc::new(openraft_config),
            network,
            log_store.clone(),
            state_machine,
        );
        let raft = match raft.await {
            Ok(raft) => raft,
            Err(error) => {
                close(&store, &log).await;
                return Err(StartError::consensus(error));
            }
        };
        let campaign = Campaign {
            raft: raft.clone(),
            progress: progress.clone(),
            vote_requests,
            election_timeout: config.election_timeout,
        };
        let heartbeats = Heartbeats {
            raft: raft.clone(),
            log: log.clone(),
            progress: progress.clone(),
            election_timeout: config.election_timeout,
            unanswered_since: Arc::default(),
        };
        tokio::spawn(heartbeats.clone().send(config.heartbeat_interval));
        let stopping = Arc::new(AtomicBool::new(false));
        let consensus_watch = tokio::spawn(abort_when_consensus_ends(
            raft.clone(),
            stopping.clone(),
            data_dir.clone(),
        ));

        let initial_status = Status::initial(identity, voted_term).with_positions(&progress);
        let (status_sender, status) = watch::channel(initial_status);
        let timing = StatusTiming {
            heartbeat_interval: config.heartbeat_interval,
            election_timeout: config.election_timeout,
        };
        tokio::spawn(status::publish_changes(
            raft.clone(),
            progress.clone(),
            status_sender,
            timing,
        ));

        let timeout = config.request_timeout();
        let limits = ProposerLimits { max_request_bytes: config.max_request_bytes, timeout };
        let proposer = Proposer::new(
            member_id,
            limits,
            waiters.clone(),
            progress.clone(),
            log.clone(),
            status.clone(),
        );
        let forwarder = Forwarder::new(peers.clone(), timeout);
        let leadership_check = LeadershipCheck::new(
            member_id,
            progress.clone(),
            peers.clone(),
            config.election_timeout,
        );
        let reads =
            ReadBarriers::new(progress.clone(), leadership_check.clone(), status.clone(), timeout);
        tokio::spawn(proposer.clone().run(
            raft.clone(),
            peers.programs().clone(),
            forwarder.clone(),
            reads.clone(),
        ));
        tokio::spawn(proposer.clone().expire());
        tokio::spawn(reads.clone().run(raft.clone(), forwarder.clone()));
        let leadership_transfer = LeadershipTransfer {
            raft: raft.clone(),
            peers: peers.clone(),
            status: status.clone(),
            election_timeout: config.election_timeout,
        };
        let etcd_changes = EtcdChanges {
            raft: raft.clone(),
            log: log.clone(),
            reader: reader.clone(),
            peers: peers.clone(),
            transfer: leadership_transfer.clone(),
            max_learners: config.max_learners,
        };
        let membership_changer = MembershipChanger::new(
            raft.clone(),
            reader.clone(),
            peers.clone(),
            leadership_check.clone(),
            etcd_changes,
            config,
        );
        tokio::spawn(readdress::run(
            peers.clone(),
            membership_changer.clone(),
            forwarder.clone(),
            status.clone(),
        ));
        let etcd_peers = EtcdPeers::start(Local {
            identity,
            peer_urls: config.advertise_peer_urls.clone(),
            raft: raft.clone(),
            log: log.clone(),
            reader: reader.clone(),
            peers: peers.clone(),
            progress: progress.clone(),
            status: status.clone(),
            proposer: proposer.clone(),
            waiters,
            forwarder: forwarder.clone(),
            leadership_check: leadership_check.clone(),
            membership_changer: membership_changer.clone(),
            transfers: transfers.clone(),
            election_timeout: config.election_timeout,
            request_timeout: timeout,
            max_learners: config.max_learners,
            is_simulated,
            followed: AtomicU64::new(0),
            next_context: AtomicU64::new(first_request_id()),
            is_closed: watch::Sender::new(false),
        });
        tokio::spawn(membership_changer.clone().promote_new_voters(status.clone()));
        let disk_stall = DiskStallMonitor {
            raft: raft.clone(),
            log: log.clone(),
            progress: progress.clone(),
            peers: peers.clone(),
            status: status.clone(),
            election_timeout: config.election_timeout,
        };
        tokio::spawn(disk_stall.run());
        tokio::spawn(purge::run(
            raft.clone(),
            log_store,
            reader.clone(),
            transfers.clone(),
            retention,
        ));
        Ok(Inner {
            raft,
            store,
            log,
            reader,
            proposer,
            reads,
            leadership_check,
            progress,
            peers,
            forwarder,
            membership_changer,
            transfers,
            status,
            stopping,
            consensus_watch: Mutex::new(Some(consensus_watch)),
            campaign,
            heartbeats,
            leadership_transfer,
            etcd_peers,
            election_timeout: config.election_timeout,
            timeout,
            identity,
            member_id,
            storage_uuid,
            waiting,
            data_dir: Mutex::new(Some(data_dir)),
        })
    }

    /// Bootstraps the cluster if there is none. The only voter becomes leader and applies its log.
    async fn bootstrap_or_resume(&self, config: &NodeConfig) -> Result<(), StartError> {
        let is_initialized = self.raft.is_initialized().await.map_err(StartError::consensus)?;
        if !is_initialized {
            let Some(members) = self.initial_members(config) else {
                // The leader sends the log or a snapshot.
                self.campaign.start();
                return Ok(());
            };
            self.raft.initialize(members).await.map_err(StartError::consensus)?;
        }
        let member_id = self.member_id;
        let progress = self.progress.clone();
        let peers = self.peers.clone();
        let is_sole_voter = self.raft.with_raft_state(move |state| {
            read_index::learn_voters(&progress, state);
            let membership = state.membership_state.effective().membership();
            for (id, peer) in membership.nodes() {
                peers.record_urls(*id, &peer.peer_urls);
            }
            membership.voter_ids().eq([member_id])
        });
        let is_sole_voter = is_sole_voter.await.map_err(StartError::consensus)?;
        let must_listen = is_sole_voter && is_initialized && !config.force_new_cluster;
        if must_listen && !config.sole_voter_wait.is_zero() {
            let (campaign, peers) = (self.campaign.clone(), self.peers.clone());
            let (config, rows) = (config.clone(), self.reader.members());
            tokio::spawn(async move {
                if let Err(error) =
                    sole_voter::lead_unless_outdated(&campaign, &peers, &config, rows).await
                {
                    tracing::warn!(%error, "the only voter cannot lead");
                }
            });
            return Ok(());
        }
        self.campaign.start();
        if !is_sole_voter {
            return Ok(());
        }
        if is_initialized {
            // The only voter needs no other votes, so it does not wait for the election timeout.
            self.raft.trigger().elect(false).await.map_err(StartError::consensus)?;
        }
        self.raft
            .wait(None)
            .metrics(
                |m| {
                    m.state == ServerState::Leader
                        && m.last_applied.map(|id| id.index) >= m.last_log_index
                },
                "this member leads and has applied its log",
            )
            .await
            .map_err(StartError::consensus)?;
        // A caller that asks for the status after this must not get the one from before the
        // election.
        let led = self.status.clone().wait_for(|status| status.is_leader).await.map(drop);
        led.map_err(StartError::consensus)
    }

    /// The initial members of a new cluster. `None` if this member belongs to a cluster that
    /// exists.
    fn initial_members(&self, config: &NodeConfig) -> Option<BTreeMap<u64, Peer>> {
        if config.initial_state_existing {
            return None;
        }
        let error = match config.initial_identity_and_members() {
            Ok((described, members)) if described.member_id == self.member_id => {
                return Some(members);
            }
            Ok((described, _)) => {
                StartError::OtherMember { stored: self.member_id, described: described.member_id }
            }
            Err(error) => error,
        };
        // The flags do not count, because the member has joined a cluster. The operator has to act
        // only if an interrupted first start was meant to make a new cluster.
        tracing::warn!(%error, "no leader has contacted this member yet; it waits for one");
        None
    }
}

/// Aborts the process when consensus ends without a shutdown.
async fn abort_when_consensus_ends(raft: Raft, stopping: Arc<AtomicBool>, _data_dir: Arc<DataDir>) {
    let mut metrics = raft.server_metrics();
    while metrics.changed().await.is_ok() {}
    if !stopping.load(Ordering::SeqCst) {
        // Dropping the runtime also ends consensus, but then it stops this task at its next await.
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
