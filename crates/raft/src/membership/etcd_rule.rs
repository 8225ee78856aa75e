//! The rule that keeps a cluster of etcd and Kelson members from having two leaders.
//!
//! etcd counts a change of voters once it has applied the change, openraft once the change is in the log.
//! Mixed, the two can be two changes apart, and then their majorities need not overlap: an etcd that has
//! not learned that a fourth voter is committed wins with two of three, while a Kelson member that has
//! the fifth in its log wins with the two new ones.
//!
//! So a Kelson member does not campaign while its log has a change of etcd's that it has not applied. As
//! candidate and leader it then counts the voters that an etcd would count. Kelson's own changes need no
//! such rule, because no etcd gets them as entries: it acknowledges them only within a snapshot.

use std::time::Duration;

use kelson_storage::Reader;
use kelson_storage::log::Log;
use openraft::async_runtime::watch::WatchReceiver;

use crate::core::etcd_entry::original_in;
use crate::core::types::storage_log_id;
use crate::peers::Peers;
use crate::storage::log_store::membership_entries;
use crate::storage::state_machine::Raft;

/// Decides whether this member may become a candidate.
#[derive(Clone)]
pub(crate) struct EtcdRule {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) reader: Reader,
    pub(crate) peers: Peers,
    pub(crate) election_timeout: Duration,
}

impl EtcdRule {
    /// Whether this member has to leave an election to others.
    pub(crate) async fn forbids_campaign(&self) -> bool {
        let (own, newest) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.id, metrics.membership_config.clone())
        };
        let applied = self.reader.applied().index;
        if newest.log_id().is_none_or(|id| storage_log_id(&id).index <= applied) {
            return false;
        }
        // A log that cannot be read proves nothing.
        let Ok(changes) = membership_entries(&self.log, applied + 1) else { return true };
        if changes.iter().all(|(_, _, change)| original_in(change).is_none()) {
            return false;
        }
        // Without an etcd among the voters, nobody else could end the wait. An etcd that the change
        // removes has the change, and so votes for no member that lacks it.
        for id in newest.voter_ids().filter(|id| *id != own) {
            if !self.is_kelson(id).await {
                return true;
            }
        }
        false
    }

    async fn is_kelson(&self, id: u64) -> bool {
        // The members table may be out of date, so only an answer counts.
        let link = self.peers.link(id);
        let answer = link.describe(self.election_timeout / 2).await;
        answer.is_some_and(|answer| answer.member_id == id)
    }
}
