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
    /// A step that is due tests all its targets, however long that takes.
    is_due: bool,
    began: Cell<Instant>,
    has_skipped: Cell<bool>,
}

impl Budget {
    pub(super) fn new(time: Option<Duration>, day: u64, is_due: bool) -> Self {
        Self { time, day, is_due, began: Cell::new(Instant::now()), has_skipped: Cell::new(false) }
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

    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Whether no target was left out.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_skipped.get()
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

    /// Tests batches of seeds as long as one of average length still fits. Seeds have no end, so
    /// the step is complete after any number of them.
    pub(super) fn batches(
        &self,
        count: u64,
        mut test: impl FnMut(u64) -> Result<(), String>,
    ) -> Result<(), String> {
        let before = self.used();
        for batch in 0..count {
            if self.is_spent(before, batch as usize) {
                break;
            }
            test(batch)?;
        }
        Ok(())
    }

    /// Tests the targets from that of the day on. A step that is not due ends with its budget.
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
        for (done, target) in targets.iter().enumerate() {
            if !self.is_due && self.is_spent(before, done) {
                println!("the budget was enough for {done} of {} targets", targets.len());
                self.has_skipped.set(true);
                break;
            }
            test(target)?;
        }
        Ok(())
    }

    /// Whether another test would not fit, going by the `done` ones since `before`.
    fn is_spent(&self, before: Duration, done: usize) -> bool {
        let average = (self.used() - before).checked_div(done as u32);
        self.time.zip(average).is_some_and(|(time, average)| self.used() + average >= time)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn tested(budget: &Budget) -> Vec<u32> {
        let mut tested = Vec::new();
        let outcome = budget.rotate(0..15, |target| {
            tested.push(*target);
            Ok(())
        });
        assert_eq!(outcome, Ok(()));
        assert_eq!(budget.is_complete(), tested.len() == 15);
        tested
    }

    #[test]
    fn each_target_has_its_day_and_a_full_run_has_all() {
        let of_day = |day| tested(&Budget::new(Some(Duration::ZERO), day, false));
        let month = Vec::from_iter((20_000..20_030).flat_map(of_day));
        assert_eq!((month.len(), BTreeSet::from_iter(&month).len()), (30, 15));
        assert_eq!(tested(&Budget::new(None, 20_000, false)).len(), 15);
        assert!(Budget::new(None, 0, false).rotate(0..3, |_| Err("broken".to_owned())).is_err());
    }

    #[test]
    fn the_budget_of_a_due_step_limits_only_its_seeds() {
        let budget = Budget::new(Some(Duration::ZERO), 20_000, true);
        assert_eq!(tested(&budget).len(), 15);
        let mut batches = Vec::new();
        let outcome = budget.batches(125, |batch| {
            batches.push(batch);
            Ok(())
        });
        assert_eq!((outcome, batches, budget.is_complete()), (Ok(()), vec![0], true));
    }
}
