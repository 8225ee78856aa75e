//! Metrics that are read from their source at scrape time: the member's status, the store, the log
//! and the process. Nothing is counted here. A scrape takes a few locks and reads some files of
//! `/proc`.

pub(crate) mod peers;
mod usage;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kelson_config::FeatureGates;
use kelson_config::version::{ETCD_VERSION, KELSON_VERSION};
use kelson_storage::{DurationHistogram, StoreTimes};
use procfs::process::Process;

use crate::app::App;
use crate::metrics::Metrics;
use crate::metrics::families::{MetricFamilies, labels};
use crate::migration::{self, Migration};
use crate::peers::probes::Probes;

/// The parts of a running member that a scrape reads.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) app: App,
    pub(crate) probes: Arc<Probes>,
    pub(crate) migration: Arc<Migration>,
}

/// The text of `/metrics`. `sources` is `None` while the member is starting. `shows_prefixes` says
/// whether the reader may see the names of keys.
pub(crate) fn page(
    metrics: &Metrics,
    sources: Option<&Sources>,
    is_repairing: bool,
    gates: &FeatureGates,
    shows_prefixes: bool,
) -> Vec<u8> {
    let mut families = MetricFamilies::default();
    versions(&mut families, gates);
    process(&mut families);
    families.gauge(
        "kelson_state_repairing",
        "1 while this member fetches another member's state in place of its own.",
        f64::from(is_repairing),
    );
    match sources {
        Some(Sources { app, probes, migration }) => {
            consensus(&mut families, app, migration);
            store(&mut families, app);
            log(&mut families, app);
            peers::refresh(&metrics.peers, app, probes);
            usage::budget(&mut families, app);
            if shows_prefixes {
                usage::kinds(&mut families, app);
                usage::limited_calls(&mut families, app);
            }
        }
        None => families.gauge("etcd_server_has_leader", HAS_LEADER, 0.0),
    }
    // The sources come first, because some of them update metrics of the registry.
    metrics.render(families.0)
}

const HAS_LEADER: &str = "Whether or not a leader exists. 1 is existence, 0 is not.";

fn versions(families: &mut MetricFamilies, gates: &FeatureGates) {
    families.gauges(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        vec![(labels(&[("server_version", ETCD_VERSION)]), 1.0)],
    );
    families.gauges(
        "kelson_build_info",
        "Version of this program itself.",
        vec![(labels(&[("version", KELSON_VERSION)]), 1.0)],
    );
    let features = gates.all().map(|(name, stage, enabled)| {
        (labels(&[("name", name), ("stage", stage)]), f64::from(u8::from(enabled)))
    });
    families.gauges(
        "etcd_server_feature_enabled",
        "Whether or not a feature is enabled. 1 is enabled, 0 is not.",
        features.collect(),
    );
}

