//! Throttles a backup in favor of log writes. After each step, the backup pauses for a multiple of
//! the time that the step took: not at all while the log is not written, and longest while the
//! log's fsyncs are slow. This module only calculates the pauses: it reads no clock and does not
//! sleep.

use std::time::{Duration, Instant};

use kelson_storage::log::LogStats;

/// The minimum and maximum ratio of pause to work while the log is being written. The maximum
/// guarantees the backup an eighth of its full speed, whatever slows down the disk.
const FACTOR_MIN: f64 = 0.5;
const FACTOR_MAX: f64 = 7.0;
/// The maximum length of a pause. A step may have taken long only because it waited for the
/// network.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// How often the fsync times are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The log counts as slowed down if its fsyncs take at least this many times as long as usual.
const SLOW_FACTOR: f64 = 1.5;
/// To count as slowed down, fsyncs must also take at least this many seconds longer than usual,
/// because smaller differences are noise.
const SLOW_MIN_SECONDS: f64 = 0.001;

/// Number and total duration of the log's fsyncs so far.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Fsyncs {
    pub(crate) count: u64,
    pub(crate) seconds: f64,
}

impl Fsyncs {
    pub(crate) fn of(stats: &LogStats) -> Self {
        Self { count: stats.fsyncs, seconds: stats.fsync_seconds }
    }

    /// Mean duration of the fsyncs since an earlier check; `None` if there were none.
    fn mean_since(self, earlier: Self) -> Option<f64> {
        let count = self.count.checked_sub(earlier.count).filter(|count| *count > 0)?;
        Some((self.seconds - earlier.seconds) / count as f64)
    }
}

/// Calculates the pauses of one backup.
#[derive(Debug)]
pub(crate) struct Throttle {
    factor: f64,
    /// When the last pause ends.
    resumed: Instant,
    checked: Instant,
    last_fsyncs: Fsyncs,
    /// Mean duration of an fsync before the backup began, in seconds.
    usual_fsync_seconds: f64,
}

impl Throttle {
    pub(crate) fn begin(fsyncs: Fsyncs, now: Instant) -> Self {
        let usual_fsync_seconds = fsyncs.mean_since(Fsyncs::default()).unwrap_or(0.0);
        Self {
            factor: FACTOR_MIN,
            resumed: now,
            checked: now,
            last_fsyncs: fsyncs,
            usual_fsync_seconds,
        }
    }

    /// Returns how long to wait after a step that has ended now.
    pub(crate) fn pause(&mut self, fsyncs: impl FnOnce() -> Fsyncs, now: Instant) -> Duration {
        if now.duration_since(self.checked) >= CHECK_INTERVAL {
            let fsyncs = fsyncs();
            let usual = self.usual_fsync_seconds;
            let slow = (usual * SLOW_FACTOR).max(usual + SLOW_MIN_SECONDS);
            self.factor = match fsyncs.mean_since(self.last_fsyncs) {
                Some(mean) if mean > slow => (self.factor * 2.0).clamp(FACTOR_MIN, FACTOR_MAX),
                Some(_) => (self.factor / 2.0).max(FACTOR_MIN),
                // No fsync has completed. Lower the factor gradually, because a slow fsync may
                // still be in progress.
                None if self.factor > FACTOR_MIN => self.factor / 2.0,
                None => 0.0,
            };
            self.checked = now;
            self.last_fsyncs = fsyncs;
        }
        let pause = now.duration_since(self.resumed).mul_f64(self.factor).min(PAUSE_MAX);
        self.resumed = now + pause;
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(4);

    /// Simulates one second of work in which each step coincides with an fsync of the given
    /// duration. Returns the last pause as a multiple of `STEP`.
    fn pause((throttle, now, log): &mut (Throttle, Instant, Fsyncs), fsync: Option<f64>) -> f64 {
        let end = *now + Duration::from_secs(1);
        let mut last = Duration::ZERO;
        while *now < end {
            *now += STEP;
            log.count += u64::from(fsync.is_some());
            log.seconds += fsync.unwrap_or(0.0);
            last = throttle.pause(|| *log, *now);
            *now += last;
        }
        last.div_duration_f64(STEP)
    }

    #[test]
    fn it_gives_way_and_comes_back_within_a_second() {
        let now = Instant::now();
        let log = Fsyncs { count: 1000, seconds: 1.0 };
        let work = &mut (Throttle::begin(log, now), now, log);
        let quick = Some(0.001);
        let slow = Some(0.010);
        let pauses = [None, quick, slow, quick, slow, None, slow].map(|fsync| pause(work, fsync));
        let least = FACTOR_MIN;
        let most = FACTOR_MAX;
        assert_eq!(pauses, [0.0, least, most, least, most, 0.0, most]);
    }

    #[test]
    fn a_slow_network_causes_no_long_pause() {
        let now = Instant::now();
        let mut throttle = Throttle::begin(Fsyncs::default(), now);
        let slow = || Fsyncs { count: 1, seconds: 1.0 };
        assert_eq!(throttle.pause(slow, now + Duration::from_secs(20)), PAUSE_MAX);
    }
}
