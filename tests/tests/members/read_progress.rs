//! Progress after reads. The timer for notifications stays at ten minutes and each stream asks only once, so
//! each notification here follows a read.

use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::CALM;
use kelson_tests::watch::{Watcher, Written, check_events};
use kelson_tests::{calls, request, start};
use pb::kv_client::KvClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Watches the keys of a kind as kube-apiserver does. A watcher of `/config` never asks for progress.
async fn watch(channel: &Channel, kind: &str, progress_notify: bool) -> Watcher {
    let create = pb::WatchCreateRequest {
        prev_kv: true,
        progress_notify,
        ..request::watcher(format!("{kind}/"), format!("{kind}0"))
    };
    let mut watcher = Watcher::open_with(channel, request::watch(create)).await;
    assert!(watcher.next(TIMEOUT).await.expect("a response").created);
    if !kind.starts_with("/config") {
        watcher.questions().send(kelson_tests::watch::progress()).await.expect("it is open");
        assert_eq!(watcher.next(TIMEOUT).await.expect("progress").watch_id, -1);
    }
    watcher
}

async fn put(channel: &Channel, key: &str, value: &str) -> i64 {
    calls::try_put(channel, request::put(key, value)).await.expect("a put")
}

async fn read(channel: &Channel, key: &str) {
    KvClient::new(channel.clone()).range(request::range(key, "")).await.expect("a range");
}

async fn assert_told(watcher: &mut Watcher, revision: i64) {
    let response = watcher.next(TIMEOUT).await.expect("a notification");
    let told = response.header.expect("a header").revision;
    assert_eq!((response.watch_id, response.events.len(), told), (0, 0, revision));
}

/// Proves that nothing waits for a watcher: an event of its kind is the next response.
async fn assert_not_told(watcher: &mut Watcher, channel: &Channel, kind: &str) {
    let revision = put(channel, &format!("{kind}/last"), "").await;
    let responses = watcher.until(revision, TIMEOUT).await.expect("the event");
    assert!(responses.iter().all(|response| !response.events.is_empty()), "{responses:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_read_is_told_to_the_watchers_of_its_connection() {
    let cluster = start::cluster(1, &[CALM]);
    let own = cluster.channel(0);
    let other = cluster.channel(0);
    let mut told = watch(&own, "/pods", true).await;
    let mut unasked = watch(&own, "/pods", false).await;
    let mut reloading = watch(&own, "/config", true).await;
    let mut stranger = watch(&other, "/nodes", true).await;
    let mut kv = KvClient::new(own.clone());

    let revision = put(&other, "/lease", "").await;
    read(&own, "/lease").await;
    assert_told(&mut told, revision).await;

    let revision = put(&other, "/lease", "").await;
    let get = pb::request_op::Request::RequestRange(request::get("/lease"));
    kv.txn(request::txn([get])).await.expect("a txn");
    assert_told(&mut told, revision).await;

    let revision = put(&other, "/lease", "").await;
    kv.range_stream(request::range("/l", "/m")).await.expect("a list");
    assert_told(&mut told, revision).await;

    put(&other, "/lease", "").await;
    kv.range(request::range("/pods/a", "/pods0")).await.expect("a further page");
    kv.range_stream(request::range("/pods/a", "/pods0")).await.expect("a further page");
    assert_not_told(&mut told, &other, "/pods").await;

    // A revision is told once, and not at all after its event.
    read(&own, "/pods").await;
    assert_not_told(&mut told, &other, "/pods").await;
    read(&own, "/pods").await;
    assert_not_told(&mut told, &other, "/pods").await;
    assert_not_told(&mut unasked, &other, "/pods").await;
    assert_not_told(&mut reloading, &other, "/config").await;
    assert_not_told(&mut stranger, &other, "/nodes").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_of_a_kind_is_told_to_its_watchers_on_every_member() {
    let cluster = start::cluster(3, &[CALM]);
    let mut pods = Vec::new();
    let mut nodes = Vec::new();
    for member in 0..3 {
        pods.push(watch(&cluster.channel(member), "/pods", true).await);
        nodes.push(watch(&cluster.channel(member), "/nodes", true).await);
    }
    for member in 0..3 {
        let reader = cluster.channel(member);
        for (key, end) in [("/pods", ""), ("/pods/", "/pods0")] {
            let revision = put(&reader, "/lease", "").await;
            KvClient::new(reader.clone()).range(request::range(key, end)).await.expect("a range");
            for watcher in &mut pods {
                assert_told(watcher, revision).await;
            }
        }
    }
    for watcher in &mut nodes {
        assert_not_told(watcher, &cluster.channel(0), "/nodes").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_feature_gate_switches_it_off() {
    let cluster = start::cluster(1, &["--feature-gates=ProgressAfterReads=false"]);
    let channel = cluster.channel(0);
    let mut watcher = watch(&channel, "/pods", true).await;
    put(&channel, "/lease", "").await;
    read(&channel, "/pods").await;
    assert_not_told(&mut watcher, &channel, "/pods").await;
}

/// The watching member stands still again and again, so it hears of reads that it has not applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_after_reads_passes_no_event() {
    let cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let late = (leader + 1) % 3;
    let channel = cluster.channel(leader);
    let mut watcher = watch(&cluster.channel(late), "/pods", true).await;
    let mut readers = JoinSet::new();
    for member in [leader, (leader + 2) % 3] {
        let channel = cluster.channel(member);
        readers.spawn(async move {
            loop {
                read(&channel, "/pods").await;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
    }
    let mut written = Written::new();
    let mut responses = Vec::new();
    for round in 0..20 {
        cluster.pause(late);
        for bytes in [7000, if round % 5 == 0 { 1 << 20 } else { 100 }, 7000] {
            let key = format!("/pods/{round}");
            let value = "v".repeat(bytes);
            written.insert(put(&channel, &key, &value).await, vec![(key, Some(value))]);
        }
        let last = put(&channel, "/lease", "").await;
        cluster.resume(late);
        // Only a notification can name this revision.
        loop {
            let response = watcher.next(TIMEOUT).await.expect("a response");
            let is_last = response.events.is_empty()
                && response.header.is_some_and(|header| header.revision == last);
            responses.push(response);
            if is_last {
                break;
            }
        }
        check_events(&responses, &written, 1)
            .unwrap_or_else(|why| panic!("round {round}: {why:.300}"));
    }
}
