//! Decides when this member starts an election. Followers campaign after one election timeout
//! without a leader, each in its own time slot, because two simultaneous candidates on a slow
//! network would both lose. On a network with a high latency the slots are still too close
//! together, so a voter also yields to a candidate with an earlier slot. A candidate that has lost
//! retries soon. A candidate that is waiting for a voter's disk does not retry: its vote request
//! stays open for the whole term, and no timeout here depends on this member's own disk.
//!
//! openraft's own timer uses one setting for both the pause between elections and the timeout of a
//! vote request. That is too long for nearby members, or too short for distant ones and slow disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::core::progress::{Heard, Progress};
use crate::peers::Peers;
use crate::storage::state_machine::Raft;

/// How many times per election timeout the state of a running election is checked.
const CHECKS_PER_ELECTION: u32 = 50;
/// The maximum number of times that the wait for slow voters doubles while consecutive terms end
/// without a leader.
const WAIT_DOUBLINGS: u64 = 3;

/// Tracks this member's outstanding vote requests, and the pre-votes that it has granted to other
/// candidates.
#[derive(Debug, Default)]
pub(crate) struct VoteRequests {
    under_way: AtomicUsize,
    /// The term of the last vote request that was not a pre-vote.
    term: AtomicU64,
    /// The term and the time of each unanswered request that is not a pre-vote, by voter.
    unanswered: Mutex<BTreeMap<u64, (u64, Instant)>>,
    /// Whether another member has refused this member's pre-vote in the current attempt.
    is_pre_vote_refused: AtomicBool,
    /// When this member last granted a pre-vote, for each candidate.
    granted: Mutex<BTreeMap<u64, Instant>>,
    predecessors: Mutex<Predecessors>,
}

/// The voters whose campaign slot (turn to start an election) precedes this member's. This member
/// yields to such a voter if it has granted that voter a pre-vote after `since`.
#[derive(Debug)]
struct Predecessors {
    since: Instant,
    voters: BTreeSet<u64>,
}

impl Default for Predecessors {
    fn default() -> Self {
        Self { since: Instant::now(), voters: BTreeSet::new() }
    }
}

/// Tracks one outstanding vote request. Drop the guard when the request has ended, whether it
/// succeeded or not.
pub(crate) struct VoteRequestGuard {
    requests: Arc<VoteRequests>,
    voter: u64,
    /// The term of the request; `None` for a pre-vote.
    term: Option<u64>,
}

impl VoteRequests {
    pub(crate) fn begin(
        self: &Arc<Self>,
        voter: u64,
        term: u64,
        is_pre_vote: bool,
    ) -> VoteRequestGuard {
        self.under_way.fetch_add(1, Ordering::AcqRel);
        if !is_pre_vote {
            self.term.fetch_max(term, Ordering::AcqRel);
            self.unanswered.lock().insert(voter, (term, Instant::now()));
        }
        VoteRequestGuard { requests: self.clone(), voter, term: (!is_pre_vote).then_some(term) }
    }

    /// Whether the vote request of `term` to `voter` is still unanswered.
    pub(crate) fn is_unanswered(&self, voter: u64, term: u64) -> bool {
        self.unanswered.lock().get(&voter).is_some_and(|(asked, _)| *asked == term)
    }

    /// Whether a vote request of `term` is unanswered and was sent less than `time` ago.
    fn is_awaited(&self, term: u64, time: Duration) -> bool {
        self.unanswered.lock().values().any(|(asked, at)| *asked == term && at.elapsed() < time)
    }

    /// Records that another member refused the pre-vote. That member may have heard from the lost
    /// leader slightly later than this member did.
    pub(crate) fn note_refused_pre_vote(&self) {
        self.is_pre_vote_refused.store(true, Ordering::Release);
    }

    /// Records that this member would vote for `candidate`.
    pub(crate) fn note_granted_pre_vote(&self, candidate: u64) {
        self.granted.lock().insert(candidate, Instant::now());
    }

    /// Whether a voter with an earlier campaign slot is campaigning in this election. If both
    /// candidates continued, each would vote for itself, and neither would win.
    pub(crate) fn is_superseded(&self) -> bool {
        let predecessors = self.predecessors.lock();
        let granted = self.granted.lock();
        granted.iter().any(|(id, at)| predecessors.voters.contains(id) && *at >= predecessors.since)
    }

