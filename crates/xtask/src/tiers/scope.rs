//! The sizes and seeds of one run of the nightly suite.

use std::ops::Range;

/// More seeds than any step gets through in a day.
const SEEDS_PER_DAY: u64 = 10_000;

pub(super) struct Scope {
    pub(super) is_full: bool,
    /// Days since 1970.
    pub(super) day: u64,
}

impl Scope {
    /// The size of a test: `nightly`, or `full` in a full run.
    pub(super) fn size<T>(&self, nightly: T, full: T) -> T {
        if self.is_full { full } else { nightly }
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
}