fn consensus(families: &mut MetricFamilies, app: &App, migration: &Migration) {
    let status = app.node.status();
    let flag = |is_set: bool| f64::from(u8::from(is_set));
    families.gauge("etcd_server_has_leader", HAS_LEADER, flag(status.leader.is_some()));
    families.gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        flag(status.is_leader),
    );
    families.gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        flag(status.is_learner),
    );
    families.counter(
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        status.leader_changes,
    );
    families.gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        status.committed_index as f64,
    );
    families.gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        status.applied_index as f64,
    );
    let counted = app.node.counters();
    families.gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        counted.proposals_pending as f64,
    );
    let failover = app.node.failover_state();
    families.gauge(
        "kelson_log_unsynced_bytes",
        "Bytes of log entries that wait for a sync.",
        failover.unsynced_bytes as f64,
    );
    families.gauge(
        "kelson_group_commit",
        "1 while the member is short of CPU, and delays concurrent writes to replicate them together.",
        f64::from(u8::from(failover.group_commit)),
    );
    families.gauge(
        "kelson_disk_stall_seconds",
        "For how long the disk has finished nothing although work waits.",
        failover.disk_stall.as_secs_f64(),
    );
    families.gauge(
        "kelson_avoids_leadership",
        "Whether this member leads only while no other can.",
        f64::from(u8::from(app.node.avoids_leadership())),
    );
    migration::metrics::add(families, migration);
    families.gauge(
        "kelson_backups_expected",
        "1 from the first backup of the cluster until `kelson backup off`.",
        f64::from(u8::from(app.reader.expects_backups())),
    );
    let counters = [
        (
            "etcd_server_heartbeat_send_failures_total",
            "How often this leader was more than an interval late with its heartbeats.",
            failover.late_heartbeats,
        ),
        (
            "kelson_proposals_retried_total",
            "Proposals that were lost with a leader and proposed again.",
            failover.proposals_retried,
        ),
        (
            "kelson_leader_crashes_total",
            "Elections begun early because the leader refused connections.",
            failover.leader_crashes,
        ),
        (
            "kelson_slow_leader_transfers_total",
            "Transfers of leadership because this member was much slower than the others.",
            failover.slow_leader_transfers,
        ),
        (
            "etcd_server_proposals_failed_total",
            "The total number of failed proposals seen.",
            counted.proposals_failed,
        ),
        (
            "etcd_server_read_indexes_failed_total",
            "The total number of failed read indexes seen.",
            counted.reads_failed,
        ),
        (
            "etcd_server_slow_read_indexes_total",
            "The total number of pending read indexes not in sync with leader's or timed out.",
            counted.reads_slow,
        ),
    ];
    for (name, help, value) in counters {
        families.counter(name, help, value);
    }
    families.gauges(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        vec![(labels(&[("server_id", &format!("{:x}", status.member_id))]), 1.0)],
    );
    if let Some(version) = app.reader.cluster_version() {
        let minor = version.rsplit_once('.').map_or(version.as_str(), |(minor, _)| minor);
        families.gauges(
            "etcd_cluster_version",
            "Which version is running. 1 for 'cluster_version' label with current cluster version.",
            vec![(labels(&[("cluster_version", minor)]), 1.0)],
        );
    }
    let alarms = app.reader.alarms();
    if !alarms.is_empty() {
        let rows = alarms.iter().map(|alarm| {
            let id = format!("{:x}", alarm.member_id);
            let kind = alarm.alarm().as_str_name().to_owned();
            (labels(&[("server_id", &id), ("alarm_type", &kind)]), 1.0)
        });
        families.gauges(
            "etcd_debugging_server_alarms",
            "Alarms for every member in cluster. 1 for 'server_id' label with current ID.",
            rows.collect(),
        );
    }
}

