//! Builds metrics from values that are read at scrape time.

use kelson_storage::DurationHistogram;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};

/// Metric families that are being collected.
#[derive(Default)]
pub(crate) struct MetricFamilies(pub(crate) Vec<MetricFamily>);

pub(crate) fn labels(pairs: &[(&str, &str)]) -> Vec<LabelPair> {
    let pair = |(name, value): &(&str, &str)| {
        let mut label = LabelPair::default();
        label.set_name((*name).to_owned());
        label.set_value((*value).to_owned());
        label
    };
    pairs.iter().map(pair).collect()
}

impl MetricFamilies {
    fn push(&mut self, name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        self.0.push(family);
    }

    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, vec![(Vec::new(), value)]);
    }

    /// Adds a gauge with one sample per set of labels. `rows` must not be empty.
    pub(crate) fn gauges(&mut self, name: &str, help: &str, rows: Vec<(Vec<LabelPair>, f64)>) {
        let metric = |(labels, value)| {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            let mut metric = Metric::from_label(labels);
            metric.set_gauge(gauge);
            metric
        };
        let metrics = rows.into_iter().map(metric).collect();
        self.push(name, help, MetricType::GAUGE, metrics);
    }

    pub(crate) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.float_counter(name, help, value as f64);
    }

    pub(crate) fn float_counter(&mut self, name: &str, help: &str, value: f64) {
        self.counters(name, help, vec![(Vec::new(), value)]);
    }

    /// Adds a counter for each set of labels.
    pub(crate) fn counters(&mut self, name: &str, help: &str, rows: Vec<(Vec<LabelPair>, f64)>) {
        let metric = |(labels, value)| {
            let mut counter = Counter::default();
            counter.set_value(value);
            let mut metric = Metric::from_label(labels);
            metric.set_counter(counter);
            metric
        };
        self.push(name, help, MetricType::COUNTER, rows.into_iter().map(metric).collect());
    }

    /// Adds a histogram for each set of labels; none if there are no rows.
    pub(crate) fn histograms(
        &mut self,
        name: &str,
        help: &str,
        rows: Vec<(Vec<LabelPair>, DurationHistogram)>,
    ) {
        if rows.is_empty() {
            return;
        }
        let metric = |(labels, times): (Vec<LabelPair>, DurationHistogram)| {
            let mut cumulative_count = 0;
            let cumulative = times.buckets.iter().map(|(bound, calls)| {
                cumulative_count += calls;
                let mut bucket = Bucket::default();
                bucket.set_upper_bound(*bound);
                bucket.set_cumulative_count(cumulative_count);
                bucket
            });
            let mut histogram = Histogram::default();
            histogram.set_bucket(cumulative.collect());
            histogram.set_sample_count(times.count);
            histogram.set_sample_sum(times.seconds);
            let mut metric = Metric::from_label(labels);
            metric.set_histogram(histogram);
            metric
        };
        let metrics = rows.into_iter().map(metric).collect();
        self.push(name, help, MetricType::HISTOGRAM, metrics);
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histograms_are_cumulative() {
        let mut families = MetricFamilies::default();
        let times = DurationHistogram { buckets: vec![(1.0, 2), (2.0, 3)], count: 6, seconds: 9.5 };
        families.histograms("h", "", vec![(labels(&[("op", "x")]), times)]);
        families.histograms("none", "", Vec::new());
        assert_eq!(families.0.len(), 1);
        let histogram = families.0[0].get_metric()[0].get_histogram().clone();
        let counts: Vec<u64> =
            histogram.get_bucket().iter().map(Bucket::cumulative_count).collect();
        assert_eq!(counts, [2, 5]);
        assert_eq!(histogram.get_sample_count(), 6);
    }
}
