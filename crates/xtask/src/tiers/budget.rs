//! The time that a nightly step has after its builds, and the seeds and targets of the day.

use std::cell::Cell;
use std::ops::Range;
use std::time::{Duration, Instant};

/// More seeds than any step gets through in a day.
const SEEDS_PER_DAY: u64 = 10_000;

pub(super) struct Budget {
    /// `None` in a full run.
    time: Option<Duration>,
    /// Days since 1970.
    day: u64,
    began: Cell<Instant>,
}

impl Budget {
    pub(super) fn new(time: Option<Duration>, day: u64) -> Self {
        Self { time, day, began: Cell::new(Instant::now()) }
    }

    /// Runs a build, whose time does not count.
    pub(super) fn build<T>(&self, build: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let built = build();
        self.began.set(self.began.get() + began.elapsed());
        built
    }

    pub(super) fn used(&self) -> Duration {
        self.began.get().elapsed()
    }

    /// The size of a test: `nightly`, or `full` in a full run.
    pub(super) fn size<T>(&self, nightly: T, full: T) -> T {
        if self.time.is_some() { nightly } else { full }
    }

    /// The first seed of the day. The factor is odd and no multiple of 3 or 5, because harnesses
    /// choose file systems and workloads by remainders of the seed.
    pub(super) fn seed(&self) -> u64 {
        self.day * (SEEDS_PER_DAY + 1)
    }

    /// One of several batches of the day's seeds.
    pub(super) fn seeds(&self, batch: u64, size: u64) -> Range<u64> {
        self.seed() + batch * size..self.seed() + (batch + 1) * size
    }

    /// Tests the targets from that of the day on, as long as one of average length still fits.
    pub(super) fn rotate<T>(
        &self,
        targets: impl IntoIterator<Item = T>,
        mut test: impl FnMut(&T) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut targets = Vec::from_iter(targets);
        if targets.is_empty() {
            return Err("there is nothing to test".to_owned());
        }
        // Steps of the golden ratio spread the days evenly, however many targets one gets through.
        let first = (self.day as f64 * 0.618_033_988_749_895).fract() * targets.len() as f64;
        targets.rotate_left(first as usize);
        let before = self.used();
        for (done, target) in (1..).zip(&targets) {
            test(target)?;
            if self.time.is_some_and(|time| self.used() + (self.used() - before) / done > time) {
                println!("the budget was enough for {done} of {} targets", targets.len());
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn tested(time: Option<Duration>, day: u64) -> Vec<u32> {
        let mut tested = Vec::new();
        let outcome = Budget::new(time, day).rotate(0..15, |target| {
            tested.push(*target);
            Ok(())
        });
        assert_eq!(outcome, Ok(()));
        tested
    }

    #[test]
    fn each_target_has_its_day_and_a_full_run_has_all() {
        let month =
            Vec::from_iter((20_000..20_030).flat_map(|day| tested(Some(Duration::ZERO), day)));
        assert_eq!((month.len(), BTreeSet::from_iter(&month).len()), (30, 15));
        assert_eq!(tested(None, 20_000).len(), 15);
        assert!(Budget::new(None, 0).rotate(0..3, |_| Err("broken".to_owned())).is_err());
    }
}
