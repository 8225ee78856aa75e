//! What the clients of the other members notice when the leader crashes, vanishes, freezes or is slow.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::ledger::Ledger;
use kelson_testkit::{PATIENCE, eventually, http};
use kelson_tests::door::Door;
use kelson_tests::programs::kelson_binary;
use kelson_tests::run;

fn start() -> Cluster {
    Cluster::start(&kelson_binary(), 3, "http", &[])
}

async fn behind_proxies(flags: &[String]) -> (Cluster, Vec<Door>) {
    let mut cluster = Cluster::reserved(&kelson_binary(), 3);
    let flags = [&[format!("--initial-cluster={}", cluster.initial_cluster())], flags].concat();
    let mut doors = Vec::new();
    for member in 0..3 {
        doors.push(Door::before(&mut cluster, member).await);
        cluster.spawn_finding(member, &flags);
    }
    (0..3).for_each(|member| cluster.wait_ready(member));
    (cluster, doors)
}

fn metric(cluster: &Cluster, member: usize, name: &str) -> u64 {
    metric_at(cluster.client_port(member % 3), name)
}

fn metric_at(port: u16, name: &str) -> u64 {
    let page = http::get(port, "/metrics").expect("metrics").body;
    page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("the metric")
}

fn of_others(cluster: &Cluster, member: usize, name: &str) -> u64 {
    metric(cluster, member + 1, name) + metric(cluster, member + 2, name)
}

#[test]
fn a_lost_leader_fails_no_write_elsewhere_and_none_applies_twice() {
    run(async {
        let (mut cluster, mut ledger, mut retried, mut crashes) =
            (start(), Ledger::default(), 0, 0);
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
        assert_eq!(ledger.judge(&cluster.endpoint(0)).await, Ok(()));
        assert!(retried > 0 && crashes > 0, "{retried} retries, {crashes} crashes");
        let said =
            crate::admission::kelson(&format!("doctor --endpoints={}", cluster.endpoint(0))).out;
        assert!(
            said.contains("has crashed and was replaced") && said.contains("were retried"),
            "{said}"
        );
    });
}

#[test]
fn a_proxy_that_refuses_connections_is_not_taken_for_a_crashed_leader() {
    run(async {
        let (cluster, doors) = behind_proxies(&[]).await;
        let leader = cluster.leader().await;
        Ledger::default().write_once(&cluster.endpoint(leader)).await;
        doors.iter().for_each(Door::remove);
        let has_leader = || of_others(&cluster, leader, "etcd_server_has_leader") > 0;
        eventually("they have lost it", || !has_leader());
        assert_eq!(of_others(&cluster, leader, "kelson_leader_crashes_total"), 0);
    });
}

#[test]
fn a_reset_connection_fails_no_write_and_none_applies_twice() {
    run(async {
        let (cluster, doors) = behind_proxies(&[CALM.to_owned()]).await;
        let leader = cluster.leader().await;
        let mut ledger = Ledger::default();
        let loads = [1, 2].map(|step| ledger.start(&cluster.endpoint((leader + step) % 3), 8));
        for round in 0..20 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            // Then requests are lost, too, and not only their answers.
            doors[leader].shut(round % 2 == 0);
            tokio::time::sleep(Duration::from_millis(20)).await;
            doors[leader].cut();
            doors[leader].shut(false);
        }
        for load in loads {
            ledger.finish(load).await;
        }
        assert_eq!(ledger.failures(), [""; 0]);
        assert_eq!(ledger.judge(&cluster.endpoint(leader)).await, Ok(()));
    });
}

