//! Prometheus metrics with etcd's names, labels and buckets. This module holds the registry and the
//! metrics that code updates as events happen. `scrape` reads others from their source at scrape
//! time, with the help of `families`. `grpc` counts gRPC calls, and `peers` counts traffic between
//! members. Updating a metric never blocks a request.

pub(crate) mod families;
pub(crate) mod grpc;
pub(crate) mod peers;

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    Encoder, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder, exponential_buckets,
};
use tonic::Code;

/// All metrics that code updates itself. Fields are named like the metric, without `etcd_`.
pub(crate) struct Metrics {
    registry: Registry,
    /// gRPC calls by method and code, updated by `grpc_layer`.
    pub grpc: grpc::GrpcMetrics,
    /// Traffic between members.
    pub peers: peers::PeerMetrics,

    /// `etcd_server_health_success`: `/health` calls answered with true.
    pub server_health_success: IntCounter,
    /// `etcd_server_health_failures`: `/health` calls answered with false.
    pub server_health_failures: IntCounter,
    /// `etcd_server_healthcheck{type,name}`: last result of a livez or readyz check (1 = ok).
    pub server_healthcheck: IntGaugeVec,
    /// `etcd_server_healthchecks_total{type,name,status}`.
    pub server_healthchecks: IntCounterVec,
    /// `etcd_server_client_requests_total{type,client_api_version}`.
    pub server_client_requests: IntCounterVec,

    /// `etcd_server_range_duration_seconds{success}`: range reads, without the wait for consensus.
    pub server_range_duration: OutcomeDurations,

    /// The number of slow reads. `etcd_server_slow_apply_total` is the sum of these and the slow
    /// commands.
    pub(crate) slow_reads: AtomicU64,

    /// `etcd_network_server_stream_failures_total{Type,API}`.
    network_server_stream_failures: IntCounterVec,
    /// `etcd_network_client_grpc_received_bytes_total`: request bytes of all gRPC calls.
    pub network_client_grpc_received_bytes: IntCounter,
    /// `etcd_network_client_grpc_sent_bytes_total`: response bytes of all gRPC calls.
    pub network_client_grpc_sent_bytes: IntCounter,

    /// `etcd_mvcc_hash_duration_seconds`: Maintenance.Hash.
    pub mvcc_hash_duration: Histogram,
    /// `etcd_mvcc_hash_rev_duration_seconds`: Maintenance.HashKV.
    pub mvcc_hash_rev_duration: Histogram,

    /// `etcd_disk_backend_defrag_duration_seconds`.
    pub disk_backend_defrag_duration: Histogram,
    /// `etcd_disk_backend_snapshot_duration_seconds`: Maintenance.Snapshot, first byte to last.
    pub disk_backend_snapshot_duration: Histogram,
    /// `etcd_disk_backend_commit_duration_seconds`: the duration of the commit that ends each
    /// checkpoint of the store.
    pub disk_backend_commit_duration: Histogram,
    /// `etcd_disk_defrag_inflight`.
    pub disk_defrag_inflight: IntGauge,

    /// `etcd_debugging_mvcc_watch_stream_total`: open watch streams.
    pub mvcc_watch_stream: IntGauge,
    /// `etcd_debugging_mvcc_watcher_total`: watchers on all streams.
    pub mvcc_watcher: IntGauge,
    /// `etcd_debugging_mvcc_slow_watcher_total`: watchers that read history to catch up.
    pub mvcc_slow_watcher: IntGauge,
    /// `etcd_debugging_mvcc_pending_events_total`: events queued for streams.
    pub mvcc_pending_events: IntGauge,
    /// `etcd_debugging_mvcc_events_total`: events sent to watchers.
    pub mvcc_events: IntCounter,

    /// `etcd_debugging_lease_renewed_total`.
    pub lease_renewed: IntCounter,
    /// `etcd_debugging_server_lease_expired_total`: expired leases whose revocation this member
    /// proposed.
    pub server_lease_expired: IntCounter,
}

