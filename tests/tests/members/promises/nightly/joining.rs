//! A new member gets the state from a follower, and over connections that break.

use std::time::Duration;

use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::proxy::Proxy;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::request::random_value;
use kelson_tests::tools::last_purged;
use kelson_tests::{calls, request, start};

use crate::promises::requests::{put, put_once};
use crate::promises::transfer::{LITTLE_LOG, generations, logged};

const MIB: u64 = 1 << 20;
const BEGUN: &str = "receiving database snapshot";
const DONATED: &str = "sending the state in the leader's place";
const NOT_DONATED: &str = "the leader sends its own";

/// Fills a cluster, and starts a further member behind a proxy, which has let `first` MiB pass.
async fn join(size: usize, mib: u64, first: u64, flags: &[&str]) -> (Cluster, Proxy) {
    let mut cluster = start::cluster(size, &[&LITTLE_LOG, flags].concat());
    for number in 0..mib * 8 {
        let put = request::put(number.to_string(), random_value(number, 128 << 10));
        put_once(&cluster, 0, put).await;
    }
    let leader = cluster.leader().await;
    eventually("the log is purged", || last_purged(&cluster, leader) > 0);
    let new = cluster.reserve();
    let proxy = Proxy::before(&mut cluster, new).await;
    calls::add_member(&cluster, 0, new, false).await;
    cluster.join(new, &Vec::from_iter(0..size));
    pass(&cluster, &proxy, first).await;
    (cluster, proxy)
}

async fn pass(cluster: &Cluster, proxy: &Proxy, mib: u64) {
    let passed = tokio::time::timeout(TIMEOUT, proxy.let_pass(mib * MIB)).await;
    passed.unwrap_or_else(|_| panic!("{}", cluster.log_tail(cluster.members.len() - 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_goes_on_where_its_connection_broke() {
    let (mut cluster, proxy) = join(1, 48, 6, &[]).await;
    proxy.cut();
    // Now the first chunks cannot be sent again.
    pass(&cluster, &proxy, 30).await;
    // After this silence, only the sender knows that the connection has ended.
    cluster.wait_for_log(0, "resuming the database snapshot");
    tokio::time::sleep(Duration::from_secs(4)).await;
    pass(&cluster, &proxy, 6).await;
    proxy.cut();
    proxy.shut(false);
    cluster.wait_ready(1);
    calls::all_equal(&cluster, 0..cluster.members.len()).await;
    assert_eq!(logged(&cluster, 1, BEGUN), 1, "{}", cluster.log_tail(0));
    assert!(proxy.passed() < 2 * 48 * MIB, "{} bytes", proxy.passed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_that_was_killed_gets_all_again() {
    let (mut cluster, proxy) = join(1, 16, 6, &[]).await;
    cluster.kill(1);
    proxy.cut();
    proxy.shut(false);
    cluster.start_member(1);
    calls::all_equal(&cluster, 0..cluster.members.len()).await;
    assert_eq!((logged(&cluster, 1, BEGUN), generations(&cluster, 1).len()), (2, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_sends_the_state_while_the_leader_takes_writes() {
    let (mut cluster, proxy) = join(3, 16, 6, &[CALM]).await;
    let leader = (0..3).find(|it| logged(&cluster, *it, "sending database snapshot") > 0);
    let leader = leader.expect("the leader tells of it");
    put(&cluster, leader, "meanwhile", "1").await;
    proxy.cut();
    proxy.shut(false);
    cluster.wait_ready(3);
    calls::all_equal(&cluster, 0..cluster.members.len()).await;
    let donated: usize = (1..3).map(|it| logged(&cluster, (leader + it) % 3, DONATED)).sum();
    let counts = (donated, logged(&cluster, leader, NOT_DONATED), logged(&cluster, 3, BEGUN));
    assert_eq!(counts, (1, 0, 1), "{}", cluster.log_tail(leader));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_takes_over_from_a_follower_that_dies_while_it_sends() {
    let (mut cluster, proxy) = join(3, 16, 6, &[CALM]).await;
    let donor = (0..3).find(|it| logged(&cluster, *it, DONATED) > 0).expect("one sends");
    cluster.kill(donor);
    proxy.shut(false);
    cluster.wait_ready(3);
    assert_eq!((0..3).map(|it| logged(&cluster, it, NOT_DONATED)).sum::<usize>(), 1);
    cluster.start_member(donor);
    calls::all_equal(&cluster, 0..cluster.members.len()).await;
}
