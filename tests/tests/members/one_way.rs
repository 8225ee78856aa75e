//! Connections that work in one direction only, as when a firewall blocks the leader's peer port
//! but lets its own connections out. `KELSON_BIN` selects another binary.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{CALM, Cluster, once_healthy};
use kelson_tests::door::Door;
use kelson_tests::programs::kelson_binary;
use kelson_tests::run;
use pb::kv_client::KvClient;
use tonic::{Request, Status};

/// Writes a key with a timeout of two seconds.
async fn put(cluster: &Cluster, member: usize, key: &str) -> Result<(), Status> {
    let key = key.to_owned().into();
    let mut request = Request::new(pb::PutRequest { key, ..Default::default() });
    request.set_timeout(Duration::from_secs(2));
    KvClient::new(cluster.channel(member)).put(request).await.map(drop)
}

async fn put_in_the_end(cluster: &Cluster, member: usize, key: &str) {
    let deadline = Instant::now() + PATIENCE;
    while let Err(status) = put(cluster, member, key).await {
        assert!(Instant::now() < deadline, "{key}: {status}\n{}", cluster.log_tail(member));
    }
}

async fn three_behind_doors() -> (Cluster, Vec<Door>) {
    let mut cluster = Cluster::reserved(&kelson_binary(), 3);
    let initial = cluster.initial_cluster();
    let mut doors = Vec::new();
    for member in 0..3 {
        doors.push(Door::before(&mut cluster, member).await);
        let flags = [format!("--initial-cluster={initial}"), CALM.to_owned()];
        cluster.spawn_finding(member, &flags);
    }
    (0..3).for_each(|member| cluster.wait_ready(member));
    (cluster, doors)
}

/// A follower that cannot be called still gets a read index, and then waits for the entries. That
/// index is too old for a reader who comes later.
#[test]
fn a_read_that_begins_during_another_shows_the_writes_between_them() {
    const PAUSE: Duration = Duration::from_millis(200);
    run(async {
        let (cluster, doors) = three_behind_doors().await;
        for round in 0..3 {
            let leader = cluster.leader().await;
            let follower = (leader + 1) % 3;
            put_in_the_end(&cluster, follower, "before").await;
            doors[follower].shut(true);
            let mut reads = Vec::new();
            for (name, len) in [("short", 1), ("long", 1 << 20)] {
                let key = Bytes::from(format!("{name}{round}"));
                let value = vec![0; len].into();
                let put = pb::PutRequest { key: key.clone(), value, ..Default::default() };
                KvClient::new(cluster.channel(leader)).put(put).await.expect("two are a majority");
                let channel = cluster.channel(follower);
                let range = pb::RangeRequest { key, count_only: true, ..Default::default() };
                reads.push(tokio::spawn(async move {
                    let ask =
                        || async { KvClient::new(channel.clone()).range(range.clone()).await };
                    once_healthy(ask).await.expect("a range")
                }));
                tokio::time::sleep(PAUSE).await;
            }
            // The follower gets the short write, which ends the first read, and a part of the long one.
            let _ = tokio::time::timeout(5 * PAUSE, doors[follower].let_pass(100_000)).await;
            tokio::time::sleep(PAUSE).await;
            doors[follower].shut(false);
            for read in reads {
                assert_eq!(read.await.expect("it does not panic").count, 1, "round {round}");
            }
        }
    });
}

/// The leader's heartbeats still reach the others, so they start no election. But writes and reads
/// through them fail, because they cannot connect to the leader.
#[test]
fn a_leader_that_nobody_can_call_hands_leadership_on() {
    run(async {
        let (cluster, doors) = three_behind_doors().await;
        let leader = cluster.leader().await;
        let other = (leader + 1) % 3;
        put_in_the_end(&cluster, other, "before").await;

        doors[leader].shut(true);
        put_in_the_end(&cluster, other, "shut").await;
        let deadline = Instant::now() + PATIENCE;
        // The former leader learns of its successor from the answer to its next heartbeat.
        while cluster.leader().await == leader {
            assert!(Instant::now() < deadline, "it cannot be called, and leads");
        }
        doors[leader].shut(false);
        // The former leader follows the new one.
        put_in_the_end(&cluster, leader, "open").await;

        // A follower that cannot be reached is no reason to change the leader.
        let leader = cluster.leader().await;
        doors[(leader + 1) % 3].shut(true);
        put_in_the_end(&cluster, (leader + 2) % 3, "follower").await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(cluster.leader().await, leader, "the others call it");
    });
}
