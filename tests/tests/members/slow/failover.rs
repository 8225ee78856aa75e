//! What the clients of the other members notice when the leader crashes, vanishes, freezes or is slow.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::ledger::Ledger;
use kelson_testkit::proxy::Proxy;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::metrics::metrics_at;
use kelson_tests::tools::kelson;
use kelson_tests::{run, start};

fn metric(cluster: &Cluster, member: usize, name: &str) -> u64 {
    metrics_at(cluster.client_port(member % cluster.members.len()))[name] as u64
}

fn of_others(cluster: &Cluster, member: usize, name: &str) -> u64 {
    metric(cluster, member + 1, name) + metric(cluster, member + 2, name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_leader_fails_no_write_elsewhere_and_none_applies_twice() {
    let mut cluster = start::cluster(3, &[]);
    let mut ledger = Ledger::default();
    let mut retried = 0;
    let mut crashes = 0;
    for is_killed in [true, true, false, true, true, true] {
        let leader = cluster.leader().await;
        let endpoints = [1, 2].map(|step| cluster.endpoint((leader + step) % 3));
        let loads = endpoints.each_ref().map(|endpoint| ledger.start(endpoint, 8));
        tokio::time::sleep(Duration::from_millis(300)).await;
        if is_killed {
            cluster.kill(leader)
        } else {
            cluster.pause(leader)
        }
        ledger.write_once(&endpoints[0]).await;
        for load in loads {
            ledger.finish(load).await;
        }
        assert_eq!(ledger.failures(), [""; 0]);
        retried += of_others(&cluster, leader, "kelson_proposals_retried_total");
        crashes += of_others(&cluster, leader, "kelson_leader_crashes_total");
        // The frozen leader now finds the writes that were sent to it.
        if is_killed {
            cluster.spawn(leader)
        } else {
            cluster.resume(leader)
        }
        cluster.wait_ready(leader);
    }
    assert_eq!(ledger.check(&cluster.endpoint(0)).await, Ok(()));
    assert!(retried > 0 && crashes > 0, "{retried} retries, {crashes} crashes");
    let said = kelson(["doctor", "--endpoints", &cluster.endpoint(0)]).out;
    assert!(
        said.contains("has crashed and was replaced") && said.contains("were retried"),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_refuses_connections_is_not_taken_for_a_crashed_leader() {
    let (cluster, proxies) = Proxy::start_cluster(&kelson_binary(), 3, &[]).await;
    let leader = cluster.leader().await;
    Ledger::default().write_once(&cluster.endpoint(leader)).await;
    proxies.iter().for_each(Proxy::remove);
    let has_leader = || of_others(&cluster, leader, "etcd_server_has_leader") > 0;
    eventually("they have lost it", || !has_leader());
    assert_eq!(of_others(&cluster, leader, "kelson_leader_crashes_total"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_connection_fails_no_write_and_none_applies_twice() {
    let (cluster, proxies) = Proxy::start_cluster(&kelson_binary(), 3, &[CALM]).await;
    let leader = cluster.leader().await;
    let mut ledger = Ledger::default();
    let loads = [1, 2].map(|step| ledger.start(&cluster.endpoint((leader + step) % 3), 8));
    for round in 0..20 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        // Then requests are lost, too, and not only their answers.
        proxies[leader].shut(round % 2 == 0);
        tokio::time::sleep(Duration::from_millis(20)).await;
        proxies[leader].cut();
        proxies[leader].shut(false);
    }
    for load in loads {
        ledger.finish(load).await;
    }
    assert_eq!(ledger.failures(), [""; 0]);
    assert_eq!(ledger.check(&cluster.endpoint(leader)).await, Ok(()));
}

/// Two followers had no connection for entries, so that a failover needed the name server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_needs_no_new_connection() {
    let (mut cluster, proxies) = Proxy::start_cluster(&kelson_binary(), 3, &[]).await;
    cluster.wait_for_version();
    // Members ask each other once a second, and connect after the first answer.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let leader = cluster.leader().await;
    proxies.iter().for_each(Proxy::refuse);
    cluster.kill(leader);
    for step in [1, 2] {
        Ledger::default().write_once(&cluster.endpoint((leader + step) % 3)).await;
    }
}

/// Returns the leader too. With this election timeout, a follower probes its leader's host within
/// 1.25 s, and gives it up after 2.05 s.
fn cluster_that_probes_its_leader() -> (Cluster, usize) {
    let cluster = start::cluster(3, &[CALM]);
    let leader = run(cluster.leader());
    run(Ledger::default().write_once(&cluster.endpoint((leader + 1) % 3)));
    cluster.wait_for_version();
    std::thread::sleep(Duration::from_millis(1500));
    (cluster, leader)
}

/// Fills the queue of connections of a paused member. Its kernel then answers no new one, like a host
/// that is gone.
fn vanish(cluster: &Cluster, member: usize) {
    let address = SocketAddr::from(([127, 0, 0, 1], cluster.members[member].peer_port));
    while TcpStream::connect_timeout(&address, Duration::from_millis(500)).is_ok() {}
}

#[test]
fn a_vanished_host_is_told_from_a_frozen_process() {
    let (cluster, leader) = cluster_that_probes_its_leader();
    let follower = (leader + 1) % 3;
    cluster.pause(leader);
    std::thread::sleep(Duration::from_secs(3));
    let log = || cluster.log(follower);
    assert!(!log().contains("The host of leader"), "its kernel answers");
    vanish(&cluster, leader);
    run(Ledger::default().write_once(&cluster.endpoint(follower)));
    eventually("the cause is told", || log().contains("stopped answering"));
}

#[test]
fn an_outage_of_the_whole_network_is_not_taken_for_a_vanished_leader() {
    let (cluster, leader) = cluster_that_probes_its_leader();
    let follower = (leader + 1) % 3;
    for member in [(leader + 2) % 3, leader] {
        cluster.pause(member);
        vanish(&cluster, member);
    }
    std::thread::sleep(Duration::from_secs(4));
    assert!(!cluster.log(follower).contains("The host of leader"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_the_direction_in_which_connections_are_blocked() {
    let (mut cluster, proxies) = Proxy::start_cluster(&kelson_binary(), 3, &[]).await;
    let leader = cluster.leader().await;
    let blocked = (leader + 1) % 3;
    cluster.stop(blocked);
    proxies[blocked].remove();
    cluster.spawn(blocked);
    let doctor = || kelson(["doctor", "--endpoints", &cluster.endpoint(leader)]).out;
    let finding = format!("Connections to m{blocked} are blocked");
    eventually(&finding, || doctor().contains(&finding));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_former_leader_hides_no_crash_of_its_successor() {
    let mut cluster = start::cluster(5, &[]);
    let frozen = cluster.leader().await;
    Ledger::default().write_once(&cluster.endpoint(frozen)).await;
    cluster.pause(frozen);

    let mut others = Vec::from_iter((0..5).filter(|member| *member != frozen));
    Ledger::default().write_once(&cluster.endpoint(others[0])).await;
    let leads = |member: &usize| metric(&cluster, *member, "etcd_server_is_leader") == 1;
    let successor = others.remove(others.iter().position(leads).expect("a leader"));
    cluster.kill(successor);
    eventually("the crash is noticed", || {
        others.iter().any(|it| metric(&cluster, *it, "kelson_leader_crashes_total") > 0)
    });
}

#[test]
fn a_starved_leader_hands_over() {
    let cluster = start::cluster(3, &[]);
    let leader = run(cluster.leader());
    let begun = Instant::now();
    while of_others(&cluster, leader, "etcd_server_is_leader") == 0 {
        assert!(begun.elapsed() < TIMEOUT, "it still leads");
        cluster.pause(leader);
        std::thread::sleep(Duration::from_millis(300));
        cluster.resume(leader);
        std::thread::sleep(Duration::from_millis(20));
    }
    eventually("it is counted", || {
        metric(&cluster, leader, "kelson_slow_leader_transfers_total") == 1
    });
}

#[test]
fn a_member_that_avoids_leadership_leads_only_while_no_other_can() {
    let mut cluster = start::cluster(3, &[]);
    (0..3).for_each(|member| cluster.kill(member));
    (0..2).for_each(|member| cluster.spawn_with(member, &["--avoid-leadership".to_owned()]));
    cluster.wait_ready(0);
    let changes = |cluster: &Cluster| metric(cluster, 0, "etcd_server_leader_changes_seen_total");
    // In the second round, leadership returns to the member that gave it away a moment ago.
    for _ in 0..2 {
        cluster.start_member(2);
        // A request that is still arriving keeps it running after it has handed over.
        let mut slow = TcpStream::connect(("127.0.0.1", cluster.client_port(2))).expect("connects");
        let head = "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\"";
        slow.write_all(head.as_bytes()).expect("is sent");
        std::thread::sleep(Duration::from_millis(200));
        eventually("the third leads", || metric(&cluster, 2, "etcd_server_is_leader") == 1);
        // After this write, the first knows the new leader.
        run(Ledger::default().write_once(&cluster.endpoint(0)));
        let before = changes(&cluster);
        cluster.stop(2);
        run(Ledger::default().write_once(&cluster.endpoint(0)));
        assert_eq!(changes(&cluster), before + 1, "it got leadership back while it stopped");
    }
}

/// Otherwise one isolated member looks like a cluster that is down.
#[test]
fn a_command_names_the_one_of_its_endpoints_that_has_not_answered() {
    let mut cluster = start::cluster(3, &[]);
    cluster.kill(0);
    cluster.kill(2);
    let endpoints = format!("--endpoints={},{}", cluster.endpoint(0), cluster.endpoint(1));
    let said = kelson(["put", "a", "b", "--command-timeout=2s", &endpoints]).failure(1);
    assert!(said.contains(&format!("{} has not answered in time", cluster.endpoint(1))), "{said}");
}
