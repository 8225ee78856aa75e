//! Large responses use idle CPU, and yield while they delay the requests that wait for Raft. Each
//! connection sends them in short turns. A request that takes much longer than it would without them
//! lengthens the pauses between the turns, and each other request shortens them a little.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Large responses always get one part in this many of the CPUs: one for each [`LATENCY_PER_PART`] of the
/// usual latency. Where that is high without them, the machine has little CPU left.
const PARTS: f32 = 8.0;
const PARTS_MAX: f32 = 32.0;
/// Unit: seconds.
const LATENCY_PER_PART: f32 = 0.001;
/// A request counts as delayed from this multiple of the usual p99 latency on.
const TOLERANCE: f32 = 1.3;
/// The pauses settle where one in this many requests is delayed.
const DELAYED_ONE_IN: f32 = 150.0;
/// How far one slow request moves the estimate of the p99 latency.
const QUANTILE_STEP: f32 = 0.1;
/// Turns and requests that lie further apart have not competed.
const OVERLAP: Duration = Duration::from_millis(50);
/// The resolution of timers. A turn counts for at most this long, because a longer one was interrupted.
const TICK: Duration = Duration::from_millis(1);

/// What all connections share.
pub(crate) struct Pace {
    cpus: f32,
    state: Mutex<State>,
}

struct State {
    /// The p99 latency of requests while large responses are absent or at their slowest. Unit: seconds.
    usual: f32,
    /// Large responses get one part in this many of the CPUs; up to 1, there is no limit.
    parts: f32,
    last_request: Instant,
    /// When the pause of the last turn ends.
    last_pause: Instant,
}

impl Default for Pace {
    fn default() -> Self {
        let (cpus, now) =
            (std::thread::available_parallelism().map_or(1, usize::from), Instant::now());
        let state = State { usual: 0.002, parts: 0.0, last_request: now, last_pause: now };
        Self { cpus: cpus as f32, state: Mutex::new(state) }
    }
}

impl Pace {
    /// Notes a request that has waited for Raft from `start` until `end`.
    pub(crate) fn note_request(&self, start: Instant, end: Instant) {
        // A sample is enough, so no request waits here.
        let Some(mut state) = self.state.try_lock() else { return };
        let (latency, competes) = ((end - start).as_secs_f32(), start < state.last_pause + OVERLAP);
        let is_delayed = competes && latency > TOLERANCE * state.usual;
        let most = (state.usual / LATENCY_PER_PART).clamp(PARTS, PARTS_MAX);
        if !competes || state.parts > most - 1.0 {
            let step = if competes { QUANTILE_STEP / 20.0 } else { QUANTILE_STEP };
            state.usual *= if latency > state.usual { 1.0 + step } else { 1.0 - step / 99.0 };
        }
        state.parts =
            (state.parts + if is_delayed { 1.0 } else { -1.0 / DELAYED_ONE_IN }).clamp(0.0, most);
        state.last_request = end;
    }

    /// When a connection may go on whose turn has taken `time`; `None` = as soon as the other tasks
    /// have run.
    pub(crate) fn next_turn(&self, time: Duration) -> Option<Instant> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let parts = if now < state.last_request + OVERLAP { state.parts } else { 0.0 };
        state.last_pause =
            state.last_pause.max(now - TICK) + time.min(TICK).mul_f32(parts / self.cpus);
        Some(state.last_pause).filter(|end| *end > now)
    }

    /// Ends a turn that has taken `time`.
    pub(crate) async fn give_way(&self, time: Duration) {
        match self.next_turn(time) {
            Some(end) => tokio::time::sleep_until(end.into()).await,
            None => tokio::task::yield_now().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_that_are_slower_than_usual_throttle_large_responses() {
        let (pace, start) = (Pace::default(), Instant::now() + Duration::from_secs(3600));
        let requests = |count, millis| {
            (0..count)
                .for_each(|_| pace.note_request(start, start + Duration::from_millis(millis)));
            pace.state.lock().parts
        };
        assert!(requests(1000, 20) < 1.0, "a slow disk is no reason");
        pace.state.lock().last_pause = start;
        assert!(requests(1000, 20) < 1.0);
        assert!((2.0 * PARTS..PARTS_MAX).contains(&requests(30, 50)));
        let first = pace.next_turn(TICK);
        assert!(first > Some(start) && pace.next_turn(TICK) > first);
        assert!(requests(5000, 20) < 1.0);
    }
}
