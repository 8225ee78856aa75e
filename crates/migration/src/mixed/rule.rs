//! The rule that keeps a cluster of etcd and Kelson members from having two leaders.
//!
//! etcd uses a new set of voters once it has applied the membership change, whereas openraft uses
//! it as soon as the change is in the log. In a mixed cluster, two members can therefore be two
//! changes apart, and then their majorities need not overlap. For example, an etcd member that has
//! not learned that a fourth voter is committed wins an election with two of the three original
//! voters, while a Kelson member that has the fifth voter in its log wins with the two new voters.
//!
//! So while the log of a member contains an unapplied membership change from etcd, the member also
//! needs the majority that etcd would need, which is a majority of the former voters. It needs this
//! majority for its election, and for the first entry of its term, which commits the change. The
//! votes and acknowledgments are withheld from openraft until that majority is reached. The member
//! cannot simply leave the election to an etcd member, because its own log may be the longest.
//!
//! A voter that the change removes is also asked for its vote, as etcd would ask it. Changes in
//! Kelson's format need no such rule, because no etcd member receives them as entries. A leader
//! does not need the rule for its own change in etcd's format either; see `changes`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kelson_raft::hooks::{FormerVoters, QuorumRule};
use kelson_raft::internals::{Binaries, Peers, TypeConfig, Vote, codec, membership_entries};
use kelson_storage::log::Log;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tonic::Status;

use super::leaving::Leaving;
use crate::entry::original_in;

/// Pause between two counts of the voters that agree.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What a voter has agreed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Consent {
    PreVote,
    Vote,
    /// It has an entry of the leader's term.
    Entry,
}

/// The voters that have agreed, by term.
type Consents = BTreeMap<(u64, Consent), BTreeSet<u64>>;

/// Counts the former voters that agree with this member.
pub(crate) struct EtcdRule {
    own: u64,
    log: Log,
    peers: Peers,
    consents: Mutex<Consents>,
}

#[tonic::async_trait]
impl QuorumRule for EtcdRule {
    /// The voters before the last change in the log, if that has etcd's form, is not applied and is older
    /// than `term`. A change is proposed only when the one before it is committed.
    fn former_voters(&self, term: u64) -> Result<Option<FormerVoters>, Status> {
        let Binaries { reader, progress } = self.peers.binaries();
        if !progress.awaits_etcd_change() {
            return Ok(None);
        }
        let unread = |error: &dyn std::error::Error| Status::internal(error.to_string());
        let applied = reader.applied().index;
        // A member that has joined lately may restart without one.
        let known = reader.membership();
        let from = applied.max(known.as_ref().map_or(0, |(at, _)| at.index)) + 1;
        let mut changes = membership_entries(&self.log, from).map_err(|error| unread(&error))?;
        let last =
            changes.pop().filter(|(id, _, rows)| id.term < term && original_in(rows).is_some());
        let Some((_, next, _)) = last else { return Ok(None) };
        let former = match (changes.pop(), known) {
            (Some((_, membership, _)), _) => membership,
            (None, Some((_, known))) => {
                codec::decode_membership(known).map_err(|error| unread(&error))?
            }
            (None, None) => return Ok(None),
        };
        let ids: BTreeSet<u64> = former.voter_ids().collect();
        let leaving = ids.iter().find(|id| **id != self.own && next.get_node(id).is_none());
        let leaving = leaving.copied();
        Ok(Some(FormerVoters { ids, leaving }))
    }

    async fn wait_for_votes(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
        voter: u64,
        timeout: Duration,
    ) -> Result<(), Status> {
        let term = request.vote.leader_id.term;
        let Some(former) = self.former_voters(term)? else { return Ok(()) };
        let about = (term, if is_pre_vote { Consent::PreVote } else { Consent::Vote });
        self.note(about, voter);
        let leaving = self.leaving(&former);
        let asking = leaving.as_ref().map(|leaving| leaving.ask_vote(request, is_pre_vote));
        // This member's own vote is on disk before it asks for others.
        self.wait_for_majority(&former, about, 0, asking, timeout).await
    }

    async fn wait_for_entries(
        &self,
        former: &FormerVoters,
        vote: Vote,
        index: u64,
        voter: u64,
        timeout: Duration,
    ) -> Result<(), Status> {
        let about = (vote.leader_id.term, Consent::Entry);
        self.note(about, voter);
        let next = index.min(self.peers.binaries().progress.applied() + 1);
        let leaving = self.leaving(former);
        let asking = leaving.as_ref().map(|leaving| leaving.send_entries(vote, next, index));
        self.wait_for_majority(former, about, index, asking, timeout).await
    }
}

impl EtcdRule {
    pub(crate) fn shared(own: u64, log: Log, peers: Peers) -> Arc<dyn QuorumRule> {
        Arc::new(Self { own, log, peers, consents: Mutex::default() })
    }

    fn leaving(&self, former: &FormerVoters) -> Option<Leaving> {
        Some(Leaving { member: former.leaving?, peers: self.peers.clone(), log: self.log.clone() })
    }

    fn note(&self, (term, consent): (u64, Consent), voter: u64) {
        let mut consents = self.consents.lock();
        // A pre-vote is for the next term.
        consents.retain(|(other, _), _| other + 1 >= term);
        consents.entry((term, consent)).or_default().insert(voter);
    }

    /// This member counts once its log is durable up to `index`, and the leaving one if `asking` succeeds.
    async fn wait_for_majority(
        &self,
        former: &FormerVoters,
        about: (u64, Consent),
        index: u64,
        asking: Option<impl Future<Output = Result<(), Status>>>,
        timeout: Duration,
    ) -> Result<(), Status> {
        let has_majority = || {
            let mut agreed = self.consents.lock().get(&about).cloned().unwrap_or_default();
            agreed.extend((self.log.durable().index() >= index).then_some(self.own));
            2 * agreed.intersection(&former.ids).count() > former.ids.len()
        };
        let waiting = async {
            while !has_majority() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let asking = async {
            if let (Some(asking), Some(leaving)) = (asking, former.leaving)
                && asking.await.is_ok()
            {
                self.note(about, leaving);
            }
            tokio::time::sleep(timeout).await;
        };
        tokio::select! {
            biased;
            () = waiting => return Ok(()),
            () = tokio::time::sleep(timeout) => {}
            () = asking => {}
        }
        Err(Status::unavailable("too few voters from before the last change agree"))
    }
}
