//! Locks and elections in a cluster: contenders on several members wait in the order in which they
//! arrived, give up, or lose their lease or their member. There is never more than one winner. The
//! answers of a single member to each call are recorded in tests/scripts/contest.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use election::election_client::ElectionClient;
use kelson_api::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use kelson_testkit::cluster::{CALM, Cluster, followers_of};
use kelson_testkit::{TIMEOUT, eventually_async};
use kelson_tests::tools::env_number;
use kelson_tests::{calls, request, start};
use lock::lock_client::LockClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// How long a call must stay unanswered to count as waiting.
const WAITS: Duration = Duration::from_millis(500);

async fn grant(cluster: &Cluster, ttl: i64) -> i64 {
    calls::grant(&cluster.channel(0), ttl).await
}

type Held = Result<String, Status>;

/// Requests the lock `n` through a member, in a background task.
fn lock(cluster: &Cluster, member: usize, lease: i64) -> JoinHandle<Held> {
    let mut client = LockClient::new(cluster.channel(member));
    let request = lock::LockRequest { name: "n".into(), lease };
    tokio::spawn(async move {
        let answer = client.lock(request).await?.into_inner();
        Ok(String::from_utf8_lossy(&answer.key).into_owned())
    })
}

async fn waits<T: std::fmt::Debug>(call: &mut JoinHandle<T>) {
    let ended = tokio::time::timeout(WAITS, call).await;
    assert!(ended.is_err(), "it does not wait: {ended:?}");
}

async fn ended<T>(call: JoinHandle<T>) -> T {
    tokio::time::timeout(TIMEOUT, call).await.expect("in time").expect("no panic")
}

async fn unlock(cluster: &Cluster, member: usize, key: &str) {
    let mut client = LockClient::new(cluster.channel(member));
    let request = lock::UnlockRequest { key: key.to_owned().into() };
    client.unlock(request).await.expect("unlocked");
}