impl Metrics {
    /// Creates all metrics with value zero. `extensive` means `--metrics=extensive`, which adds the
    /// histogram of handling times by method.
    #[must_use]
    pub(crate) fn new(extensive: bool) -> Self {
        let registry = Registry::new();
        let factory = MetricFactory { registry: &registry };
        Self {
            grpc: grpc::GrpcMetrics::new(&registry, extensive),
            peers: peers::PeerMetrics::new(&registry),
            slow_reads: AtomicU64::new(0),
            server_health_success: factory
                .counter("etcd_server_health_success", "The number of successful health checks."),
            server_health_failures: factory
                .counter("etcd_server_health_failures", "The number of failed health checks."),
            server_healthcheck: factory.gauges(
                "etcd_server_healthcheck",
                "The last result of each kind of health check (1 = ok).",
                &["type", "name"],
            ),
            server_healthchecks: factory.counters(
                "etcd_server_healthchecks_total",
                "The number of health checks by kind and result.",
                &["type", "name", "status"],
            ),
            server_client_requests: factory.counters(
                "etcd_server_client_requests_total",
                "The number of client requests by kind and client API version.",
                &["type", "client_api_version"],
            ),
            server_range_duration: factory.outcomes(
                "etcd_server_range_duration_seconds",
                "The latency distributions of txn.Range",
                0.0001,
                20,
            ),
            network_server_stream_failures: factory.counters(
                "etcd_network_server_stream_failures_total",
                "The number of streams of clients that ended with an error.",
                &["Type", "API"],
            ),
            network_client_grpc_received_bytes: factory.counter(
                "etcd_network_client_grpc_received_bytes_total",
                "The number of bytes received from gRPC clients.",
            ),
            network_client_grpc_sent_bytes: factory.counter(
                "etcd_network_client_grpc_sent_bytes_total",
                "The number of bytes sent to gRPC clients.",
            ),
            mvcc_hash_duration: factory.histogram(
                "etcd_mvcc_hash_duration_seconds",
                "Time of a hash of the whole store.",
                0.01,
                15,
            ),
            mvcc_hash_rev_duration: factory.histogram(
                "etcd_mvcc_hash_rev_duration_seconds",
                "Time of a hash of the keys at a revision.",
                0.01,
                15,
            ),
            disk_backend_defrag_duration: factory.histogram(
                "etcd_disk_backend_defrag_duration_seconds",
                "Time of a defragmentation.",
                0.1,
                13,
            ),
            disk_backend_snapshot_duration: factory.histogram(
                "etcd_disk_backend_snapshot_duration_seconds",
                "Time of a snapshot sent to a client.",
                0.01,
                17,
            ),
            disk_backend_commit_duration: factory.histogram(
                "etcd_disk_backend_commit_duration_seconds",
                "The latency distributions of commit called by backend.",
                0.001,
                14,
            ),
            disk_defrag_inflight: factory.gauge(
                "etcd_disk_defrag_inflight",
                "Whether a defragmentation runs (1) or not (0).",
            ),
            mvcc_watch_stream: factory.gauge(
                "etcd_debugging_mvcc_watch_stream_total",
                "The number of open watch streams.",
            ),
            mvcc_watcher: factory
                .gauge("etcd_debugging_mvcc_watcher_total", "The number of watchers."),
            mvcc_slow_watcher: factory.gauge(
                "etcd_debugging_mvcc_slow_watcher_total",
                "The number of watchers that catch up from history.",
            ),
            mvcc_pending_events: factory.gauge(
                "etcd_debugging_mvcc_pending_events_total",
                "The number of events queued for watch streams.",
            ),
            mvcc_events: factory.counter(
                "etcd_debugging_mvcc_events_total",
                "The number of events sent to watchers.",
            ),
            lease_renewed: factory
                .counter("etcd_debugging_lease_renewed_total", "The number of lease renewals."),
            server_lease_expired: factory.counter(
                "etcd_debugging_server_lease_expired_total",
                "The number of leases that ran out.",
            ),
            registry,
        }
    }

