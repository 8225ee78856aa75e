//! Throttles large responses while they delay the requests that wait for Raft. Otherwise they use
//! idle CPU.
//!
//! Each connection sends large responses in short time slices. A slice of length `t` moves a clock
//! that all connections share by `t * parts / cpus`, and the connection pauses until then. So all
//! large responses together get one part in `parts` of the CPUs, as with a leaky bucket.
//!
//! `parts` is set by an integral controller with asymmetric steps. A delayed request adds 1, and
//! any other subtracts `1 / DELAYED_ONE_IN`. The two cancel where about one request in
//! `DELAYED_ONE_IN` is delayed, so the throttle closes within a few requests and opens over
//! hundreds.
//!
//! A request is delayed if it has overlapped with slices and has taken `TOLERANCE` times the usual
//! p99 latency. That quantile is estimated without keeping samples: a slower request raises the
//! estimate by one step, and a faster one lowers it by a 99th of a step, which balances where 1%
//! are slower. The estimate learns only while large responses are absent or throttled fully, or it
//! would follow the delay that they cause.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The bounds of the strongest throttling. Large responses always get at least one part in `n` of
/// the CPUs, where `n` is the usual latency divided by [`LATENCY_PER_PART`], clamped to these
/// bounds. If the latency is high even without large responses, the machine has little spare CPU.
const PARTS: f32 = 8.0;
const PARTS_MAX: f32 = 32.0;
/// A high latency permits stronger throttling: the upper bound of `parts` is the usual p99 latency
/// divided by this time. Unit: seconds.
const LATENCY_PER_PART: f32 = 0.001;
/// A request counts as delayed if it takes longer than this multiple of the usual p99 latency.
const TOLERANCE: f32 = 1.3;
/// The throttle settles at the strength at which one in this many requests is delayed.
const DELAYED_ONE_IN: f32 = 150.0;
/// The fraction by which one slow request raises the estimate of the p99 latency.
const QUANTILE_STEP: f32 = 0.1;
/// A time slice and a request that are further apart than this have not competed for the CPU.
const OVERLAP: Duration = Duration::from_millis(50);
/// The resolution of timers. A time slice is charged at most this long, because a longer slice was
/// preempted.
const TICK: Duration = Duration::from_millis(1);

/// The throttle for large responses, which all connections share.
pub(crate) struct Throttle {
    cpus: f32,
    state: Mutex<State>,
}

struct State {
    /// The p99 latency of requests while large responses are absent or at their slowest. Unit:
    /// seconds.
    usual: f32,
    /// Large responses get 1/`parts` of the CPU time. A value of 1 or less means no limit.
    parts: f32,
    last_request: Instant,
    /// When the pause after the most recent time slice ends.
    last_pause: Instant,
}

impl Default for Throttle {
    fn default() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let now = Instant::now();
        let state = State { usual: 0.002, parts: 0.0, last_request: now, last_pause: now };
        Self { cpus: cpus as f32, state: Mutex::new(state) }
    }
}

impl Throttle {
    /// Notes a request that has waited for Raft from `start` until `end`.
    pub(crate) fn note_request(&self, start: Instant, end: Instant) {
        // A sample of the requests is enough, so skip this request rather than wait for the lock.
        let Some(mut state) = self.state.try_lock() else { return };
        let latency = (end - start).as_secs_f32();
        let competes = start < state.last_pause + OVERLAP;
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

    /// Returns when a connection may continue after a time slice that took `time`. `None` means as
    /// soon as the other tasks have run.
    pub(crate) fn next_slice(&self, time: Duration) -> Option<Instant> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let parts = if now < state.last_request + OVERLAP { state.parts } else { 0.0 };
        state.last_pause =
            state.last_pause.max(now - TICK) + time.min(TICK).mul_f32(parts / self.cpus);
        Some(state.last_pause).filter(|end| *end > now)
    }

    /// Ends a time slice that took `time`, by pausing or by yielding to other tasks.
    pub(crate) async fn end_slice(&self, time: Duration) {
        match self.next_slice(time) {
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
        let throttle = Throttle::default();
        let start = Instant::now() + Duration::from_secs(3600);
        let requests = |count, millis| {
            (0..count)
                .for_each(|_| throttle.note_request(start, start + Duration::from_millis(millis)));
            throttle.state.lock().parts
        };
        assert!(requests(1000, 20) < 1.0, "a slow disk is no reason");
        throttle.state.lock().last_pause = start;
        assert!(requests(1000, 20) < 1.0);
        assert!((2.0 * PARTS..PARTS_MAX).contains(&requests(30, 50)));
        let first = throttle.next_slice(TICK);
        assert!(first > Some(start) && throttle.next_slice(TICK) > first);
        assert!(requests(5000, 20) < 1.0);
    }
}
