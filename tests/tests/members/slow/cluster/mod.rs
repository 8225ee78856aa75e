//! Tests of a cluster with three members: every member serves every write, the death of the leader
//! loses nothing, members can be added and removed, leases can be renewed through any member, and a
//! rolling restart fails no write of a client that retries as etcd's own does. `KELSON_BIN` selects
//! another binary.

mod alone;
mod files;
mod requests;

use std::time::{Duration, Instant};

use files::peer_certificates;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster, followers_of, once_healthy};
use kelson_testkit::http::http_get;
use kelson_testkit::ledger::Ledger;
use kelson_testkit::{TIMEOUT, eventually, eventually_async};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::forge::forge;
use kelson_tests::metrics::metrics_at;
use kelson_tests::tools::{assert_contains, copy_dir, temp_dir};
use kelson_tests::{calls, request, start};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use requests::{all_see_all, get, put};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_serves_what_any_was_told() {
    let cluster = start::cluster(3, &[]);
    all_see_all(&cluster, &[0, 1, 2], "a").await;
    calls::all_equal(&cluster, 0..3).await;
    let members = calls::members(&cluster.channel(1)).await;
    assert_eq!(members.len(), 3);
    assert!(members.windows(2).all(|pair| pair[0].id < pair[1].id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_speak_tls_with_certificates_of_both_sides() {
    let dir = temp_dir();
    let mut flags = peer_certificates(dir.path(), "member");
    flags.push("--peer-cert-allowed-cn=member".to_owned());
    let mut cluster = Cluster::start(&kelson_binary(), 3, "https", &flags);
    all_see_all(&cluster, &[0, 1, 2], "tls").await;
    cluster.restart(2);
    all_see_all(&cluster, &[0, 1, 2], "again").await;

    // A member with a certificate of another authority is rejected.
    let foreign = temp_dir();
    peer_certificates(foreign.path(), "member");
    cluster.stop(1);
    for name in ["peer.crt", "peer.key"] {
        std::fs::copy(foreign.path().join(name), dir.path().join(name)).expect("copied");
    }
    cluster.spawn(1);
    // Both authorities have the same name, so TLS reports a bad signature.
    let is_refusal =
        |line: &str| line.contains("rejected connection") && line.contains("DecryptError");
    eventually("a handshake fails", || {
        [0, 2].iter().any(|member| cluster.log(*member).lines().any(is_refusal))
    });
    cluster.wait_for(1, "/version");
    let is_ready = kelson_testkit::http::http_ok(cluster.client_port(1), "/readyz");
    assert!(!is_ready, "a stranger takes part");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_speak_tls_with_certificates_of_their_own_making() {
    let flags = ["--peer-auto-tls".to_owned()];
    let cluster = Cluster::start(&kelson_binary(), 3, "https", &flags);
    all_see_all(&cluster, &[0, 1, 2], "auto").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_between_members_are_counted() {
    for scheme in ["http", "https"] {
        let flags = ["--peer-auto-tls", CALM].map(str::to_owned);
        let cluster = Cluster::start(&kelson_binary(), 3, scheme, &flags);
        let leader = cluster.leader().await;
        let value = "x".repeat(1 << 20);
        calls::put(&cluster.channel(leader), request::put("large", &value)).await;
        for follower in followers_of(leader) {
            eventually("the follower counts the entry", || {
                metrics_at(cluster.client_port(follower)).iter().any(|(name, bytes)| {
                    name.starts_with("etcd_network_peer_received_bytes_total")
                        && *bytes > value.len() as f64
                })
            });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_death_of_the_leader_loses_nothing() {
    let mut cluster = start::cluster(3, &[]);
    let mut ledger = Ledger::default();
    let load = ledger.start_retrying(&[0, 1, 2].map(|member| cluster.endpoint(member)), 8);
    for round in 0..3 {
        tokio::time::sleep(Duration::from_millis(700)).await;
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let others: Vec<usize> = (0..3).filter(|member| *member != leader).collect();
        let next = cluster.leader().await;
        assert_ne!(next, leader);
        for &member in &others {
            let endpoint = cluster.endpoint(member);
            let what = format!("round {round}: {member} takes a write");
            let revision =
                eventually_async(&what, async || ledger.write_once(&endpoint).await).await;
            for reader in &others {
                let header =
                    calls::range(&cluster.channel(*reader), request::get("a")).await.header;
                assert!(header.expect("a header").revision >= revision, "a stale read");
            }
        }
        cluster.start_member(leader);
    }
    ledger.finish(load).await;
    println!("{} writes acknowledged", ledger.acknowledged());
    for member in 0..3 {
        assert_eq!(ledger.check(&cluster.endpoint(member)).await, Ok(()));
    }
    calls::all_equal(&cluster, 0..3).await;
}

/// Each member hands over leadership before it stops, even if it became leader a moment ago.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_write() {
    let mut cluster = start::cluster(3, &[CALM]);
    let mut ledger = Ledger::default();
    let load = ledger.start_retrying(&[0, 1, 2].map(|member| cluster.endpoint(member)), 8);
    tokio::time::sleep(Duration::from_millis(500)).await;
    for member in 0..3 {
        cluster.restart(member);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    ledger.finish(load).await;
    assert!(ledger.acknowledged() > 0 && ledger.failures().is_empty(), "{:#?}", ledger.failures());
    for member in 0..3 {
        assert_eq!(ledger.check(&cluster.endpoint(member)).await, Ok(()));
        let log = cluster.log(member);
        let error = log.lines().find(|line| line.contains(r#""level":"error""#));
        assert_eq!(error, None, "nothing went wrong");
    }
    calls::all_equal(&cluster, 0..3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go() {
    let mut cluster = start::cluster(3, &[]);
    put(&cluster, 0, "before", "1").await;
    let newcomer = cluster.reserve();
    let client = || ClusterClient::new(cluster.channel(1));
    let add = |is_learner| pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.peer_url(newcomer)],
        is_learner,
    };
    let added = once_healthy(|| async { client().member_add(add(true)).await }).await;
    let added = added.expect("added");
    let member = added.member.expect("the new member");
    assert!(member.is_learner && member.name.is_empty());
    assert_eq!(added.members.len(), 4);
    let again = once_healthy(|| async { client().member_add(add(true)).await }).await;
    let again = again.expect_err("the URL is taken");
    assert_eq!(again.message(), "etcdserver: Peer URLs already exists");
    let other = || async {
        let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
        client().member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true }).await
    };
    let other = once_healthy(other).await.expect_err("one learner at a time");
    assert_eq!(other.message(), "etcdserver: too many learner members in cluster");

    cluster.join(newcomer, &[0, 1, 2]);
    cluster.wait_ready(newcomer);
    let refused = KvClient::new(cluster.channel(newcomer)).put(request::put("x", "x")).await;
    let refused = refused.expect_err("a learner takes no writes");
    assert_eq!(refused.message(), "etcdserver: rpc not supported for learner");
    let mut local = KvClient::new(cluster.channel(newcomer));
    let request = pb::RangeRequest { serializable: true, ..request::get("before") };
    assert_eq!(local.range(request).await.expect("a local read").into_inner().count, 1);

    let id = member.id;
    let client = |member| ClusterClient::new(cluster.channel(member));
    let promote = || async { client(2).member_promote(pb::MemberPromoteRequest { id }).await };
    let promoted = once_healthy(promote).await.expect("promoted");
    assert!(promoted.members.iter().all(|member| !member.is_learner));
    cluster.wait_for(newcomer, "/readyz");
    all_see_all(&cluster, &[0, 1, 2, newcomer], "four").await;

    // Remove the leader. The others continue, and the removed member exits on its own.
    let leader = cluster.leader().await;
    let id = cluster.id(leader).await;
    let asked = if leader == 0 { 1 } else { 0 };
    assert_eq!(calls::remove_member(&cluster.channel(asked), id).await.len(), 3);
    cluster.expect_exit(leader, 0);
    let log = cluster.log(leader);
    assert!(log.contains("the member has been permanently removed from the cluster"), "{log}");
    let left: Vec<usize> = (0..4).filter(|member| *member != leader).collect();
    cluster.leader().await;
    all_see_all(&cluster, &left, "three").await;
    calls::all_equal(&cluster, left).await;

    // The removed member cannot rejoin.
    cluster.spawn(leader);
    cluster.expect_exit(leader, 0);
}

/// The learner must ask the other members itself, because no leader contacts a removed member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_removed_while_it_hears_nobody_ends() {
    let mut cluster = start::cluster(1, &[]);
    let learner = cluster.reserve();
    let id = calls::add_member(&cluster, 0, learner, true).await;
    cluster.join(learner, &[0]);
    cluster.wait_ready(learner);
    // When the learner resumes, no leader contacts it, and a learner never requests votes.
    cluster.pause(learner);
    calls::remove_member(&cluster.channel(0), id).await;
    cluster.restart(0);
    cluster.resume(learner);
    cluster.expect_exit(learner, 0);
}

/// An operator stops the next member once the new one is healthy. The cluster then needs the vote
/// of the new member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_voter_is_healthy_only_with_its_vote() {
    let mut cluster = start::cluster(1, &[]);
    put(&cluster, 0, "a", "1").await;
    let new = cluster.reserve();
    calls::add_member(&cluster, 0, new, false).await;
    cluster.join(new, &[0]);
    cluster.wait_ready(new);
    // With two voters, one alone cannot commit a write.
    cluster.pause(new);
    let mut kv = KvClient::new(cluster.channel(0));
    let alone = tokio::time::timeout(Duration::from_secs(2), kv.put(request::put("a", "2"))).await;
    cluster.resume(new);
    assert!(!matches!(alone, Ok(Ok(_))), "it said to be healthy and had no vote");
}

/// A script goes on when a member is ready, and then relies on its place in the list of members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_is_ready_only_when_it_serves_clients() {
    let mut cluster = start::cluster(1, &[]);
    // A member that takes connections and never answers delays the check of hashes at the start.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let peer_ur_ls = vec![format!("http://{}", silent.local_addr().expect("an address"))];
    let add = pb::MemberAddRequest { peer_ur_ls, is_learner: true };
    ClusterClient::new(cluster.channel(0)).member_add(add).await.expect("added");
    for (earlier_starts, path) in (1..).zip(["/readyz", "/health"]) {
        cluster.stop(0);
        cluster.spawn_with(0, &["--feature-gates=InitialCorruptCheck=true".to_owned()]);
        cluster.wait_for(0, path);
        let log = cluster.log(0);
        assert_eq!(log.matches("published local member").count(), earlier_starts + 1, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_data_is_refused() {
    let mut cluster = start::cluster(3, &[]);
    put(&cluster, 0, "a", "1").await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    cluster.stop(victim);
    std::fs::remove_dir_all(cluster.data_dir(victim)).expect("removed");
    cluster.spawn(victim);
    assert_contains(cluster.expect_exit(victim, 1), "has already been bootstrapped");
}

/// openraft would abort the leader if this member came back with less than it acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_older_copy_of_its_data_ends_and_hurts_nobody() {
    let mut cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let [victim, other] = followers_of(leader);
    let id = cluster.id(victim).await;
    all_see_all(&cluster, &[0, 1, 2], "before").await;
    cluster.kill(victim);
    let copies = temp_dir();
    let copy = copies.path().join("data");
    copy_dir(&cluster.data_dir(victim), &copy);
    cluster.start_member(victim);
    // The victim acknowledges the log entries of these writes to the leader.
    all_see_all(&cluster, &[0, 1, 2], "lost").await;
    cluster.kill(victim);
    std::fs::remove_dir_all(cluster.data_dir(victim)).expect("removed");
    copy_dir(&copy, &cluster.data_dir(victim));
    cluster.spawn(victim);
    let status = cluster.wait_end(victim);
    assert!(!status.success(), "{}", cluster.log_tail(victim));
    let log = cluster.log_tail(victim);
    assert!(log.contains(&format!("member {id:x} had its log up to")), "{log}");
    assert!(log.contains("--rejoin"), "{log}");
    all_see_all(&cluster, &[leader, other], "meanwhile").await;
    assert_eq!(cluster.leader().await, leader, "{}", cluster.log_tail(leader));

    // etcd's way to replace a member works, too.
    calls::remove_member(&cluster.channel(leader), id).await;
    std::fs::remove_dir_all(cluster.data_dir(victim)).expect("removed");
    calls::add_member(&cluster, leader, victim, false).await;
    cluster.join(victim, &[leader, other]);
    cluster.wait_for(victim, "/readyz");
    all_see_all(&cluster, &[0, 1, 2], "after").await;
    calls::all_equal(&cluster, 0..3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_live_through_any_member() {
    let cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut client = LeaseClient::new(cluster.channel(follower));
    let grant = pb::LeaseGrantRequest { id: 77, ttl: 15 };
    client.lease_grant(grant).await.expect("granted");
    let mut kv = KvClient::new(cluster.channel(follower));
    kv.put(request::leased("leased", "1", 77)).await.expect("a put");

    // Renew the lease for twice its TTL, only through a follower.
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let sending = tokio::spawn(async move {
        for _ in 0..12 {
            let request = pb::LeaseKeepAliveRequest { id: 77 };
            sender.send(request).await.expect("the stream is open");
            tokio::time::sleep(Duration::from_millis(2500)).await;
        }
    });
    let mut answers = client.lease_keep_alive(requests).await.expect("a stream").into_inner();
    for _ in 0..12 {
        let answer = answers.message().await.expect("an answer").expect("not the end");
        assert_eq!((answer.id, answer.ttl), (77, 15));
    }
    sending.await.expect("all were sent");
    for member in 0..3 {
        let mut client = LeaseClient::new(cluster.channel(member));
        let request = pb::LeaseTimeToLiveRequest { id: 77, keys: true };
        let left = client.lease_time_to_live(request).await.expect("an answer").into_inner();
        assert_eq!((left.granted_ttl, left.keys.len()), (15, 1), "on {member}: {left:?}");
    }

    // Without renewals the lease expires, and its key is gone on all members.
    for member in 0..3 {
        let is_gone = async || get(&cluster, member, "leased").await.is_none();
        eventually_async("the lease ends", is_gone).await;
    }
    let request = pb::LeaseTimeToLiveRequest { id: 77, keys: false };
    let gone = client.lease_time_to_live(request).await.expect("an answer").into_inner();
    assert_eq!((gone.ttl, gone.granted_ttl), (-1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_where_it_is_told() {
    let cluster = start::cluster(3, &[CALM]);
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let target = (leader + 1) % 3;
        let target_id = cluster.id(target).await;
        let request = pb::MoveLeaderRequest { target_id };
        let mut follower = MaintenanceClient::new(cluster.channel(target));
        let refused = follower.move_leader(request).await.expect_err("it does not lead");
        assert_eq!(refused.message(), "etcdserver: not leader");
        let mut client = MaintenanceClient::new(cluster.channel(leader));
        let unknown = client.move_leader(pb::MoveLeaderRequest { target_id: 5 }).await;
        let unknown = unknown.expect_err("nobody has this id");
        assert_eq!(unknown.message(), "etcdserver: bad leader transferee");
        client.move_leader(request).await.expect("moved");
        assert_eq!(cluster.leader().await, target);
        all_see_all(&cluster, &[0, 1, 2], "moved").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_meet_at_a_discovery_service() {
    let service = start::member(&[]);

    let size = request::put("/_etcd/registry/meeting/_config/size", "3");
    KvClient::new(service.channel()).put(size).await.expect("a put");
    let flags = [
        format!("--discovery-endpoints={}", service.endpoint()),
        "--discovery-token=meeting".to_owned(),
        "--discovery-dial-timeout=30s".to_owned(),
        "--discovery-request-timeout=30s".to_owned(),
    ];
    let mut cluster = Cluster::start_finding(&kelson_binary(), 3, &flags);
    all_see_all(&cluster, &[0, 1, 2], "met").await;

    let late = cluster.reserve();
    cluster.spawn_finding(late, &flags);
    cluster.expect_exit(late, 1);
    assert!(cluster.log_tail(late).contains("cluster is full"), "{}", cluster.log_tail(late));
    // A member that has data does not need the discovery service again.
    drop(service);
    cluster.restart(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_other_data_is_found_and_named() {
    let mut cluster = start::cluster(3, &[CALM]);
    put(&cluster, 0, "forged", "right-value-0001").await;
    calls::all_equal(&cluster, 0..3).await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    let victim_id = cluster.id(victim).await;
    cluster.stop(victim);
    forge(&cluster.data_dir(victim), "right-value-0001", "wrong-value-0001");
    cluster.start_member(victim);
    assert_eq!(get(&cluster, victim, "forged").await.as_deref(), Some("wrong-value-0001"));

    let mut client = MaintenanceClient::new(cluster.channel(leader));
    let [alarm] = eventually_async("exactly one alarm", async || {
        let alarms = client.alarm(pb::AlarmRequest::default()).await.expect("alarms");
        <[_; 1]>::try_from(alarms.into_inner().alarms).map_err(|all| format!("{all:?}"))
    })
    .await;
    assert_eq!((alarm.member_id, alarm.alarm()), (victim_id, pb::AlarmType::Corrupt));
    let refused = KvClient::new(cluster.channel(leader)).put(request::put("x", "x")).await;
    assert_eq!(refused.expect_err("no writes").message(), "etcdserver: corrupt cluster");
    for member in 0..3 {
        let readyz = || http_get(cluster.client_port(member), "/readyz").expect("answers");
        // The other members apply the alarm a moment later.
        let (status, text) =
            eventually("it is not ready", || Some(readyz()).filter(|it| it.0 != 200));
        assert_eq!(status, 503);
        assert!(text.contains("[-]data_corruption failed: alarm activated: CORRUPT"), "{text}");
    }

    // With the corruption check at startup, the member refuses to start.
    cluster.stop(victim);
    cluster.spawn_with(victim, &["--feature-gates=InitialCorruptCheck=true".to_owned()]);
    let log = cluster.expect_exit(victim, 1);
    assert!(log.contains("found data inconsistency with peers"), "{log}");
    let last_run = log.rsplit("starting an etcd server").next().expect("a part of the log");
    assert!(!last_run.contains("received signal"), "nobody sent one: {log}");
}