    /// Returns a factory for the metrics that a feature registers itself.
    pub(crate) fn factory(&self) -> MetricFactory<'_> {
        MetricFactory { registry: &self.registry }
    }

    /// Counts a stream whose next request cannot be read. As in etcd, it does not count as a
    /// failure if the client has canceled the stream or disconnected.
    pub(crate) fn count_unreadable(&self, api: &str, code: Code) {
        if !matches!(code, Code::Cancelled | Code::Unknown) {
            self.network_server_stream_failures.with_label_values(&["receive", api]).inc();
        }
    }

    /// Encodes the registry and `sources` in Prometheus text format 0.0.4.
    #[must_use]
    pub(crate) fn render(&self, sources: Vec<MetricFamily>) -> Vec<u8> {
        let mut families = self.registry.gather();
        families.extend(sources);
        families.sort_by(|left, right| left.name().cmp(right.name()));
        let mut text = Vec::with_capacity(64 * 1024);
        TextEncoder::new()
            .encode(&families, &mut text)
            .expect("writing to memory cannot fail and every family has a sample");
        text
    }
}

/// The durations of successful and of failed operations. As in etcd, each of the two histograms is
/// exported from its first observation on. Each histogram is looked up only once, so that an
/// observation is cheap.
pub(crate) struct OutcomeDurations {
    family: HistogramVec,
    labels: Vec<String>,
    failed: OnceLock<Histogram>,
    succeeded: OnceLock<Histogram>,
}

impl OutcomeDurations {
    /// Selects the two histograms of one operation. `labels` holds the values of all labels except
    /// the last, `success`.
    fn new(family: &HistogramVec, labels: &[&str]) -> Self {
        Self {
            family: family.clone(),
            labels: labels.iter().map(|label| (*label).to_owned()).collect(),
            failed: OnceLock::new(),
            succeeded: OnceLock::new(),
        }
    }

    /// Records an operation that began at `start` and has just ended.
    pub(crate) fn observe(&self, is_success: bool, start: Instant) {
        self.record(is_success, start.elapsed());
    }

    /// As [`OutcomeDurations::observe`], for a caller that has read the clock already.
    pub(crate) fn record(&self, is_success: bool, took: Duration) {
        let (times, success) =
            if is_success { (&self.succeeded, "true") } else { (&self.failed, "false") };
        let times = times.get_or_init(|| {
            let labels: Vec<&str> = self.labels.iter().map(String::as_str).collect();
            self.family.with_label_values(&[&labels[..], &[success]].concat())
        });
        times.observe(took.as_secs_f64());
    }

    /// Starts timing an operation, which is recorded when the returned value is dropped. The
    /// operation counts as failed unless [`RunningOperation::succeed`] is called.
    pub(crate) fn start(&self) -> RunningOperation<'_> {
        RunningOperation { durations: self, start: Instant::now(), is_success: false }
    }
}

/// An operation whose duration is being measured.
pub(crate) struct RunningOperation<'a> {
    durations: &'a OutcomeDurations,
    start: Instant,
    is_success: bool,
}

impl RunningOperation<'_> {
    /// Ends the operation as a success.
    pub(crate) fn succeed(mut self) {
        self.is_success = true;
    }
}

impl Drop for RunningOperation<'_> {
    fn drop(&mut self) {
        self.durations.observe(self.is_success, self.start);
    }
}

/// Creates and registers metrics. It panics if two have the same name, which is a bug.
pub(crate) struct MetricFactory<'a> {
    registry: &'a Registry,
}

impl MetricFactory<'_> {
    fn register<T: Collector + Clone + 'static>(&self, made: prometheus::Result<T>) -> T {
        let metric = made.expect("metric names are valid");
        self.registry.register(Box::new(metric.clone())).expect("each name is new");
        metric
    }

    pub(crate) fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.register(IntCounter::new(name, help))
    }

    pub(crate) fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.register(IntGauge::new(name, help))
    }

    fn counters(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.register(IntCounterVec::new(Opts::new(name, help), labels))
    }

    fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        self.register(IntGaugeVec::new(Opts::new(name, help), labels))
    }

    fn outcomes(&self, name: &str, help: &str, first: f64, count: usize) -> OutcomeDurations {
        let buckets = exponential_buckets(first, 2.0, count).expect("first > 0 and count > 0");
        let options = HistogramOpts::new(name, help).buckets(buckets);
        OutcomeDurations::new(&self.register(HistogramVec::new(options, &["success"])), &[])
    }

    /// Creates a histogram with `count` buckets, whose bounds double from `first`.
    fn histogram(&self, name: &str, help: &str, first: f64, count: usize) -> Histogram {
        let buckets = exponential_buckets(first, 2.0, count).expect("first > 0 and count > 0");
        self.register(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets)))
    }
}
