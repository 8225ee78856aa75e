//! Tests of a cluster with three members: every member serves every write, the death of the leader
//! loses nothing, members can be added and removed, leases can be renewed through any member, and a
//! rolling restart fails no write of a client that retries as etcd's own does. `KELSON_BIN` selects
//! another binary.

mod files;
mod requests;

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{CALM, Cluster, once_healthy};
use kelson_testkit::http::http_get;
use kelson_testkit::ledger::Ledger;
use kelson_testkit::member::Member;
use kelson_tests::forge::forge;
use kelson_tests::programs::kelson_binary;
use kelson_tests::run;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

use files::{copy_dir, peer_certificates};
use requests::{all_equal, all_see_all, get, put, put_of};

fn three(flags: &[&str]) -> Cluster {
    let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
    Cluster::start(&kelson_binary(), 3, "http", &flags)
}

#[test]
fn every_member_serves_what_any_was_told() {
    run(async {
        let cluster = three(&[]);
        all_see_all(&cluster, &[0, 1, 2], "a").await;
        all_equal(&cluster, &[0, 1, 2]).await;
        let list = || async {
            let mut client = ClusterClient::new(cluster.channel(1));
            client.member_list(pb::MemberListRequest { linearizable: true }).await
        };
        let members = once_healthy(list).await.expect("a list").members;
        assert_eq!(members.len(), 3);
        assert!(members.windows(2).all(|pair| pair[0].id < pair[1].id));
    });
}

#[test]
fn members_speak_tls_with_certificates_of_both_sides() {
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let mut flags = peer_certificates(dir.path(), "member");
        flags.push("--peer-cert-allowed-cn=member".to_owned());
        let mut cluster = Cluster::start(&kelson_binary(), 3, "https", &flags);
        all_see_all(&cluster, &[0, 1, 2], "tls").await;
        cluster.stop(2);
        cluster.spawn(2);
        cluster.wait_ready(2);
        all_see_all(&cluster, &[0, 1, 2], "again").await;

        // A member with a certificate of another authority is rejected.
        let foreign = tempfile::tempdir().expect("a directory");
        peer_certificates(foreign.path(), "member");
        cluster.stop(1);
        for name in ["peer.crt", "peer.key"] {
            std::fs::copy(foreign.path().join(name), dir.path().join(name)).expect("copied");
        }
        cluster.spawn(1);
        tokio::time::sleep(Duration::from_secs(3)).await;
        let is_ready = kelson_testkit::http::http_ok(cluster.client_port(1), "/readyz");
        assert!(!is_ready, "a stranger takes part");
    });
}

#[test]
fn members_speak_tls_with_certificates_of_their_own_making() {
    run(async {
        let flags = ["--peer-auto-tls".to_owned()];
        let cluster = Cluster::start(&kelson_binary(), 3, "https", &flags);
        all_see_all(&cluster, &[0, 1, 2], "auto").await;
    });
}

#[test]
fn the_death_of_the_leader_loses_nothing() {
    run(async {
        let mut cluster = three(&[]);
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
                let deadline = Instant::now() + PATIENCE;
                let revision = loop {
                    if let Some(revision) = ledger.write_once(&cluster.endpoint(member)).await {
                        break revision;
                    }
                    assert!(Instant::now() < deadline, "round {round}: {member} takes no write");
                };
                for reader in &others {
                    let read = || async {
                        let any = pb::RangeRequest { key: "a".into(), ..Default::default() };
                        KvClient::new(cluster.channel(*reader)).range(any).await
                    };
                    let header = once_healthy(read).await.expect("a read").header;
                    assert!(header.expect("a header").revision >= revision, "a stale read");
                }
            }
            cluster.spawn(leader);
            cluster.wait_ready(leader);
        }
        ledger.finish(load).await;
        println!("{} writes acknowledged", ledger.acknowledged());
        for member in 0..3 {
            assert_eq!(ledger.judge(&cluster.endpoint(member)).await, Ok(()));
        }
        all_equal(&cluster, &[0, 1, 2]).await;
    });
}

