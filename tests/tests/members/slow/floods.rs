//! No single client takes the store away from the others.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::join_all;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::page::Order;
use kelson_testkit::{eventually, eventually_async};
use kelson_tests::metrics::metrics_at;
use kelson_tests::request::random_value;
use kelson_tests::tools::{assert_contains, kelson_at};
use kelson_tests::{calls, request, start};
use pb::kv_client::KvClient;
use pb::range_request::{SortOrder, SortTarget};
use tonic::transport::Channel;

pub(crate) const QUOTA: &str = "--quota-backend-bytes=8000000";
pub(crate) const NODE_LEASE: &str = "/registry/leases/kube-node-lease/node";
const TERMINATING: &str = r#"{"apiVersion":"a.io/v1","kind":"A","metadata":{"uid":"u","deletionTimestamp":"2027-01-01T00:00:00Z"}}"#;

const OBJECT: &str = "/registry/a.io/as/default/a";

/// Creates [`NODE_LEASE`] and [`OBJECT`], and then overwrites one key until the store refuses that.
pub(crate) async fn fill_quota(channel: &Channel) {
    for key in [NODE_LEASE, OBJECT] {
        calls::put(channel, request::put(key, "created")).await;
    }
    for round in 0.. {
        let put = request::put("/registry/configmaps/default/big", random_value(round, 200_000));
        if let Err(error) = calls::try_put(channel, put).await {
            return assert_contains(error.message(), "database space exceeded");
        }
    }
}

/// Whether a transaction like those of kube-apiserver is accepted. The only other outcome is NOSPACE.
pub(crate) async fn is_accepted(channel: &Channel, key: &str, value: &str) -> bool {
    let result =
        KvClient::new(channel.clone()).txn(request::txn([request::put_op(key, value)])).await;
    result.map_err(|error| assert_contains(error.message(), "database space exceeded")).is_ok()
}

fn alarms(cluster: &Cluster, member: usize) -> String {
    kelson_at(&cluster.endpoint(member), "alarm list").ok()
}

/// The order is measured in revisions and not in time, so a slow machine does not change it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_write_passes_the_queued_writes_of_another_connection() {
    const OPEN_PUTS: usize = 100;
    let (cluster, pages) = start::cluster_with_shim(3, &[CALM]);
    let follower = (cluster.leader().await + 1) % 3;
    let [flooding, modest] = [(); 2].map(|()| cluster.channel(follower));
    calls::put(&modest, request::put("small", "x")).await;
    pages.iter().for_each(|page| page.set(Order::DelaySyncs, 50_000).expect("an order"));
    let done = AtomicUsize::new(0);
    let value = random_value(1, 200_000);
    let flood = join_all((0..OPEN_PUTS).map(|_| async {
        loop {
            let _may_time_out =
                calls::try_put(&flooding, request::put("/import/key", &value)).await;
            done.fetch_add(1, Relaxed);
        }
    }));
    let small_writes = async {
        eventually_async("the flood has a backlog", async || done.load(Relaxed) > 30).await;
        for _ in 0..5 {
            let get = pb::RangeRequest { serializable: true, ..request::get("small") };
            let before = calls::range(&modest, get).await.header.expect("a header").revision;
            let after = calls::try_put(&modest, request::put("small", "x")).await.expect("a put");
            assert!(after - before < OPEN_PUTS as i64 / 3, "{} writes came first", after - before);
        }
    };
    tokio::select! {
        _ = flood => {}
        () = small_writes => {}
    }
    let endpoint = cluster.endpoint(follower);
    assert_contains(
        kelson_at(&endpoint, "doctor").out,
        "of its calls on \"/import/\" for lack of throughput",
    );
    assert_contains(kelson_at(&endpoint, "events").ok(), "on \"/import/\" are delayed");
    let metrics = metrics_at(cluster.client_port(follower));
    let is_named =
        |name: &String| name.starts_with("kelson_limited_calls_total") && name.contains("/import/");
    assert!(metrics.keys().any(is_named), "{metrics:?}");
}

#[tokio::test]
async fn a_full_store_keeps_kubernetes_alive_and_recovers_after_a_compaction() {
    let mut cluster = start::cluster(3, &[CALM, QUOTA]);
    fill_quota(&cluster.channel(0)).await;
    for member in 0..3 {
        assert_contains(alarms(&cluster, member), "alarm:NOSPACE");
        let channel = cluster.channel(member);
        assert!(is_accepted(&channel, NODE_LEASE, "renewed").await);
        assert!(is_accepted(&channel, OBJECT, TERMINATING).await);
        assert!(!is_accepted(&channel, "/registry/events/default/a", "event").await);
        assert_contains(
            kelson_at(&cluster.endpoint(member), "lock a true").failure(1),
            "space exceeded",
        );
    }
    eventually("doctor names the writer", || {
        kelson_at(&cluster.endpoint(1), "doctor").out.contains("to \"/registry/configmaps/\"")
    });
    cluster.restart(0);
    let channel = cluster.channel(0);
    assert!(is_accepted(&channel, NODE_LEASE, "renewed").await);
    let revision = calls::put(&channel, request::put("compact_rev_key", "1")).await;
    kelson_at(&cluster.endpoint(0), &format!("compaction {revision}")).ok();
    eventually("the alarm ends", || alarms(&cluster, 0).is_empty());
    assert!(is_accepted(&channel, "/registry/events/default/a", "event").await);
    calls::all_equal(&cluster, 0..3).await;
}

