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

/// The log positions, vote and leader contact of this member. Indexes follow the storage crate: the
/// first entry has index 1. The fields are grouped by the component that writes them.
#[derive(Debug)]
pub struct Progress {
    member_id: u64,
    started: Instant,
    /// The highest term and the last log index at startup.
    at_start: LogId,
    /// Term of the last entry of the log at startup.
    last_term_at_start: u64,
    /// The commit index. The log store, the state machine and replication each raise it when they
    /// observe a commit.
    committed: AtomicU64,
    log: LogProgress,
    vote: VoteProgress,
    applied: ApplyProgress,
    contact: LeaderContact,
    /// The longest recent round-trip time of a heartbeat, and the time at which it was measured.
    round_trip: Mutex<(Duration, Instant)>,
    /// When the status task last ran. It runs on the consensus thread, so an old value shows that
    /// the thread is stalled.
    pub(crate) status_checked: Mutex<Instant>,
    shown: ShownStatus,
    pub(crate) failures: LeaderFailures,
    pub(crate) disk: DiskBacklog,
    pub clock: Arc<Clock>,
    /// Whether this member should lead only if no other can. Set by `Node::avoid_leadership`.
    pub(crate) avoids_leadership: AtomicBool,
    /// Whether other members reach this member through a proxy. Set by `Node::announce_proxy`.
    pub(crate) is_proxied: AtomicBool,
}

/// The log positions and voters, which the log store updates when entries change.
#[derive(Debug, Default)]
struct LogProgress {
    last_index: AtomicU64,
    /// The highest value that `last_index` has had since startup. `last_index` can decrease,
    /// because the log is truncated before a snapshot replaces it.
    highest_index: AtomicU64,
    /// The commit index that is saved on disk. The next startup applies the log at least up to this
    /// index.
    saved_commit: AtomicU64,
    /// The log contains no membership change by an etcd after this index.
    last_etcd_change: AtomicU64,
    /// The voters of the newest membership in the log, with the index of its entry. `None` if the
    /// voters must first be read from openraft.
    voters: Mutex<Option<(u64, Voters)>>,
    /// Whether this member is the only voter in `voters`.
    sole_voter: AtomicBool,
}

/// The state of this member's vote, which the log store updates when it saves a vote.
#[derive(Debug, Default)]
struct VoteProgress {
    /// The highest term in which this member has voted or followed a leader.
    voted_term: AtomicU64,
    /// The term in which this member is leader according to its own vote; 0 if it is not leader.
    leading_term: AtomicU64,
    /// The term in which this member is a candidate; 0 if it is not a candidate.
    candidate_term: AtomicU64,
    /// The last log index at the time when this member was last elected.
    last_index_when_elected: AtomicU64,
    /// Time of the last vote for another member, in the form of [`LeaderContact::accepted_ms`].
    granted_ms: AtomicU64,
    is_saving: AtomicBool,
    /// The term and the id of the last leader whose election this member has observed.
    elected: Mutex<Option<(u64, u64)>>,
}

/// The last applied entry, which the state machine updates.
#[derive(Debug, Default)]
struct ApplyProgress {
    index: AtomicU64,
    term: AtomicU64,
    new_term: Notify,
}

/// The last contact from a leader, which the services that receive a leader's messages update.
#[derive(Debug, Default)]
struct LeaderContact {
    /// Time of the last contact from a leader, in milliseconds since startup, plus one. It is 0 if
    /// there was none.
    accepted_ms: AtomicU64,
    heard: Mutex<Option<Heard>>,
}

/// Copies of the two status fields that every client request needs, written by the task that
/// publishes the status. Taking the lock of the status for each request would cause cache-line
/// contention between CPUs.
#[derive(Debug, Default)]
struct ShownStatus {
    term: AtomicU64,
    is_learner: AtomicBool,
}

/// The detected leader failures, written by the tasks that check for a crashed leader process or an
/// unreachable leader host.
#[derive(Debug, Default)]
pub(crate) struct LeaderFailures {
    /// The last term whose leader was detected as crashed. `crashes` counts these detections.
    pub(crate) crashed_term: AtomicU64,
    pub(crate) crashes: AtomicU64,
    /// The term of a leader whose host does not respond; reset to 0 once the host responds.
    pub(crate) vanished_term: AtomicU64,
}

/// The arrival of the last message from a leader. It is recorded immediately, whereas a leader
/// contact is recorded only once the message is accepted, which may wait for the disk.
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

/// The state that a leader records before it asks a quorum to confirm its leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// The read index. If the member is still leader, no entry above this index had been
    /// acknowledged to a client when the value was recorded.
    pub(crate) committed: u64,
    pub(crate) voters: Voters,
}

impl Progress {
    /// Creates the progress of a starting member. `voted_term` is the term of the vote on disk.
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
            status_checked: Mutex::new(Instant::now()),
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

