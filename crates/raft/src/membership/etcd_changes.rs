//! Prepares a change of members that this member makes as the leader of a mixed cluster. The change is one
//! entry in etcd's form, so no etcd has to lead or even to answer for it.
//!
//! openraft commits that entry with the new voters, and etcd counts the old ones until it applies it. The
//! two majorities overlap. But an etcd that does not know the change before to be committed counts still
//! older voters. So an empty entry goes first: an etcd that has it knows of that commit, and one that lacks
//! it cannot be elected.

use std::collections::BTreeSet;
use std::time::Duration;

use kelson_api::Error;
use kelson_etcd_files::{RaftEntry, RequestTranslator};
use kelson_storage::Reader;
use kelson_storage::log::Log;
use openraft::async_runtime::watch::WatchReceiver;

use crate::core::codec;
use crate::core::etcd_entry::{MembersAt, with_original};
use crate::core::types::{Membership, Payload, RaftLogId, Vote};
use crate::membership::leaving::Leaving;
use crate::membership::transfer::LeadershipTransfer;
use crate::peers::Peers;
use crate::storage::state_machine::Raft;

/// Pause between two looks at the members that have acknowledged the empty entry.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct EtcdChanges {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) reader: Reader,
    pub(crate) peers: Peers,
    pub(crate) transfer: LeadershipTransfer,
    pub(crate) max_learners: usize,
}

impl EtcdChanges {
    /// The payload for etcd's entry of a change, after the applied membership. It has no membership if etcd
    /// rejects the change.
    pub(crate) fn translate(&self, entry: RaftEntry) -> Result<Payload, Error> {
        let (_, applied) = self.reader.membership().ok_or(Error::NotLeader)?;
        let mut members = MembersAt { max_learners: self.max_learners, ..MembersAt::default() };
        members.removed.extend(self.reader.removed_members());
        members.follow(&codec::decode_membership(applied).map_err(|_| Error::NotCapable)?);
        let change = RequestTranslator::default().translate(0, &entry);
        Ok(members.payload(change.map_err(|_| Error::NotCapable)?, Some(entry)))
    }

    /// Commits the empty entry. Returns if this member can then commit `next`.
    ///
    /// # Errors
    /// `NotLeader`: ask the next leader. `UnhealthyCluster`: too few of the new voters follow.
    pub(crate) async fn prepare(&self, next: &Membership) -> Result<(), Error> {
        let empty = self.raft.client_write(with_original(&[], Some(RaftEntry::default()))).await;
        let empty = empty.map_err(|_| Error::NotLeader)?.log_id;
        let own = self.transfer.status.borrow().member_id;
        let voters: BTreeSet<u64> = next.voter_ids().collect();
        let deadline = tokio::time::Instant::now() + self.transfer.election_timeout;
        let (mut following, has_majority) = loop {
            let following = self.members_with(empty);
            let has_majority = 2 * following.intersection(&voters).count() > voters.len();
            if has_majority || tokio::time::Instant::now() >= deadline {
                break (following, has_majority);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if has_majority && voters.contains(&own) {
            return Ok(());
        }
        // A leader that leaves could not tell the etcds of the commit. And only an etcd can commit a
        // change without the new voters, such as a second member that has yet to start.
        following.retain(|id| *id != own && self.raft.voter_ids().any(|voter| voter == *id));
        let etcd = following.iter().find(|id| self.peers.link_to_etcd(**id).is_some());
        let successor = etcd.or(following.first().filter(|_| has_majority));
        // The caller asks the next leader, which may be this member again.
        self.transfer.to(*successor.ok_or(Error::UnhealthyCluster)?).await.ok();
        Err(Error::NotLeader)
    }

    /// The members that have an entry on disk.
    fn members_with(&self, entry: RaftLogId) -> BTreeSet<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        matched.filter(|(_, matched)| **matched >= Some(entry)).map(|(id, _)| *id).collect()
    }

    /// Sends an etcd the committed entry that has removed it. Its client may wait for that.
    pub(crate) fn take_leave(&self, member: u64, index: u64) {
        if self.peers.link_to_etcd(member).is_none() {
            return;
        }
        let (own, term) = {
            let status = self.transfer.status.borrow();
            (status.member_id, status.term)
        };
        let leaving = Leaving { member, peers: self.peers.clone(), log: self.log.clone() };
        let timeout = self.transfer.election_timeout;
        tokio::spawn(async move {
            // Otherwise, the etcd learns of its removal when it is refused.
            let sending = leaving.send_entries(Vote::new_committed(term, own), index, index);
            drop(tokio::time::timeout(timeout, sending).await);
        });
    }
}
