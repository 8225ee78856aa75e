//! Counts durations in buckets that are at most 1.6 % wide, so that memory does not grow with the
//! number of calls.

use std::time::Duration;

/// Each power of two has `1 << BITS` buckets.
const BITS: u32 = 6;

/// The durations of all calls of one kind.
#[derive(Clone, Debug, Default)]
pub(super) struct Histogram {
    counts: Vec<u64>,
    count: u64,
    /// Unit: seconds, and their squares.
    sum: f64,
    squares: f64,
    fastest: Duration,
    slowest: Duration,
}

impl Histogram {
    pub(super) fn add(&mut self, duration: Duration) {
        let index = index(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
        if self.counts.len() <= index {
            self.counts.resize(index + 1, 0);
        }
        self.counts[index] += 1;
        let seconds = duration.as_secs_f64();
        self.sum += seconds;
        self.squares += seconds * seconds;
        self.fastest = if self.count == 0 { duration } else { self.fastest.min(duration) };
        self.slowest = self.slowest.max(duration);
        self.count += 1;
    }

    pub(super) fn merge(&mut self, other: &Histogram) {
        if other.count == 0 {
            return;
        }
        if self.counts.len() < other.counts.len() {
            self.counts.resize(other.counts.len(), 0);
        }
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
        self.fastest =
            if self.count == 0 { other.fastest } else { self.fastest.min(other.fastest) };
        self.slowest = self.slowest.max(other.slowest);
        self.sum += other.sum;
        self.squares += other.squares;
        self.count += other.count;
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Unit of this and of the following values: seconds.
    pub(super) fn fastest(&self) -> f64 {
        self.fastest.as_secs_f64()
    }

    pub(super) fn slowest(&self) -> f64 {
        self.slowest.as_secs_f64()
    }

    pub(super) fn average(&self) -> f64 {
        self.sum / self.count.max(1) as f64
    }

    /// Standard deviation.
    pub(super) fn deviation(&self) -> f64 {
        (self.squares / self.count.max(1) as f64 - self.average().powi(2)).max(0.0).sqrt()
    }

    /// The duration that this share of all calls did not exceed.
    pub(super) fn quantile(&self, share: f64) -> f64 {
        let rank = ((self.count as f64 * share).ceil() as u64).clamp(1, self.count.max(1));
        let mut seen = 0;
        for (seconds, count) in self.buckets() {
            seen += count;
            if seen >= rank {
                return seconds.clamp(self.fastest(), self.slowest());
            }
        }
        self.slowest()
    }

    /// The buckets that are not empty: their middle, and how many calls they hold.
    pub(super) fn buckets(&self) -> impl Iterator<Item = (f64, u64)> + '_ {
        let filled = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        filled.map(|(index, count)| (middle(index) / 1e9, *count))
    }
}

fn index(nanos: u64) -> usize {
    let shift = nanos.max(1).ilog2().saturating_sub(BITS);
    ((shift as usize) << BITS) + (nanos >> shift) as usize
}

/// The middle of a bucket. Unit: nanoseconds.
fn middle(index: usize) -> f64 {
    let shift = (index >> BITS).saturating_sub(1);
    let first = ((index - (shift << BITS)) as u64) << shift;
    first as f64 + ((1_u64 << shift) - 1) as f64 / 2.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_duration_is_near_the_middle_of_its_bucket() {
        for nanos in (0..200).chain((8..50).map(|power| 3_u64.pow(power / 2) << (power / 3))) {
            let found = middle(index(nanos));
            assert!((found - nanos as f64).abs() <= nanos as f64 / 64.0, "{nanos}: {found}");
        }
    }

    #[test]
    fn quantiles_of_two_histograms_together() {
        let mut low = Histogram::default();
        let mut high = Histogram::default();
        (1..=50).for_each(|ms| low.add(Duration::from_millis(ms)));
        (51..=100).for_each(|ms| high.add(Duration::from_millis(ms)));
        high.merge(&low);
        high.merge(&Histogram::default());
        for (share, seconds) in [(0.0, 0.001), (0.5, 0.05), (0.99, 0.099), (1.0, 0.1)] {
            assert!((high.quantile(share) / seconds - 1.0).abs() < 0.016, "{share}");
        }
        assert_eq!((high.count(), high.fastest(), high.slowest()), (100, 0.001, 0.1));
        assert!((high.average() - 0.0505).abs() < 1e-9);
        assert!((high.deviation() - 0.028_866).abs() < 1e-5);
        assert!(Histogram::default().quantile(0.5).abs() < f64::EPSILON);
    }
}
