//! Decides whether the leader hands over, and to whom. It has no clock and calls nobody.
//!
//! Each move stops writes for a moment, and a failed one for an election timeout. So a reason to leave is
//! not enough: the evidence must show that another voter would do better, and a move that has not helped is
//! not repeated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use kelson_api::EventCause;

pub(super) const CALL_SILENCE: Duration = Duration::from_secs(4);
/// The former leader may be stopping, which it tells with its next answer to a probe.
const SETTLE: Duration = Duration::from_secs(2);
/// After a longer time between two decisions, the process was suspended and could take no calls.
const SUSPENSION: Duration = Duration::from_secs(2);
/// How many election timeouts an open change of etcd's may wait for its commit.
const CHANGE_ELECTION_TIMEOUTS: u32 = 4;

/// The pause after a move doubles from the first to the longest while its reason keeps coming back.
const PAUSE_FIRST: Duration = Duration::from_secs(4);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A move has helped if its reason stays away for this long. It is longer than the minute for which
/// earlier versions complain about no second leader.
const PROBATION: Duration = Duration::from_secs(120);
/// A member that leads so soon after its own complaint has replaced a slow leader.
const COMPLAINT_LASTS: Duration = Duration::from_secs(5);

/// Why a leader leaves, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Stop,
    StalledDisk,
    /// etcd would step down, and a member that knows the change to be committed can then lead without the
    /// former voters.
    OpenChange,
    FullDisk,
    /// Members call each other over separate connections, so the leader's own calls may still succeed.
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

/// What a member knows at one moment. A follower fills in only the first three fields.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    pub(super) term: u64,
    pub(super) is_leader: bool,
    /// It finds its leader slow.
    pub(super) complains: bool,
    /// Their number, with this member unless it is being removed.
    pub(super) voters: usize,
    pub(super) others: Vec<Voter>,
    pub(super) last_index: u64,
    pub(super) committed: u64,
    pub(super) is_stopping: bool,
    pub(super) is_stuck: bool,
    pub(super) is_full: bool,
    /// The applied index, while a change of members by an etcd is not applied.
    pub(super) open_change: Option<u64>,
    pub(super) avoids: bool,
}

/// What the leader knows of another voter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voter {
    pub(super) id: u64,
    pub(super) answers: bool,
    /// It has the log on disk up to here.
    pub(super) matched: u64,
    pub(super) complains: bool,
    pub(super) calls: bool,
    pub(super) avoids: bool,
    pub(super) is_stalled: bool,
    /// Known only while the leader's own disk is full.
    pub(super) has_space: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) reason: Reason,
    /// The best first, and never empty.
    pub(super) targets: Vec<u64>,
}

pub(super) struct Policy {
    election_timeout: Duration,
    tenure: Option<Tenure>,
    complained: Option<Instant>,
    /// Until then, slowness follows the role: this member has replaced a slow leader.
    probation_ends: Option<Instant>,
    last_moves: BTreeMap<Reason, LastMove>,
}

/// A time in which this member has led and run without a break.
struct Tenure {
    term: u64,
    since: Instant,
    /// The oldest first. Only the first is older than an election timeout.
    positions: VecDeque<Position>,
    /// The applied index of `Evidence::open_change`, and since when it stands.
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
    /// The newest position that has at least this age.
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

    /// Call it several times per election timeout, also on a follower. The caller must attempt the move.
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

    /// The voters that would lead better. `None` if the reason does not hold.
    fn better_voters(
        &self,
        reason: Reason,
        evidence: &Evidence,
        tenure: &Tenure,
        now: Instant,
    ) -> Option<Vec<Voter>> {
        let those = |holds: bool, is_better: &dyn Fn(&Voter) -> bool| {
            holds.then(|| evidence.others.iter().copied().filter(is_better).collect())
        };
        let is_settled = now - tenure.since >= SETTLE;
        // A target takes over only once it has the whole log, and writes wait until then.
        let recent = || tenure.position(self.election_timeout / 5, now);
        match reason {
            Reason::Stop => those(evidence.is_stopping, &|_| true),
            Reason::StalledDisk => {
                // Without this member's disk, the next leader needs a quorum of the others.
                let waiting = tenure.position(self.election_timeout, now)?.last_index;
                let keeps_up = |it: &Voter| it.answers && !it.is_stalled && it.matched >= waiting;
                those(evidence.is_stuck && evidence.are_majority(keeps_up), &keeps_up)
            }
            Reason::OpenChange => {
                let (_, since) = tenure.open_change?;
                those(now - since >= self.election_timeout * CHANGE_ELECTION_TIMEOUTS, &|_| true)
            }
            Reason::FullDisk => {
                let committed = recent()?.committed;
                those(evidence.is_full && is_settled, &|it| it.has_space && it.matched >= committed)
            }
            Reason::Unreachable => {
                let committed = recent()?.committed;
                let holds = now - tenure.since >= CALL_SILENCE
                    && evidence.are_majority(|it| it.answers && !it.calls);
                those(holds, &|it| it.matched >= committed)
            }
            Reason::Slow => {
                // On slow disks, the election would cost more than this leader does.
                let written = recent()?.last_index;
                let holds = evidence.is_slow()
                    && is_settled
                    && evidence.committed >= written
                    && !self.is_on_probation(now);
                those(holds, &|it| it.complains && !it.avoids && it.matched >= written)
            }
            Reason::Avoids => {
                let committed = recent()?.committed;
                those(evidence.avoids && is_settled, &|it| !it.avoids && it.matched >= committed)
            }
        }
    }
}
