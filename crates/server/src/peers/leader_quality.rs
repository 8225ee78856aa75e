//! Detects a leader that is much slower than the other members. Each follower estimates the
//! leader's speed from the round trips of its probes, and reports a slow leader in a probe header.
//! A member that should not become the leader reports that in its probe replies.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use kelson_raft::{Node, Opinions};
use tonic::metadata::{MetadataMap, MetadataValue};

/// The header with which a follower's probe reports that the leader is slow.
pub(crate) const SLOW_LEADER: &str = "kelson-slow-leader";
/// The header of a probe reply from a member that should not lead. Earlier versions neither send
/// nor read the value `STALLED`.
const AVOIDS_LEADERSHIP: &str = "kelson-avoids-leadership";
const STALLED: &str = "stalled";

const WINDOW_SECONDS: u64 = 6;
/// The leader counts as slow only if its probe round trips exceeded [`SLOW`] in this many of the
/// last [`WINDOW_SECONDS`] seconds, so that one long pause is not enough.
const SLOW_SECONDS: usize = 4;
const SLOW: Duration = Duration::from_millis(50);
/// The leader counts as slow only if its mean round trip exceeds this multiple of the round trip to
/// a majority of the other members.
const FACTOR: u32 = 10;
const COMPLAINT_LASTS: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct LeaderQuality {
    /// The end time and the duration of each probe round trip in the last [`WINDOW_SECONDS`]
    /// seconds, by member.
    round_trips: BTreeMap<u64, VecDeque<(Instant, Duration)>>,
    own_complaint: Option<Instant>,
    complaints: BTreeMap<u64, Instant>,
    /// The members that should not lead, and whether a stalled disk is the reason.
    avoiding: BTreeMap<u64, bool>,
}

/// Adds a header to a probe reply if this member should not lead.
pub(crate) fn write_avoidance(node: &Node, answer: &mut MetadataMap) {
    if !node.failover_state().disk_stall.is_zero() {
        answer.insert(AVOIDS_LEADERSHIP, MetadataValue::from_static(STALLED));
    } else if node.avoids_leadership() || node.is_short_of_disk() {
        answer.insert(AVOIDS_LEADERSHIP, 1.into());
    }
}

impl LeaderQuality {
    pub(crate) fn record(&mut self, member: u64, now: Instant, round_trip: Duration) {
        self.round_trips.entry(member).or_default().push_back((now, round_trip));
        self.round_trips.retain(|_, samples| {
            samples.retain(|(end, _)| (now - *end).as_secs() < WINDOW_SECONDS);
            !samples.is_empty()
        });
    }

    pub(crate) fn has_slow_round_trip(&self) -> bool {
        self.round_trips.values().flatten().any(|(_, time)| *time > SLOW)
    }

    fn mean(&self, member: u64) -> Option<Duration> {
        let samples = self.round_trips.get(&member)?;
        Some(samples.iter().map(|(_, time)| *time).sum::<Duration>() / samples.len() as u32)
    }

    /// Whether this member should report to `leader` that it is slow.
    pub(crate) fn complains(&mut self, leader: u64, voters: &[u64], now: Instant) -> bool {
        let mut others = Vec::from_iter(
            voters.iter().filter(|id| **id != leader).filter_map(|id| self.mean(*id)),
        );
        others.sort_unstable();
        // `usual` is the mean round trip needed to reach a majority without the leader. The fastest
        // voters form a majority with this member, and the slowest of those voters determines `usual`.
        let Some(usual) = others.get((voters.len() / 2).saturating_sub(1)) else { return false };
        let slow =
            self.round_trips.get(&leader).into_iter().flatten().filter(|(_, time)| *time > SLOW);
        let is_lasting =
            BTreeSet::from_iter(slow.map(|(end, _)| (now - *end).as_secs())).len() >= SLOW_SECONDS;
        let complains = is_lasting && self.mean(leader) > Some(SLOW.max(*usual * FACTOR));
        self.own_complaint = complains.then_some(now).or(self.own_complaint);
        complains
    }

    pub(crate) fn record_complaint(&mut self, member: u64, now: Instant) {
        self.complaints.insert(member, now);
    }

    pub(crate) fn record_avoidance(&mut self, member: u64, answer: &MetadataMap) {
        match answer.get(AVOIDS_LEADERSHIP) {
            Some(reason) => self.avoiding.insert(member, reason == STALLED),
            None => self.avoiding.remove(&member),
        };
    }

    pub(crate) fn opinions(&self, now: Instant) -> Opinions {
        let is_recent = |at: &Instant| now - *at < COMPLAINT_LASTS;
        let mut opinions = Opinions::default();
        opinions.complains = self.own_complaint.as_ref().is_some_and(is_recent);
        let complaints = self.complaints.iter().filter(|(_, at)| is_recent(at));
        opinions.complainants.extend(complaints.map(|(id, _)| id));
        opinions.avoiding.extend(self.avoiding.keys());
        let stalled = self.avoiding.iter().filter(|(_, is_stalled)| **is_stalled);
        opinions.stalled.extend(stalled.map(|(id, _)| id));
        opinions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_that_stays_much_slower_than_the_others_is_reported() {
        let mut quality = LeaderQuality::default();
        let mut now = Instant::now();
        let mut complains = |leader, millis: [u64; 2], seconds| {
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                [1, 2]
                    .into_iter()
                    .zip(millis)
                    .for_each(|(id, ms)| quality.record(id, now, Duration::from_millis(ms)));
            }
            quality.complains(leader, &[1, 2, 3], now)
        };
        assert!(!complains(1, [300, 100], 9), "all are slow");
        assert!(!complains(1, [40, 1], 9) && !complains(1, [900, 1], 1));
        assert!(complains(1, [150, 1], 4));
        assert!(!complains(1, [1, 150], 9) && complains(2, [1, 150], 1));
    }
}