    /// Whether the election is over for this member: no outstanding reply can still make it a
    /// candidate or, if `candidate_term` is not 0, the leader of that term.
    fn is_decided(&self, candidate_term: u64) -> bool {
        let is_asked = self.term.load(Ordering::Acquire) >= candidate_term;
        is_asked && self.under_way.load(Ordering::Acquire) == 0
    }
}

impl Drop for VoteRequestGuard {
    fn drop(&mut self) {
        let mut unanswered = self.requests.unanswered.lock();
        if unanswered.get(&self.voter).map(|(term, _)| *term) == self.term {
            unanswered.remove(&self.voter);
        }
        self.requests.under_way.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Returns a random duration between zero and `time`.
fn random_part_of(time: Duration) -> Duration {
    // Without a random number, use the process id, so that candidates still differ.
    let random = getrandom::u32().unwrap_or(std::process::id());
    time.mul_f64(f64::from(random) / f64::from(u32::MAX))
}

/// This member's position in the order in which the voters campaign after the loss of a leader.
#[derive(Debug)]
pub(super) struct CampaignSlot {
    /// How long this member waits after the election timeout before it campaigns.
    pub(super) delay: Duration,
    /// The voters that campaign earlier.
    pub(super) earlier: BTreeSet<u64>,
}

impl CampaignSlot {
    /// Computes the slot of the voter `own`. The voter whose id follows the id of the lost leader
    /// campaigns first, and the others follow within two fifths of the election timeout.
    fn new(
        election_timeout: Duration,
        leader: u64,
        own: u64,
        voters: impl Iterator<Item = u64>,
    ) -> CampaignSlot {
        let distance = |id: u64| id.wrapping_sub(leader);
        let candidates: Vec<u64> = voters.filter(|id| *id != leader).collect();
        let is_earlier = |id: &u64| distance(*id) < distance(own);
        let earlier: BTreeSet<u64> = candidates.iter().copied().filter(is_earlier).collect();
        let candidates = candidates.len().max(1) as u32;
        CampaignSlot {
            delay: election_timeout * 2 / 5 * earlier.len() as u32 / candidates,
            earlier,
        }
    }
}

/// The events and observations that can start a campaign before the election timeout.
#[derive(Default)]
pub(crate) struct Signals {
    /// The incoming replication streams, by the id of their sender.
    pub(super) streams: Mutex<BTreeMap<u64, Streams>>,
    /// Notified when a replication stream has ended, or the leader's host does not respond.
    pub(super) leader_suspected: Notify,
    /// The term of the leader that is being monitored. Its host is probed whenever its heartbeats
    /// stop.
    pub(super) probed_term: AtomicU64,
    /// The last message from the leader before its host stopped responding.
    pub(super) vanished_after: Mutex<Option<Heard>>,
    /// The last term in which this member ended the leader lease early. During that lease, a
    /// follower votes for no other candidate.
    pub(super) lease_ended_term: AtomicU64,
    pub(crate) refused_candidate: Notify,
    /// Notified when a heartbeat arrives.
    pub(crate) heartbeat: Notify,
}

/// The incoming replication streams from one member.
#[derive(Clone, Copy, Default)]
pub(super) struct Streams {
    pub(super) open: usize,
    /// Whether the member is behind a proxy. A proxy refuses connections while it restarts, so a
    /// refused connection does not prove that the member has crashed.
    pub(super) is_proxied: bool,
}

/// Starts the elections of this member.
#[derive(Clone)]
pub(crate) struct Campaign {
    pub(crate) raft: Raft,
    pub(crate) progress: Arc<Progress>,
    pub(crate) vote_requests: Arc<VoteRequests>,
    pub(crate) election_timeout: Duration,
    pub(crate) peers: Peers,
    pub(crate) signals: Arc<Signals>,
}

impl Campaign {
    /// Allows this member to campaign from now on.
    pub(crate) fn start(&self) {
        tokio::spawn(self.clone().run().boxed());
    }

    /// Returns the time of the next attempt. The time is randomized, so that another member is
    /// unlikely to choose the same one.
    fn next_attempt(&self) -> Instant {
        Instant::now() + self.election_timeout / 20 + random_part_of(self.election_timeout / 5)
    }

    pub(super) fn slot(&self) -> CampaignSlot {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.vote.leader_id.voted_for;
        let mut slot = CampaignSlot::new(
            self.election_timeout,
            leader,
            metrics.id,
            metrics.membership_config.voter_ids(),
        );
        if self.progress.avoids_leadership.load(Ordering::Relaxed) {
            slot.delay += self.election_timeout / 2;
        }
        slot
    }

    /// Campaigns whenever there is no leader, until consensus stops.
    async fn run(self) {
        let mut last_contact = self.progress.last_contact();
        let mut slot = self.slot();
        // On every second attempt this member does not yield, because the voters with earlier slots
        // may be unable to win.
        let mut gives_way = true;
        let mut may_go_next = false;
        // If there is a leader, the other members refuse the pre-vote.
        let mut due = self.next_attempt();
        loop {
            let has_refused = tokio::select! {
                biased;
                () = self.signals.leader_suspected.notified() => {
                    self.replace_crashed_leader().await;
                    continue;
                }
                () = tokio::time::sleep(due.saturating_duration_since(Instant::now())) => false,
                () = self.signals.refused_candidate.notified() => true,
            };
            let new_contact = self.progress.last_contact();
            if new_contact != last_contact {
                last_contact = new_contact;
                slot = self.slot();
                gives_way = true;
                due = last_contact
                    + self.election_timeout
                    + slot.delay
                    + random_part_of(self.election_timeout / 20);
                may_go_next = !self.progress.awaits_leader();
            }
            // Campaign earlier after refusing a pre-vote: the refused candidate has had its turn to
            // campaign, and may lack entries that this member has.
            if has_refused && may_go_next {
                due = due.min(last_contact + self.election_timeout + slot.delay / 20);
            }
            if Instant::now() < due {
                continue;
            }
            may_go_next = false;
            // Do not campaign while a vote is being saved. The pre-vote would wait for the save,
            // and then depose the candidate that receives the saved vote.
            if self.progress.is_saving_vote() {
                due = self.next_attempt();
                continue;
            }
            let state = self.raft.server_metrics().borrow_watched().state;
            if state == ServerState::Shutdown {
                return;
            }
            if state == ServerState::Leader {
                let tick = self.progress.clock.next(self.election_timeout / 5);
                due = Instant::now() + (tick - tokio::time::Instant::now());
                continue;
            }
            let voters = if gives_way { slot.earlier.clone() } else { BTreeSet::new() };
            gives_way = !gives_way;
            if !self.attempt(last_contact, voters).await {
                return;
            }
            due = self.next_attempt();
        }
    }

    /// Campaigns once, but yields to any of `voters` that has requested a pre-vote after `since`.
    /// Returns false if consensus has stopped.
    pub(super) async fn attempt(&self, since: Instant, voters: BTreeSet<u64>) -> bool {
        // A member whose disk lags would win the pre-vote and then delay the whole election, so it
        // lets the other voters campaign first.
        let last_slot = Instant::now() + self.election_timeout / 2;
        while self.progress.disk.unsynced_bytes.load(Ordering::Relaxed) > 0
            && Instant::now() < last_slot
        {
            tokio::time::sleep(self.election_timeout / 500).await;
            if self.progress.awaits_leader() && self.progress.last_contact() > since {
                return true;
            }
        }
        self.vote_requests.is_pre_vote_refused.store(false, Ordering::Release);
        *self.vote_requests.predecessors.lock() = Predecessors { since, voters };
        // openraft ignores the election trigger on a member that is not a voter. But a member must
        // still campaign while the entry that removes it from the voters is uncommitted: the other
        // members may need its vote, and their logs may be shorter.
        //
        // After a lost election, `candidate_term` keeps the term of that election until the
        // next one.
        let former_term = self.progress.candidate_term();
        if self.raft.trigger().elect(true).await.is_err() {
            return false;
        }
        self.wait_for_outcome(former_term).await;
        true
    }

    /// Whether an election is in progress that may still be won, in which case `rival` must not
    /// start another. The candidate that this member has voted for does not count as a rival.
    pub(crate) fn awaits_election(&self, rival: u64) -> bool {
        let chosen = self.raft.server_metrics().borrow_watched().vote.leader_id.voted_for;
        let has_just_voted = self.progress.awaits_leader()
            && self.progress.last_contact().elapsed() < self.election_timeout / 2;
        has_just_voted && rival != chosen || self.awaits_votes()
    }

    /// Whether this member is a candidate that is still waiting for slow voters. The wait is
    /// bounded, because a hung disk must not prevent the other members from electing a leader. The
    /// bound doubles with each failed term, because all voters may be slow.
    fn awaits_votes(&self) -> bool {
        let doublings = self.progress.terms_without_leader().saturating_sub(1).min(WAIT_DOUBLINGS);
        let wait = self.election_timeout * (1 << doublings);
        self.vote_requests.is_awaited(self.progress.candidate_term(), wait)
    }

    /// Waits until the election is won or lost, or the wait for the voters has timed out. If a
    /// member refused the pre-vote, this waits only a quarter of an election timeout, so that
    /// unresponsive members cannot delay the next attempt. Votes that arrive later still count.
    async fn wait_for_outcome(&self, former_term: u64) {
        let begun = Instant::now();
        let mut was_decided = false;
        while self.progress.leading_term() == 0 {
            tokio::time::sleep(self.election_timeout / CHECKS_PER_ELECTION).await;
            // No request is outstanding between the last pre-vote and the first vote, so the
            // election counts as decided only after two consecutive checks.
            let candidate_term = self.progress.candidate_term();
            let is_asked = candidate_term != former_term;
            let may_win = is_asked && self.progress.is_saving_vote() || self.awaits_votes();
            if begun.elapsed() >= self.election_timeout && !may_win {
                return;
            }
            let is_decided = self.vote_requests.is_decided(candidate_term);
            let is_refused =
                !is_asked && self.vote_requests.is_pre_vote_refused.load(Ordering::Acquire);
            if was_decided && is_decided
                || is_refused && begun.elapsed() > self.election_timeout / 4
            {
                return;
            }
            was_decided = is_decided;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_is_decided_when_all_have_answered() {
        let requests = Arc::new(VoteRequests::default());
        let first = requests.begin(2, 5, true);
        assert!(!requests.is_decided(0));
        drop(first);
        assert!(requests.is_decided(0), "nobody would vote for it");
        assert!(!requests.is_decided(5), "its own vote is on the way to the disk");
        let first = requests.begin(2, 5, false);
        let second = requests.begin(3, 5, false);
        drop(first);
        assert!(!requests.is_decided(5));
        drop(second);
        assert!(requests.is_decided(5));
    }

    #[test]
    fn the_end_of_an_earlier_request_leaves_a_later_one_unanswered() {
        let requests = Arc::new(VoteRequests::default());
        let earlier = requests.begin(2, 5, false);
        let later = requests.begin(2, 6, false);
        drop(earlier);
        drop(requests.begin(2, 7, true));
        assert!(requests.is_unanswered(2, 6) && requests.is_awaited(6, Duration::MAX));
        assert!(!requests.is_unanswered(2, 5) && !requests.is_awaited(6, Duration::ZERO));
        drop(later);
        assert!(!requests.is_unanswered(2, 6));
    }

    #[test]
    fn voters_take_turns_behind_the_lost_leader() {
        let election = Duration::from_secs(1);
        let slots = |leader: u64, voters: &[u64]| -> Vec<u128> {
            let slot =
                |own: &u64| CampaignSlot::new(election, leader, *own, voters.iter().copied());
            let others = voters.iter().filter(|id| **id != leader);
            others.map(|own| slot(own).delay.as_millis()).collect()
        };
        assert_eq!(slots(5, &[5, 9, 2]), [0, 200]);
        assert_eq!(slots(9, &[5, 9, 2]), [200, 0]);
        assert_eq!(slots(u64::MAX, &[1, 2, 3, 4, u64::MAX]), [0, 100, 200, 300]);
        assert_eq!(slots(7, &[5, 9]), [200, 0], "a leader that is no voter any more");
        assert_eq!(slots(7, &[7]), []);
    }

    #[test]
    fn a_voter_gives_way_to_an_earlier_one_that_asks_in_time() {
        let requests = VoteRequests::default();
        requests.note_granted_pre_vote(2);
        let give_way = |since, voters| {
            *requests.predecessors.lock() = Predecessors { since, voters };
            requests.is_superseded()
        };
        let long_ago = Instant::now() - Duration::from_secs(1);
        assert!(give_way(long_ago, [1, 2].into()));
        assert!(!give_way(long_ago, [1].into()), "its turn comes later");
        let later = Instant::now() + Duration::from_secs(1);
        assert!(!give_way(later, [1, 2].into()), "this was the election before");
    }

    #[test]
    fn a_part_is_no_more_than_the_whole() {
        let whole = Duration::from_millis(500);
        let parts: Vec<Duration> = (0..100).map(|_| random_part_of(whole)).collect();
        assert!(parts.iter().all(|part| *part <= whole));
        assert!(
            parts.iter().any(|part| *part > whole / 4) && parts.iter().any(|part| *part < whole)
        );
    }
}
