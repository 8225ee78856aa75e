//! The rule that keeps a cluster of etcd and Kelson members from having two leaders.
//!
//! etcd counts a change of voters once it has applied the change, openraft once the change is in the log.
//! Mixed, the two can be two changes apart, and then their majorities need not overlap: an etcd that has
//! not learned that a fourth voter is committed wins with two of three, while a Kelson member that has
//! the fifth in its log wins with the two new ones.
//!
//! So while its log has a change of etcd's that it has not applied, a member also needs the majority that
//! an etcd would need, that of the former voters: for its election, and for the first entry of its term,
//! which commits the change. Until then, openraft does not see the votes and acknowledgments. The member
//! cannot simply leave the election to an etcd, because its log may be the longest.
//!
//! Kelson's own changes need no such rule, because no etcd gets them as entries: it acknowledges them only
//! within a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kelson_storage::Reader;
use kelson_storage::log::Log;
use parking_lot::Mutex;
use tonic::Status;

use crate::core::codec;
use crate::core::etcd_entry::original_in;
use crate::core::progress::Progress;
use crate::storage::log_store::membership_entries;

/// Pause between two counts of the voters that agree.
const LOOK: Duration = Duration::from_millis(2);

/// What a voter has agreed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Consent {
    PreVote,
    Vote,
    /// It has an entry of the leader's term.
    Entry,
}

/// The voters that have agreed, by term.
type Consents = BTreeMap<(u64, Consent), BTreeSet<u64>>;

/// Counts the former voters that agree with this member. Clones share the counts.
#[derive(Clone)]
pub(crate) struct EtcdRule {
    pub(crate) own: u64,
    pub(crate) log: Log,
    pub(crate) reader: Reader,
    pub(crate) progress: Arc<Progress>,
    pub(crate) consents: Arc<Mutex<Consents>>,
}

impl EtcdRule {
    /// The voters before the last change in the log, if that is etcd's and not applied. etcd proposes a
    /// change only when the one before it is committed.
    pub(crate) fn former_voters(&self) -> Result<Option<BTreeSet<u64>>, Status> {
        if !self.progress.awaits_etcd_change() {
            return Ok(None);
        }
        let unread = |error: &dyn std::error::Error| Status::internal(error.to_string());
        let applied = self.reader.applied().index;
        // A member that has joined lately may restart without one.
        let known = self.reader.membership();
        let from = applied.max(known.as_ref().map_or(0, |(at, _)| at.index)) + 1;
        let mut changes = membership_entries(&self.log, from).map_err(|error| unread(&error))?;
        if changes.pop().is_none_or(|(_, _, last)| original_in(&last).is_none()) {
            return Ok(None);
        }
        let former = match (changes.pop(), known) {
            (Some((_, membership, _)), _) => membership,
            (None, Some((_, known))) => {
                codec::decode_membership(known).map_err(|error| unread(&error))?
            }
            (None, None) => return Ok(None),
        };
        Ok(Some(former.voter_ids().collect()))
    }

    /// Records the consent of a voter, and waits until most of `former` have given theirs. This member
    /// counts once its log is durable up to `index`.
    pub(crate) async fn wait_for_majority(
        &self,
        former: &BTreeSet<u64>,
        (term, consent, voter): (u64, Consent, u64),
        index: u64,
        patience: Duration,
    ) -> Result<(), Status> {
        {
            let mut consents = self.consents.lock();
            // A pre-vote is for the next term.
            consents.retain(|(other, _), _| other + 1 >= term);
            consents.entry((term, consent)).or_default().insert(voter);
        }
        let has_majority = || {
            let mut agreed =
                self.consents.lock().get(&(term, consent)).cloned().unwrap_or_default();
            agreed.extend((self.log.durable().index() >= index).then_some(self.own));
            2 * agreed.intersection(former).count() > former.len()
        };
        let waiting = async {
            while !has_majority() {
                tokio::time::sleep(LOOK).await;
            }
        };
        let late = |_| Status::unavailable("too few voters from before the last change agree");
        tokio::time::timeout(patience, waiting).await.map_err(late)
    }
}
