//! A member's view of its cluster: leader, term and log positions. One task follows openraft's
//! metrics and publishes changes of leadership; positions are read on demand, so that a write wakes
//! no task here. A leader is shown only if, within the election timeout, a quorum has acknowledged
//! it or this member has heard from it. This check is needed because an openraft leader keeps its
//! role without a quorum.

use std::sync::Arc;
use std::time::Duration;

use kelson_storage::{Identity, Reader};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use super::leaders::{Leaders, ObservedLeader};
use crate::core::names::member_name;
use crate::core::progress::Progress;
use crate::core::types::TypeConfig;
use crate::storage::state_machine::Raft;

/// A member's view of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Id of this member.
    pub member_id: u64,
    /// The leader, if there is one that a quorum follows.
    pub leader: Option<u64>,
    /// Whether this member is the leader.
    pub is_leader: bool,
    /// Whether this member is a learner, without a vote until it is promoted.
    pub is_learner: bool,
    /// Whether this member was added as a voter but is still catching up, so that it does not vote
    /// yet. The other members may or may not form a quorum without it.
    pub awaits_vote: bool,
    /// The current term.
    pub term: u64,
    /// Index of the last entry in the log, from 1.
    pub last_index: u64,
    /// Index up to which entries are known to be committed.
    pub committed_index: u64,
    /// Index up to which entries are applied here.
    pub applied_index: u64,
    /// How many times this process has seen a new leader.
    pub leader_changes: u64,
}

/// Counters of a member since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeCounters {
    /// Proposals whose callers are waiting now.
    pub proposals_pending: u64,
    /// Proposals that failed: refused, timed out or stopped.
    pub proposals_failed: u64,
    /// Read barriers that failed.
    pub reads_failed: u64,
    /// Read barriers that took more than half the request timeout.
    pub reads_slow: u64,
}

impl Status {
    pub(crate) fn initial(identity: Identity, term: u64) -> Status {
        let Identity { cluster_id, member_id } = identity;
        Status {
            cluster_id,
            member_id,
            leader: None,
            is_leader: false,
            is_learner: false,
            awaits_vote: false,
            term,
            last_index: 0,
            committed_index: 0,
            applied_index: 0,
            leader_changes: 0,
        }
    }

    /// Updates the log positions.
    pub(crate) fn with_positions(mut self, progress: &Progress) -> Status {
        self.applied_index = progress.applied();
        self.committed_index = progress.committed().max(self.applied_index);
        self.last_index = progress.last_index().max(self.committed_index);
        self
    }

    /// Clears the leader if the last contact with it has become too old since this status was
    /// published.
    pub(crate) fn drop_silent_leader(&mut self, liveness: LeaderLiveness) {
        let is_alive =
            if self.is_leader { liveness.has_quorum } else { liveness.has_leader_contact };
        self.leader = self.leader.filter(|_| is_alive);
        self.is_leader &= is_alive;
    }

    fn update(
        &mut self,
        metrics: &RaftServerMetrics<TypeConfig>,
        liveness: LeaderLiveness,
        last_leader: &mut Option<u64>,
    ) {
        let membership = metrics.membership_config.membership();
        let leader = match metrics.state {
            ServerState::Leader => liveness.has_quorum.then_some(self.member_id),
            ServerState::Learner | ServerState::Follower => {
                let other = metrics.current_leader.filter(|leader| *leader != self.member_id);
                other.filter(|_| liveness.has_leader_contact)
            }
            ServerState::Candidate | ServerState::Shutdown => None,
        };
        if leader.is_some() && leader != *last_leader {
            self.leader_changes += 1;
            *last_leader = leader;
        }
        self.leader = leader;
        self.is_leader = leader == Some(self.member_id);
        self.is_learner = membership.get_node(&self.member_id).is_some()
            && !membership.voter_ids().any(|id| id == self.member_id);
        // In a joint configuration, a member must be in both sets of voters. A member that has just
        // joined has no voters in its membership at all.
        let configs = membership.get_joint_config();
        self.awaits_vote =
            configs.is_empty() || configs.iter().any(|voters| !voters.contains(&self.member_id));
        // Never lower the term, because openraft reports term 0 until its main loop has run once.
        self.term = self.term.max(metrics.vote.leader_id.term);
    }
}

/// The send time of the newest message from this leader that a quorum has acknowledged.
pub(crate) fn quorum_acknowledged(raft: &Raft, progress: &Progress) -> Option<Instant> {
    let now = Instant::now();
    // The only voter is a quorum by itself.
    if progress.is_sole_voter() {
        return Some(now);
    }
    let acknowledged = raft.data_metrics().borrow_watched().last_quorum_acked?;
    // Convert from openraft's own `Instant` type. A pause between the two clock readings can only
    // make the result earlier.
    now.checked_sub(acknowledged.elapsed())
}

/// A sole voter needs no acknowledgments. It counts as leader until its consensus thread has been
/// stalled for this long, or for an election timeout if that is longer.
const STANDSTILL: Duration = Duration::from_secs(5);

