//! Log positions, terms and voters of this member, stored so that every request can read them
//! cheaply. The log store, the state machine and the replication client update them. From these
//! values this module also decides whether a read needs a quorum, and which voters form one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kelson_storage::LogId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::core::disk::DiskBacklog;
use crate::core::epoch::epoch_of;
use crate::core::ids::{MemberId, Term};
use crate::core::ticker::Clock;
use crate::core::types::{Membership, Vote};

/// Indexes are those of storage: the first entry has index 1. The fields are grouped by who writes them.
#[derive(Debug)]
pub struct Progress {
    member_id: u64,
    started: Instant,
    /// The highest term and the end of the log at startup.
    at_start: LogId,
    /// Term of the last entry of the log at startup.
    last_term_at_start: u64,
    /// The log store, the state machine and replication each raise it when they learn of a commit.
    committed: AtomicU64,
    log: LogProgress,
    vote: VoteProgress,
    applied: ApplyProgress,
    contact: LeaderContact,
    /// The longest recent round trip of a heartbeat, and when it has ended.
    round_trip: Mutex<(Duration, Instant)>,
    /// When the thread of consensus has last looked at the status.
    pub(crate) looked: Mutex<Instant>,
    shown: ShownStatus,
    pub(crate) failures: LeaderFailures,
    pub(crate) disk: DiskBacklog,
    pub clock: Arc<Clock>,
    /// This and the next one are set through the node.
    pub(crate) avoids_leadership: AtomicBool,
    /// The others reach this member through a proxy.
    pub(crate) is_proxied: AtomicBool,
}

/// Written by the log store when entries change.
#[derive(Debug, Default)]
struct LogProgress {
    last_index: AtomicU64,
    /// The highest `last_index` since the start. The log is cut before a snapshot replaces it.
    highest_index: AtomicU64,
    /// The next start applies the log up to here at least.
    saved_commit: AtomicU64,
    /// After this index, the log has no change of members that an etcd has made.
    last_etcd_change: AtomicU64,
    /// The voters in the newest membership in the log, with the index of its entry. `None` if they
    /// must be learned from openraft.
    voters: Mutex<Option<(u64, Voters)>>,
    /// Whether this member is the only one of these voters.
    sole_voter: AtomicBool,
}

/// Written by the log store when it saves a vote.
#[derive(Debug, Default)]
struct VoteProgress {
    /// The highest term in which this member has voted or followed a leader.
    voted_term: AtomicU64,
    /// The term in which this member leads, as far as it knows; 0 = none.
    leading_term: AtomicU64,
    /// The term in which this member is a candidate; 0 = none.
    candidate_term: AtomicU64,
    /// The end of the log when this member was last elected.
    last_index_when_elected: AtomicU64,
    /// Time of the last vote for another member, in the form of [`LeaderContact::accepted_ms`].
    granted_ms: AtomicU64,
    is_saving: AtomicBool,
    /// The term and the id of the last leader that this member knows to be elected.
    elected: Mutex<Option<(u64, u64)>>,
}

/// Written by the state machine: the last applied entry.
#[derive(Debug, Default)]
struct ApplyProgress {
    index: AtomicU64,
    term: AtomicU64,
    new_term: Notify,
}

/// Written by the services that receive a leader's messages.
#[derive(Debug, Default)]
struct LeaderContact {
    /// Time of the last contact from a leader, in milliseconds since the start, plus one. It is 0
    /// if there was none.
    accepted_ms: AtomicU64,
    heard: Mutex<Option<Heard>>,
}

/// Written by the task that publishes the status: the two fields that each call needs. The lock of the
/// status would go from processor to processor.
#[derive(Debug, Default)]
struct ShownStatus {
    term: AtomicU64,
    is_learner: AtomicBool,
}

