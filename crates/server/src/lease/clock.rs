//! The clock for all lease deadlines. The lease clock follows the monotonic clock while a quorum
//! acknowledges this leader, and stops otherwise, so time without a quorum does not count against a
//! lease. The lease clock never runs faster than the monotonic clock. The caller passes the current
//! time to each method.

use std::time::Duration;

use tokio::time::Instant;

pub(super) struct LeaseClock {
    /// The longest gap between two quorum acknowledgments that does not count as an outage.
    gap_max: Duration,
    /// The monotonic time at which the latest quorum acknowledgment was seen.
    seen: Instant,
    /// The reading of the lease clock at the latest acknowledgment.
    reading: Instant,
    /// Whether the gap before the latest acknowledgment exceeded `gap_max`.
    was_late: bool,
}

impl LeaseClock {
    pub(super) fn new(now: Instant, gap_max: Duration) -> Self {
        Self { gap_max, seen: now, reading: now, was_late: false }
    }

    pub(super) fn read(&self, now: Instant) -> Instant {
        self.reading + now.saturating_duration_since(self.seen).min(self.gap_max)
    }

    /// Like [`Self::read`], but during an outage this method returns the reading at the start of
    /// the outage, to which the next acknowledgment may set the clock back.
    pub(super) fn settled(&self, now: Instant) -> Instant {
        if self.is_late(now) { self.reading } else { self.read(now) }
    }

    fn is_late(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.seen) > self.gap_max
    }

    /// The reading of the lease clock at the latest quorum acknowledgment.
    pub(super) fn at_last_quorum(&self) -> Instant {
        self.reading
    }

    /// Records a new quorum acknowledgment. After an outage, the clock goes back to the start of
    /// the outage. If consecutive acknowledgments are late, the network is slow, and `gap_max` of
    /// each gap is counted so that leases still expire.
    pub(super) fn acknowledge(&mut self, now: Instant) {
        let is_late = self.is_late(now);
        if !is_late || self.was_late {
            self.reading = self.read(now);
        }
        self.seen = now;
        self.was_late = is_late;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP_MAX: Duration = Duration::from_millis(600);

    /// Returns how far the lease clock advances, given these gaps between acknowledgments. Unit:
    /// milliseconds.
    fn counted(gaps: &[u64]) -> u128 {
        let start = Instant::now();
        let mut clock = LeaseClock::new(start, GAP_MAX);
        let mut now = start;
        for gap in gaps {
            now += Duration::from_millis(*gap);
            assert!(clock.read(now) <= now && clock.read(now) <= clock.at_last_quorum() + GAP_MAX);
            clock.acknowledge(now);
        }
        (clock.read(now) - start).as_millis()
    }

    #[test]
    fn no_part_of_an_outage_counts() {
        assert_eq!(counted(&[100, 600, 100]), 800);
        for outage in [601, 3_800, 60_000] {
            assert_eq!(counted(&[100, outage, 100, outage, 100]), 300);
        }
    }

    #[test]
    fn a_slow_network_does_not_stop_the_clock() {
        assert_eq!(counted(&[700; 11]), 6_000);
    }
}
