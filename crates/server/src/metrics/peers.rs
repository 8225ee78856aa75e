//! Metrics of the traffic between members, with etcd's names. Labels such as `To` hold member ids
//! in lower-case hexadecimal. `scrape` sets the metrics that are not counted as events happen.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_raft::PeerCounters;
use parking_lot::Mutex;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    exponential_buckets,
};

/// Metrics of the other members.
pub(crate) struct PeerMetrics {
    /// `etcd_network_peer_round_trip_time_seconds{To}`.
    pub round_trip: HistogramVec,
    /// `etcd_network_peer_sent_failures_total{To}`.
    pub sent_failures: IntCounterVec,
    /// `etcd_network_peer_sent_bytes_total{To}`.
    pub sent_bytes: IntCounterVec,
    /// `etcd_network_peer_received_bytes_total{From}`.
    pub received_bytes: IntCounterVec,
    /// `etcd_network_peer_received_failures_total{From}`.
    pub received_failures: IntCounterVec,
    /// `etcd_network_disconnected_peers_total{Local,Remote}`.
    pub disconnected: IntCounterVec,
    /// `etcd_network_active_peers{Local,Remote}`: set at scrape time.
    pub(crate) active: IntGaugeVec,
    /// `etcd_network_known_peers{Local,Remote}`: set at scrape time.
    pub(crate) known: IntGaugeVec,
    /// `etcd_server_snapshot_apply_in_progress_total`: set at scrape time.
    applying: IntGauge,
    /// `etcd_network_snapshot_send_*{To}` and `..._receive_*{From}`.
    sending: SnapshotMetrics,
    receiving: SnapshotMetrics,
    /// The values of the cumulative counters at the previous scrape, by member id.
    last_scrape: Mutex<BTreeMap<u64, PeerCounters>>,
    /// `etcd_server_learner_promote_successes`.
    pub promote_successes: IntCounter,
    /// `etcd_server_learner_promote_failures{Reason}`.
    pub promote_failures: IntCounterVec,
}

/// Snapshots sent to or received from other members.
struct SnapshotMetrics {
    inflights: IntGaugeVec,
    successes: IntCounterVec,
    failures: IntCounterVec,
    durations: HistogramVec,
}

impl SnapshotMetrics {
    fn new(registry: &Registry, direction: &str, label: &str) -> Self {
        let name = |what: &str| format!("etcd_network_snapshot_{direction}_{what}");
        let counters = |what: &str, help: &str| {
            register(registry, IntCounterVec::new(Opts::new(name(what), help), &[label]))
        };
        let inflights = Opts::new(name("inflights_total"), "Snapshots under way.");
        let durations = HistogramOpts::new(
            name("total_duration_seconds"),
            "Time of a snapshot between members, first byte to last.",
        );
        let buckets = exponential_buckets(0.1, 2.0, 10).expect("positive start and count");
        Self {
            inflights: register(registry, IntGaugeVec::new(inflights, &[label])),
            successes: counters("success", "Snapshots that were taken."),
            failures: counters("failures", "Snapshots that were not taken."),
            durations: register(registry, HistogramVec::new(durations.buckets(buckets), &[label])),
        }
    }

    fn add(&self, member: &str, now: i64, successes: u64, failures: u64, took: &[Duration]) {
        self.inflights.with_label_values(&[member]).set(now);
        self.successes.with_label_values(&[member]).inc_by(successes);
        self.failures.with_label_values(&[member]).inc_by(failures);
        for took in took {
            self.durations.with_label_values(&[member]).observe(took.as_secs_f64());
        }
    }
}

fn register<T: prometheus::core::Collector + Clone + 'static>(
    registry: &Registry,
    made: prometheus::Result<T>,
) -> T {
    let metric = made.expect("metric names of this file are valid");
    registry.register(Box::new(metric.clone())).expect("each name of this file is new");
    metric
}

