//! The same work on three members of etcd and of Kelson gives the same values in each metric that both
//! have, and the log messages that runbooks search for. DIFFERENCES.md has the reason for each exception.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use Tolerance::{Any, Sign, SignOfMany, Within};
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::binaries::{etcd_binary, kelson_binary, root};
use kelson_tests::tools::last_purged;
use kelson_tests::watch::Watcher;
use kelson_tests::{request, run};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use serde_json::Value;

/// How far Kelson's value may be from etcd's.
#[derive(Clone, Copy, Debug)]
enum Tolerance {
    /// So much, and this part of etcd's value.
    Within(f64, f64),
    /// Both are 0, or neither is.
    Sign,
    /// As `Sign`, unless both are below 10.
    SignOfMany,
    /// It counts something else.
    Any,
}

/// By the beginning of the name. All other values are equal. Of durations, only the number is compared.
const TOLERANCES: &[(&str, Tolerance)] = &[
    ("etcd_debugging_lease_renewed_total", Within(1.0, 0.0)),
    ("etcd_debugging_mvcc_db_compaction_last", Sign),
    ("etcd_disk_backend_commit_duration_seconds", Any),
    ("etcd_disk_backend_snapshot_duration_seconds", Sign),
    ("etcd_disk_wal_fsync_duration_seconds", Within(20.0, 0.5)),
    ("etcd_disk_wal_write_bytes_total", Within(2000.0, 0.1)),
    ("etcd_disk_wal_write_duration_seconds", Sign),
    ("etcd_mvcc_db_open_read_transactions", Sign),
    ("etcd_mvcc_db_total_size_in_", Sign),
    ("etcd_mvcc_range_total", Within(1.0, 0.0)),
    ("etcd_network_client_grpc_", Within(100.0, 0.15)),
    ("etcd_network_disconnected_peers_total", Within(1.0, 0.0)),
    ("etcd_network_peer_received_bytes_total", Within(250_000.0, 0.2)),
    ("etcd_network_peer_received_failures_total", Any),
    ("etcd_network_peer_round_trip_time_seconds", Any),
    ("etcd_network_peer_sent_bytes_total", Within(250_000.0, 0.2)),
    ("etcd_network_peer_sent_failures_total", SignOfMany),
    ("etcd_network_snapshot_", Sign),
    ("etcd_server_heartbeat_send_failures_total", Any),
    ("etcd_server_proposals_applied_total", Within(8.0, 0.0)),
    ("etcd_server_proposals_committed_total", Within(8.0, 0.0)),
    ("etcd_server_request_duration_seconds", Within(1.0, 0.0)),
    ("etcd_server_slow_", Any),
    ("grpc_server_msg_received_total", Within(1.0, 0.0)),
    ("grpc_server_msg_sent_total{grpc_method=\"Snapshot\"", Sign),
    ("grpc_server_msg_sent_total", Within(1.0, 0.0)),
];

/// Series that only one of the two can have.
const OWN_SERIES: [&str; 4] =
    ["name=\"CompareWithEtcd\"", "name=\"ProgressAfterReads\"", "op=\"unknown\"", "From=\"0\""];

/// Parts of messages, and the fields that runbooks read beside them.
const MESSAGES: &[(&str, &[&str])] = &[
    ("starting an etcd server", &[]),
    ("ready to serve client requests", &[]),
    ("became leader at term", &[]),
    ("elected leader", &[]),
    ("peer became active", &[]),
    ("peer became inactive", &[]),
    ("lost TCP streaming connection with remote peer", &[]),
    ("finished scheduled compaction", &["compact-revision", "took"]),
    ("starting defragment", &[]),
    ("finished defragmenting directory", &["current-db-size-bytes", "took"]),
    ("sending database snapshot to client", &["total-bytes"]),
    ("successfully sent database snapshot to client", &["took"]),
    ("receiving database snapshot", &[]),
    ("applied snapshot", &["incoming-leader-snapshot-index"]),
    ("apply request took too long", &["took", "expected-duration", "request", "response"]),
    ("request stats", &["time spent", "remote", "response size", "request content"]),
];

const ROLES: [&str; 3] = ["leader", "follower", "returner"];

/// Values by series, in which roles stand for ids.
type Scrape = BTreeMap<String, f64>;

struct Observed {
    /// By stage and role.
    scrapes: BTreeMap<String, Scrape>,
    /// The lines of all members.
    log: Vec<Value>,
}

