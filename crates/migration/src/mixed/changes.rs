//! Prepares a membership change that this member makes as the leader of a mixed cluster. The change
//! is a single entry in etcd's format, so no etcd member has to be the leader or even be reachable.
//!
//! openraft commits that entry with a majority of the new voters, whereas etcd counts the old
//! voters until it applies the entry. These two majorities overlap. However, an etcd member that
//! has not learned that the previous change is committed counts an even older set of voters. The
//! leader therefore appends an empty entry first. An etcd member that has the empty entry has also
//! learned of that commit, and an etcd member that lacks the empty entry cannot be elected.

use std::collections::BTreeSet;
use std::time::Duration;

use kelson_api::Error;
use kelson_api::peer::change_members_request::Change;
use kelson_etcd_files::{RaftEntry, RequestTranslator};
use kelson_raft::hooks::ChangeRule;
use kelson_raft::internals::{
    LeadershipTransfer, Membership, Payload, Peers, Raft, RaftLogId, Vote, codec,
};
use kelson_storage::Reader;
use kelson_storage::log::Log;
use openraft::async_runtime::watch::WatchReceiver;

use super::leaving::Leaving;
use crate::entry::{MembersAt, conf_change, with_original};

/// Pause between two looks at the members that have acknowledged the empty entry.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct EtcdChanges {
    raft: Raft,
    log: Log,
    peers: Peers,
    transfer: LeadershipTransfer,
    max_learners: usize,
}

/// The payload for etcd's entry of a change, after the applied membership. It has no membership if etcd
/// rejects the change.
pub(crate) fn payload_of(
    reader: &Reader,
    max_learners: usize,
    entry: RaftEntry,
) -> Result<Payload, Error> {
    let (_, applied) = reader.membership().ok_or(Error::NotLeader)?;
    let mut members = MembersAt { max_learners, ..MembersAt::default() };
    members.removed.extend(reader.removed_members());
    members.follow(&codec::decode_membership(applied).map_err(|_| Error::NotCapable)?);
    let change = RequestTranslator::default().translate(0, &entry);
    Ok(members.payload(change.map_err(|_| Error::NotCapable)?, Some(entry)))
}

#[tonic::async_trait]
impl ChangeRule for EtcdChanges {
    fn translate(&self, change: Change) -> Result<Payload, Error> {
        payload_of(&self.peers.binaries().reader, self.max_learners, conf_change(change).entry())
    }

    /// Commits the empty entry. Returns if this member can then commit `next`.
    async fn prepare(&self, next: &Membership) -> Result<(), Error> {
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

    /// Sends an etcd the committed entry that has removed it. Its client may wait for that.
    fn take_leave(&self, member: u64, index: u64) {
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

impl EtcdChanges {
    pub(crate) fn boxed(
        transfer: LeadershipTransfer,
        log: Log,
        max_learners: usize,
    ) -> Box<dyn ChangeRule> {
        let raft = transfer.raft.clone();
        let peers = transfer.peers.clone();
        Box::new(Self { raft, log, peers, transfer, max_learners })
    }

    /// The members that have an entry on disk.
    fn members_with(&self, entry: RaftLogId) -> BTreeSet<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        matched.filter(|(_, matched)| **matched >= Some(entry)).map(|(id, _)| *id).collect()
    }
}
