//! Decides whether the leader transfers its leadership, and to which voter. The policy reads no
//! clock and does no I/O.
//!
//! Each transfer blocks writes for a moment, and a failed transfer blocks them for an election
//! timeout. A problem on the leader is therefore not enough: the evidence must show that another
//! voter would do better, and a transfer that has not helped is not repeated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use kelson_api::EventCause;

pub(super) const CALL_SILENCE: Duration = Duration::from_secs(4);
/// How long a new leader waits before a non-urgent transfer. The former leader may be shutting
/// down, which it reports only in its next response to a probe.
const SETTLE: Duration = Duration::from_secs(2);
/// If more time than this passes between two decisions, the process was suspended and could not
/// receive RPCs.
const SUSPENSION: Duration = Duration::from_secs(2);
/// How many election timeouts a membership change by an etcd may stay uncommitted before the leader
/// transfers leadership.
const CHANGE_ELECTION_TIMEOUTS: u32 = 4;

/// The backoff after a transfer starts at `PAUSE_FIRST`, and doubles up to `PAUSE_MAX` while the
/// same reason keeps recurring.
const PAUSE_FIRST: Duration = Duration::from_secs(4);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A transfer counts as successful if its reason does not recur for this long. The time exceeds one
/// minute, because earlier versions of Kelson wait that long before they report another leader as
/// slow.
const PROBATION: Duration = Duration::from_secs(120);
/// If a member becomes leader within this time after reporting its leader as slow, it is assumed to
/// have replaced that slow leader.
const COMPLAINT_LASTS: Duration = Duration::from_secs(5);

/// The reasons for a leader to transfer its leadership, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Stop,
    StalledDisk,
    /// A membership change by an etcd remains uncommitted. An etcd leader would step down in this
    /// case. Another member may have seen the change committed, and can then lead without the
    /// former voters.
    OpenChange,
    FullDisk,
    /// The other voters cannot reach the leader. Each direction uses its own connections, so the
    /// leader's own RPCs may still succeed.
    Unreachable,
    Slow,
    Avoids,
}

impl Reason {
    const ALL: [Reason; 7] = [
        Reason::Stop,
        Reason::StalledDisk,
        Reason::OpenChange,
        Reason::FullDisk,
        Reason::Unreachable,
        Reason::Slow,
        Reason::Avoids,
    ];

    pub(super) fn cause(self) -> Option<EventCause> {
        match self {
            Reason::Slow => Some(EventCause::LeaderSlow),
            Reason::Avoids => Some(EventCause::LeadershipAvoided),
            _ => None,
        }
    }

    pub(super) fn text(self) -> &'static str {
        match self {
            Reason::Stop => "it stops",
            Reason::StalledDisk => "the disk does not answer",
            Reason::OpenChange => "a change of members is not committed",
            Reason::FullDisk => "its disk is nearly full",
            Reason::Unreachable => "the others cannot reach it",
            Reason::Slow => "it responds much more slowly than the others",
            Reason::Avoids => "it runs with --avoid-leadership",
        }
    }
}

/// The inputs of the policy at one moment. A follower fills in only the first three fields.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    pub(super) term: u64,
    pub(super) is_leader: bool,
    /// Whether this member, as a follower, reports its leader as slow.
    pub(super) complains: bool,
    /// The number of voters, including this member unless it is being removed.
    pub(super) voters: usize,
    pub(super) others: Vec<Voter>,
    pub(super) last_index: u64,
    pub(super) committed: u64,
    pub(super) is_stopping: bool,
    pub(super) is_stuck: bool,
    pub(super) is_full: bool,
    /// The applied index, while a membership change by an etcd is waiting to be applied.
    pub(super) open_change: Option<u64>,
    pub(super) avoids: bool,
}

/// The leader's view of another voter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voter {
    pub(super) id: u64,
    pub(super) answers: bool,
    /// The index up to which the voter has the log on disk.
    pub(super) matched: u64,
    pub(super) complains: bool,
    pub(super) calls: bool,
    pub(super) avoids: bool,
    pub(super) is_stalled: bool,
    /// Whether the voter has free disk space. The leader queries this only while its own disk is
    /// full.
    pub(super) has_space: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) reason: Reason,
    /// The voters to transfer leadership to, the best first. Never empty.
    pub(super) targets: Vec<u64>,
}

pub(super) struct Policy {
    election_timeout: Duration,
    tenure: Option<Tenure>,
    complained: Option<Instant>,
    /// Set after this member has replaced a slow leader. Until this time, reports of this member
    /// being slow cause no transfer, because they are attributed to the load of being leader.
    probation_ends: Option<Instant>,
    last_moves: BTreeMap<Reason, LastMove>,
}

/// A period in which this member has been leader and its process has run without interruption.
struct Tenure {
    term: u64,
    since: Instant,
    /// Recent log positions, the oldest first. Only the first can be older than an election
    /// timeout.
    positions: VecDeque<Position>,
    /// The applied index from `Evidence::open_change`, and the time since which it has not
    /// advanced.
    open_change: Option<(u64, Instant)>,
}

#[derive(Clone, Copy)]
struct Position {
    at: Instant,
    last_index: u64,
    committed: u64,
}

#[derive(Clone, Copy)]
struct LastMove {
    at: Instant,
    pause: Duration,
    target: u64,
}

impl Tenure {
    /// Returns the newest recorded log position that is at least `age` old.
    fn position(&self, age: Duration, now: Instant) -> Option<Position> {
        self.positions.iter().rfind(|position| now - position.at >= age).copied()
    }
}

