//! Large responses give way to calls that wait for Raft. Each connection sends them in short turns.
//! While such calls come, a pause follows each turn, in the order in which the turns ended.
//! Otherwise they have all processors.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// While they give way, large responses get one part in this many of the processors.
const PARTS: u32 = 8;
/// They give way for this long after the last call has ended. The next one is known only once it has had a
/// processor, so it would otherwise wait behind all of them. Unit: microseconds.
const LINGER: u64 = 3000;
/// A turn counts for at most this long. A longer one was interrupted.
const TURN_TIME_MAX: Duration = Duration::from_millis(1);

/// What all connections share.
pub(crate) struct Pace {
    processors: u32,
    urgent: AtomicUsize,
    start: Instant,
    /// Until when the last call counts. Unit: microseconds after `start`.
    lingers_until: AtomicU64,
    /// When the pause of the last turn ends.
    last_pause: Mutex<Instant>,
}

/// A call that waits for Raft, until it is dropped.
pub(crate) struct Urgent<'a>(&'a Pace);

impl Default for Pace {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from) as u32;
        let (urgent, lingers_until, start) =
            (AtomicUsize::new(0), AtomicU64::new(0), Instant::now());
        Self { processors, urgent, start, lingers_until, last_pause: Mutex::new(start) }
    }
}

impl Pace {
    pub(crate) fn urgent(&self) -> Urgent<'_> {
        self.urgent.fetch_add(1, Relaxed);
        Urgent(self)
    }

    /// When a connection may go on whose turn has taken `time`; `None` = as soon as the other tasks
    /// have run.
    pub(crate) fn next_turn(&self, time: Duration) -> Option<Instant> {
        if self.urgent.load(Relaxed) == 0 && self.micros() >= self.lingers_until.load(Relaxed) {
            return None;
        }
        let mut last = self.last_pause.lock();
        *last = Instant::now().max(*last) + time.min(TURN_TIME_MAX) * PARTS / self.processors;
        Some(*last)
    }

    fn micros(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }
}

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        // Only the last of many calls reads the clock.
        if self.0.urgent.fetch_sub(1, Relaxed) == 1 {
            self.0.lingers_until.store(self.0.micros() + LINGER, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_pause_only_beside_urgent_calls_and_in_their_order() {
        let (pace, time) = (Pace::default(), Duration::from_secs(1));
        assert_eq!(pace.next_turn(time), None);
        let urgent = pace.urgent();
        let first = pace.next_turn(time).expect("a pause");
        assert!(pace.next_turn(time) > Some(first));
        drop(urgent);
        std::thread::sleep(Duration::from_micros(LINGER));
        assert_eq!(pace.next_turn(time), None, "nothing is owed");
    }
}
