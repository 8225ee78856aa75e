//! Detects that the process was suspended, or the whole machine. During that time another member
//! may have become the leader without this one knowing.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Records when the process was running.
pub(super) struct SuspensionDetector {
    record: Mutex<RunRecord>,
    every: Duration,
    /// How long to distrust what was known before a suspension.
    distrust_time: Duration,
}

struct RunRecord {
    last: Instant,
    steady_from: Instant,
}

impl SuspensionDetector {
    pub(super) fn new(every: Duration, distrust_time: Duration) -> Self {
        let now = Instant::now();
        Self { record: Mutex::new(RunRecord { last: now, steady_from: now }), every, distrust_time }
    }

    /// Whether the process has run without a suspension for long enough to have heard of another
    /// leader.
    pub(super) fn is_steady(&self, now: Instant) -> bool {
        let record = self.record.lock();
        now >= record.steady_from && !self.is_gap(record.last, now)
    }

    pub(super) fn record_run(&self, now: Instant) {
        let mut record = self.record.lock();
        // This may run before any other task notices the suspension.
        if self.is_gap(record.last, now) {
            record.steady_from = now + self.distrust_time;
        }
        record.last = now;
    }

    fn is_gap(&self, last: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last) > 3 * self.every
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standing_still_is_noticed_and_doubted_for_a_while() {
        let ms = Duration::from_millis;
        let detector = SuspensionDetector::new(ms(100), ms(1000));
        let last = detector.record.lock().last;
        assert!(detector.is_steady(last + ms(300)));
        assert!(!detector.is_steady(last + ms(301)));
        let awake = last + ms(5000);
        detector.record_run(awake);
        assert!(!detector.is_steady(awake), "nothing else may have noticed yet");
        for beat in 1..=10 {
            detector.record_run(awake + ms(100 * beat));
        }
        assert!(!detector.is_steady(awake + ms(999)));
        assert!(detector.is_steady(awake + ms(1000)));
    }
}
