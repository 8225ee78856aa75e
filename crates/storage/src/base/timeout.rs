//! Time limits that ignore pauses of the whole process.
//!
//! A paused container, or a virtual machine that migrates to another host, can be frozen for
//! minutes. The pause must not cause a timeout, because no work in the process could have finished
//! during it. A wait is therefore measured in many short steps, and each step is capped at slightly
//! more than its planned length.

use std::time::{Duration, Instant};

/// Measures elapsed time in short, capped steps, so that a pause of the whole process is not
/// counted.
#[derive(Debug)]
pub(crate) struct StepTimer {
    step_max: Duration,
    last: Instant,
}

impl StepTimer {
    /// The first step begins at `now`. The caller should call `step` about once per `interval`.
    pub(crate) fn new(interval: Duration, now: Instant) -> Self {
        Self { step_max: interval + interval / 4, last: now }
    }

    /// Returns the time since the previous call, capped at a little more than the planned interval
    /// between calls.
    pub(crate) fn step(&mut self, now: Instant) -> Duration {
        let step = now.saturating_duration_since(self.last);
        self.last = now;
        step.min(self.step_max)
    }
}

/// A wait with a time limit.
#[derive(Debug)]
pub struct Timeout {
    limit: Duration,
    waited: Duration,
    timer: StepTimer,
}

impl Timeout {
    /// Starts to wait for at most `limit`. The caller checks once per `interval`, which must be
    /// much shorter.
    pub fn new(limit: Duration, interval: Duration) -> Self {
        Self { limit, waited: Duration::ZERO, timer: StepTimer::new(interval, Instant::now()) }
    }

    /// Returns whether the time limit has passed.
    pub fn is_over(&mut self) -> bool {
        self.waited += self.timer.step(Instant::now());
        self.waited > self.limit
    }

    /// Resets the elapsed time to zero. Callers use this when the awaited work has made progress.
    pub(crate) fn restart(&mut self) {
        self.waited = Duration::ZERO;
        self.timer.last = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    /// If pauses counted, a member that was paused for a minute would time out and exit as soon as
    /// it resumed.
    #[test]
    fn time_in_which_the_process_stood_still_does_not_count() {
        let begun = Instant::now();
        let mut timer = StepTimer::new(INTERVAL, begun);
        let mut now = begun;
        let mut counted = Duration::ZERO;
        for pause in
            [INTERVAL, INTERVAL, Duration::from_secs(3600), INTERVAL, Duration::from_secs(90)]
        {
            now += pause;
            counted += timer.step(now);
        }
        assert!(counted > 4 * INTERVAL && counted < 7 * INTERVAL, "{counted:?}");
    }
}