/// Each member hands over leadership before it stops, even if it became leader a moment ago.
#[test]
fn a_rolling_restart_fails_no_write() {
    run(async {
        let mut cluster = three(&[CALM]);
        let mut ledger = Ledger::default();
        let load = ledger.start_retrying(&[0, 1, 2].map(|member| cluster.endpoint(member)), 8);
        tokio::time::sleep(Duration::from_millis(500)).await;
        for member in 0..3 {
            cluster.stop(member);
            cluster.spawn(member);
            cluster.wait_ready(member);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        ledger.finish(load).await;
        assert!(
            ledger.acknowledged() > 0 && ledger.failures().is_empty(),
            "{:#?}",
            ledger.failures()
        );
        for member in 0..3 {
            assert_eq!(ledger.judge(&cluster.endpoint(member)).await, Ok(()));
            let log = std::fs::read_to_string(cluster.log_path(member)).expect("a log");
            let error = log.lines().find(|line| line.contains(r#""level":"error""#));
            assert_eq!(error, None, "nothing went wrong");
        }
        all_equal(&cluster, &[0, 1, 2]).await;
    });
}

#[test]
fn members_come_and_go() {
    run(async {
        let mut cluster = three(&[]);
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
        let refused = KvClient::new(cluster.channel(newcomer)).put(put_of("x", "x", 0)).await;
        let refused = refused.expect_err("a learner takes no writes");
        assert_eq!(refused.message(), "etcdserver: rpc not supported for learner");
        let mut local = KvClient::new(cluster.channel(newcomer));
        let request =
            pb::RangeRequest { key: "before".into(), serializable: true, ..Default::default() };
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
        let remove = || async {
            let mut client = ClusterClient::new(cluster.channel(asked));
            client.member_remove(pb::MemberRemoveRequest { id }).await
        };
        let removed = once_healthy(remove).await.expect("removed");
        assert_eq!(removed.members.len(), 3);
        let status = cluster.wait_end(leader);
        assert_eq!(status.code(), Some(0), "{}", cluster.log_tail(leader));
        let log = std::fs::read_to_string(cluster.log_path(leader)).expect("a log");
        assert!(log.contains("the member has been permanently removed from the cluster"), "{log}");
        let left: Vec<usize> = (0..4).filter(|member| *member != leader).collect();
        cluster.leader().await;
        all_see_all(&cluster, &left, "three").await;
        all_equal(&cluster, &left).await;

        // The removed member cannot rejoin.
        cluster.spawn(leader);
        let status = cluster.wait_end(leader);
        assert_eq!(status.code(), Some(0), "{}", cluster.log_tail(leader));
    });
}

/// The learner must ask the other members itself, because no leader contacts a removed member.
#[test]
fn a_learner_removed_while_it_hears_nobody_ends() {
    run(async {
        let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &[]);
        let learner = cluster.reserve();
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(learner)], is_learner: true };
        let mut client = ClusterClient::new(cluster.channel(0));
        let added = client.member_add(request).await.expect("added").into_inner();
        let id = added.member.expect("the new member").id;
        cluster.join(learner, &[0]);
        cluster.wait_ready(learner);
        // When the learner resumes, no leader contacts it, and a learner never requests votes.
        cluster.pause(learner);
        client.member_remove(pb::MemberRemoveRequest { id }).await.expect("removed");
        cluster.stop(0);
        cluster.spawn(0);
        cluster.wait_ready(0);
        cluster.resume(learner);
        let status = cluster.wait_end(learner);
        assert_eq!(status.code(), Some(0), "{}", cluster.log_tail(learner));
    });
}