/// The evidence that a leader is alive, and how recent that evidence is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderLiveness {
    /// Whether a quorum has recently acknowledged this member as leader; see
    /// [`Progress::quorum_timeout`].
    has_quorum: bool,
    /// Whether this member has heard from a leader within the election timeout.
    has_leader_contact: bool,
    /// The time since the last quorum acknowledgment or leader contact, whichever is more recent.
    silence: Duration,
}

impl LeaderLiveness {
    pub(crate) fn now(
        raft: &Raft,
        progress: &Progress,
        election_timeout: Duration,
    ) -> LeaderLiveness {
        let since_quorum_acked = quorum_acknowledged(raft, progress).map(|time| time.elapsed());
        let quorum_timeout = progress.quorum_timeout(election_timeout);
        let is_recent = |since: Duration| since < election_timeout;
        let since_contact = progress.since_leader_contact();
        let silence = since_quorum_acked.into_iter().chain(since_contact).min();
        LeaderLiveness {
            silence: silence.unwrap_or_default(),
            has_quorum: since_quorum_acked.is_some_and(|since| since < quorum_timeout)
                && progress.status_checked.lock().elapsed() < STANDSTILL.max(election_timeout),
            // A member reports no leader once its disk has stalled for so long that it refuses
            // requests. Watches that require a leader then end, and their clients switch to another
            // member.
            has_leader_contact: since_contact.is_some_and(is_recent)
                && !progress.disk.is_exhausted(),
        }
    }
}

/// The timing settings that determine how often the leader's liveness is checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatusTiming {
    pub(crate) heartbeat_interval: Duration,
    pub(crate) election_timeout: Duration,
}

/// Publishes changes of leadership, term and role until openraft stops.
pub(crate) async fn publish_changes(
    raft: Raft,
    progress: Arc<Progress>,
    status: watch::Sender<Status>,
    timing: StatusTiming,
    reader: Reader,
) {
    let mut metrics = raft.server_metrics();
    let mut last_leader = None;
    let Status { member_id, term, .. } = *status.borrow();
    let mut leaders = Leaders::new(member_id, term, timing.election_timeout);
    loop {
        let server_metrics = metrics.borrow_watched().clone();
        *progress.status_checked.lock() = std::time::Instant::now();
        let liveness = LeaderLiveness::now(&raft, &progress, timing.election_timeout);
        let mut seen = None;
        status.send_if_modified(|status| {
            let before = status.clone();
            status.update(&server_metrics, liveness, &mut last_leader);
            progress.show(status.term, status.is_learner);
            let now = std::time::Instant::now();
            let contact = now.checked_sub(liveness.silence).unwrap_or(now);
            seen = status.leader.map(|id| ObservedLeader { id, term: status.term, contact });
            let is_changed = *status != before;
            *status = status.clone().with_positions(&progress);
            is_changed
        });
        let has_leader = seen.is_some();
        let membership = server_metrics.membership_config.membership();
        let name_of = |id| {
            // Fall back to the name in the Raft membership, because a new cluster elects its first
            // leader before the names are applied.
            let founder = membership
                .get_node(&id)
                .filter(|peer| reader.members().is_empty() && !peer.name.is_empty());
            founder.map_or_else(|| member_name(&reader, id), |peer| peer.name.clone())
        };
        leaders.crashed_term =
            progress.failures.crashed_term.load(std::sync::atomic::Ordering::SeqCst);
        leaders.vanished_term =
            progress.failures.vanished_term.load(std::sync::atomic::Ordering::SeqCst);
        leaders.note(seen, name_of, |id| membership.get_node(&id).is_some());
        // A timer is needed in addition to openraft's server metrics. The metrics change with each
        // message from a leader, but they do not report the first quorum acknowledgment of a new
        // leader, or an old leader that falls silent.
        let due = if !has_leader {
            progress.clock.next(timing.heartbeat_interval / 10)
        } else if server_metrics.state == ServerState::Leader || !progress.disk.stall().is_zero() {
            progress.clock.next(timing.heartbeat_interval)
        } else {
            Instant::now() + timing.election_timeout.saturating_sub(liveness.silence)
        };
        let seen_until = std::time::Instant::now() + timing.heartbeat_interval / 10;
        let is_relevant = |new: &RaftServerMetrics<TypeConfig>| {
            let old = &server_metrics;
            !has_leader
                || (new.vote, new.state, new.current_leader)
                    != (old.vote, old.state, old.current_leader)
                || !Arc::ptr_eq(&new.membership_config, &old.membership_config)
                || std::time::Instant::now() >= seen_until
        };
        let changed = async {
            while metrics.changed().await.is_ok() {
                if is_relevant(&metrics.borrow_watched()) {
                    return Ok(());
                }
            }
            Err(())
        };
        match tokio::time::timeout_at(due, changed).await {
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(())) => break,
        }
    }
    status.send_modify(|status| {
        status.leader = None;
        status.is_leader = false;
    });
}