struct Experiment {
    cluster: Cluster,
    /// The index and the id of the member in each role.
    members: Vec<(usize, u64)>,
    /// Counters before the work. A start takes another number of probes and elections each time.
    baselines: [Scrape; 3],
    scrapes: BTreeMap<String, Scrape>,
}

fn family(series: &str) -> &str {
    series.split('{').next().unwrap_or(series)
}

impl Experiment {
    /// Also returns the series that count events.
    fn scrape(&self, role: usize) -> (Scrape, Scrape) {
        let port = self.cluster.client_port(self.members[role].0);
        // With HTTP/1.1, etcd would answer in chunks.
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("a request");
        let mut text = std::io::read_to_string(stream).expect("metrics");
        for ((_, id), name) in self.members.iter().zip(ROLES) {
            text = text.replace(&format!("\"{id:x}\""), &format!("\"{name}\""));
        }
        let mut all = Scrape::new();
        let mut counters = Scrape::new();
        let mut is_gauge = false;
        for line in text.lines() {
            if line.starts_with("# TYPE") {
                is_gauge = line.ends_with("gauge");
            }
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let name = family(series);
            let is_duration = name.contains("seconds_") && !name.ends_with("_count");
            if !name.starts_with("etcd_") && !name.starts_with("grpc_")
                || is_duration
                || name.ends_with("_bucket")
                || OWN_SERIES.iter().any(|own| series.contains(own))
            {
                continue;
            }
            let labels = series[name.len()..].trim_matches(['{', '}']).split(',');
            // Any member may send a snapshot for the leader.
            let labels = labels.filter(|_| !name.starts_with("etcd_network_snapshot_"));
            let labels = Vec::from_iter(BTreeSet::from_iter(labels)).join(",");
            let series = format!("{name}{{{labels}}}");
            let value: f64 = value.parse().expect("a number");
            *all.entry(series.clone()).or_default() += value;
            if !is_gauge {
                *counters.entry(series).or_default() += value;
            }
        }
        (all, counters)
    }

    fn wait_for(&self, role: usize, series: &str, holds: impl Fn(f64) -> bool) {
        eventually(series, || self.scrape(role).0.get(series).is_some_and(|value| holds(*value)));
    }

    /// Waits until these members have the same revision, and notes their metrics.
    fn note(&mut self, stage: &str, roles: &[usize]) {
        const REVISION: &str = "etcd_debugging_mvcc_current_revision{}";
        let revision = self.scrape(0).0[REVISION];
        roles.iter().for_each(|role| self.wait_for(*role, REVISION, |found| found == revision));
        for &role in roles {
            let (mut all, _) = self.scrape(role);
            for (series, before) in &self.baselines[role] {
                all.entry(series.clone()).and_modify(|value| *value -= before);
            }
            self.scrapes.insert(format!("{stage}, {}", ROLES[role]), all);
        }
    }
}

fn put(number: usize) -> pb::PutRequest {
    let value = std::iter::repeat_with(|| fastrand::u8(..)).take(5000).collect();
    pb::PutRequest { key: format!("k/{}", number % 40).into(), value, ..Default::default() }
}

fn list() -> pb::RangeRequest {
    request::range("k/", "k0")
}

/// Reads, writes, transactions and leases, with 100 events for a watcher of all keys.
async fn serve(channel: &tonic::transport::Channel) {
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel.clone());
    let operation = |request| pb::RequestOp { request: Some(request) };
    for number in 0..68 {
        kv.put(put(number)).await.expect("a put");
    }
    for number in 0..15 {
        kv.range(list()).await.expect("a list");
        let read = operation(Request::RequestRange(pb::RangeRequest { limit: 1, ..list() }));
        let write = operation(Request::RequestPut(put(number)));
        let failure = [if number % 3 == 0 { read.clone() } else { write }, read];
        // A version of 0, which the key does not have.
        let compare = vec![pb::Compare { key: "k/1".into(), ..Default::default() }];
        let failure = failure[..1 + number % 2].to_vec();
        kv.txn(pb::TxnRequest { compare, success: Vec::new(), failure }).await.expect("a txn");
    }
    for (key, range_end) in [("k/1", "k/2"), ("k/2", ""), ("none", "")] {
        kv.delete_range(request::delete(key, range_end)).await.expect("a deletion");
    }
    kv.range(pb::RangeRequest { revision: 1 << 40, ..list() }).await.expect_err("the future");
    kv.put(pb::PutRequest { lease: 99, ..put(0) }).await.expect_err("no such lease");
    let grant = leases.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await;
    let id = grant.expect("a lease").into_inner().id;
    for number in 20..25 {
        kv.put(pb::PutRequest { lease: id, ..put(number) }).await.expect("a put");
    }
    let renewals = tokio_stream::iter([pb::LeaseKeepAliveRequest { id }; 20]);
    let mut renewed = leases.lease_keep_alive(renewals).await.expect("a stream").into_inner();
    while renewed.message().await.expect("a renewal").is_some() {}
    leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("a revocation");
}