fn store(families: &mut MetricFamilies, app: &App) {
    let reader = &app.reader;
    let sizes = reader.sizes();
    for took in reader.take_checkpoints() {
        app.metrics.disk_backend_commit_duration.observe(took.as_secs_f64());
    }
    // As in etcd, -1 means no quota. With 0, etcd's standard alerts would divide by zero.
    let quota = app.limits.quota_backend_bytes.max(-1);
    families.gauge(
        "etcd_server_quota_backend_bytes",
        "Current backend storage quota size in bytes.",
        quota as f64,
    );
    let physical = "Total size of the underlying database physically allocated in bytes.";
    families.gauge("etcd_mvcc_db_total_size_in_bytes", physical, sizes.total as f64);
    // Old public dashboards still query this name.
    families.gauge("etcd_debugging_mvcc_db_total_size_in_bytes", physical, sizes.total as f64);
    families.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Total size of the underlying database logically in use in bytes.",
        sizes.in_use_of_total() as f64,
    );
    families.gauge(
        "kelson_db_unpacked_bytes",
        "Size of all retained revisions without compression. etcd needs at least this much.",
        sizes.in_use as f64,
    );
    families.gauge(
        "kelson_keys_memory_bytes",
        "Memory of the keys, their revisions, leases, and the values that are in memory.",
        reader.keys_memory() as f64,
    );
    families.gauge("kelson_keys_memory_fill_ratio", "How much of their part of the memory limit keys and leases take. At 1, writes are refused.", reader.keys_fill() as f64 / 100.0);
    families.gauge(
        "kelson_damaged_states",
        "Damaged states that this member has set aside, and nobody has deleted.",
        app.damaged_states().len() as f64,
    );
    let keys = reader.key_count() as f64;
    families.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", keys);
    families.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision of store.",
        reader.revision() as f64,
    );
    families.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction in store.",
        reader.compacted() as f64,
    );
    families.gauge(
        "etcd_debugging_auth_revision",
        "The current revision of auth store.",
        reader.auth_revision() as f64,
    );
    let stats = reader.stats();
    families.gauge(
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "The total size of put kv pairs seen by this member.",
        stats.put_bytes as f64,
    );
    // etcd always has one open read transaction. Its counterpart here is the pin with which the
    // watch hub protects revisions from compaction. The hub releases the pin while it is idle, so
    // the count is increased by one in that case.
    let pins = reader.open_pins() + usize::from(!reader.feed().is_followed());
    families.gauge(
        "etcd_mvcc_db_open_read_transactions",
        "The number of readers that hold an old revision.",
        pins as f64,
    );
    let mut applied = reader.times();
    applied.slow_applies += app.metrics.slow_reads.load(Relaxed);
    times(families, &applied);
    leases(families, &applied);
    let counters = [
        ("etcd_mvcc_put_total", "Total number of puts seen by this member.", stats.puts),
        ("etcd_mvcc_delete_total", "Total number of deletes seen by this member.", stats.deletes),
        ("etcd_mvcc_range_total", "Total number of ranges seen by this member.", stats.ranges),
        ("etcd_mvcc_txn_total", "Total number of txns with several operations.", stats.txns),
        // Zabbix's template for etcd requires this metric and has no fallback.
        (
            "etcd_debugging_store_expires_total",
            "Expired keys of the v2 store: 0, as in etcd 3.7.",
            0,
        ),
        (
            "kelson_disk_reads_total",
            "Total number of reads of old revisions, and of values that are not in memory.",
            stats.disk_reads,
        ),
        (
            "etcd_debugging_mvcc_db_compaction_keys_total",
            "Total number of db keys compacted.",
            stats.compacted_rows,
        ),
    ];
    for (name, help, value) in counters {
        families.counter(name, help, value);
    }
}

fn times(families: &mut MetricFamilies, times: &StoreTimes) {
    let rows = times.apply.iter().map(|(op, is_success, read)| {
        let success = if *is_success { "true" } else { "false" };
        let labels = labels(&[("version", "v3"), ("op", op), ("success", success)]);
        (labels, read.clone())
    });
    families.histograms(
        "etcd_server_apply_duration_seconds",
        "The latency distributions of commands applied.",
        rows.collect(),
    );
    families.counter(
        "etcd_server_slow_apply_total",
        "The total number of slow apply requests.",
        times.slow_applies,
    );
    families.gauge(
        "etcd_debugging_mvcc_db_compaction_last",
        "The unix time of the last db compaction. Resets to 0 on start.",
        times.last_compaction as f64,
    );
    families.histograms(
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Bucketed histogram of db compaction total duration.",
        vec![(Vec::new(), in_milliseconds(&times.compaction))],
    );
    families.histograms(
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        "Bucketed histogram of index compaction pause duration.",
        vec![(Vec::new(), in_milliseconds(&times.index_compaction))],
    );
}

/// Adds the lease metrics. As in etcd, every member counts the leases of the whole cluster.
fn leases(families: &mut MetricFamilies, times: &StoreTimes) {
    let granted = times.applied("LeaseGrant");
    let revoked = times.applied("LeaseRevoke");
    let help = "The total number of granted leases.";
    families.counter("etcd_debugging_lease_granted_total", help, granted);
    let help = "The total number of revoked leases.";
    families.counter("etcd_debugging_lease_revoked_total", help, revoked);
    families.histograms(
        "etcd_debugging_lease_ttl_total",
        "Bucketed histogram of lease TTLs.",
        vec![(Vec::new(), times.lease_ttls.clone())],
    );
}