/// An operator stops the next member once the new one is healthy. The cluster then needs the vote
/// of the new member.
#[test]
fn a_new_voter_is_healthy_only_with_its_vote() {
    run(async {
        let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &[]);
        put(&cluster, 0, "a", "1").await;
        let new = cluster.reserve();
        let add = || async {
            let peer_ur_ls = vec![cluster.peer_url(new)];
            let request = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
            ClusterClient::new(cluster.channel(0)).member_add(request).await
        };
        once_healthy(add).await.expect("added");
        cluster.join(new, &[0]);
        cluster.wait_ready(new);
        // With two voters, one alone cannot commit a write.
        cluster.pause(new);
        let mut kv = KvClient::new(cluster.channel(0));
        let alone = tokio::time::timeout(Duration::from_secs(2), kv.put(put_of("a", "2", 0))).await;
        cluster.resume(new);
        assert!(!matches!(alone, Ok(Ok(_))), "it said to be healthy and had no vote");
    });
}

/// A script goes on when a member is ready, and then relies on its place in the list of members.
#[test]
fn a_member_is_ready_only_when_it_serves_clients() {
    run(async {
        let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &[]);
        // A member that takes connections and never answers delays the check of hashes at the start.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let peer_ur_ls = vec![format!("http://{}", silent.local_addr().expect("an address"))];
        let add = pb::MemberAddRequest { peer_ur_ls, is_learner: true };
        ClusterClient::new(cluster.channel(0)).member_add(add).await.expect("added");
        for (earlier_starts, path) in (1..).zip(["/readyz", "/health"]) {
            cluster.stop(0);
            cluster.spawn_with(0, &["--feature-gates=InitialCorruptCheck=true".to_owned()]);
            cluster.wait_for(0, path);
            let log = std::fs::read_to_string(cluster.log_path(0)).expect("a log");
            assert_eq!(log.matches("published local member").count(), earlier_starts + 1, "{path}");
        }
    });
}

#[test]
fn a_member_that_lost_its_data_is_refused() {
    run(async {
        let mut cluster = three(&[]);
        put(&cluster, 0, "a", "1").await;
        let leader = cluster.leader().await;
        let victim = (leader + 1) % 3;
        cluster.stop(victim);
        std::fs::remove_dir_all(cluster.data_dir(victim)).expect("removed");
        cluster.spawn(victim);
        let status = cluster.wait_end(victim);
        assert_eq!(status.code(), Some(1), "{}", cluster.log_tail(victim));
        let log = cluster.log_tail(victim);
        assert!(log.contains("has already been bootstrapped"), "{log}");
    });
}

/// openraft would abort the leader if this member came back with less than it acknowledged.
#[test]
fn a_member_with_an_older_copy_of_its_data_ends_and_hurts_nobody() {
    run(async {
        let mut cluster = three(&[CALM]);
        let leader = cluster.leader().await;
        let (victim, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let id = cluster.id(victim).await;
        all_see_all(&cluster, &[0, 1, 2], "before").await;
        cluster.kill(victim);
        let copies = tempfile::tempdir().expect("a directory");
        let copy = copies.path().join("data");
        copy_dir(&cluster.data_dir(victim), &copy);
        cluster.spawn(victim);
        cluster.wait_ready(victim);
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
        assert!(log.contains(&format!("etcdctl member remove {id:x}")), "{log}");
        all_see_all(&cluster, &[leader, other], "meanwhile").await;
        assert_eq!(cluster.leader().await, leader, "{}", cluster.log_tail(leader));

        // Do what the member's log advises: remove the member and add it again.
        let channel = cluster.channel(leader);
        let client = || ClusterClient::new(channel.clone());
        let remove = || async { client().member_remove(pb::MemberRemoveRequest { id }).await };
        once_healthy(remove).await.expect("removed");
        std::fs::remove_dir_all(cluster.data_dir(victim)).expect("removed");
        let add = || async {
            let peer_ur_ls = vec![cluster.peer_url(victim)];
            client().member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: false }).await
        };
        once_healthy(add).await.expect("added");
        cluster.join(victim, &[leader, other]);
        cluster.wait_for(victim, "/readyz");
        all_see_all(&cluster, &[0, 1, 2], "after").await;
        all_equal(&cluster, &[0, 1, 2]).await;
    });
}

