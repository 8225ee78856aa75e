//! The clock of all lease deadlines. It follows the monotonic clock while a quorum acknowledges this leader, and
//! stops otherwise, so time without a quorum does not count against a lease. It never runs faster than the
//! monotonic clock. The caller passes the time to each call.

use std::time::Duration;

use tokio::time::Instant;

pub(super) struct LeaseClock {
    /// The longest time between two acknowledgments that is not an outage.
    gap_max: Duration,
    /// When the last new acknowledgment was seen.
    seen: Instant,
    /// The reading of this clock at that moment.
    reading: Instant,
    /// Whether the time before that acknowledgment exceeded `gap_max`.
    was_late: bool,
}

impl LeaseClock {
    pub(super) fn new(now: Instant, gap_max: Duration) -> Self {
        Self { gap_max, seen: now, reading: now, was_late: false }
    }

    pub(super) fn read(&self, now: Instant) -> Instant {
        self.reading + now.saturating_duration_since(self.seen).min(self.gap_max)
    }

    /// As [`Self::read`], without the part of a running outage that the next acknowledgment takes back.
    pub(super) fn settled(&self, now: Instant) -> Instant {
        if self.is_late(now) { self.reading } else { self.read(now) }
    }

    fn is_late(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.seen) > self.gap_max
    }

    /// The reading at the last acknowledgment.
    pub(super) fn at_last_quorum(&self) -> Instant {
        self.reading
    }

    /// Records a new acknowledgment. After an outage, the clock goes back to the start of the outage. If
    /// acknowledgments stay late, the network is slow, and `gap_max` of each gap counts so that leases still end.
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

    /// The time that counts, with these times between acknowledgments. Unit: milliseconds.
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
