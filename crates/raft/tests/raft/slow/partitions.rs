//! Tests that a cluster keeps working while some links are closed or slow, as long as one member
//! reaches a majority.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::PutRequest;
use kelson_raft::{NodeConfig, PeerConnector, PeerIo, plain_connector};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{
    Partition, TestCluster, eventually, leader, put_until_accepted, slow_connector,
};

/// Time limit for a write: many election timeouts of these members.
const SOON: Duration = Duration::from_secs(25);

/// The old leader still reaches one member. That member must not keep following it, because the
/// others may need its vote.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_that_reaches_a_majority_is_enough() {
    // Each shape of partition has a name, and a function that returns whether the link between two
    // members stays open. Members are numbered from the old leader, which is 0.
    type Shape = (&'static str, fn(usize, usize) -> bool);
    let shapes: [Shape; 3] = [
        ("all see one only", |a, b| a == 1 || b == 1),
        ("the leader sees one, the rest is joined", |a, b| a != 0 && b != 0 || a + b == 1),
        ("a chain that begins with the leader", |a, b| a.abs_diff(b) == 1),
    ];
    for (shape, is_left) in shapes {
        let test_cluster = TestCluster::new();
        let partition = Arc::new(Partition::default());
        let members =
            test_cluster.start_with_partition(&["a", "b", "c", "d", "e"], Some(&partition)).await;
        let old = leader(&members).await;
        put_until_accepted(&members[old], "before").await;
        let distance = |member: usize| (member + 5 - old) % 5;
        partition
            .keep_links(|a, b| a >= 5 || b >= 5 || a == b || is_left(distance(a), distance(b)));
        // The next write goes to a member that reaches a majority.
        let asked = if shape.starts_with("a chain") { 2 } else { 1 };
        let writing = put_until_accepted(&members[(old + asked) % 5], "after");
        let written = tokio::time::timeout(SOON, writing).await;
        assert!(written.is_ok(), "{shape}: no write within {SOON:?}");
        for member in members {
            member.stop().await;
        }
    }
}

/// The heartbeat interval and the election timeout are etcd's defaults, with which etcd works at
/// this latency.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_far_from_each_other_write_after_a_silence() {
    let test_cluster = TestCluster::new();
    let members = test_cluster.start_with(&["a", "b", "c"], |config| {
        let NodeConfig { heartbeat_interval, election_timeout, .. } = NodeConfig::with_defaults("");
        config.heartbeat_interval = heartbeat_interval;
        config.election_timeout = election_timeout;
        config.connect = slow_connector(Duration::from_millis(100));
    });
    let members = members.await;
    // If the machine stalls, another leader may be elected, but this must not happen all the time.
    let mut round = 0;
    let mut kept = 0;
    while kept < 3 {
        assert!(round < 10, "no leader keeps its lead");
        let old = &members[leader(&members).await];
        let term = old.node.status().term;
        // During this time, only the replies to heartbeats confirm the leader.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let is_written = old.put(&format!("{round}")).await.is_ok();
        let has_led = is_written && old.node.status().term == term;
        kept = if has_led { kept + 1 } else { 0 };
        round += 1;
    }
    for member in members {
        member.stop().await;
    }
}

/// A transfer of leadership cannot be canceled, so the leader first checks that the target answers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_goes_on_if_its_successor_does_not_answer() {
    let test_cluster = TestCluster::steady();
    let partition = Arc::new(Partition::default());
    let members = test_cluster.start_with_partition(&["a", "b", "c"], Some(&partition)).await;
    let old = leader(&members).await;
    let target = (old + 1) % 3;
    partition.isolate(&[target]);
    let term = members[old].node.status().term;
    let moved = members[old].node.move_leader(members[target].id()).await;
    assert_eq!(moved, Err(Error::TimeoutLeaderTransfer));
    members[old].put("after").await.expect("it leads on");
    assert_eq!(members[old].node.status().term, term);
    for member in members {
        member.stop().await;
    }
}

/// The target of the transfer responds but receives no entries, so it cannot take over, and there
/// is no other voter to elect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_successor_cannot_take_over_is_elected_again() {
    let test_cluster = TestCluster::new();
    let is_limited = Arc::new(AtomicBool::new(false));
    let members = test_cluster.start_with(&["a", "b"], |config| {
        config.connect = connector_of_short_messages(is_limited.clone());
    });
    let members = members.await;
    let old = &members[leader(&members).await];
    let target = members.iter().find(|member| member.id() != old.id()).expect("another one");
    let before = old.node.status();
    is_limited.store(true, SeqCst);
    let put =
        PutRequest { key: "long".into(), value: vec![1; 50_000].into(), ..Default::default() };
    let node = old.node.clone();
    tokio::spawn(async move { node.propose(Op::Put(put)).await });
    eventually(|| (old.node.status().last_index > before.last_index).then_some(())).await;
    assert_eq!(old.node.move_leader(target.id()).await, Err(Error::TimeoutLeaderTransfer));
    eventually(|| (old.node.status().term > before.term).then_some(())).await;
    is_limited.store(false, SeqCst);
    put_until_accepted(old, "after").await;
    for member in members {
        member.stop().await;
    }
}

/// Returns a connector that closes any connection on which a large message is sent while
/// `is_limited` is true.
fn connector_of_short_messages(is_limited: Arc<AtomicBool>) -> PeerConnector {
    Arc::new(move |url| {
        let connecting = plain_connector()(url);
        let is_limited = is_limited.clone();
        Box::pin(async move {
            let (near, far) = tokio::io::duplex(1 << 20);
            let (mut from_member, mut to_member) = tokio::io::split(connecting.await?);
            let (mut from_here, mut to_here) = tokio::io::split(far);
            let sending = async move {
                let mut bytes = vec![0; 1 << 16];
                while let Ok(count @ 1..) = from_here.read(&mut bytes).await {
                    let is_refused = count > 10_000 && is_limited.load(SeqCst);
                    if is_refused || to_member.write_all(&bytes[..count]).await.is_err() {
                        return;
                    }
                }
            };
            tokio::spawn(async move {
                tokio::select! {
                    () = sending => {}
                    _ = tokio::io::copy(&mut from_member, &mut to_here) => {}
                }
            });
            Ok(Box::new(near) as Box<dyn PeerIo>)
        })
    })
}