/// An etcd that returns may publish itself before the leader makes the snapshot for it. It then never
/// applies that entry, counts the proposal as failed, and retries. It also counts a peer twice that was active
/// before the snapshot.
fn discount_repeats(scrape: &mut Scrape) {
    for (series, value) in scrape {
        if series.contains("ClusterMemberAttrSet") || family(series) == "etcd_network_active_peers"
        {
            *value = value.min(1.0);
        } else if family(series) == "etcd_server_proposals_failed_total" {
            *value = 0.0;
        }
    }
}

async fn observe(binary: &Path) -> Observed {
    let flags = [
        CALM,
        "--snapshot-count=50",
        "--snapshot-catchup-entries=50",
        "--quota-backend-bytes=2147483648",
        "--metrics=extensive",
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
    ];
    let cluster = Cluster::start(binary, 3, "http", &flags.map(str::to_owned));
    cluster.wait_for_version();
    let leader = cluster.leader().await;
    let mut members = Vec::new();
    for index in (leader..leader + 3).map(|index| index % 3) {
        members.push((index, cluster.id(index).await));
    }
    let channel = cluster.channel(leader);
    let returner = members[2].0;
    let mut experiment =
        Experiment { cluster, members, baselines: Default::default(), scrapes: BTreeMap::new() };
    let active = |local, remote| {
        format!(
            "etcd_network_active_peers{{Local=\"{}\",Remote=\"{}\"}}",
            ROLES[local], ROLES[remote]
        )
    };
    for (local, remote) in [(0, 1), (0, 2), (1, 0), (1, 2)] {
        experiment.wait_for(local, &active(local, remote), |value| value == 1.0);
    }
    experiment.baselines = [experiment.scrape(0).1, experiment.scrape(1).1, Scrape::new()];

    // Without previous pairs, each of which etcd counts as a range.
    let mut watcher =
        Watcher::open_with(&channel, request::watch(request::watcher("k/", "k0"))).await;
    watcher.next(TIMEOUT).await.expect("a watcher");
    serve(&channel).await;
    let revision = experiment.scrape(0).0["etcd_debugging_mvcc_current_revision{}"];
    watcher.until(revision as i64, TIMEOUT).await.expect("events");
    experiment.wait_for(0, "etcd_debugging_mvcc_events_total{}", |events| events == 100.0);
    experiment.note("1 healthy", &[0, 1]);

    drop(watcher);
    experiment.wait_for(0, "etcd_debugging_mvcc_watch_stream_total{}", |streams| streams == 0.0);
    let known = experiment.scrape(0).0["etcd_server_proposals_committed_total{}"];
    experiment.cluster.stop(returner);
    let mut kv = KvClient::new(channel.clone());
    for number in 0..300 {
        kv.put(put(number)).await.expect("a put");
    }
    kv.compact(pb::CompactionRequest { revision: 380, physical: true }).await.expect("compacted");
    let mut maintenance = MaintenanceClient::new(channel.clone());
    maintenance.defragment(pb::DefragmentRequest {}).await.expect("a defragmentation");
    maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("a hash");
    let snapshot = maintenance.snapshot(pb::SnapshotRequest {}).await;
    let mut snapshot = snapshot.expect("a snapshot").into_inner();
    while snapshot.message().await.expect("a part").is_some() {}
    for role in [0, 1] {
        experiment.wait_for(role, &active(role, 2), |value| value == 0.0);
        experiment.wait_for(role, "etcd_debugging_mvcc_db_compaction_last{}", |time| time > 0.0);
    }
    experiment.note("2 one member down", &[0, 1]);

    if binary != etcd_binary() {
        eventually("a purge", || last_purged(&experiment.cluster, leader) as f64 > known + 10.0);
    }
    experiment.cluster.spawn(returner);
    experiment.wait_for(0, &active(0, 2), |value| value == 1.0);
    experiment.wait_for(0, "etcd_network_snapshot_send_success{}", |sent| sent > 0.0);
    experiment.wait_for(2, "etcd_network_snapshot_receive_success{}", |received| received > 0.0);
    experiment.wait_for(2, &active(2, 1), |value| value >= 1.0);
    // A member publishes itself after its start, and gauges follow within a second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    experiment.note("3 back through a snapshot", &[0, 2]);
    // The snapshots have other sizes, and other senders.
    for (_, scrape) in experiment.scrapes.range_mut("3".to_owned()..) {
        scrape.retain(|series, _| !series.contains("_peer_") || !series.contains("_bytes_"));
        if binary == etcd_binary() {
            discount_repeats(scrape);
        }
    }

    let logs = experiment.cluster.members.iter().map(|member| member.log()).collect::<String>();
    let log = logs.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    Observed { scrapes: experiment.scrapes, log }
}

