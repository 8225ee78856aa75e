//! Large responses give way to calls that wait for Raft. Each connection sends them in short turns.
//! While such a call is open, a pause follows each turn, in the order in which the turns ended.
//! Otherwise they have all processors.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// While they give way, large responses get one part in this many of the processors.
const PARTS: u32 = 8;

/// What all connections share.
pub(crate) struct Pace {
    processors: u32,
    urgent: AtomicUsize,
    /// When the pause of the last turn ends.
    last_pause: Mutex<Instant>,
}

/// A call that waits for Raft, until it is dropped.
pub(crate) struct Urgent<'a>(&'a Pace);

impl Default for Pace {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from) as u32;
        Self { processors, urgent: AtomicUsize::new(0), last_pause: Mutex::new(Instant::now()) }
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
        if self.urgent.load(Relaxed) == 0 {
            return None;
        }
        let mut last = self.last_pause.lock();
        *last = Instant::now().max(*last) + time * PARTS / self.processors;
        Some(*last)
    }
}

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        self.0.urgent.fetch_sub(1, Relaxed);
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
        assert_eq!(pace.next_turn(time), None, "nothing is owed");
    }
}
