//! Starts the components of a member whose files are open. The startup plan has already decided
//! whether the member bootstraps a cluster; only in that case does a new log contain a first entry.

use std::sync::Arc;

use kelson_storage::Reader;
use kelson_storage::log::LogOptions;
use openraft::ServerState;

use super::ending::Waiting;
use super::opened::{Hooks, Opened};
use super::{Inner, Node, parts};
use crate::core::config::NodeConfig;
use crate::core::error::StartError;
use crate::membership::sole_voter;
use crate::requests::proposer::BYTES_IN_FLIGHT;
use crate::requests::read_index;
use crate::snapshot::purge::Retention;

impl Node {
    /// Rejects settings that consensus cannot run with. Call this before any file is opened.
    ///
    /// # Errors
    /// `Settings`, `RequestsTooLarge`.
    pub fn check_settings(config: &NodeConfig) -> Result<(), StartError> {
        config.openraft_config()?;
        let log = LogOptions {
            segment_bytes: config.log_segment_bytes,
            longest_segment_bytes: u64::MAX,
            ..LogOptions::new(&config.data_dir, [0; 16])
        };
        let limit = BYTES_IN_FLIGHT.min(log.payload_bytes_max() / 2);
        let asked = config.max_request_bytes;
        if asked > limit { Err(StartError::RequestsTooLarge { asked, limit }) } else { Ok(()) }
    }

    pub(super) async fn start_with(
        config: NodeConfig,
        Opened { files, first_start, is_forced }: Opened,
        hooks: Hooks,
        retention: Retention,
    ) -> Result<(Node, Reader), StartError> {
        let reader = files.reader.clone();
        let is_founder = first_start.as_ref().is_some_and(|first_start| first_start.is_founder);
        let joins = first_start.is_some() && !is_founder;
        let inner = parts::start(files, &config, retention, first_start, hooks).await?;
        let node = Node { inner: Arc::new(inner) };
        if joins {
            node.inner.announce();
        }
        let resumed = tokio::select! {
            biased;
            resumed = node.inner.resume(&config, is_forced, is_founder) => resumed,
            // Consensus is blocked from now on, and `Node::ended` returns the reason to the caller.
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
    /// Sends one RPC to each other member. A member without a log sends no other RPCs, but the
    /// other members need one to learn its address while its host name still resolves to the member
    /// that it replaces.
    fn announce(&self) {
        for id in self.peers.members().into_iter().filter(|id| *id != self.member_id) {
            let (link, within) = (self.peers.link(id), self.timeout);
            tokio::spawn(async move { link.describe(within).await });
        }
    }

    /// Enables elections. A sole voter also becomes leader and applies its log.
    async fn resume(
        &self,
        config: &NodeConfig,
        is_forced: bool,
        is_founder: bool,
    ) -> Result<(), StartError> {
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
        let must_listen = is_sole_voter && !is_founder && !is_forced;
        if must_listen && !config.sole_voter_wait.is_zero() {
            let campaign = self.campaign.clone();
            let peers = self.peers.clone();
            let adapter = self.adapter.clone();
            let config = config.clone();
            let rows = self.reader.members();
            tokio::spawn(async move {
                if let Err(error) =
                    sole_voter::lead_unless_outdated(&campaign, &peers, &*adapter, &config, rows)
                        .await
                {
                    tracing::warn!(%error, "the only voter cannot lead");
                }
            });
            return Ok(());
        }
        self.campaign.start();
        if is_sole_voter || is_founder {
            // There is no leader to disturb, so the member does not wait for the election timeout.
            self.raft.trigger().elect(false).await.map_err(StartError::consensus)?;
        }
        if !is_sole_voter {
            return Ok(());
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
        // Wait for the status to be published, so that a caller cannot get the status from before
        // the election after this function returns.
        let led = self.status.clone().wait_for(|status| status.is_leader).await.map(drop);
        led.map_err(StartError::consensus)
    }
}
