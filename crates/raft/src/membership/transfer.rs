//! Transfers leadership to another voter.

use std::sync::Arc;
use std::time::Duration;

use kelson_api::Error;
use tokio::sync::watch;

use crate::core::progress::Progress;
use crate::peers::Peers;
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;

/// How long to wait for a transfer of leadership before requesting it again.
const TRANSFER_RETRY: Duration = Duration::from_millis(30);

/// Performs leadership transfers from this member.
#[derive(Clone)]
pub struct LeadershipTransfer {
    /// The handle to openraft.
    pub raft: Raft,
    /// The other members.
    pub peers: Peers,
    pub(crate) progress: Arc<Progress>,
    /// Receives the changes of leader, term and role.
    pub status: watch::Receiver<Status>,
    /// How long a transfer may take.
    pub election_timeout: Duration,
}

impl LeadershipTransfer {
    /// Transfers leadership to `target`, which must be another voter, and waits until it is leader.
    pub async fn to(&self, target: u64) -> Result<(), Error> {
        // Check first that the target answers: once the transfer has started, this member accepts
        // no entries until another member leads, and the transfer cannot be canceled.
        if self.peers.link(target).describe(self.election_timeout / 2).await.is_none() {
            return Err(Error::TimeoutLeaderTransfer);
        }
        let deadline = tokio::time::Instant::now() + self.election_timeout;
        let mut status = self.status.clone();
        tokio::spawn(self.clone().campaign_after_failure(self.progress.leading_term()));
        loop {
            // The first call makes the leader stop accepting new entries. The target ignores the
            // request until it has all earlier entries, so the call is repeated.
            self.raft.trigger().transfer_leader(target).await.map_err(|_| Error::Stopped)?;
            let led = status.wait_for(|status| status.leader == Some(target));
            match tokio::time::timeout(TRANSFER_RETRY, led).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err(Error::Stopped),
                Err(_) if tokio::time::Instant::now() >= deadline => {
                    // With a stalled disk, the status does not show the new leader until the new
                    // term is saved, so also check the last message received.
                    let heard = self.progress.heard_within(self.election_timeout);
                    let has_moved = heard.is_some_and(|heard| heard.leader == target);
                    return if has_moved { Ok(()) } else { Err(Error::TimeoutLeaderTransfer) };
                }
                Err(_) => {}
            }
        }
    }

    /// Recovers from a failed transfer. If this member is still leader of `term` after the other
    /// voters have had their turns to campaign, it campaigns itself. Only openraft's own election
    /// timer makes a leader campaign, so that timer is enabled until the term is over.
    async fn campaign_after_failure(self, term: u64) {
        let is_stuck = || {
            term != 0 && self.progress.leading_term() == term && self.status.has_changed().is_ok()
        };
        tokio::time::sleep(self.election_timeout * 3 / 2).await;
        if !is_stuck() {
            return;
        }
        self.raft.runtime_config().elect(true);
        while is_stuck() {
            tokio::time::sleep(self.election_timeout / 50).await;
        }
        self.raft.runtime_config().elect(false);
    }
}
