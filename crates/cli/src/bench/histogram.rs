//! Counts durations in buckets that are at most 0.8 % wide, so that memory does not grow with the
//! number of calls.

use std::time::Duration;

/// The durations of all calls of one kind. It stores nanoseconds, and its methods return seconds.
#[derive(Clone, Debug)]
pub(super) struct Histogram(hdrhistogram::Histogram<u64>);

impl Default for Histogram {
    fn default() -> Self {
        Self(hdrhistogram::Histogram::new(2).expect("two significant digits are allowed"))
    }
}

impl Histogram {
    pub(super) fn add(&mut self, duration: Duration) {
        self.0.record(duration.as_nanos() as u64).expect("the histogram grows");
    }

    pub(super) fn merge(&mut self, other: &Histogram) {
        self.0.add(&other.0).expect("the histogram grows");
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len()
    }

    pub(super) fn fastest(&self) -> f64 {
        self.0.min() as f64 / 1e9
    }

    pub(super) fn slowest(&self) -> f64 {
        self.0.max() as f64 / 1e9
    }

    pub(super) fn average(&self) -> f64 {
        self.0.mean() / 1e9
    }

    /// Standard deviation.
    pub(super) fn deviation(&self) -> f64 {
        self.0.stdev() / 1e9
    }

    /// The duration that this share of all calls did not exceed.
    pub(super) fn quantile(&self, share: f64) -> f64 {
        self.0.value_at_quantile(share) as f64 / 1e9
    }

    /// The buckets that are not empty: their middle, and how many calls they hold.
    pub(super) fn buckets(&self) -> impl Iterator<Item = (f64, u64)> + '_ {
        self.0.iter_recorded().map(|bucket| {
            let middle = self.0.median_equivalent(bucket.value_iterated_to());
            (middle as f64 / 1e9, bucket.count_at_value())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!((high.count(), high.buckets().map(|it| it.1).sum()), (100, 100_u64));
        let figures = [high.fastest(), high.slowest(), high.average(), high.deviation()];
        for (figure, seconds) in figures.into_iter().zip([0.001, 0.1, 0.0505, 0.028_866]) {
            assert!((figure / seconds - 1.0).abs() < 0.008, "{figure}");
        }
        assert!(Histogram::default().quantile(0.5).abs() < f64::EPSILON);
    }
}