#[tokio::test]
async fn a_store_whose_keys_fill_the_memory_takes_no_new_lease_and_recovers() {
    let cluster = start::cluster(1, &["--memory-limit=64MiB", "--unsafe-no-fsync"]);
    let channel = cluster.channel(0);
    calls::put(&channel, request::put(NODE_LEASE, "created")).await;
    let event = |number: u32| format!("/registry/events/{number:04}{}", "x".repeat(30_000));
    for number in 0.. {
        if !is_accepted(&channel, &event(number), "event").await {
            break;
        }
    }
    assert_contains(alarms(&cluster, 0), "alarm:NOSPACE");
    assert!(is_accepted(&channel, NODE_LEASE, "renewed").await);
    assert!(!is_accepted(&channel, "/registry/leases/default/new", "created").await);
    kelson_at(&cluster.endpoint(0), "del --prefix /registry/events/").ok();
    let revision = calls::put(&channel, request::put("compact_rev_key", "1")).await;
    kelson_at(&cluster.endpoint(0), &format!("compaction {revision}")).ok();
    eventually("the alarm ends", || alarms(&cluster, 0).is_empty());
    assert!(is_accepted(&channel, &event(0), "event").await);
}

#[tokio::test]
async fn the_alarm_of_a_dead_member_ends_when_there_is_room() {
    let mut cluster = start::cluster(3, &[CALM, QUOTA]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    fill_quota(&cluster.channel(follower)).await;
    cluster.kill(follower);
    let channel = cluster.channel(leader);
    let revision = calls::put(&channel, request::put("compact_rev_key", "1")).await;
    kelson_at(&cluster.endpoint(leader), &format!("compaction {revision}")).ok();
    eventually("the alarm ends", || alarms(&cluster, leader).is_empty());
    assert!(is_accepted(&channel, "/registry/events/default/a", "event").await);
}

#[tokio::test]
async fn the_reserve_is_bounded_and_no_alarm_of_a_client_has_one() {
    let cluster = start::cluster(1, &[QUOTA]);
    let [looping, modest] = [(); 2].map(|()| cluster.channel(0));
    fill_quota(&looping).await;
    assert!(!is_accepted(&modest, "/registry/leases/default/new", "created").await);
    // A write that stores nothing uses nothing of the reserve.
    let large = TERMINATING.replace("\"u\"", &format!("\"{}\"", "u".repeat(1 << 20)));
    let never = pb::TxnRequest {
        failure: request::txn([request::put_op(OBJECT, &large)]).success,
        ..pb::TxnRequest::default()
    };
    for _ in 0..40 {
        KvClient::new(looping.clone()).txn(never.clone()).await.expect("a transaction");
    }
    let mut accepted = 0;
    while is_accepted(&looping, OBJECT, &large).await {
        accepted += 1;
        assert!(accepted <= 16, "the reserve has no bound");
    }
    assert!(accepted > 0 && is_accepted(&modest, NODE_LEASE, "renewed").await);
    // kube-apiserver writes all Leases through one connection.
    assert!(is_accepted(&looping, NODE_LEASE, "renewed").await);
    assert!(is_accepted(&looping, "compact_rev_key", "1").await);
    assert_contains(kelson_at(&cluster.endpoint(0), "alarm disarm").ok(), "alarm:NOSPACE");
    assert_eq!(alarms(&cluster, 0), "");

    let activate = pb::alarm_request::AlarmAction::Activate as i32;
    let alarm =
        pb::AlarmRequest { action: activate, member_id: 1, alarm: pb::AlarmType::Nospace as i32 };
    pb::maintenance_client::MaintenanceClient::new(modest.clone())
        .alarm(alarm)
        .await
        .expect("an alarm");
    assert!(!is_accepted(&modest, NODE_LEASE, "renewed").await);
}

#[tokio::test]
async fn a_sorted_read_holds_only_its_limit_or_is_refused() {
    let cluster = start::cluster(1, &["--memory-limit=192MiB", "--unsafe-no-fsync"]);
    let channel = cluster.channel(0);
    for number in 0..600 {
        calls::put(&channel, request::put(format!("k{number:03}"), random_value(number, 100_000)))
            .await;
    }
    let sorted = |target: SortTarget, limit| pb::RangeRequest {
        sort_target: target as i32,
        sort_order: SortOrder::Descend as i32,
        limit,
        ..request::range("k", "l")
    };
    let newest = calls::range(&channel, sorted(SortTarget::Mod, 2)).await;
    assert_eq!(Vec::from_iter(newest.kvs.iter().map(|kv| &kv.key[..])), [b"k599", b"k598"]);
    assert!(newest.more && newest.count == 600);
    let highest = (0..600).map(|number| random_value(number, 100_000)).max();
    let by_value = calls::range(&channel, sorted(SortTarget::Value, 1)).await;
    assert!(highest.is_some_and(|highest| by_value.kvs[0].value == highest));
    let refusal = calls::try_range(&channel, sorted(SortTarget::Mod, 0)).await.expect_err("60 MB");
    assert_contains(refusal.message(), "does not fit into --memory-limit");
    let mut client = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let half = client.range(sorted(SortTarget::Value, 300)).await.expect("30 MB");
    assert_eq!(half.get_ref().kvs.len(), 300);

    // The small keys at the start of the range must not hide the size of the response.
    for number in 0..1100 {
        calls::put(&channel, request::put(format!("a{number:04}"), "x")).await;
    }
    let read = pb::request_op::Request::RequestRange(request::range("a", "l"));
    let txn = request::txn([request::put_op("x", "y"), read.clone(), read.clone(), read]);
    let refusal = client.txn(txn).await.expect_err("180 MB");
    assert_contains(refusal.message(), "does not fit into --memory-limit");
}