/// Written by the tasks that look for a crashed or vanished leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderFailures {
    /// The last term whose leader was found to have no process, and how often that has happened.
    pub(crate) crashed_term: AtomicU64,
    pub(crate) crashes: AtomicU64,
    /// The term of a leader whose host does not answer; 0 once it does.
    pub(crate) vanished_term: AtomicU64,
}

/// The arrival of the last message from a leader. Unlike a contact, it does not wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Heard {
    pub(crate) leader: u64,
    pub(crate) term: u64,
    pub(crate) at: Instant,
}

/// The voters. In a joint configuration there are two sets, and a majority of each must agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Voters(Arc<[BTreeSet<u64>]>);

impl Voters {
    #[cfg(test)]
    pub(crate) fn new<const N: usize>(sets: [&[u64]; N]) -> Self {
        Self(sets.map(|set| set.iter().copied().collect()).into())
    }

    /// Whether `agrees` is true for a majority of each set.
    pub(crate) fn have_quorum(&self, agrees: impl Fn(u64) -> bool) -> bool {
        let majority =
            |set: &BTreeSet<u64>| 2 * set.iter().filter(|id| agrees(**id)).count() > set.len();
        self.0.iter().all(majority)
    }

    /// The ids in all sets, without duplicates.
    pub(crate) fn ids(&self) -> BTreeSet<u64> {
        self.0.iter().flatten().copied().collect()
    }
}

/// What a leader notes before it asks a quorum whether it still leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// No entry above this index was acknowledged before this was noted, if the member still leads.
    pub(crate) committed: u64,
    pub(crate) voters: Voters,
}

impl Progress {
    /// `voted_term` is the term of the vote on disk.
    pub(crate) fn new(
        MemberId(member_id): MemberId,
        Term(voted_term): Term,
        applied: LogId,
        last: LogId,
    ) -> Progress {
        let last_index = last.index.max(applied.index);
        Progress {
            member_id,
            started: Instant::now(),
            at_start: LogId { term: voted_term, index: last.index },
            last_term_at_start: last.term,
            committed: AtomicU64::new(applied.index),
            log: LogProgress {
                last_index: AtomicU64::new(last_index),
                highest_index: AtomicU64::new(last_index),
                saved_commit: AtomicU64::new(applied.index),
                ..LogProgress::default()
            },
            vote: VoteProgress {
                voted_term: AtomicU64::new(voted_term),
                ..VoteProgress::default()
            },
            applied: ApplyProgress {
                index: AtomicU64::new(applied.index),
                term: AtomicU64::new(applied.term),
                new_term: Notify::new(),
            },
            contact: LeaderContact::default(),
            round_trip: Mutex::new((Duration::ZERO, Instant::now())),
            looked: Mutex::new(Instant::now()),
            shown: ShownStatus {
                term: AtomicU64::new(voted_term),
                is_learner: AtomicBool::new(false),
            },
            failures: LeaderFailures::default(),
            disk: DiskBacklog::default(),
            clock: Clock::new(),
            avoids_leadership: AtomicBool::new(false),
            is_proxied: AtomicBool::new(false),
        }
    }

    /// Call it before a status with these fields is published.
    pub(crate) fn show(&self, term: u64, is_learner: bool) {
        self.shown.term.store(term, Ordering::Release);
        self.shown.is_learner.store(is_learner, Ordering::Release);
    }

    pub(crate) fn shown_term(&self) -> u64 {
        self.shown.term.load(Ordering::Acquire)
    }

