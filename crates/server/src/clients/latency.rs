//! The 99th percentile of latencies, for the charts of the status page.

use std::time::Duration;

use kelson_storage::DurationHistogram;

/// The number of histogram buckets for each doubling of the latency. A percentile is therefore off
/// by at most an eighth.
const STEPS: usize = 8;
/// This many buckets cover `u32::MAX` microseconds, which is over an hour.
const BUCKETS: usize = 30 * STEPS;

/// A histogram of the latencies of requests.
pub(crate) struct Latencies([u32; BUCKETS]);

impl Default for Latencies {
    fn default() -> Self {
        Self([0; BUCKETS])
    }
}

impl Latencies {
    pub(super) fn record(&mut self, latency: Duration) {
        let micros = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX) as usize;
        let shift = (micros / STEPS).checked_ilog2().unwrap_or(0) as usize;
        let count = &mut self.0[shift * STEPS + (micros >> shift)];
        *count = count.saturating_add(1);
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_add(more);
        }
    }

    /// Returns the 99th percentile in milliseconds, or `None` if no request was recorded.
    pub(crate) fn p99_ms(&self) -> Option<f64> {
        let buckets = self.0.iter().enumerate().map(|(at, count)| {
            let shift = (at / STEPS).saturating_sub(1);
            let end_micros = ((at - shift * STEPS + 1) as u64) << shift;
            (end_micros as f64 / 1e3, u64::from(*count))
        });
        p99(buckets, self.0.iter().copied().map(u64::from).sum())
    }
}

/// Returns the 99th percentile, in milliseconds, of the durations that were recorded between the
/// histograms `old` and `new`. Returns `None` if there are none.
pub(crate) fn p99_ms_between(old: &DurationHistogram, new: &DurationHistogram) -> Option<f64> {
    let pairs = old.buckets.iter().zip(&new.buckets);
    let buckets = pairs.map(|(old, new)| (new.0 * 1e3, new.1 - old.1));
    p99(buckets, new.count - old.count)
}

/// Computes the 99th percentile from the upper bound and the count of each bucket, interpolating as
/// Prometheus does.
fn p99(buckets: impl Iterator<Item = (f64, u64)>, total: u64) -> Option<f64> {
    if total == 0 {
        return None;
    }
    let mut rank = total as f64 * 0.99;
    let mut start = 0.0;
    for (end, count) in buckets {
        if rank <= count as f64 {
            return Some(start + (end - start) * rank / count as f64);
        }
        rank -= count as f64;
        start = end;
    }
    Some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p99_is_within_an_eighth_at_each_magnitude_and_ignores_rarer_outliers() {
        for micros in (3..32).flat_map(|power| [1 << power, (3 << power) / 2, (2 << power) - 1]) {
            let mut latencies = Latencies::default();
            for (count, micros) in [(980, 1), (15, micros), (5, u64::MAX)] {
                (0..count).for_each(|_| latencies.record(Duration::from_micros(micros)));
            }
            let p99_micros = latencies.p99_ms().expect("requests") * 1e3;
            assert!((p99_micros / micros as f64 - 1.0).abs() <= 0.125, "{micros}: {p99_micros}");
        }
        assert_eq!(Latencies::default().p99_ms(), None);
    }

    #[test]
    fn only_the_syncs_since_the_last_sample_count() {
        let histogram = |fast: u64, slow: u64| DurationHistogram {
            buckets: vec![(0.001, fast), (0.002, slow)],
            count: fast + slow,
            seconds: 0.0,
        };
        let p99 = p99_ms_between(&histogram(0, 500), &histogram(100, 500));
        assert!(p99.is_some_and(|ms| (ms - 0.99).abs() < 1e-9), "{p99:?}");
        assert_eq!(p99_ms_between(&histogram(1, 1), &histogram(1, 1)), None);
    }
}
