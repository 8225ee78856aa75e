//! Passes leadership to another voter.

use std::time::Duration;

use kelson_api::Error;
use tokio::sync::watch;

use crate::peers::Peers;
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;

/// How long to wait for a transfer of leadership before requesting it again.
const TRANSFER_RETRY: Duration = Duration::from_millis(30);

/// What a transfer needs.
#[derive(Clone)]
pub(crate) struct LeadershipTransfer {
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) election_timeout: Duration,
}

impl LeadershipTransfer {
    /// Waits until `target`, another voter, leads.
    pub(crate) async fn to(&self, target: u64) -> Result<(), Error> {
        // Check first that the target answers: once the transfer has started, this member accepts
        // no entries until another member leads, and the transfer cannot be canceled.
        if self.peers.link(target).describe(self.election_timeout / 2).await.is_none() {
            return Err(Error::TimeoutLeaderTransfer);
        }
        let deadline = tokio::time::Instant::now() + self.election_timeout;
        let mut status = self.status.clone();
        loop {
            // The first call stops new entries. The target ignores these calls until it has all
            // earlier entries.
            self.raft.trigger().transfer_leader(target).await.map_err(|_| Error::Stopped)?;
            let led = status.wait_for(|status| status.leader == Some(target));
            match tokio::time::timeout(TRANSFER_RETRY, led).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err(Error::Stopped),
                Err(_) if tokio::time::Instant::now() >= deadline => {
                    return Err(Error::TimeoutLeaderTransfer);
                }
                Err(_) => {}
            }
        }
    }
}