    /// Updates the lock-free copies of the term and the learner flag. Call this before publishing a
    /// status with these values.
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

    /// Whether the log, as it was at startup, may contain committed entries that are not applied
    /// yet.
    pub(crate) fn is_behind(&self) -> bool {
        // An applied entry of a later term follows everything that was committed before startup.
        let has_later = self.applied.term.load(Ordering::Acquire) > self.at_start.term;
        self.applied() < self.at_start.index && !has_later
    }

    /// The epoch of this member's log. An epoch is a range of terms, and each restore or recovery
    /// begins a new one.
    pub(crate) fn epoch(&self) -> u64 {
        epoch_of(self.applied.term.load(Ordering::Acquire).max(self.last_term_at_start))
    }

    pub(crate) fn set_last_index(&self, index: u64) {
        self.log.highest_index.fetch_max(index, Ordering::AcqRel);
        self.log.last_index.store(index, Ordering::Release);
        self.clock.note_change();
    }

    /// Whether the log or the state has reached `index` at any time since this process started.
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        index <= self.log.highest_index.load(Ordering::Acquire).max(self.applied())
    }

    pub(crate) fn note_elected(&self, vote: &Vote) {
        if vote.committed {
            *self.vote.elected.lock() = Some((vote.leader_id.term, vote.leader_id.voted_for));
        }
    }

    /// Whether `vote` names a different leader for a term whose leader is already known. Two
    /// leaders in one term prove that some voter has lost its saved vote.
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

    /// Waits until an entry of a term after `term` is applied. Terms in a log never decrease, so by
    /// then each entry of `term` is either applied or will never be committed.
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
        // Update `voted_term` before the vote can reach the candidate, because the `Confirm` RPC
        // reports this term to the old leader.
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

    /// The highest term in which this member has voted or followed a leader. The member will not
    /// vote in a lower term.
    pub(crate) fn voted_term(&self) -> u64 {
        self.vote.voted_term.load(Ordering::SeqCst)
    }

    /// The term in which this member is a candidate; 0 = none. Set before its own vote is on disk.
    pub(crate) fn candidate_term(&self) -> u64 {
        self.vote.candidate_term.load(Ordering::SeqCst)
    }

    /// The term in which this member is leader according to its own vote; 0 if it is not leader.
    pub fn leading_term(&self) -> u64 {
        self.vote.leading_term.load(Ordering::SeqCst)
    }

    /// Records that the log contains a membership change by an etcd at `index`.
    pub(crate) fn note_etcd_change(&self, index: u64) {
        self.log.last_etcd_change.fetch_max(index, Ordering::AcqRel);
    }

    /// Whether the log may contain a membership change by an etcd that is not applied yet.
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

    /// Forgets the membership if its entry is after `index`, the point at which the log was
    /// truncated. An `index` of 0 means that the whole log was replaced.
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

    /// Returns the last message from a leader, if it arrived within `time` and this member has not
    /// moved to a later term since.
    pub(crate) fn heard_within(&self, time: Duration) -> Option<Heard> {
        let heard = *self.contact.heard.lock();
        heard.filter(|heard| heard.term >= self.voted_term() && heard.at.elapsed() < time)
    }

    fn millis_since_start(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX - 1) + 1
    }

    /// The time of the last contact from a leader or of the last vote for another member, whichever
    /// is later. Returns the startup time if there was neither.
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
        // The candidate receives this vote only after the save, so the wait for the result of its
        // election starts now.
        if self.awaits_leader() && self.candidate_term() == 0 {
            self.vote.granted_ms.fetch_max(self.millis_since_start(), Ordering::AcqRel);
        }
        let was_saving = self.vote.is_saving.swap(false, Ordering::SeqCst);
        debug_assert!(was_saving, "the saving of a vote ends once");
    }

    pub(crate) fn is_saving_vote(&self) -> bool {
        self.vote.is_saving.load(Ordering::SeqCst)
    }

    /// The number of terms that have begun since the last term with a leader, or since startup.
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
        // Replace the maximum once it is older than twice its own length. A member that still had
        // that latency would have responded again by then.
        if took >= known || at.elapsed() > 2 * known {
            *longest = (took, Instant::now());
        }
    }

    /// How old a leader's last quorum acknowledgment may be before the quorum counts as lost. The
    /// age is measured from when the heartbeat was sent, and the next heartbeat is sent only after
    /// the reply, so even for a healthy leader the age reaches two round trips.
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
    /// member updates the commit index before it applies an entry or sends that index to another
    /// member. Right after an election, the local commit index may not cover all entries
    /// acknowledged by earlier leaders, but those entries were in the log when this member was
    /// elected.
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

    /// The read index for a linearizable read, if no other member has to be asked for it: this
    /// member is the sole voter, is leader, and has applied an entry of its own term.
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
