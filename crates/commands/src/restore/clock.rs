//! The times of revisions. A store notes none, but kube-apiserver notes one in nearly each object that it writes, and
//! the Leases of the control plane are written every two seconds.

use kelson_backup::UtcTime;

/// By how much a time in an object may be ahead of this machine's clock. Clients can write any. Unit: seconds.
const SKEW_MAX: u64 = 600;

/// A second, and the first and the last revision that are known to be of it.
struct Tick {
    time: u64,
    first: i64,
    last: i64,
}

/// Times that rise with their revisions.
pub(crate) struct Clock {
    ticks: Vec<Tick>,
    latest: u64,
}

impl Clock {
    pub(super) fn new() -> Self {
        Self { ticks: Vec::new(), latest: UtcTime::now().seconds() + SKEW_MAX }
    }

    /// Notes that a revision was not written before a time. The revisions must come in their order.
    pub(super) fn note(&mut self, revision: i64, time: u64) {
        match self.ticks.last_mut() {
            Some(tick) if tick.time == time => tick.last = revision,
            Some(tick) if tick.time > time => {}
            _ if time > self.latest => {}
            _ => self.ticks.push(Tick { time, first: revision, last: revision }),
        }
    }

    /// The last time that is known not to be after a revision.
    pub(crate) fn time_of(&self, revision: i64) -> Option<UtcTime> {
        let known = self.ticks.partition_point(|tick| tick.first <= revision);
        UtcTime::from_seconds(self.ticks[..known].last()?.time)
    }

    /// The first time that is known not to be before a revision.
    pub(super) fn time_after(&self, revision: i64) -> Option<UtcTime> {
        let earlier = self.ticks.partition_point(|tick| tick.last < revision);
        UtcTime::from_seconds(self.ticks.get(earlier)?.time)
    }

    /// Whether more than so many seconds are known to lie between two revisions.
    pub(crate) fn are_apart(&self, earlier: i64, later: i64, seconds: u64) -> bool {
        self.time_after(earlier)
            .zip(self.time_of(later))
            .is_some_and(|(earlier, later)| later.since(earlier).as_secs() > seconds)
    }

    /// The first revision that may have been written at a time or later.
    pub(crate) fn first_since(&self, time: UtcTime) -> i64 {
        let earlier = self.ticks.partition_point(|tick| tick.time < time.seconds());
        self.ticks[..earlier].last().map_or(0, |tick| tick.last + 1)
    }

    /// The last revision that is known not to be after a time, and the first one that is known to be.
    pub(crate) fn around(&self, time: UtcTime) -> (Option<i64>, Option<i64>) {
        let (before, after) =
            self.ticks.split_at(self.ticks.partition_point(|tick| tick.time <= time.seconds()));
        (before.last().map(|tick| tick.last), after.first().map(|tick| tick.first))
    }
}