/// Returns the keys of all contenders for `n`, oldest first.
async fn contenders(cluster: &Cluster, member: usize) -> Vec<String> {
    let mut kv = KvClient::new(cluster.channel(member));
    let request = pb::RangeRequest {
        sort_target: pb::range_request::SortTarget::Create as i32,
        sort_order: pb::range_request::SortOrder::Ascend as i32,
        ..request::range("n/", "n0")
    };
    let kvs = kv.range(request).await.expect("a range").into_inner().kvs;
    kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

async fn until_contenders(cluster: &Cluster, member: usize, count: usize) {
    let has_count = async || contenders(cluster, member).await.len() == count;
    eventually_async(&format!("{count} contenders"), has_count).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_goes_from_member_to_member_in_order() {
    let cluster = start::cluster(3, &[CALM]);
    let mut waiting = Vec::new();
    for number in 0..6 {
        let lease = grant(&cluster, 60).await;
        waiting.push((lease, lock(&cluster, number % 3, lease)));
        until_contenders(&cluster, (number + 1) % 3, number + 1).await;
    }
    for number in 0..6 {
        let (lease, call) = waiting.remove(0);
        let key = ended(call).await.expect("the lock");
        assert_eq!(key, format!("n/{lease:x}"));
        assert_eq!(contenders(&cluster, 0).await.len(), 6 - number);
        for (_, call) in &mut waiting {
            assert!(!call.is_finished(), "two hold the lock");
        }
        unlock(&cluster, (number + 2) % 3, &key).await;
    }
    assert!(contenders(&cluster, 1).await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_gives_up_or_loses_its_lease_is_out() {
    let cluster = start::cluster(3, &[CALM]);
    let first = grant(&cluster, 60).await;
    let held = ended(lock(&cluster, 0, first)).await.expect("the lock");
    // A contender gives up: its key is deleted, and the contender after it still waits for the
    // holder.
    let mut gives_up = lock(&cluster, 1, grant(&cluster, 60).await);
    until_contenders(&cluster, 1, 2).await;
    let mut behind = lock(&cluster, 2, grant(&cluster, 60).await);
    until_contenders(&cluster, 1, 3).await;
    waits(&mut gives_up).await;
    gives_up.abort();
    until_contenders(&cluster, 0, 2).await;
    waits(&mut behind).await;
    // A contender loses its lease: its call fails while the lock is still held.
    let lease = grant(&cluster, 60).await;
    let loses = lock(&cluster, 1, lease);
    until_contenders(&cluster, 1, 3).await;
    let mut leases = LeaseClient::new(cluster.channel(2));
    leases.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.expect("revoked");
    let status = ended(loses).await.expect_err("no lock without a lease");
    assert_eq!((status.code(), status.message()), (Code::Unknown, "mutex: session is expired"));
    waits(&mut behind).await;
    // The holder loses its lease: the next contender gets the lock.
    leases.lease_revoke(pb::LeaseRevokeRequest { id: first }).await.expect("revoked");
    let next = ended(behind).await.expect("the lock");
    assert_ne!(next, held);
    assert_eq!(contenders(&cluster, 0).await, [next]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_the_server_granted_goes_with_who_gave_up() {
    let cluster = start::cluster(3, &[CALM]);
    let held = ended(lock(&cluster, 0, grant(&cluster, 60).await)).await.expect("the lock");
    let mut leases = LeaseClient::new(cluster.channel(0));
    let mut waiting = lock(&cluster, 1, 0);
    until_contenders(&cluster, 1, 2).await;
    waits(&mut waiting).await;
    let begun = std::time::Instant::now();
    waiting.abort();
    until_contenders(&cluster, 0, 1).await;
    // The lease has a TTL of one minute, so within 30 s it ends only if the server revokes it.
    assert!(begun.elapsed() < Duration::from_secs(30), "it took {:?}", begun.elapsed());
    let left = leases.lease_leases(pb::LeaseLeasesRequest {}).await.expect("leases");
    assert_eq!(left.into_inner().leases.len(), 1);
    unlock(&cluster, 0, &held).await;
}

/// Its key would otherwise block all later contenders until its lease ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_is_canceled_during_its_write_withdraws_its_key() {
    let cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let held = ended(lock(&cluster, leader, grant(&cluster, 600).await)).await.expect("held");
    let lease = grant(&cluster, 600).await;
    let channel = cluster.channel(leader);
    let revision =
        async || calls::range(&channel, request::get("n")).await.header.map(|it| it.revision);
    let before = revision().await;
    followers_of(leader).into_iter().for_each(|follower| cluster.pause(follower));
    let mut canceled = lock(&cluster, leader, lease);
    waits(&mut canceled).await;
    canceled.abort();
    // The cancellation must arrive before the write is committed.
    tokio::time::sleep(WAITS / 5).await;
    followers_of(leader).into_iter().for_each(|follower| cluster.resume(follower));
    let expected = before.map(|revision| revision + 2);
    eventually_async("the key is written and deleted", async || revision().await == expected).await;
    assert_eq!(contenders(&cluster, leader).await, [held]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_at_a_member_that_stops_may_ask_another() {
    let mut cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let [stopped, other] = followers_of(leader);
    let held = ended(lock(&cluster, leader, grant(&cluster, 60).await)).await.expect("held");
    let lease = grant(&cluster, 60).await;
    let waiting = lock(&cluster, stopped, lease);
    until_contenders(&cluster, leader, 2).await;
    let begun = std::time::Instant::now();
    cluster.stop(stopped);
    assert!(begun.elapsed() < Duration::from_secs(20), "a waiting call holds up the end");
    let status = ended(waiting).await.expect_err("the member is gone");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    let mut again = lock(&cluster, other, lease);
    waits(&mut again).await;
    unlock(&cluster, other, &held).await;
    assert_eq!(ended(again).await.expect("the lock"), format!("n/{lease:x}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_member_takes_no_lock_with_it() {
    let mut cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let [killed, other] = followers_of(leader);
    let held = ended(lock(&cluster, killed, grant(&cluster, 60).await)).await.expect("held");
    // A short lease that is not renewed: the contender's key is deleted when the lease expires.
    let lost = lock(&cluster, killed, grant(&cluster, 15).await);
    until_contenders(&cluster, leader, 2).await;
    let mut waiting = lock(&cluster, other, grant(&cluster, 60).await);
    until_contenders(&cluster, leader, 3).await;
    cluster.kill(killed);
    ended(lost).await.expect_err("the member is gone");
    waits(&mut waiting).await;
    until_contenders(&cluster, leader, 2).await;
    waits(&mut waiting).await;
    unlock(&cluster, leader, &held).await;
    ended(waiting).await.expect("the lock");
}

fn campaign(
    cluster: &Cluster,
    member: usize,
    lease: i64,
    value: &str,
) -> JoinHandle<Result<election::LeaderKey, Status>> {
    let mut client = ElectionClient::new(cluster.channel(member));
    let value = value.to_owned().into();
    let request = election::CampaignRequest { name: "n".into(), lease, value };
    tokio::spawn(async move {
        Ok(client.campaign(request).await?.into_inner().leader.expect("a leader"))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_follow_one_another_and_are_seen_at_every_member() {
    let cluster = start::cluster(3, &[CALM]);
    let mut observers = Vec::new();
    let (told, mut heard) = tokio::sync::mpsc::channel(3);
    for member in 0..3 {
        let told = told.clone();
        let mut client = ElectionClient::new(cluster.channel(member));
        let request = election::LeaderRequest { name: "n".into() };
        observers.push(tokio::spawn(async move {
            let mut seen = Vec::new();
            let mut leaders = client.observe(request).await.expect("a stream").into_inner();
            while seen.len() < 4 {
                let leader = leaders.message().await.expect("a leader").expect("a leader");
                let value = leader.kv.expect("a pair").value;
                seen.push(String::from_utf8_lossy(&value).into_owned());
                if seen.len() == 1 {
                    told.send(()).await.expect("the test goes on");
                }
            }
            seen
        }));
    }
    tokio::time::sleep(WAITS).await;
    let lease = grant(&cluster, 60).await;
    let first = ended(campaign(&cluster, 0, lease, "one")).await.expect("leads");
    for _ in 0..3 {
        // Wait until every observer has seen the first leader. One that started later would
        // miss it.
        tokio::time::timeout(TIMEOUT, heard.recv()).await.expect("all have seen the first");
    }
    let second = campaign(&cluster, 1, grant(&cluster, 60).await, "three");
    until_contenders(&cluster, 2, 2).await;
    let mut client = ElectionClient::new(cluster.channel(2));
    let leader = Some(first.clone());
    let request = election::ProclaimRequest { leader, value: "two".into() };
    client.proclaim(request).await.expect("proclaimed");
    let request = election::ResignRequest { leader: Some(first.clone()) };
    client.resign(request).await.expect("resigned");
    let second = ended(second).await.expect("leads");
    let old = election::ProclaimRequest { leader: Some(first), value: "no".into() };
    let status = client.proclaim(old).await.expect_err("deposed");
    assert_eq!((status.code(), status.message()), (Code::Unknown, "election: not leader"));
    let leader = Some(second);
    let request = election::ProclaimRequest { leader, value: "four".into() };
    client.proclaim(request).await.expect("proclaimed");
    for observer in observers {
        assert_eq!(ended(observer).await, ["one", "two", "three", "four"]);
    }
}

/// If the lease of a candidate ends while it waits, etcd later tells the candidate that it leads,
/// although its key is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_leads_without_a_lease() {
    let cluster = start::cluster(3, &[CALM]);
    let first = ended(campaign(&cluster, 0, grant(&cluster, 60).await, "one")).await;
    let lease = grant(&cluster, 60).await;
    let second = campaign(&cluster, 1, lease, "two");
    until_contenders(&cluster, 2, 2).await;
    let mut leases = LeaseClient::new(cluster.channel(2));
    leases.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.expect("revoked");
    let status = ended(second).await.expect_err("out");
    assert_eq!((status.code(), status.message()), (Code::Unknown, "election: not leader"));
    let request = election::ResignRequest { leader: Some(first.expect("leads")) };
    ElectionClient::new(cluster.channel(0)).resign(request).await.expect("resigned");
}

/// What the clients of a randomized contest share.
#[derive(Default)]
struct Arena {
    holders: AtomicUsize,
    wins: AtomicUsize,
    timeouts: AtomicUsize,
    is_over: AtomicBool,
}

/// Repeats a call at random members until one answers.
async fn at_any<T, F>(members: &[Channel], call: impl Fn(Channel) -> F) -> T
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    loop {
        match call(members[fastrand::usize(..members.len())].clone()).await {
            Ok(response) => return response.into_inner(),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Contends with short timeouts, by Lock or by Campaign. They share one name, so either excludes the other.
async fn contend(members: Vec<Channel>, lease: i64, mut random: fastrand::Rng, arena: Arc<Arena>) {
    let key = bytes::Bytes::from(format!("n/{lease:x}"));
    // Timeouts grow with the misses in a row, so that calls also succeed on a busy machine.
    let mut misses = 0;
    while !arena.is_over.load(SeqCst) {
        let member = members[random.usize(..members.len())].clone();
        let is_lock = random.bool();
        let call = async {
            let name = "n".into();
            if is_lock {
                LockClient::new(member).lock(lock::LockRequest { name, lease }).await.map(drop)
            } else {
                let request = election::CampaignRequest { name, lease, value: "value".into() };
                ElectionClient::new(member).campaign(request).await.map(drop)
            }
        };
        let timeout = Duration::from_millis(random.u64(5..120) * (1 + misses / 2));
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(())) => misses = 0,
            Ok(Err(status)) => {
                let refusals = ["mutex: session is expired", "election: not leader"];
                assert!(!refusals.contains(&status.message()), "its lease is alive: {status}");
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            }
            Err(_) => {
                misses += 1;
                arena.timeouts.fetch_add(1, SeqCst);
                continue;
            }
        }
        assert_eq!(arena.holders.fetch_add(1, SeqCst), 0, "two hold the lock");
        tokio::time::sleep(Duration::from_millis(random.u64(..40))).await;
        let get = request::get(&key);
        let read = |member| {
            let get = get.clone();
            async move { KvClient::new(member).range(get).await }
        };
        let own = at_any(&members, read).await.kvs.pop().expect("a holder has its key");
        arena.holders.fetch_sub(1, SeqCst);
        arena.wins.fetch_add(1, SeqCst);
        // Unlike Unlock, a Resign that is applied late deletes no later key.
        let leader =
            election::LeaderKey { name: "n".into(), key: own.key, rev: own.create_revision, lease };
        let resign = |member| {
            let request = election::ResignRequest { leader: Some(leader.clone()) };
            async move { ElectionClient::new(member).resign(request).await }
        };
        at_any(&members, resign).await;
    }
    let revoke = pb::LeaseRevokeRequest { id: lease };
    let _has_left = LeaseClient::new(members[0].clone()).lease_revoke(revoke).await;
}

mod slow {
    use super::*;

    /// The calls of one lease may arrive in any order, and the one that is given up is withdrawn late.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_call_that_is_given_up_takes_no_key_from_another_call_of_its_lease() {
        let cluster = start::cluster(3, &[CALM]);
        for given_up in 0..2 {
            let held = ended(lock(&cluster, 0, grant(&cluster, 60).await)).await.expect("held");
            let lease = grant(&cluster, 60).await;
            let mut calls = Vec::new();
            for member in 1..3 {
                calls.push(lock(&cluster, member, lease));
                waits(&mut calls[member - 1]).await;
            }
            calls.remove(given_up).abort();
            waits(&mut calls[0]).await;
            unlock(&cluster, 0, &held).await;
            let key = ended(calls.remove(0)).await.expect("the lock");
            assert_eq!(contenders(&cluster, 0).await, [key.as_str()]);
            unlock(&cluster, 0, &key).await;
        }
    }

    /// `KELSON_SEED` repeats the draws of another run.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn retries_and_lost_leaders_never_make_two_holders() {
        let seed = env_number("KELSON_SEED").unwrap_or_else(|| fastrand::u64(..));
        println!("seed {seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        let mut cluster = start::cluster(3, &[]);
        let members = Vec::from_iter((0..3).map(|member| cluster.channel(member)));
        let arena = Arc::new(Arena::default());
        let mut clients = Vec::new();
        for _ in 0..6 {
            let lease = grant(&cluster, 3600).await;
            let client = contend(members.clone(), lease, random.fork(), Arc::clone(&arena));
            clients.push(tokio::spawn(client));
        }
        for round in 0..4 {
            if round > 0 {
                let leader = cluster.leader().await;
                cluster.kill(leader);
                tokio::time::sleep(Duration::from_millis(random.u64(..500))).await;
                cluster.spawn(leader);
            }
            let goals =
                [&arena.wins, &arena.timeouts].map(|count| (count, count.load(SeqCst) + 50));
            let deadline = tokio::time::Instant::now() + 4 * TIMEOUT;
            while goals.iter().any(|(count, goal)| count.load(SeqCst) < *goal) {
                assert!(!clients.iter().any(JoinHandle::is_finished), "a client has failed");
                assert!(tokio::time::Instant::now() < deadline, "the contest is stuck");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        arena.is_over.store(true, SeqCst);
        for client in clients {
            ended(client).await;
        }
    }
}