impl PeerMetrics {
    /// Creates all metrics with value zero.
    pub(super) fn new(registry: &Registry) -> Self {
        let counters = |name: &str, help: &str, labels: &[&str]| {
            register(registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            register(registry, IntGaugeVec::new(Opts::new(name, help), labels))
        };
        let buckets = exponential_buckets(0.0001, 2.0, 16).expect("positive start and count");
        let round_trip = HistogramOpts::new(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-Trip-Time histogram between peers",
        );
        Self {
            round_trip: register(registry, HistogramVec::new(round_trip.buckets(buckets), &["To"])),
            sent_failures: counters(
                "etcd_network_peer_sent_failures_total",
                "The number of messages to other members that got no answer.",
                &["To"],
            ),
            sent_bytes: counters(
                "etcd_network_peer_sent_bytes_total",
                "The number of bytes sent to other members.",
                &["To"],
            ),
            received_bytes: counters(
                "etcd_network_peer_received_bytes_total",
                "The number of bytes received from other members.",
                &["From"],
            ),
            received_failures: counters(
                "etcd_network_peer_received_failures_total",
                "The number of requests from other members that could not be read to their end.",
                &["From"],
            ),
            disconnected: counters(
                "etcd_network_disconnected_peers_total",
                "The number of times that a connected member was lost.",
                &["Local", "Remote"],
            ),
            active: gauges(
                "etcd_network_active_peers",
                "Whether another member is connected (1) or not (0).",
                &["Local", "Remote"],
            ),
            known: gauges(
                "etcd_network_known_peers",
                "The members that are known, this one included.",
                &["Local", "Remote"],
            ),
            applying: register(
                registry,
                IntGauge::new(
                    "etcd_server_snapshot_apply_in_progress_total",
                    "Whether a snapshot of the leader is being taken (1) or not (0).",
                ),
            ),
            sending: SnapshotMetrics::new(registry, "send", "To"),
            receiving: SnapshotMetrics::new(registry, "receive", "From"),
            last_scrape: Mutex::default(),
            promote_successes: register(
                registry,
                IntCounter::new(
                    "etcd_server_learner_promote_successes",
                    "The number of learners that this member promoted.",
                ),
            ),
            promote_failures: counters(
                "etcd_server_learner_promote_failures",
                "The number of promotions that this member refused, by reason.",
                &["Reason"],
            ),
        }
    }

    /// Adds the increase since the previous scrape. The lock is held while the counters are read:
    /// two scrapes could otherwise add their values in the wrong order, and count an increase
    /// twice.
    pub(crate) fn add_increase(&self, read: impl FnOnce() -> Vec<(u64, PeerCounters)>) {
        let mut last_scrape = self.last_scrape.lock();
        let mut receiving = 0;
        for (id, now) in read() {
            let before = last_scrape.remove(&id).unwrap_or_default();
            let member = format!("{id:x}");
            let failures = now.send_failures.saturating_sub(before.send_failures);
            self.sent_failures.with_label_values(&[&member]).inc_by(failures);
            for took in &now.round_trips {
                self.round_trip.with_label_values(&[&member]).observe(took.as_secs_f64());
            }
            self.sending.add(
                &member,
                now.snapshots_sending.try_into().unwrap_or(i64::MAX),
                now.snapshots_sent.saturating_sub(before.snapshots_sent),
                now.snapshot_send_failures.saturating_sub(before.snapshot_send_failures),
                &now.snapshot_send_times,
            );
            self.receiving.add(
                &member,
                now.snapshots_receiving.try_into().unwrap_or(i64::MAX),
                now.snapshots_received.saturating_sub(before.snapshots_received),
                now.snapshot_receive_failures.saturating_sub(before.snapshot_receive_failures),
                &now.snapshot_receive_times,
            );
            receiving += now.snapshots_receiving;
            last_scrape.insert(id, now);
        }
        self.applying.set(i64::from(receiving > 0));
    }
}

/// Bytes transferred since the previous call of `take`.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    sent: AtomicU64,
    received: AtomicU64,
}

impl Traffic {
    /// Adds written bytes.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Adds read bytes.
    pub(crate) fn received(&self, bytes: usize) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn take(&self) -> (u64, u64) {
        (self.sent.swap(0, Ordering::Relaxed), self.received.swap(0, Ordering::Relaxed))
    }
}

/// Traffic of the connections that this member opened, by URL. It is mapped to members at scrape
/// time, because a URL can move to another member while a connection is open.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrafficByUrl(Arc<Mutex<HashMap<String, Arc<Traffic>>>>);

impl TrafficByUrl {
    /// Returns the counters of a URL and creates them on first use. URLs come from the member list
    /// and the flags, so the map stays small.
    #[must_use]
    pub(crate) fn for_url(&self, url: &str) -> Arc<Traffic> {
        Arc::clone(self.0.lock().entry(url.to_owned()).or_default())
    }

    pub(crate) fn of(&self, url: &str) -> Option<Arc<Traffic>> {
        self.0.lock().get(url).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrapes_at_the_same_moment_count_each_failure_once() {
        let metrics = PeerMetrics::new(&Registry::new());
        let failures = AtomicU64::new(0);
        let read = || {
            let send_failures = failures.fetch_add(1, Ordering::Relaxed) + 1;
            std::thread::yield_now();
            vec![(7, PeerCounters { send_failures, ..PeerCounters::default() })]
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..1000).for_each(|_| metrics.add_increase(read)));
            }
        });
        assert_eq!(metrics.sent_failures.with_label_values(&["7"]).get(), 4000);
    }
}
