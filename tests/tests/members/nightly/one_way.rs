//! Connections that work in one direction only, as when a firewall blocks the leader's peer port
//! but lets its own connections out. `KELSON_BIN` selects another binary.

use std::time::Duration;

use bytes::Bytes;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::eventually_async;
use kelson_testkit::proxy::Proxy;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::{calls, request};
use pb::kv_client::KvClient;
use tonic::{Request, Status};

/// Writes a key with a timeout of two seconds.
async fn put(cluster: &Cluster, member: usize, key: &str) -> Result<(), Status> {
    let mut request = Request::new(request::put(key, ""));
    request.set_timeout(Duration::from_secs(2));
    KvClient::new(cluster.channel(member)).put(request).await.map(drop)
}

async fn put_in_the_end(cluster: &Cluster, member: usize, key: &str) {
    let explain = |status| format!("{status}\n{}", cluster.log_tail(member));
    eventually_async(key, async || put(cluster, member, key).await.map_err(explain)).await;
}

/// A follower that cannot be called still gets a read index, and then waits for the entries. That
/// index is too old for a reader who comes later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_begins_during_another_shows_the_writes_between_them() {
    const PAUSE: Duration = Duration::from_millis(200);
    let (cluster, proxies) = Proxy::start_cluster(&kelson_binary(), 3, &[CALM]).await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        put_in_the_end(&cluster, follower, "before").await;
        proxies[follower].shut(true);
        let mut reads = Vec::new();
        for (name, len) in [("short", 1), ("long", 1 << 20)] {
            let key = Bytes::from(format!("{name}{round}"));
            let put = request::put(&key, vec![0; len]);
            KvClient::new(cluster.channel(leader)).put(put).await.expect("two are a majority");
            let channel = cluster.channel(follower);
            let range = pb::RangeRequest { key, count_only: true, ..Default::default() };
            reads.push(tokio::spawn(async move { calls::range(&channel, range).await }));
            tokio::time::sleep(PAUSE).await;
        }
        // The follower gets the short write, which ends the first read, and a part of the long one.
        let _ = tokio::time::timeout(5 * PAUSE, proxies[follower].let_pass(100_000)).await;
        tokio::time::sleep(PAUSE).await;
        proxies[follower].shut(false);
        for read in reads {
            assert_eq!(read.await.expect("it does not panic").count, 1, "round {round}");
        }
    }
}

/// The leader's heartbeats still reach the others, so they start no election. But writes and reads
/// through them fail, because they cannot connect to the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_nobody_can_call_hands_leadership_on() {
    let (cluster, proxies) = Proxy::start_cluster(&kelson_binary(), 3, &[CALM]).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    put_in_the_end(&cluster, other, "before").await;

    proxies[leader].shut(true);
    put_in_the_end(&cluster, other, "shut").await;

    // The former leader learns of its successor from the answer to its next heartbeat.
    eventually_async("another one leads", async || cluster.leader().await != leader).await;
    proxies[leader].shut(false);
    // The former leader follows the new one.
    put_in_the_end(&cluster, leader, "open").await;

    // A follower that cannot be reached is no reason to change the leader.
    let leader = cluster.leader().await;
    proxies[(leader + 1) % 3].shut(true);
    put_in_the_end(&cluster, (leader + 2) % 3, "follower").await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(cluster.leader().await, leader, "the others call it");
}