#[test]
fn leases_live_through_any_member() {
    run(async {
        let cluster = three(&[CALM]);
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let mut client = LeaseClient::new(cluster.channel(follower));
        let grant = pb::LeaseGrantRequest { id: 77, ttl: 15 };
        client.lease_grant(grant).await.expect("granted");
        let mut kv = KvClient::new(cluster.channel(follower));
        kv.put(put_of("leased", "1", 77)).await.expect("a put");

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
        let deadline = Instant::now() + PATIENCE;
        for member in 0..3 {
            while get(&cluster, member, "leased").await.is_some() {
                assert!(Instant::now() < deadline, "the lease does not end");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        let request = pb::LeaseTimeToLiveRequest { id: 77, keys: false };
        let gone = client.lease_time_to_live(request).await.expect("an answer").into_inner();
        assert_eq!((gone.ttl, gone.granted_ttl), (-1, 0));
    });
}

/// The leader must learn early about leases that followers granted, and must revoke them promptly.
/// The test requires four leases in a row that end less than 250 ms late: a leader that checks only
/// every half second fails this, but could pass a limit on the mean. A busy machine can be late at
/// times, so there are up to 60 attempts.
#[test]
fn leases_end_in_time_whoever_granted_them() {
    run(async {
        let cluster = three(&[]);
        let leader = cluster.leader().await;
        // A new leader extends the leases of its first scan by more than an election timeout. This
        // request triggers the scan, so that later leases are not extended.
        let clients = [0, 1, 2].map(|member| LeaseClient::new(cluster.channel(member)));
        let left = |member: usize, id| {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let mut leases = clients[member].clone();
            async move { leases.lease_time_to_live(request).await }
        };
        once_healthy(|| left(leader, 1)).await.expect("an answer");
        let other = (leader + 1) % 3;
        let ttl = Duration::from_secs(2);
        let (mut late, mut in_time) = (Vec::new(), 0);
        while in_time < 4 {
            assert!(late.len() < 60, "late by {late:?}");
            // Vary the start time relative to the leader's scans.
            tokio::time::sleep(Duration::from_millis(130 * (late.len() as u64 % 4))).await;
            let grant = || async {
                let request = pb::LeaseGrantRequest { id: 0, ttl: 2 };
                clients[other].clone().lease_grant(request).await
            };
            let asked = Instant::now();
            let id = once_healthy(grant).await.expect("granted").id;
            let granted = Instant::now();
            while granted.elapsed() < PATIENCE {
                if once_healthy(|| left(other, id)).await.expect("an answer").ttl == -1 {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            assert!(asked.elapsed() >= ttl, "it ended early");
            let by = granted.elapsed().saturating_sub(ttl);
            in_time = if by < Duration::from_millis(250) { in_time + 1 } else { 0 };
            late.push(by);
        }
    });
}

/// Membership changes depend on how long members have been connected. That time starts when the
/// other members notice the connection, so they must notice it quickly: within 300 ms, four times
/// in a row. A busy machine can be late at times, so there are up to 20 attempts.
#[test]
fn a_member_that_came_back_is_connected_at_once() {
    run(async {
        let mut cluster = three(&[]);
        let (mut late, mut in_time) = (Vec::new(), 0);
        while in_time < 4 {
            assert!(late.len() < 20, "late by {late:?}");
            let (member, other) = (late.len() % 3, (late.len() + 1) % 3);
            cluster.stop(member);
            // Long enough for the others to notice that the member is gone, and to fail to
            // reconnect.
            tokio::time::sleep(Duration::from_millis(1300)).await;
            cluster.spawn(member);
            cluster.wait_ready(member);
            let ready = Instant::now();
            let id = cluster.id(member).await;
            let line = format!("Remote=\"{id:x}\"}} 1");
            let is_connected = || {
                let metrics = http_get(cluster.client_port(other), "/metrics").expect("metrics").1;
                let mut lines = metrics.lines();
                lines.any(|l| l.starts_with("etcd_network_active_peers{") && l.ends_with(&line))
            };
            while !is_connected() && ready.elapsed() < PATIENCE {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let by = ready.elapsed();
            in_time = if by < Duration::from_millis(300) { in_time + 1 } else { 0 };
            late.push(by);
        }
    });
}

#[test]
fn leadership_moves_where_it_is_told() {
    run(async {
        let cluster = three(&[CALM]);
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
    });
}

#[test]
fn members_meet_at_a_discovery_service() {
    run(async {
        let service = Member::start(&kelson_binary(), &[]);
        let channel = Channel::from_shared(service.endpoint()).expect("a URL").connect_lazy();
        let size = put_of("/_etcd/registry/meeting/_config/size", "3", 0);
        KvClient::new(channel).put(size).await.expect("a put");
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
        assert_eq!(cluster.wait_end(late).code(), Some(1), "{}", cluster.log_tail(late));
        assert!(cluster.log_tail(late).contains("cluster is full"), "{}", cluster.log_tail(late));
        // A member that has data does not need the discovery service again.
        drop(service);
        cluster.stop(0);
        cluster.spawn(0);
        cluster.wait_ready(0);
    });
}

#[test]
fn a_member_with_other_data_is_found_and_named() {
    run(async {
        let mut cluster = three(&[CALM]);
        put(&cluster, 0, "forged", "right-value-0001").await;
        all_equal(&cluster, &[0, 1, 2]).await;
        let leader = cluster.leader().await;
        let victim = (leader + 1) % 3;
        let victim_id = cluster.id(victim).await;
        cluster.stop(victim);
        forge(&cluster.data_dir(victim), "right-value-0001", "wrong-value-0001");
        cluster.spawn(victim);
        cluster.wait_ready(victim);
        assert_eq!(get(&cluster, victim, "forged").await.as_deref(), Some("wrong-value-0001"));

        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut client = MaintenanceClient::new(cluster.channel(leader));
            let alarms = client.alarm(pb::AlarmRequest::default()).await.expect("alarms");
            let alarms = alarms.into_inner().alarms;
            if let [alarm] = alarms.as_slice() {
                assert_eq!(alarm.member_id, victim_id);
                assert_eq!(alarm.alarm(), pb::AlarmType::Corrupt);
                break;
            }
            assert!(Instant::now() < deadline, "no alarm, or more than one: {alarms:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let refused = KvClient::new(cluster.channel(leader)).put(put_of("x", "x", 0)).await;
        assert_eq!(refused.expect_err("no writes").message(), "etcdserver: corrupt cluster");
        let deadline = Instant::now() + PATIENCE;
        for member in 0..3 {
            let readyz = || http_get(cluster.client_port(member), "/readyz").expect("answers");
            // The other members apply the alarm a moment later.
            while readyz().0 == 200 && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let (status, text) = readyz();
            assert_eq!(status, 503);
            assert!(text.contains("[-]data_corruption failed: alarm activated: CORRUPT"), "{text}");
        }

        // With the corruption check at startup, the member refuses to start.
        cluster.stop(victim);
        cluster.spawn_with(victim, &["--feature-gates=InitialCorruptCheck=true".to_owned()]);
        assert_eq!(cluster.wait_end(victim).code(), Some(1), "{}", cluster.log_tail(victim));
        let log = cluster.log_tail(victim);
        assert!(log.contains("found data inconsistency with peers"), "{log}");
        let last_run = log.rsplit("starting an etcd server").next().expect("a part of the log");
        assert!(!last_run.contains("received signal"), "nobody sent one: {log}");
    });
}
