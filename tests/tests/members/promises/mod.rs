//! Each test checks one promise of a cluster with a short, deterministic scenario: a member without
//! a majority, a restart after voting, a paused leader, a snapshot sent from one member to another.
//! `KELSON_BIN` selects another binary.

mod lock;
mod requests;
pub(crate) mod transfer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, followers_of, once_healthy};
use kelson_testkit::{TIMEOUT, eventually, eventually_async};
use kelson_tests::tools::bytes_below;
use kelson_tests::watch::{Watcher, Written, check_events};
use kelson_tests::{calls, request, start};
use lock::{fenced, lock};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use requests::{get, nothing_is_agreed, open_watch, put, put_once, term_alone};
use tonic::{Code, Status};
use transfer::{LITTLE_LOG, RECEIVED, generations, logged, outrun, received};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_member_answers_no_read_and_acknowledges_no_write() {
    let mut cluster = start::cluster(3, &[]);
    let leader = cluster.leader().await;
    let [second, third] = followers_of(leader);
    put(&cluster, second, "a", "1").await;
    assert!(get(&cluster, leader, "a").await.is_some());
    cluster.kill(second);
    cluster.kill(third);
    nothing_is_agreed(&cluster, leader).await;
    cluster.start_member(second);
    cluster.wait_ready(leader);
    // The member becomes healthy slightly before it serves calls: it first publishes its name
    // to the others.
    assert!(get(&cluster, second, "a").await.is_some());
    let leader = cluster.leader().await;
    let follower = if leader == second { (second + 2) % 3 } else { second };
    cluster.kill(leader);
    nothing_is_agreed(&cluster, follower).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vote_survives_the_end_of_the_process() {
    let mut cluster = start::cluster(3, &[CALM]);
    for _ in 0..3 {
        let leader = cluster.leader().await;
        cluster.move_leader(leader, (leader + 1) % 3).await.expect("moved");
        assert_eq!(cluster.leader().await, (leader + 1) % 3);
    }
    put(&cluster, 0, "a", "1").await;
    let mut before = Vec::new();
    for member in 0..3 {
        before.push(calls::try_status(&cluster.channel(member)).await.expect("a status").raft_term);
    }
    (0..3).for_each(|member| cluster.kill(member));
    // Start each member alone, so that no other member can tell it the current term.
    for (member, before) in before.into_iter().enumerate() {
        cluster.spawn(member);
        cluster.wait_for(member, "/version");
        let after = eventually("a term", || {
            term_alone(&cluster, member).ok_or_else(|| cluster.log_tail(member))
        });
        assert!(after >= before, "member {member} went back from term {before} to {after}");
        cluster.kill(member);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_stands_still_gets_a_write_once() {
    let cluster = start::cluster(3, &[CALM]);
    for round in 0..3 {
        let leader = cluster.leader().await;
        let key = format!("once/{round}");
        put(&cluster, (leader + 1) % 3, "warm", "1").await;
        // The pause is shorter than an election and longer than a write usually takes.
        cluster.pause(leader);
        let mut kv = KvClient::new(cluster.channel((leader + 1) % 3));
        let writing = tokio::spawn(async move { kv.put(request::put(&key, "1")).await.is_ok() });
        tokio::time::sleep(Duration::from_millis(600)).await;
        cluster.resume(leader);
        let is_written = writing.await.expect("no panic");
        tokio::time::sleep(Duration::from_millis(300)).await;
        let found = get(&cluster, leader, &format!("once/{round}")).await;
        let version = found.map_or(0, |kv| kv.version);
        assert!(version <= 1, "one put made version {version}");
        assert!(version == 1 || !is_written, "an acknowledged put is missing");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_ends_in_time_whoever_leads() {
    let mut cluster = start::cluster(3, &[]);
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let ttl = 10;
    let begun = Instant::now();
    let lease = calls::grant(&cluster.channel(other), ttl).await;
    put_once(&cluster, other, request::leased("leased", "1", lease)).await;
    cluster.kill(leader);
    cluster.leader().await;
    let mut kv = KvClient::new(cluster.channel(other));
    // A new leader restarts the full TTL, so the lease may last twice as long. Another 30 s
    // allow for slow machines.
    let limit = Duration::from_secs(2 * ttl as u64 + 30);
    loop {
        // Measured before the request: a key that the answer contains was still alive at this
        // age.
        let age = begun.elapsed();
        let Ok(Ok(answer)) =
            tokio::time::timeout(Duration::from_secs(3), kv.range(request::get("leased"))).await
        else {
            continue;
        };
        if answer.into_inner().kvs.is_empty() {
            let age = begun.elapsed();
            assert!(age >= Duration::from_secs(ttl as u64), "it ended after {age:?}");
            break;
        }
        assert!(age < limit, "the lease still lives after {age:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_lacks_the_log_gets_no_vote() {
    let mut cluster = start::cluster(3, &[CALM]);
    put(&cluster, 0, "a", "1").await;
    let newcomer = cluster.reserve();
    let id = calls::add_member(&cluster, 0, newcomer, true).await;
    let mut client = ClusterClient::new(cluster.channel(0));
    let promoted = client.member_promote(pb::MemberPromoteRequest { id }).await;
    let refusal = promoted.expect_err("it has not even been started");
    let text = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_eq!(refusal.message(), text);
    put(&cluster, 1, "a", "2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_goes_on_within_seconds_without_the_leader() {
    let mut cluster = start::cluster(3, &["--election-timeout=3000"]);
    let leader = cluster.leader().await;
    let survivor = (leader + 1) % 3;
    put(&cluster, survivor, "a", "1").await;
    cluster.kill(leader);
    let begun = Instant::now();
    let mut kv = KvClient::new(cluster.channel(survivor));
    // An election takes one to two timeouts. The rest allows for busy machines.
    let limit = Duration::from_secs(30);
    loop {
        let write = kv.put(request::put("a", "2"));
        if matches!(tokio::time::timeout(Duration::from_secs(1), write).await, Ok(Ok(_))) {
            break;
        }
        assert!(begun.elapsed() < limit, "no write for {limit:?} after the leader died");
    }
    println!("writes again after {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_away_serves_again_within_seconds() {
    let mut cluster = start::cluster(3, &[]);
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    put(&cluster, away, "a", "0").await;
    cluster.stop(away);
    // This takes long enough for the leader to notice that the member is gone.
    for number in 0..20 {
        put(&cluster, leader, "a", &number.to_string()).await;
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    cluster.spawn(away);
    let begun = Instant::now();
    let limit = Duration::from_secs(30);
    let mut kv = KvClient::new(cluster.channel(away));
    loop {
        let read = tokio::time::timeout(Duration::from_secs(1), kv.range(request::get("a"))).await;
        if let Ok(Ok(answer)) = read {
            assert_eq!(answer.into_inner().kvs[0].value.as_ref(), b"19");
            break;
        }
        assert!(begun.elapsed() < limit, "no read for {limit:?}: {}", cluster.log_tail(away));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("reads again after {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_were_told_the_same_hold_the_same() {
    let cluster = start::cluster(3, &[]);
    for number in 0..30 {
        put(&cluster, number % 3, &format!("{}", number % 7), &number.to_string()).await;
    }
    calls::all_equal(&cluster, 0..3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_holder_of_a_lock_is_fenced_off() {
    let server = start::member(&[]);
    let channel = server.channel();
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel);
    for id in [1, 2] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 60 }).await.expect("granted");
    }
    let first = lock(&mut kv, "first", 1).await;
    assert!(fenced(&mut kv, first, "by the first").await);
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 1 }).await.expect("revoked");
    assert!(!fenced(&mut kv, first, "by nobody").await, "written without a lock");
    let second = lock(&mut kv, "second", 2).await;
    assert!(!fenced(&mut kv, first, "by the former").await, "a former holder has written");
    assert!(fenced(&mut kv, second, "by the second").await);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn watches_and_leases_go_through_a_state_transfer() {
        let cluster = start::cluster(3, &LITTLE_LOG);
        let leader = cluster.leader().await;
        let away = (leader + 1) % 3;
        let mut written = Written::new();
        written.insert(
            put(&cluster, away, "key/0", "0").await,
            vec![("key/0".into(), Some("0".into()))],
        );
        let mut watcher = Watcher::open(&cluster.channel(away), 1).await;
        let first = watcher.until(2, TIMEOUT).await.expect("the first event");
        cluster.pause(away);
        let lease = calls::grant(&cluster.channel(leader), 600).await;
        let leased = put_once(&cluster, leader, request::leased("leased", "1", lease)).await;
        outrun(&cluster, away, &mut written).await;
        cluster.resume(away);
        cluster.wait_for_log(away, RECEIVED);
        let revoke = || async {
            let request = pb::LeaseRevokeRequest { id: lease };
            LeaseClient::new(cluster.channel(leader)).lease_revoke(request).await
        };
        // A repeated request finds no lease if the first one was carried out without an answer.
        let revoked = once_healthy(revoke).await.map_err(|status| status.code());
        assert!(matches!(revoked, Ok(_) | Err(Code::NotFound)), "{revoked:?}");
        calls::all_equal(&cluster, 0..3).await;
        let last = put(&cluster, away, "last", "1").await;
        let mut seen = watcher.until(last, TIMEOUT).await.expect("the watch goes on");
        seen.splice(0..0, first);
        // `check_events` expects key-value pairs without leases.
        for kv in seen.iter_mut().flat_map(|it| &mut it.events).filter_map(|it| it.kv.as_mut()) {
            kv.lease = 0;
        }
        for kv in seen.iter_mut().flat_map(|it| &mut it.events).filter_map(|it| it.prev_kv.as_mut())
        {
            kv.lease = 0;
        }
        written.insert(leased, vec![("leased".into(), Some("1".into()))]);
        written.insert(last - 1, vec![("leased".into(), None)]);
        written.insert(last, vec![("last".into(), Some("1".into()))]);
        check_events(&seen, &written, 1).expect("the watch that went through the transfer");
    }

    /// etcd's client ends a watch for good when it receives the error `no leader`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_watch_is_refused_while_leadership_moves() {
        let mut cluster = start::cluster(3, &[CALM]);
        let mut leader = cluster.leader().await;
        let third = (leader + 2) % 3;
        let opened = Arc::new(AtomicUsize::new(0));
        let ended = Arc::new(AtomicBool::new(false));
        let mut openers = Vec::new();
        for _ in 0..8 {
            let channel = cluster.channel(third);
            let opened = Arc::clone(&opened);
            let ended = Arc::clone(&ended);
            openers.push(tokio::spawn(async move {
                while !ended.load(Ordering::Relaxed) {
                    open_watch(&channel).await?;
                    opened.fetch_add(1, Ordering::Relaxed);
                }
                Ok::<(), Status>(())
            }));
        }
        for _ in 0..20 {
            let next = 3 - third - leader;
            cluster.move_leader(leader, next).await.expect("moved");
            leader = cluster.leader().await;
            assert_ne!(leader, third, "it was told to move elsewhere");
            // Let more watches open before leadership moves again.
            let before = opened.load(Ordering::Relaxed);
            eventually_async("watches are opened", async || {
                assert!(openers.iter().any(|opener| !opener.is_finished()), "watches are refused");
                opened.load(Ordering::Relaxed) >= before + 16
            })
            .await;
        }
        ended.store(true, Ordering::Relaxed);
        for opener in openers {
            opener.await.expect("no panic").expect("no watch is refused");
        }
        // If no leader returns, the server refuses the watch instead of letting it wait forever.
        let channel = cluster.channel(third);
        for member in (0..3).filter(|member| *member != third) {
            cluster.kill(member);
        }
        let refused = async {
            loop {
                if let Err(status) = open_watch(&channel).await {
                    return status;
                }
            }
        };
        let refused = tokio::time::timeout(2 * TIMEOUT, refused).await.expect("an answer");
        assert_eq!(refused.message(), "etcdserver: no leader");
    }
}

mod nightly {
    mod joining;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_killed_while_it_receives_a_state_comes_back() {
        let mut cluster = start::cluster(3, &LITTLE_LOG);
        let leader = cluster.leader().await;
        let away = (leader + 1) % 3;
        let mut random = fastrand::Rng::with_seed(1);
        for number in 0..40 {
            // The files of the state grow only with values that do not compress.
            let value: String = (0..100_000).map(|_| random.alphanumeric()).collect();
            put(&cluster, leader, &format!("large/{number}"), &value).await;
        }
        let mut written = Written::new();
        let mut kills = 0;
        for round in 0..3_u64 {
            cluster.pause(away);
            outrun(&cluster, away, &mut written).await;
            let begun = logged(&cluster, away, "receiving database snapshot");
            let before = received(&cluster, away);
            let former = generations(&cluster, away);
            cluster.resume(away);
            eventually("a state comes", || {
                logged(&cluster, away, "receiving database snapshot") > begun
            });
            // The kill comes after a part of the state, however fast the machine is.
            let written_part = || -> u64 {
                let mut made = generations(&cluster, away);
                made.retain(|dir| !former.contains(dir));
                made.iter().map(|dir| bytes_below(dir)).sum()
            };
            eventually("a part comes", || {
                written_part() >= 600_000 * round || received(&cluster, away) > before
            });
            cluster.kill(away);
            kills += usize::from(received(&cluster, away) == before);
            cluster.spawn(away);
            cluster.try_ready(away).unwrap_or_else(|log| panic!("round {round}: {log}"));
            // A repair would hide that the kill has left neither the old state nor the new one.
            let repairs = logged(&cluster, away, "the state cannot be used");
            assert_eq!(repairs, 0, "round {round}: {}", cluster.log_tail(away));
            calls::all_equal(&cluster, 0..3).await;
            // Remove this round's old versions from the next snapshot, which takes long to send on
            // a busy machine.
            let revision = put(&cluster, leader, "round", &round.to_string()).await;
            let compact = || async {
                let request = pb::CompactionRequest { revision, physical: true };
                KvClient::new(cluster.channel(leader)).compact(request).await
            };
            // A repeated request is refused if the first one was carried out without an answer.
            once_healthy(compact).await.ok();
        }
        println!("{kills} kills before the state was in force");
        assert!(kills > 0, "the states were in force before the kills: nothing was tested");
    }

    /// Only a crash during the installation of a received snapshot may leave a log that ends before the
    /// state. In any other case the member has lost log entries and must not vote.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_that_lost_its_log_behind_a_received_state_has_no_vote() {
        let mut cluster = start::cluster(3, &LITTLE_LOG);
        let leader = cluster.leader().await;
        let [away, blind] = followers_of(leader);
        put(&cluster, away, "a", "old").await;
        cluster.pause(away);
        outrun(&cluster, away, &mut Written::new()).await;
        cluster.resume(away);
        cluster.wait_for_log(away, RECEIVED);
        cluster.kill(blind);
        put(&cluster, leader, "a", "acknowledged").await;
        cluster.kill(leader);
        cluster.kill(away);
        std::fs::remove_dir_all(cluster.data_dir(away).join("member/wal")).expect("a log");
        cluster.spawn(blind);
        cluster.wait_for(blind, "/version");
        cluster.spawn(away);
        // An election takes one to two seconds.
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(5) {
            let mut kv = KvClient::new(cluster.channel(blind));
            let read =
                tokio::time::timeout(Duration::from_secs(1), kv.range(request::get("a"))).await;
            if let Ok(Ok(answer)) = read {
                assert_eq!(answer.into_inner().kvs[0].value.as_ref(), b"acknowledged");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        cluster.spawn(leader);
        let status = cluster.wait_end(away);
        assert!(!status.success(), "{}", cluster.log_tail(away));
    }
}
