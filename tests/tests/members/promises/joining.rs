//! A new member gets the state from a follower, and over connections that break.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{CALM, Cluster, once_healthy};
use kelson_tests::door::Door;
use kelson_tests::programs::kelson_binary;
use kelson_tests::run;
use pb::cluster_client::ClusterClient;

use super::requests::{all_equal, put, put_of, put_once};
use super::transfer::{LITTLE_LOG, generations, logged, purged};

const MIB: u64 = 1 << 20;
const BEGUN: &str = "receiving database snapshot";
const DONATED: &str = "sending the state in the leader's place";
const NOT_DONATED: &str = "the leader sends its own";

async fn until(cluster: &Cluster, member: usize, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < deadline, "{}", cluster.log_tail(member));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Fills a cluster, and starts a further member behind a door, which has let `first` MiB pass.
async fn join(size: usize, (mib, first): (u64, u64), flags: &[&str]) -> (Cluster, Door) {
    let flags = Vec::from_iter(LITTLE_LOG.iter().chain(flags).map(|flag| (*flag).to_owned()));
    let mut cluster = Cluster::start(&kelson_binary(), size, "http", &flags);
    let mut random = fastrand::Rng::with_seed(1);
    for number in 0..mib * 8 {
        let mut value = vec![0; 128 << 10];
        random.fill(&mut value);
        let put = pb::PutRequest { value: value.into(), ..put_of(&number.to_string(), "", 0) };
        put_once(&cluster, 0, put).await;
    }
    let leader = cluster.leader().await;
    until(&cluster, leader, || purged(&cluster, leader) > 0).await;
    let new = cluster.reserve();
    let door = Door::before(&mut cluster, new).await;
    let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(new)], is_learner: false };
    let ask = || async { ClusterClient::new(cluster.channel(0)).member_add(add.clone()).await };
    once_healthy(ask).await.expect("it is added");
    cluster.join(new, &Vec::from_iter(0..size));
    pass(&cluster, &door, first).await;
    (cluster, door)
}

async fn pass(cluster: &Cluster, door: &Door, mib: u64) {
    let passed = tokio::time::timeout(PATIENCE, door.let_pass(mib * MIB)).await;
    passed.unwrap_or_else(|_| panic!("{}", cluster.log_tail(cluster.members.len() - 1)));
}

#[test]
fn a_transfer_goes_on_where_its_connection_broke() {
    run(async {
        let (mut cluster, door) = join(1, (48, 6), &[]).await;
        door.cut();
        // Now the first chunks cannot be sent again.
        pass(&cluster, &door, 30).await;
        // After this silence, only the sender knows that the connection has ended.
        until(&cluster, 0, || logged(&cluster, 0, "resuming the database snapshot") > 0).await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        pass(&cluster, &door, 6).await;
        door.cut();
        door.shut(false);
        cluster.wait_ready(1);
        all_equal(&cluster).await;
        assert_eq!(logged(&cluster, 1, BEGUN), 1, "{}", cluster.log_tail(0));
        assert!(door.passed() < 2 * 48 * MIB, "{} bytes", door.passed());
    });
}

#[test]
fn a_receiver_that_was_killed_gets_all_again() {
    run(async {
        let (mut cluster, door) = join(1, (16, 6), &[]).await;
        cluster.kill(1);
        door.cut();
        door.shut(false);
        cluster.spawn(1);
        cluster.wait_ready(1);
        all_equal(&cluster).await;
        assert_eq!((logged(&cluster, 1, BEGUN), generations(&cluster, 1).len()), (2, 1));
    });
}

#[test]
fn a_follower_sends_the_state_while_the_leader_takes_writes() {
    run(async {
        let (mut cluster, door) = join(3, (16, 6), &[CALM]).await;
        let leader = (0..3).find(|it| logged(&cluster, *it, "sending database snapshot") > 0);
        let leader = leader.expect("the leader tells of it");
        put(&cluster, leader, "meanwhile", "1").await;
        door.cut();
        door.shut(false);
        cluster.wait_ready(3);
        all_equal(&cluster).await;
        let donated: usize = (1..3).map(|it| logged(&cluster, (leader + it) % 3, DONATED)).sum();
        let counts = (donated, logged(&cluster, leader, NOT_DONATED), logged(&cluster, 3, BEGUN));
        assert_eq!(counts, (1, 0, 1), "{}", cluster.log_tail(leader));
    });
}

#[test]
fn the_leader_takes_over_from_a_follower_that_dies_while_it_sends() {
    run(async {
        let (mut cluster, door) = join(3, (16, 6), &[CALM]).await;
        let donor = (0..3).find(|it| logged(&cluster, *it, DONATED) > 0).expect("one sends");
        cluster.kill(donor);
        door.shut(false);
        cluster.wait_ready(3);
        assert_eq!((0..3).map(|it| logged(&cluster, it, NOT_DONATED)).sum::<usize>(), 1);
        cluster.spawn(donor);
        cluster.wait_ready(donor);
        all_equal(&cluster).await;
    });
}
