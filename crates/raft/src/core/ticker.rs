//! Schedules the periodic checks of a member. All ticks fall on multiples of their period, counted
//! from a common instant, so that the checks share their wakeups. While the log does not change, an
//! idle check runs only once a second.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

const IDLE_PERIOD: Duration = Duration::from_secs(1);

/// The time base and the change notification that all tickers of a member share.
#[derive(Debug)]
pub struct Clock {
    start: Instant,
    changes: AtomicU64,
    changed: Notify,
}

impl Clock {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { start: Instant::now(), changes: AtomicU64::new(1), changed: Notify::new() })
    }

    /// Records that the log or the vote has changed, which makes idle tickers resume their normal
    /// periods.
    pub(crate) fn note_change(&self) {
        self.changes.fetch_add(1, SeqCst);
        self.changed.notify_waiters();
    }

    /// Returns the next instant that is a multiple of `period` after the start of the clock.
    pub(crate) fn next(&self, period: Duration) -> Instant {
        let elapsed = self.start.elapsed();
        let begun = elapsed.as_nanos() % period.as_nanos().max(1);
        self.start + elapsed + period - Duration::from_nanos(begun as u64)
    }

    pub fn ticker(self: &Arc<Self>, period: Duration) -> Ticker {
        Ticker { clock: Arc::clone(self), period, changes: 0 }
    }
}

/// Schedules one periodic check.
pub struct Ticker {
    clock: Arc<Clock>,
    period: Duration,
    /// The value of the clock's change counter when the wait for the last tick began.
    changes: u64,
}

impl Ticker {
    /// Waits for the next multiple of the period, and returns its offset from the start of the
    /// clock. Cancel safe.
    pub async fn tick(&mut self) -> Duration {
        self.tick_or_idle(false).await
    }

    /// Like [`Ticker::tick`], but if `may_idle` is true and neither the log nor the vote changes,
    /// waits for the next full second instead.
    pub async fn tick_or_idle(&mut self, may_idle: bool) -> Duration {
        let clock = &self.clock;
        let changed = clock.changed.notified();
        let changes = clock.changes.load(SeqCst);
        let mut due = clock.next(self.period);
        if may_idle && changes == self.changes {
            due = clock.next(self.period.max(IDLE_PERIOD));
            if tokio::time::timeout_at(due, changed).await.is_ok() {
                due = due.min(clock.next(self.period));
            }
        }
        sleep_until(due).await;
        self.changes = changes;
        due - clock.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn an_idle_ticker_waits_for_the_second_or_for_a_change() {
        let clock = Clock::new();
        tokio::time::sleep(30 * MS).await;
        let mut ticker = clock.ticker(100 * MS);
        for (may_idle, millis) in [(true, 100), (false, 200), (true, 1000), (true, 2000)] {
            assert_eq!(ticker.tick_or_idle(may_idle).await, millis * MS);
        }
        let change = async {
            tokio::time::sleep(250 * MS).await;
            clock.note_change();
        };
        assert_eq!(tokio::join!(ticker.tick_or_idle(true), change).0, 2300 * MS);
        for millis in [2400, 3000] {
            assert_eq!(ticker.tick_or_idle(true).await, millis * MS);
            assert_eq!(clock.start.elapsed(), millis * MS);
        }
    }
}
