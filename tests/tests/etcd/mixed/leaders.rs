//! Leadership passes from a Kelson member to an etcd.

use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::Cluster;
use kelson_tests::request;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::time::{sleep, timeout};

use super::Mixed;

/// Lets member 0 hand over to member 2, which cannot take over, beside steady reads. Demands that
/// writes come back. Returns whether that took an election, which shows that the hand-over had begun.
async fn fail_a_hand_over(cluster: &Cluster) -> bool {
    let put = async |bytes| {
        let request = request::put("key", vec![7; bytes]);
        let answer = KvClient::new(cluster.channel(0)).put(request).await.ok()?;
        Some(answer.into_inner().header?.raft_term)
    };
    let request = pb::MoveLeaderRequest { target_id: cluster.id(2).await };
    cluster.pause(2);
    let mut term = None;
    for _ in 0..60 {
        term = put(1 << 20).await.or(term);
    }
    for member in [0, 1].repeat(4) {
        let mut client = KvClient::new(cluster.channel(member));
        tokio::spawn(async move {
            loop {
                let get = request::get("other");
                let _either = timeout(Duration::from_millis(300), client.range(get)).await;
                sleep(Duration::from_millis(20)).await;
            }
        });
    }
    // The target runs long enough to answer the leader, and too briefly to catch up.
    cluster.resume(2);
    let mut leader = MaintenanceClient::new(cluster.channel(0));
    let moving = tokio::spawn(async move { leader.move_leader(request).await });
    sleep(Duration::from_millis(150)).await;
    cluster.pause(2);
    let has_failed = moving.await.expect("it does not panic").is_err();
    let writing = async {
        loop {
            match put(1).await {
                None => sleep(Duration::from_millis(100)).await,
                later => return later,
            }
        }
    };
    let written = timeout(TIMEOUT, writing).await;
    cluster.resume(2);
    let later = written.unwrap_or_else(|_| panic!("no write succeeds: {}", cluster.log_tail(0)));
    has_failed && later > term
}

/// After a hand-over has begun, the leader takes no more writes, so only an election brings them back.
#[test]
fn reads_prevent_no_election_after_a_failed_hand_over() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    let is_tested = (0..5).any(|_| {
        mixed.lead(0);
        kelson_tests::run(fail_a_hand_over(&mixed.cluster))
    });
    assert!(is_tested, "no hand-over has begun and failed");
    mixed.assert_same();
}