/// A kernel whose queue of connections is full answers no new one, like a host that is gone.
#[test]
fn a_vanished_host_is_told_from_a_frozen_process() {
    let cluster = Cluster::start(&kelson_binary(), 3, "http", &[CALM.to_owned()]);
    let leader = run(cluster.leader());
    let follower = (leader + 1) % 3;
    run(Ledger::default().write_once(&cluster.endpoint(follower)));
    cluster.wait_for_version();
    // With this election timeout, a follower looks for its leader's host within 1.25 s, and gives it up
    // after 2.05 s.
    std::thread::sleep(Duration::from_millis(1500));
    cluster.pause(leader);
    std::thread::sleep(Duration::from_secs(3));
    let log = || cluster.members[follower].log();
    assert!(!log().contains("The host of leader"), "its kernel answers");
    let address = SocketAddr::from(([127, 0, 0, 1], cluster.members[leader].peer_port));
    while TcpStream::connect_timeout(&address, Duration::from_millis(500)).is_ok() {}
    run(Ledger::default().write_once(&cluster.endpoint(follower)));
    eventually("the cause is told", || log().contains("stopped answering"));
}

#[test]
fn an_outage_of_the_whole_network_is_not_taken_for_a_vanished_leader() {
    let cluster = Cluster::start(&kelson_binary(), 3, "http", &[CALM.to_owned()]);
    let leader = run(cluster.leader());
    let follower = (leader + 1) % 3;
    run(Ledger::default().write_once(&cluster.endpoint(follower)));
    cluster.wait_for_version();
    std::thread::sleep(Duration::from_millis(1500));
    for member in [(leader + 2) % 3, leader] {
        cluster.pause(member);
        let address = SocketAddr::from(([127, 0, 0, 1], cluster.members[member].peer_port));
        while TcpStream::connect_timeout(&address, Duration::from_millis(500)).is_ok() {}
    }
    std::thread::sleep(Duration::from_secs(4));
    assert!(!cluster.members[follower].log().contains("The host of leader"));
}

#[test]
fn doctor_names_the_direction_in_which_connections_are_blocked() {
    run(async {
        let (mut cluster, doors) = behind_proxies(&[]).await;
        let leader = cluster.leader().await;
        let blocked = (leader + 1) % 3;
        cluster.stop(blocked);
        doors[blocked].remove();
        cluster.spawn(blocked);
        let doctor = format!("doctor --endpoints={}", cluster.endpoint(leader));
        let finding = format!("Connections to m{blocked} are blocked");
        eventually(&finding, || crate::admission::kelson(&doctor).out.contains(&finding));
    });
}

#[test]
fn a_frozen_former_leader_hides_no_crash_of_its_successor() {
    run(async {
        let mut cluster = Cluster::start(&kelson_binary(), 5, "http", &[]);
        let frozen = cluster.leader().await;
        Ledger::default().write_once(&cluster.endpoint(frozen)).await;
        cluster.pause(frozen);
        let value = |cluster: &Cluster, member, name| metric_at(cluster.client_port(member), name);
        let mut others = Vec::from_iter((0..5).filter(|member| *member != frozen));
        Ledger::default().write_once(&cluster.endpoint(others[0])).await;
        let leads = |member: &usize| value(&cluster, *member, "etcd_server_is_leader") == 1;
        let successor = others.remove(others.iter().position(leads).expect("a leader"));
        cluster.kill(successor);
        eventually("the crash is noticed", || {
            others.iter().any(|it| value(&cluster, *it, "kelson_leader_crashes_total") > 0)
        });
    });
}

#[test]
fn a_starved_leader_hands_over() {
    let cluster = start();
    let (leader, begun) = (run(cluster.leader()), Instant::now());
    while of_others(&cluster, leader, "etcd_server_is_leader") == 0 {
        assert!(begun.elapsed() < PATIENCE, "it still leads");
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
    let mut cluster = start();
    (0..3).for_each(|member| cluster.kill(member));
    (0..2).for_each(|member| cluster.spawn_with(member, &["--avoid-leadership".to_owned()]));
    cluster.wait_ready(0);
    let changes = |cluster: &Cluster| metric(cluster, 0, "etcd_server_leader_changes_seen_total");
    // In the second round, leadership returns to the member that gave it away a moment ago.
    for _ in 0..2 {
        cluster.spawn(2);
        cluster.wait_ready(2);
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