    pub(crate) fn is_shown_as_learner(&self) -> bool {
        self.shown.is_learner.load(Ordering::Acquire)
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.log.last_index.load(Ordering::Acquire)
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    pub fn applied(&self) -> u64 {
        self.applied.index.load(Ordering::Acquire)
    }

    /// Whether the log that this member found at startup may have committed entries not yet
    /// applied.
    pub(crate) fn is_behind(&self) -> bool {
        // An applied entry of a later term follows everything that was committed before startup.
        let has_later = self.applied.term.load(Ordering::Acquire) > self.at_start.term;
        self.applied() < self.at_start.index && !has_later
    }

    /// The epoch that this member's log belongs to.
    pub(crate) fn epoch(&self) -> u64 {
        epoch_of(self.applied.term.load(Ordering::Acquire).max(self.last_term_at_start))
    }

    pub(crate) fn set_last_index(&self, index: u64) {
        self.log.highest_index.fetch_max(index, Ordering::AcqRel);
        self.log.last_index.store(index, Ordering::Release);
        self.clock.note_change();
    }

    /// Whether this process has ever had the log up to this index.
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        index <= self.log.highest_index.load(Ordering::Acquire).max(self.applied())
    }

    pub(crate) fn note_elected(&self, vote: &Vote) {
        if vote.committed {
            *self.vote.elected.lock() = Some((vote.leader_id.term, vote.leader_id.voted_for));
        }
    }

    /// Whether this vote makes a second leader of one term. Some voter has then lost its vote.
    pub(crate) fn knows_other_leader(&self, vote: &Vote) -> bool {
        let is_other = |(term, id)| term == vote.leader_id.term && id != vote.leader_id.voted_for;
        vote.committed && self.vote.elected.lock().is_some_and(is_other)
    }