fn in_milliseconds(times: &DurationHistogram) -> DurationHistogram {
    DurationHistogram {
        buckets: times.buckets.iter().map(|(bound, calls)| (bound * 1000.0, *calls)).collect(),
        count: times.count,
        seconds: times.seconds * 1000.0,
    }
}

fn log(families: &mut MetricFamilies, app: &App) {
    families.histograms(
        "etcd_disk_wal_write_duration_seconds",
        "The latency distributions of write called by WAL.",
        vec![(Vec::new(), app.node.log().write_times())],
    );
    families.histograms(
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL.",
        vec![(Vec::new(), app.node.log().fsync_times())],
    );
    families.gauge(
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.",
        app.node.log().stats().bytes_written as f64,
    );
}

/// Adds the process metrics that Prometheus client libraries export, from `/proc/self`.
fn process(families: &mut MetricFamilies) {
    use rustix::process::{Resource, getrlimit};
    let files = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as f64;
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as f64;
    families.gauge("process_open_fds", "Number of open file descriptors.", files);
    families.gauge("process_max_fds", "Maximum number of open file descriptors.", files_max);
    families.gauge("os_fd_used", "The number of used file descriptors.", files);
    families.gauge("os_fd_limit", "The file descriptor limit.", files_max);
    let memory_max = getrlimit(Resource::As).current.map_or(-1.0, |bytes| bytes as f64);
    families.gauge(
        "process_virtual_memory_max_bytes",
        "Maximum amount of virtual memory available in bytes.",
        memory_max,
    );
    if let Some((received, sent)) = network_octets() {
        families.float_counter(
            "process_network_receive_bytes_total",
            "Number of bytes received by the process over the network.",
            received,
        );
        families.float_counter(
            "process_network_transmit_bytes_total",
            "Number of bytes sent by the process over the network.",
            sent,
        );
    }
    let Ok(stat) = Process::myself().and_then(|process| process.stat()) else { return };
    let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
    families.gauge(
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        (stat.rss * procfs::page_size()) as f64,
    );
    families.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        stat.vsize as f64,
    );
    if let Ok(booted) = procfs::boot_time_secs() {
        families.gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            booted as f64 + seconds(stat.starttime),
        );
    }
    families.float_counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        seconds(stat.utime + stat.stime),
    );
}

/// IP bytes received and sent in this network namespace, as in Prometheus' Go client.
fn network_octets() -> Option<(f64, f64)> {
    octets_of(&fs::read_to_string("/proc/self/net/netstat").ok()?)
}

/// Parses `netstat`, which has a line of names and a line of numbers for each protocol.
fn octets_of(netstat: &str) -> Option<(f64, f64)> {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let names = lines.next()?;
    let numbers = lines.next()?;
    let column = |wanted| {
        let mut columns = names.split(' ').zip(numbers.split(' '));
        columns.find(|(name, _)| *name == wanted)?.1.parse::<f64>().ok()
    };
    Some((column("InOctets")?, column("OutOctets")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_files() {
        let mut families = MetricFamilies::default();
        process(&mut families);
        for name in [
            "process_resident_memory_bytes",
            "process_start_time_seconds",
            "process_open_fds",
            "process_max_fds",
        ] {
            let family = families.0.iter().find(|family| family.name() == name).expect(name);
            assert!(family.get_metric()[0].get_gauge().get_value() > 0.0, "{name}");
        }
    }

    #[test]
    fn network_bytes_are_found_by_name() {
        let text = "TcpExt: A InOctets\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 3 4 5\n";
        assert_eq!(octets_of(text), Some((4.0, 5.0)));
        assert_eq!(octets_of("IpExt: InOctets\nIpExt: 4\n"), None);
        assert_eq!(octets_of(""), None);
    }
}
