//! The status of a member, for response headers, reports and metrics.

use std::collections::BTreeMap;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::{Inner, Node};
use crate::core::ids::{LogIndex, MemberId};
use crate::core::types::{RaftLogId, storage_log_id};
use crate::storage::status::{LeaderLiveness, NodeCounters, Status};

impl Node {
    /// This member's current view of its cluster. The status shows a leader only if there was
    /// recent contact with it, even if the consensus thread is stalled.
    pub fn status(&self) -> Status {
        let Inner { raft, progress, election_timeout, .. } = &*self.inner;
        let status = self.inner.status.borrow().clone();
        let mut status = status.with_positions(progress);
        status.drop_silent_leader(LeaderLiveness::now(raft, progress, *election_timeout));
        // A new voter is a learner in Raft until it has caught up. Clients see the requested role,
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

    /// Returns a watch of the changes of leader, term and role. Its log positions date from the
    /// last such change; [`Node::status`] returns current positions.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.inner.status.clone()
    }

    /// The term that [`Node::status`] reports, read without taking a lock.
    pub fn term(&self) -> u64 {
        self.inner.progress.shown_term()
    }

    /// Whether [`Node::status`] reports this member as a learner. The full status is read only if
    /// the member is a learner in Raft.
    pub fn is_learner(&self) -> bool {
        self.inner.progress.is_shown_as_learner() && self.status().is_learner
    }

    /// The ids of the cluster and of this member.
    pub fn ids(&self) -> (u64, u64) {
        (self.inner.identity.cluster_id, self.inner.identity.member_id)
    }

    /// The voters in this member's Raft membership. A newly added voter is not included until it
    /// has caught up.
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

    /// The index up to which this member would apply its log if it were killed and restarted
    /// without a leader.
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
}