impl Evidence {
    fn are_majority(&self, is_counted: impl Fn(&Voter) -> bool) -> bool {
        2 * self.others.iter().filter(|voter| is_counted(voter)).count() > self.voters
    }

    fn is_slow(&self) -> bool {
        self.are_majority(|voter| voter.complains)
    }
}

impl Policy {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let last_moves = BTreeMap::new();
        Self { election_timeout, tenure: None, complained: None, probation_ends: None, last_moves }
    }

    /// Decides whether to transfer leadership. Call this several times per election timeout, on
    /// followers too. The caller must attempt the returned transfer.
    pub(super) fn decide(&mut self, evidence: &Evidence, now: Instant) -> Option<Move> {
        self.observe(evidence, now);
        let tenure = self.tenure.as_ref()?;
        let (reason, mut targets) = Reason::ALL.into_iter().find_map(|reason| {
            let last = self.last_moves.get(&reason).filter(|_| reason != Reason::Stop);
            if last.is_some_and(|last| now < last.at + last.pause) {
                return None;
            }
            let mut targets = self.better_voters(reason, evidence, tenure, now)?;
            targets.retain(|voter| voter.answers);
            (!targets.is_empty()).then_some((reason, targets))
        })?;
        let last =
            self.last_moves.get(&reason).filter(|last| now < last.at + last.pause + PROBATION);
        targets.sort_by_cached_key(|voter| {
            let has_failed = last.is_some_and(|last| last.target == voter.id);
            (voter.is_stalled, voter.avoids, has_failed, Reverse(voter.matched))
        });
        let pause = last.map_or(PAUSE_FIRST, |last| PAUSE_MAX.min(2 * last.pause));
        self.last_moves.insert(reason, LastMove { at: now, pause, target: targets[0].id });
        Some(Move { reason, targets: targets.iter().map(|voter| voter.id).collect() })
    }

    fn observe(&mut self, evidence: &Evidence, now: Instant) {
        if !evidence.is_leader {
            self.complained = evidence.complains.then_some(now).or(self.complained);
            self.tenure = None;
            return;
        }
        let has_replaced = self.complained.take().is_some_and(|at| now - at < COMPLAINT_LASTS);
        if has_replaced || evidence.is_slow() && self.is_on_probation(now) {
            self.probation_ends = Some(now + PROBATION);
        }
        self.tenure.take_if(|tenure| {
            let was_suspended = tenure.positions.back().is_some_and(|it| now - it.at > SUSPENSION);
            tenure.term != evidence.term || was_suspended
        });
        let tenure = self.tenure.get_or_insert_with(|| Tenure {
            term: evidence.term,
            since: now,
            positions: VecDeque::new(),
            open_change: None,
        });
        let Evidence { last_index, committed, .. } = *evidence;
        tenure.positions.push_back(Position { at: now, last_index, committed });
        while tenure.positions.get(1).is_some_and(|next| now - next.at >= self.election_timeout) {
            tenure.positions.pop_front();
        }
        if tenure.open_change.map(|(applied, _)| applied) != evidence.open_change {
            tenure.open_change = evidence.open_change.map(|applied| (applied, now));
        }
    }

    fn is_on_probation(&self, now: Instant) -> bool {
        self.probation_ends.is_some_and(|end| now < end)
    }

    /// Returns the voters that would be better leaders with regard to `reason`, or `None` if the
    /// reason does not apply.
    fn better_voters(
        &self,
        reason: Reason,
        evidence: &Evidence,
        tenure: &Tenure,
        now: Instant,
    ) -> Option<Vec<Voter>> {
        let voters_if = |holds: bool, is_better: &dyn Fn(&Voter) -> bool| {
            holds.then(|| evidence.others.iter().copied().filter(is_better).collect())
        };
        let is_settled = now - tenure.since >= SETTLE;
        // Targets must have reached a recent position: a target takes over only once it has the
        // whole log, and writes are blocked until then.
        let recent = || tenure.position(self.election_timeout / 5, now);
        match reason {
            Reason::Stop => voters_if(evidence.is_stopping, &|_| true),
            Reason::StalledDisk => {
                // This member's disk is stalled, so the next leader needs a quorum among the other
                // voters.
                let waiting = tenure.position(self.election_timeout, now)?.last_index;
                let keeps_up = |it: &Voter| it.answers && !it.is_stalled && it.matched >= waiting;
                voters_if(evidence.is_stuck && evidence.are_majority(keeps_up), &keeps_up)
            }
            Reason::OpenChange => {
                let (_, since) = tenure.open_change?;
                voters_if(now - since >= self.election_timeout * CHANGE_ELECTION_TIMEOUTS, &|_| {
                    true
                })
            }
            Reason::FullDisk => {
                let committed = recent()?.committed;
                voters_if(evidence.is_full && is_settled, &|it| {
                    it.has_space && it.matched >= committed
                })
            }
            Reason::Unreachable => {
                let committed = recent()?.committed;
                let holds = now - tenure.since >= CALL_SILENCE
                    && evidence.are_majority(|it| it.answers && !it.calls);
                voters_if(holds, &|it| it.matched >= committed)
            }
            Reason::Slow => {
                // Require recent entries to be committed: if the disks are slow, the election would
                // cost more than keeping the slow leader.
                let written = recent()?.last_index;
                let holds = evidence.is_slow()
                    && is_settled
                    && evidence.committed >= written
                    && !self.is_on_probation(now);
                voters_if(holds, &|it| it.complains && !it.avoids && it.matched >= written)
            }
            Reason::Avoids => {
                let committed = recent()?.committed;
                voters_if(evidence.avoids && is_settled, &|it| {
                    !it.avoids && it.matched >= committed
                })
            }
        }
    }
}
