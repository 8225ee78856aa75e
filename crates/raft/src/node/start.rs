//! Starts a member: opens its files, starts its parts, and founds a cluster if there is none yet.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use kelson_storage::etcd::RollbackWindow;
use kelson_storage::{DataDir, Fence, OpenError, Reader, Store};
use openraft::ServerState;

use super::ending::Waiting;
use super::{Inner, Node, close, parts, repair};
use crate::core::config::NodeConfig;
use crate::core::error::{StartError, TakeoverError};
use crate::core::types::Peer;
use crate::membership::join::{self, FirstStart};
use crate::membership::sole_voter;
use crate::offline::open::{OpenedFiles, OwnLog, join_files, open_log, open_state, run_blocking};
use crate::offline::takeover::{self, PendingTakeover};
use crate::requests::read_index;
use crate::rollback::{Rollback, RollbackSettings};
use crate::snapshot::purge::Retention;

pub(super) type OpenDir = fn(&Path) -> Result<DataDir, OpenError>;

impl Node {
    pub(super) async fn start_with(
        mut config: NodeConfig,
        retention: Retention,
        open_dir: OpenDir,
        rollback: RollbackSettings,
    ) -> Result<(Node, Reader), StartError> {
        let openraft_config = config.openraft_config()?;
        let takeover = take_over_etcd(&config, rollback.is_enabled).await?;
        if let Some(takeover) = &takeover {
            config.data_dir = takeover.data_dir();
        }
        let is_in_place = takeover.is_none();
        let (data_dir, window) = open_data_dir(&config, open_dir, rollback).await?;
        let (files, first_start) = open(&config, data_dir, is_in_place).await?;
        let (files, rollback) = match is_in_place {
            true => resume_rollback(files, &config, window, rollback).await?,
            false => (files, None),
        };
        let reader = files.reader.clone();
        let waiting = takeover.map(|takeover| Waiting::new(takeover, &config));
        let inner = parts::start(
            files,
            &config,
            openraft_config,
            retention,
            first_start,
            waiting,
            rollback,
        )
        .await?;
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

/// Takes over the data directory if it belongs to etcd. Returns the takeover if it has to wait for the
/// other members.
async fn take_over_etcd(
    config: &NodeConfig,
    wants_window: bool,
) -> Result<Option<PendingTakeover>, StartError> {
    let is_simulated = config.simulated.is_some();
    let own = config.clone();
    let found = run_blocking(is_simulated, move || Ok(takeover::find(&own)?)).await?;
    let Some(files) = found else { return Ok(None) };
    if !config.force_new_cluster {
        files.view.confirm(&config.connect).await.map_err(TakeoverError::Refused)?;
    }
    let own = config.clone();
    run_blocking(is_simulated, move || Ok(takeover::take_over(files, &own, wants_window)?)).await
}

/// Locks the directory, and etcd's files if it has a rollback window.
async fn open_data_dir(
    config: &NodeConfig,
    open_dir: OpenDir,
    settings: RollbackSettings,
) -> Result<(DataDir, Option<RollbackWindow>), StartError> {
    let config = config.clone();
    run_blocking(config.simulated.is_some(), move || {
        let data_dir = open_dir(&config.data_dir)?;
        let window = Rollback::find(&data_dir, &config, settings)?;
        Ok((data_dir, window))
    })
    .await
}

/// Goes on with the rollback window. Without one, keeps etcd from starting in the member's place.
async fn resume_rollback(
    files: OpenedFiles,
    config: &NodeConfig,
    window: Option<RollbackWindow>,
    settings: RollbackSettings,
) -> Result<(OpenedFiles, Option<Arc<Rollback>>), StartError> {
    let config = config.clone();
    run_blocking(config.simulated.is_some(), move || {
        let OpenedFiles { data_dir, log, reader, vote, identity, .. } = &files;
        if window.as_ref().is_none_or(|window| !window.is_open()) {
            if let Err(error) = data_dir.write_placeholder() {
                tracing::warn!(%error, "installers may take this member's volume for an empty one");
            }
            takeover::keep_etcd_out(&config, *identity);
        }
        let resume =
            |window| Rollback::resume(window, identity.member_id, log, reader, vote, settings);
        let rollback = window.map(resume).transpose()?;
        Ok((files, rollback))
    })
    .await
}

/// Opens the files. An empty directory first gets its identity, from the flags or the other members.
async fn open(
    config: &NodeConfig,
    data_dir: DataDir,
    is_in_place: bool,
) -> Result<(OpenedFiles, Option<FirstStart>), StartError> {
    let is_simulated = config.simulated.is_some();
    let stored_member_id = data_dir.identity().map(|identity| identity.member_id);
    let first_start = match stored_member_id {
        Some(_) => None,
        None => Some(join::prepare_first_start(config).await.map_err(|it| record(&data_dir, it))?),
    };
    let first_identity = first_start.as_ref().map(|first_start| first_start.identity);
    let for_member = |error: StartError| error.for_member(stored_member_id);
    let own = config.clone();
    let log = run_blocking(is_simulated, move || open_log(&own, data_dir, first_identity));
    let mut log = log.await.map_err(for_member)?;
    let may_repair = is_in_place && !config.force_new_cluster;
    let state = open_or_repair_state(config, &mut log, may_repair).await.map_err(for_member)?;
    let own = config.clone();
    let files = run_blocking(is_simulated, move || join_files(&own, log, state));
    let files = files.await.map_err(for_member)?;
    if let Err(error) = check_recovery(&files) {
        close(&Arc::new(Some(files.store).into()), &files.log).await;
        return Err(error);
    }
    // Nobody may have answered at the first start.
    if first_start.is_none()
        && is_in_place
        && join::is_empty(&files.log, &files.reader)
        && let Err(error @ StartError::AlreadyBootstrapped(_)) =
            join::check_never_served(config, files.identity, Some(files.data_dir.storage_uuid()))
                .await
    {
        close(&Arc::new(Some(files.store).into()), &files.log).await;
        return Err(record(&files.data_dir, error));
    }
    Ok((files, first_start))
}

async fn open_or_repair_state(
    config: &NodeConfig,
    log: &mut OwnLog,
    may_repair: bool,
) -> Result<(Store, Reader), StartError> {
    let is_simulated = config.simulated.is_some();
    let open = |log: OwnLog| {
        let config = config.clone();
        run_blocking(is_simulated, move || open_state(&config, &log))
    };
    let data_dir = Arc::clone(&log.data_dir);
    let take_mark = move || {
        kelson_storage::repair::clear(&data_dir)?;
        Ok(data_dir.take_wants_state()?)
    };
    if run_blocking(is_simulated, take_mark).await? && may_repair {
        repair::replace_superseded(config, log).await?;
    }
    match open(log.clone()).await {
        Err(damage @ StartError::Store(OpenError::Damaged { .. })) if may_repair => {
            if repair::replace_damaged(config, log, &damage).await? {
                open(log.clone()).await
            } else {
                Err(damage)
            }
        }
        opened => opened,
    }
}

/// A survivor whose revision was not bumped would repeat revisions that clients have seen. A recovery
/// that was interrupted before it left the member alone has had no effect.
fn check_recovery(files: &OpenedFiles) -> Result<(), StartError> {
    if !files.data_dir.is_recovering()? {
        return Ok(());
    }
    if files.reader.voters() == [files.identity.member_id] {
        let text = "`kelson recover --survivor` was interrupted: run it again";
        return Err(StartError::Consensus(text.into()));
    }
    Ok(files.data_dir.set_recovering(false)?)
}

/// Fences an empty directory if the error says that its member has served before.
fn record(data_dir: &DataDir, error: StartError) -> StartError {
    if let StartError::AlreadyBootstrapped(member) = error
        && let Err(unwritten) = data_dir.set_fence(member, Fence::Emptied)
    {
        return unwritten.into();
    }
    error
}

impl Inner {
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
            let campaign = self.campaign.clone();
            let peers = self.peers.clone();
            let config = config.clone();
            let rows = self.reader.members();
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
