//! The methods of `Node` for membership changes and leadership transfers.

use std::time::Duration;

use kelson_api::Error;
use openraft::async_runtime::watch::WatchReceiver;

use super::Node;
use crate::core::propose_error::ProposeError;
use crate::membership::member_change::{MemberChange, is_already_made, is_open};

impl Node {
    /// Changes the cluster membership through the leader. Returns the id of the added or changed
    /// member once the change is applied locally; a member that removes itself need not apply it.
    ///
    /// # Errors
    /// The change was refused, or its outcome is unknown.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn change_members(&self, change: MemberChange) -> Result<u64, ProposeError> {
        let inner = &self.inner;
        let removes_itself = change == MemberChange::Remove(inner.member_id);
        // Until the log contains the addresses from `kelson readdress`, the members that run etcd
        // may be able to reach each other only through this member.
        if removes_itself && inner.peers.binaries().is_mixed() && inner.peers.moved().is_under_way()
        {
            return Err(ProposeError::NotProposed(Error::UnhealthyCluster));
        }
        let (id, request) = change.request();
        let deadline = tokio::time::Instant::now() + inner.timeout;
        let mut status = inner.status.clone();
        let mut may_be_made = false;
        if status.borrow().leader.is_some_and(|leader| leader != inner.member_id) {
            // Catch up first. A follower may not have applied an identical change by an earlier
            // caller, and would later mistake that change for this one.
            let _else_the_leader_decides =
                tokio::time::timeout(inner.election_timeout, self.read_barrier()).await;
        }
        let is_open = is_open(&request, &inner.reader);
        let index = loop {
            let (leader, is_leader) = {
                let status = status.borrow_and_update();
                (status.leader, status.is_leader)
            };
            let result = match leader {
                Some(leader) if !is_leader => {
                    // A proxy may retry the RPC, and return the refusal of the duplicate although
                    // the first attempt succeeded.
                    may_be_made |= is_open;
                    // Stop waiting when another leader takes over, because a leader whose disk
                    // hangs never responds.
                    let mut later = inner.status.clone();
                    tokio::select! {
                        biased;
                        result = inner.forwarder.change_members(leader, request.clone()) => result,
                        Ok(_) = later.wait_for(|it| it.leader.is_some_and(|id| id != leader)) => {
                            Err(ProposeError::Unknown(Error::TimeoutLeaderFailure))
                        }
                    }
                }
                _ => inner.membership_changer.change(request.clone()).await,
            };
            match result {
                // The change was not made: the leader has changed, or there is none.
                Err(ProposeError::NotProposed(Error::NotLeader)) => {}
                // The change may have been made, completely or in part. The next leader completes
                // it, so retry.
                Err(ProposeError::Unknown(reason)) if reason != Error::Stopped => {
                    may_be_made = true;
                }
                // The leader may refuse because the first attempt succeeded. Check once this member
                // has applied everything that the leader had.
                Err(refusal) if may_be_made => match self.read_barrier().await {
                    Ok(_) if is_already_made(&request, refusal.into(), &inner.reader) => {
                        return Ok(id);
                    }
                    Ok(_) => return Err(refusal),
                    Err(Error::Stopped) => return Err(ProposeError::Unknown(Error::Stopped)),
                    // The outcome is still unknown. Returning the refusal would claim that the
                    // change failed.
                    Err(_) => {}
                },
                result => break result?,
            }
            let status_change = tokio::time::timeout(Duration::from_millis(500), status.changed());
            if tokio::time::Instant::now() >= deadline {
                return Err(ProposeError::Unknown(Error::Timeout));
            }
            // The status channel closes only when consensus has stopped.
            if let Ok(Err(_)) = status_change.await {
                return Err(ProposeError::Unknown(Error::Stopped));
            }
        };
        // No leader sends a removed member the entry that removes it.
        if !removes_itself {
            self.applied_at_least(index).await.map_err(ProposeError::Unknown)?;
        }
        Ok(id)
    }

    /// Transfers leadership to another voter and waits until that voter leads.
    ///
    /// # Errors
    /// `NotLeader`, `BadLeaderTransferee` (not a voter), `TimeoutLeaderTransfer`.
    pub async fn move_leader(&self, target: u64) -> Result<(), Error> {
        let inner = &self.inner;
        if !self.status().is_leader {
            return Err(Error::NotLeader);
        }
        let is_voter = {
            let metrics = inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.voter_ids().any(|id| id == target)
        };
        if !is_voter {
            return Err(Error::BadLeaderTransferee);
        }
        if target == inner.member_id {
            return Ok(());
        }
        inner.leadership_transfer.to(target).await
    }
}
