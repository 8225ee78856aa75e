//! Calculates the duration of a member's log syncs from its metrics: the mean of the last second
//! and the 99th percentile of the last 30 seconds.

use std::collections::VecDeque;

const NAME: &str = "etcd_disk_wal_fsync_duration_seconds";
/// Samples that the percentile covers, one per second.
const SAMPLES_MAX: usize = 30;

/// One sample of the histogram.
#[derive(Clone, Debug, Default, PartialEq)]
struct HistogramSample {
    /// Upper bounds in seconds with cumulative counts, in ascending order. The last bound is
    /// infinite.
    buckets: Vec<(f64, u64)>,
    sum_seconds: f64,
    count: u64,
}

/// The calculated durations.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct FsyncTimes {
    /// Mean of the last second that had any sync. Unit: seconds.
    pub(crate) last_seconds: Option<f64>,
    /// Upper bound of the histogram's bucket that holds the 99th percentile. Unit: seconds.
    pub(crate) p99_seconds: Option<f64>,
}

/// The latest samples of one member.
#[derive(Debug, Default)]
pub(crate) struct FsyncHistory {
    samples: VecDeque<HistogramSample>,
    times: FsyncTimes,
}

impl FsyncHistory {
    /// Adds a sample from the text of `/metrics` and returns the current durations.
    pub(crate) fn add_sample(&mut self, metrics: &str) -> FsyncTimes {
        let now = HistogramSample::parse(metrics);
        // After a restart, the counters begin at zero.
        if self.samples.back().is_some_and(|before| before.count > now.count) {
            self.samples.clear();
        }
        let zero = HistogramSample::default();
        let before = self.samples.back().unwrap_or(&zero);
        if now.count > before.count {
            let seconds = now.sum_seconds - before.sum_seconds;
            self.times.last_seconds = Some(seconds / (now.count - before.count) as f64);
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.times.p99_seconds =
            now.p99_since(self.samples.front().unwrap_or(&zero)).or(self.times.p99_seconds);
        self.samples.push_back(now);
        self.times
    }
}

impl HistogramSample {
    fn parse(metrics: &str) -> Self {
        let mut sample = Self::default();
        for line in metrics.lines() {
            let Some(rest) = line.strip_prefix(NAME) else { continue };
            let Some((what, value)) = rest.rsplit_once(' ') else { continue };
            let value: f64 = value.parse().unwrap_or_default();
            // The conversion is exact: counts stay far below 2^53.
            let count = value as u64;
            if let Some(bound) = what.strip_prefix("_bucket{le=\"") {
                let bound = bound.trim_end_matches("\"}").parse().unwrap_or(f64::INFINITY);
                sample.buckets.push((bound, count));
            } else if what == "_sum" {
                sample.sum_seconds = value;
            } else if what == "_count" {
                sample.count = count;
            }
        }
        sample
    }

    /// Upper bound for 99 % of the syncs since `before`; `None` if there were none.
    fn p99_since(&self, before: &Self) -> Option<f64> {
        let total = self.count.checked_sub(before.count).filter(|total| *total > 0)?;
        let wanted = total - total / 100;
        let earlier = |index: usize| before.buckets.get(index).map_or(0, |(_, count)| *count);
        let found = self
            .buckets
            .iter()
            .enumerate()
            .find(|(index, (_, count))| count.saturating_sub(earlier(*index)) >= wanted);
        found.map(|(_, (bound, _))| *bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(fast: u64, slow: u64, sum: f64) -> String {
        let count = fast + slow;
        format!(
            "# TYPE {NAME} histogram\n{NAME}_bucket{{le=\"0.001\"}} {fast}\n\
             {NAME}_bucket{{le=\"0.016\"}} {count}\n{NAME}_bucket{{le=\"+Inf\"}} {count}\n\
             {NAME}_sum {sum}\n{NAME}_count {count}\nother 7\n"
        )
    }

    #[test]
    fn times_follow_the_counters() {
        let mut fsync = FsyncHistory::default();
        assert_eq!(fsync.add_sample("nothing"), FsyncTimes::default());
        let times = fsync.add_sample(&metrics(99, 1, 0.1));
        assert_eq!(times.p99_seconds, Some(0.001));
        assert!((times.last_seconds.expect("some") - 0.001).abs() < 1e-9);
        let times = fsync.add_sample(&metrics(99, 11, 0.2));
        assert_eq!(times.p99_seconds, Some(0.016));
        assert!((times.last_seconds.expect("some") - 0.01).abs() < 1e-9);
        // Without new syncs, the last values stay. After a restart, counting starts again.
        assert_eq!(fsync.add_sample(&metrics(99, 11, 0.2)), times);
        assert_eq!(fsync.add_sample(&metrics(1, 0, 0.001)).p99_seconds, Some(0.001));
    }
}