    pub(crate) fn set_committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::AcqRel);
    }

    pub(crate) fn saved_commit(&self) -> u64 {
        self.log.saved_commit.load(Ordering::Acquire)
    }

    pub(crate) fn set_saved_commit(&self, index: u64) {
        self.log.saved_commit.fetch_max(index, Ordering::AcqRel);
    }

    pub(crate) fn set_applied(&self, id: LogId) {
        debug_assert!(id.index >= self.applied(), "the applied index never falls");
        // After a restart an entry may be applied before openraft reports it as committed.
        self.set_committed(id.index);
        self.applied.index.store(id.index, Ordering::Release);
        let term_before = self.applied.term.swap(id.term, Ordering::SeqCst);
        debug_assert!(id.term >= term_before, "the terms of applied entries never fall");
        if term_before != id.term {
            self.applied.new_term.notify_waiters();
        }
        self.clock.note_change();
    }

    /// Waits until an entry of a later term is applied. Terms in a log never fall, so each entry of `term`
    /// is applied by then or is never committed.
    pub(crate) async fn until_applied_after(&self, Term(term): Term) {
        loop {
            let applied = self.applied.new_term.notified();
            if self.applied.term.load(Ordering::SeqCst) > term {
                return;
            }
            applied.await;
        }
    }

    /// The log store calls this with each vote before it saves the vote.
    pub(crate) fn set_vote(&self, vote: &Vote) {
        debug_assert!(vote.leader_id.term >= self.voted_term(), "no vote is in an earlier term");
        self.note_elected(vote);
        let leads = vote.committed && vote.leader_id.voted_for == self.member_id;
        let leading_term = if leads { vote.leader_id.term } else { 0 };
        // Update this before the vote can reach the candidate: the `Confirm` call reports it to the
        // old leader.
        self.vote.voted_term.fetch_max(vote.leader_id.term, Ordering::SeqCst);
        if leads {
            self.vote.last_index_when_elected.store(self.last_index(), Ordering::SeqCst);
        }
        self.vote.leading_term.store(leading_term, Ordering::SeqCst);
        let is_own = vote.leader_id.voted_for == self.member_id;
        let candidate_term = if is_own && !vote.committed { vote.leader_id.term } else { 0 };
        self.vote.candidate_term.store(candidate_term, Ordering::SeqCst);
        self.clock.note_change();
        if !is_own {
            self.vote.granted_ms.fetch_max(self.millis_since_start(), Ordering::AcqRel);
        }
    }

    /// The highest term in which this member has voted or followed a leader. It will not vote in a
    /// lower one.
    pub(crate) fn voted_term(&self) -> u64 {
        self.vote.voted_term.load(Ordering::SeqCst)
    }

    /// The term in which this member is a candidate; 0 = none. Set before its own vote is on disk.
    pub(crate) fn candidate_term(&self) -> u64 {
        self.vote.candidate_term.load(Ordering::SeqCst)
    }

    /// The term in which this member leads, as far as it knows; 0 = none.
    pub fn leading_term(&self) -> u64 {
        self.vote.leading_term.load(Ordering::SeqCst)
    }

    /// Records that the log has a change of members by an etcd at this index.
    pub(crate) fn note_etcd_change(&self, index: u64) {
        self.log.last_etcd_change.fetch_max(index, Ordering::AcqRel);
    }

    /// Whether the log may have a change of members by an etcd that is not applied.
    pub fn awaits_etcd_change(&self) -> bool {
        self.log.last_etcd_change.load(Ordering::Acquire) > self.applied()
    }

    /// Records a membership and the index of its entry (0 = none), before any other member can see
    /// the entry. A membership older than the known one is ignored.
    pub(crate) fn set_membership(&self, index: u64, membership: &Membership) {
        let mut voters = self.log.voters.lock();
        if voters.as_ref().is_some_and(|(known, _)| *known > index) {
            return;
        }
        let sets = membership.get_joint_config();
        *voters = (!sets.is_empty()).then(|| (index, Voters(sets.as_slice().into())));
        let is_sole = membership.voter_ids().eq([self.member_id]);
        self.log.sole_voter.store(is_sole, Ordering::Release);
    }

    /// Forgets the membership if its entry is after `index`, where the log was truncated. 0 = the
    /// log was replaced.
    pub(crate) fn forget_membership(&self, index: u64) {
        let mut voters = self.log.voters.lock();
        if index == 0 || voters.as_ref().is_some_and(|(known, _)| *known > index) {
            *voters = None;
            self.log.sole_voter.store(false, Ordering::Release);
        }
    }

    pub(crate) fn knows_voters(&self) -> bool {
        self.log.voters.lock().is_some()
    }

    /// Records that entries or a heartbeat from a leader were accepted.
    pub fn note_leader_contact(&self) {
        self.contact.accepted_ms.fetch_max(self.millis_since_start(), Ordering::AcqRel);
    }

    /// Records the arrival of a message from a leader, unless a later term is known.
    pub fn note_heard(&self, vote: &Vote) {
        let term = vote.leader_id.term;
        let mut heard = self.contact.heard.lock();
        if term >= self.voted_term() && heard.is_none_or(|heard| heard.term <= term) {
            *heard = Some(Heard { leader: vote.leader_id.voted_for, term, at: Instant::now() });
        }
    }

    /// The last message from a leader, if it has arrived within this time and its term is not over.
    pub(crate) fn heard_within(&self, time: Duration) -> Option<Heard> {
        let heard = *self.contact.heard.lock();
        heard.filter(|heard| heard.term >= self.voted_term() && heard.at.elapsed() < time)
    }

    fn millis_since_start(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
    }

    /// Time of the last contact from a leader or of the last vote for another member; at first, the
    /// start.
    pub(crate) fn last_contact(&self) -> Instant {
        let leader_contact = self.contact.accepted_ms.load(Ordering::Acquire);
        let contact = leader_contact.max(self.vote.granted_ms.load(Ordering::Acquire));
        self.started + Duration::from_millis(contact.saturating_sub(1))
    }

    /// Whether this member has voted for another one and not heard from a leader since.
    pub(crate) fn awaits_leader(&self) -> bool {
        self.vote.granted_ms.load(Ordering::Acquire)
            > self.contact.accepted_ms.load(Ordering::Acquire)
    }

    /// Call this before a vote is saved, and [`Progress::end_vote_save`] afterwards.
    pub(crate) fn begin_vote_save(&self) {
        self.vote.is_saving.store(true, Ordering::SeqCst);
    }

    pub(crate) fn end_vote_save(&self) {
        // The candidate gets this vote only now, so the wait for its victory begins now.
        if self.awaits_leader() && self.candidate_term() == 0 {
            self.vote.granted_ms.fetch_max(self.millis_since_start(), Ordering::AcqRel);
        }
        let was_saving = self.vote.is_saving.swap(false, Ordering::SeqCst);
        debug_assert!(was_saving, "the saving of a vote ends once");
    }

    pub(crate) fn is_saving_vote(&self) -> bool {
        self.vote.is_saving.load(Ordering::SeqCst)
    }

    /// How many terms have begun since the last one with a leader, or since the start.
    pub(crate) fn terms_without_leader(&self) -> u64 {
        let elected = self.vote.elected.lock().map_or(0, |(term, _)| term);
        self.voted_term().saturating_sub(elected.max(self.at_start.term))
    }

    /// Time since the last contact from a leader; `None` = never.
    pub(crate) fn since_leader_contact(&self) -> Option<Duration> {
        let contact = self.contact.accepted_ms.load(Ordering::Acquire).checked_sub(1)?;
        Some(self.started.elapsed().saturating_sub(Duration::from_millis(contact)))
    }

    /// Whether this member leads, or has heard from a leader within this time.
    pub(crate) fn has_leader_within(&self, time: Duration) -> bool {
        self.leading_term() != 0 || self.since_leader_contact().is_some_and(|since| since < time)
    }

    /// Records the round trip of a heartbeat.
    pub(crate) fn note_round_trip(&self, took: Duration) {
        let mut longest = self.round_trip.lock();
        let (known, at) = *longest;
        // A member that is still as far away has answered again by then.
        if took >= known || at.elapsed() > 2 * known {
            *longest = (took, Instant::now());
        }
    }

    /// The age of its last acknowledgment at which a leader has lost its quorum. The age counts from the
    /// sending, and the next heartbeat leaves after the answer, so a sound leader reaches two round trips.
    pub(crate) fn quorum_timeout(&self, election_timeout: Duration) -> Duration {
        let (round_trip, _) = *self.round_trip.lock();
        election_timeout + election_timeout.min(2 * round_trip)
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.log.sole_voter.load(Ordering::Acquire)
    }

    /// The term, read index and voters for a confirmation of leadership. `None` if this member does
    /// not lead.
    ///
    /// Once leadership is confirmed, `committed` covers every acknowledged write, because this
    /// member updates the commit index before it applies an entry or tells another member to apply
    /// one. At first, entries that earlier leaders acknowledged may be above the commit index known
    /// here, but the log had them when this member was elected.
    pub(crate) fn leadership(&self) -> Option<Leadership> {
        let term = self.leading_term();
        if term == 0 {
            return None;
        }
        let (_, voters) = self.log.voters.lock().clone()?;
        let committed =
            self.committed().max(self.vote.last_index_when_elected.load(Ordering::SeqCst));
        Some(Leadership { term, committed, voters })
    }

    /// The read index for a linearizable read, if this member knows it without asking others: it is
    /// the only voter, leads, and has applied an entry of its own term.
    ///
    /// This is the commit index, not the applied index. A member without a vote, which is joining
    /// or was just removed, may have applied and acknowledged more than this leader has applied,
    /// but never more than this leader has recorded as committed.
    pub(crate) fn sole_voter_read_index(&self) -> Option<u64> {
        let leading = self.leading_term();
        let is_alone = leading != 0
            && self.applied.term.load(Ordering::Acquire) == leading
            && self.log.sole_voter.load(Ordering::Acquire);
        // Read this last: while the conditions above held, no other member could commit anything.
        is_alone.then(|| self.committed())
    }
}

#[cfg(test)]
#[path = "progress_tests.rs"]
mod tests;