fn metric_differences(etcd: &Observed, kelson: &Observed) -> Vec<String> {
    let families = |observed: &Observed| -> BTreeSet<String> {
        let all = observed.scrapes.values().flat_map(Scrape::keys);
        all.map(|series| family(series).to_owned()).collect()
    };
    let shared = &families(etcd) & &families(kelson);
    assert!(shared.len() > 60, "{shared:?}");
    let mut differences = Vec::new();
    for (stage, wanted) in &etcd.scrapes {
        let found = &kelson.scrapes[stage];
        let all = BTreeSet::from_iter(wanted.keys().chain(found.keys()));
        for series in all.into_iter().filter(|series| shared.contains(family(series))) {
            let [wanted, found] = [wanted, found].map(|it| it.get(series).copied().unwrap_or(0.0));
            let listed = TOLERANCES.iter().find(|(name, _)| series.starts_with(name));
            let tolerance = listed.map_or(Within(0.0, 0.0), |(_, tolerance)| *tolerance);
            let agrees = match tolerance {
                Within(offset, part) => (found - wanted).abs() <= offset + part * wanted,
                Sign => (found == 0.0) == (wanted == 0.0),
                SignOfMany => found.min(wanted) > 0.0 || found.max(wanted) < 10.0,
                Any => true,
            };
            if !agrees {
                differences.push(format!("{stage}: {series} is {found}, in etcd {wanted}"));
            }
        }
    }
    differences
}

fn missing_lines(name: &str, log: &[Value]) -> Vec<String> {
    let lines = |message: &'static str| {
        log.iter().filter(move |line| line["msg"].as_str().is_some_and(|it| it.contains(message)))
    };
    let mut missing = Vec::new();
    for (message, fields) in MESSAGES {
        if !lines(message).any(|line| fields.iter().all(|field| !line[field].is_null())) {
            missing.push(format!("{name} does not log `{message}` with {fields:?}"));
        }
    }
    // A list of 40 values of 5 kB.
    for (message, request, size) in [
        ("apply request took too long", "request", "response"),
        ("request stats", "request content", "response size"),
    ] {
        let names_list = |line: &Value| {
            let request = line[request].as_str().unwrap_or_default();
            let size = line[size].to_string();
            let size = size.trim_matches('"').rsplit(':').next().and_then(|it| it.parse().ok());
            request.contains(r#"key:"k/""#)
                && request.contains(r#"range_end:"k0""#)
                && size.is_some_and(|size: usize| (200_000..202_000).contains(&size))
        };
        if !lines(message).any(names_list) {
            missing.push(format!("{name} does not name a list and its size in `{message}`"));
        }
    }
    missing
}

#[test]
fn metrics_and_logs_mean_what_they_mean_in_etcd() {
    let [etcd, kelson] = std::thread::scope(|scope| {
        [etcd_binary(), kelson_binary()]
            .map(|binary| scope.spawn(move || run(observe(&binary))))
            .map(|thread| thread.join().expect("the work succeeds"))
    });
    let mut differences = metric_differences(&etcd, &kelson);
    differences.extend(missing_lines("etcd", &etcd.log));
    differences.extend(missing_lines("Kelson", &kelson.log));
    let page = std::fs::read_to_string(root().join("docs/reference/DIFFERENCES.md"));
    let page = page.expect("the page");
    let unlisted = TOLERANCES.iter().filter(|(name, _)| !page.contains(family(name)));
    differences.extend(unlisted.map(|(name, _)| format!("DIFFERENCES.md lacks {name}")));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
