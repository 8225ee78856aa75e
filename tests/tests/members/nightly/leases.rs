//! Leases during state changes: an id is granted again, a lease is renewed while leadership moves,
//! a lease expires while its id is reused. The calls go through a follower of a three-member
//! cluster. `KELSON_BIN` selects another binary.

use std::time::Duration;

use futures::future::join_all;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::http::http_get;
use kelson_testkit::stall::{self, Stall};
use kelson_testkit::{TIMEOUT, eventually, eventually_async};
use kelson_tests::{calls, request, start};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

type Leases = LeaseClient<Channel>;

/// The shortest TTL that [`CALM`] allows.
const SHORT: i64 = 15;

/// Returns a cluster of three members, the index of its leader, and a client of a follower.
async fn three() -> (Cluster, usize, Leases) {
    let cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let leases = LeaseClient::new(cluster.channel((leader + 1) % 3));
    (cluster, leader, leases)
}

async fn grant(leases: &mut Leases, id: i64, ttl: i64) {
    leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("granted");
}

async fn revoke(leases: &mut Leases, id: i64) {
    leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("revoked");
}

/// Revokes a lease and grants its id again. Both calls leave together, so that the leader mostly applies
/// them without a look at its leases between them, however slow the disk is.
async fn replace(leases: &mut Leases, id: i64, ttl: i64) {
    let mut other = leases.clone();
    let early = other.lease_grant(pb::LeaseGrantRequest { id, ttl });
    if let ((), Err(status)) = tokio::join!(revoke(leases, id), early) {
        assert_eq!(status.message(), "etcdserver: lease already exists");
        grant(leases, id, ttl).await;
    }
}

/// The remaining TTL in seconds, or -1 if the lease does not exist.
async fn left(leases: &mut Leases, id: i64) -> i64 {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    leases.lease_time_to_live(request).await.expect("an answer").into_inner().ttl
}

/// Renews a lease once. Returns its TTL, or 0 if the lease does not exist.
async fn renew(leases: &mut Leases, id: i64) -> Result<i64, Status> {
    let request = pb::LeaseKeepAliveRequest { id };
    let mut answers = leases.lease_keep_alive(tokio_stream::iter([request])).await?.into_inner();
    Ok(answers.message().await?.expect("an answer").ttl)
}

/// The leader must not give the new lease the remaining time of the revoked one with the same id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_that_is_granted_again_has_its_own_time() {
    let (_cluster, _, mut leases) = three().await;
    let ids = (1..=50).map(|id| {
        let mut leases = leases.clone();
        async move {
            grant(&mut leases, id, 100).await;
            // After this answer the leader knows the lease.
            assert!(left(&mut leases, id).await > 0);
            replace(&mut leases, id, 600).await;
            let left = left(&mut leases, id).await;
            assert!(left > 500, "lease {id} lives as long as the one before: {left} s");
        }
    });
    join_all(ids).await;
    // In reverse, a short lease must not inherit the time of a longer one with the same id.
    grant(&mut leases, 51, 600).await;
    assert!(left(&mut leases, 51).await > 0);
    replace(&mut leases, 51, SHORT).await;
    eventually_async("it has its own time", async || left(&mut leases, 51).await < 0).await;
}

/// The leader revokes hundreds of expired leases while their ids are granted again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_lease_does_not_end_the_next_of_its_id() {
    const LEASES: i64 = 400;
    let (_cluster, _, mut leases) = three().await;
    let first = join_all((1..=LEASES).map(|id| {
        let mut leases = leases.clone();
        async move {
            grant(&mut leases, id, SHORT).await;
            // Spread the calls over the time in which the leader proposes the revocations.
            let spread = Duration::from_millis(id.cast_unsigned() % 50 * 12);
            tokio::time::sleep(Duration::from_secs(SHORT.cast_unsigned()) + spread).await;
            let revoked = leases.lease_revoke(pb::LeaseRevokeRequest { id }).await;
            if let Err(status) = revoked {
                assert_eq!(status.code(), Code::NotFound, "{status:?}");
            }
            grant(&mut leases, id, 600).await;
        }
    }));
    first.await;
    // Give revocations that the leader has already proposed time to be applied.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut lost = Vec::new();
    for id in 1..=LEASES {
        if left(&mut leases, id).await < 500 {
            lost.push(id);
        }
    }
    assert!(lost.is_empty(), "granted for 600 s and gone: {lost:?}");
}

/// No leader renews a lease that it considers expired. But if leadership moves before the lease is
/// revoked, the new leader renews it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overdue_lease_is_renewed_by_the_next_leader() {
    let (cluster, leader, mut leases) = three().await;
    grant(&mut leases, 1, SHORT).await;
    // No lease can be revoked during this alarm, so it stays expired.
    let alarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id: cluster.id(leader).await,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    let mut client = MaintenanceClient::new(cluster.channel(leader));
    client.alarm(alarm).await.expect("raised");
    eventually_async("it is overdue", async || left(&mut leases, 1).await <= 0).await;
    // The remaining TTL is rounded down, so up to one second may be left.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut client = leases.clone();
    let renewal = tokio::spawn(async move { renew(&mut client, 1).await });
    // Give the renewal time to reach the leader, where it waits.
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.move_leader(leader, (leader + 2) % 3).await.expect("moved");
    let renewed = renewal.await.expect("no panic").expect("by the next leader");
    assert_eq!(renewed, SHORT);
}

/// A lease that is renewed continuously survives every leadership change, and so does its key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_lease_outlives_its_leaders() {
    let (cluster, mut leader, mut leases) = three().await;
    let through = (leader + 1) % 3;
    grant(&mut leases, 1, SHORT).await;
    let put = request::leased("lock", "", 1);
    let mut kv = KvClient::new(cluster.channel(through));
    let created = kv.put(put).await.expect("a put").into_inner().header.expect("a header").revision;
    // Together the rounds last longer than the TTL.
    for round in 0..40 {
        let next = (leader + 1 + round % 2) % 3;
        let moving = async { cluster.move_leader(leader, next).await.expect("moved") };
        let renewing = async {
            for _ in 0..5 {
                let renewed = renew(&mut leases, 1).await.expect("an answer");
                assert_eq!(renewed, SHORT, "round {round}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::join!(moving, renewing);
        leader = next;
    }
    let found = kv.range(request::get("lock")).await.expect("a range").into_inner().kvs;
    assert_eq!(found.first().map(|kv| kv.create_revision), Some(created));
}

/// Waits until the leader gives a lease at most so many seconds. A new one first gives it all.
async fn has_at_most(leases: &mut Leases, id: i64, seconds: i64) {
    let first = left(leases, id).await;
    let begun = Instant::now();
    loop {
        // The time that passes meanwhile must not do it.
        let passed = begun.elapsed().as_secs().cast_signed();
        if first <= seconds || left(leases, id).await + passed + 1 < first {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT / 4, "lease {id} was restarted with {first} s");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Dashboards may ask any member. Only the one that served the client counted its leases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_counts_all_leases() {
    let (cluster, _, mut leases) = three().await;
    for id in [1, 2] {
        grant(&mut leases, id, 600).await;
    }
    revoke(&mut leases, 1).await;
    let counted = ["etcd_debugging_lease_granted_total 2", "etcd_debugging_lease_revoked_total 1"];
    for member in 0..3 {
        let page = || http_get(cluster.client_port(member), "/metrics").expect("metrics").1;
        let has = |sample: &&str| page().lines().any(|line| line == *sample);
        eventually("each member counts all", || counted.iter().all(has));
    }
}

/// The other threads of the leader went on renewing a lease that its successor had ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_consensus_stands_still_renews_no_lease_that_ends() {
    const TTL: u32 = 3;
    let cluster = start::cluster(3, &[]);
    let leader = cluster.leader().await;
    let mut holder = LeaseClient::new(cluster.channel(leader));
    let mut other = LeaseClient::new(cluster.channel((leader + 1) % 3));
    grant(&mut holder, 1, TTL.into()).await;
    let mut threads = stall::threads(cluster.pid(leader).expect("it runs")).expect("its threads");
    threads.retain(|(_, name)| name == "consensus");
    let mut renewed = Instant::now();
    assert_eq!(renew(&mut holder, 1).await.expect("an answer"), i64::from(TTL));
    let _stall = Stall::of(&Vec::from_iter(threads.iter().map(|(id, _)| *id))).expect("a stall");
    let renewing = async {
        loop {
            let begun = Instant::now();
            let answer = tokio::time::timeout(Duration::from_millis(300), renew(&mut holder, 1));
            if matches!(answer.await, Ok(Ok(1..))) {
                renewed = begun;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let request = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
    let ending = eventually_async("the next leader ends it", async || {
        other.lease_time_to_live(request).await.is_ok_and(|answer| answer.get_ref().ttl < 0)
    });
    tokio::select! {
        () = renewing => {}
        _ = ending => {}
    }
    assert!(renewed.elapsed().as_secs() >= TTL.into(), "renewed {:?} ago", renewed.elapsed());
    let status = calls::try_status(&cluster.channel(leader)).await.expect("a status");
    assert_eq!(status.leader, 0, "it knows no leader any more");
}

/// The leader's election timeout said for how long it renewed alone, and its successor's what was added.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_election_timeout_lets_no_leader_renew_without_a_quorum() {
    let cluster = start::cluster(3, &["--election-timeout=5000"]);
    let leader = cluster.leader().await;
    let mut holder = LeaseClient::new(cluster.channel(leader));
    grant(&mut holder, 1, 600).await;
    [1, 2].into_iter().for_each(|step| cluster.pause((leader + step) % 3));
    tokio::time::sleep(Duration::from_secs(1)).await;
    let answer = tokio::time::timeout(Duration::from_secs(1), renew(&mut holder, 1)).await;
    assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_member_knows_no_leader_while_its_consensus_stands_still() {
    let cluster = start::cluster(1, &[]);
    cluster.leader().await;
    let mut threads = stall::threads(cluster.pid(0).expect("it runs")).expect("its threads");
    threads.retain(|(_, name)| name == "consensus");
    let stall = Stall::of(&Vec::from_iter(threads.iter().map(|(id, _)| *id))).expect("a stall");
    eventually_async("it knows no leader", async || {
        calls::try_status(&cluster.channel(0)).await.is_ok_and(|status| status.leader == 0)
    })
    .await;
    drop(stall);
    cluster.leader().await;
}

/// A follower that still heard the leader without a quorum took over times that had run on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_without_a_quorum_counts_against_no_lease() {
    const TTL: i64 = 600;
    const OUTAGE: Duration = Duration::from_secs(12);
    let cluster = start::cluster(5, &[]);
    let leader = cluster.leader().await;
    let [heir, rest @ ..] = [1, 2, 3, 4].map(|step| (leader + step) % 5);
    let mut leases = LeaseClient::new(cluster.channel(heir));
    let granted = Instant::now();
    grant(&mut leases, 1, TTL).await;
    // So much of it is used up that a restart differs from the former leader's time.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let mut outages = Duration::ZERO;
    let mut is_in_time = async || {
        outages += OUTAGE;
        has_at_most(&mut leases, 1, TTL - 4).await;
        let left = left(&mut leases, 1).await;
        let served = (granted.elapsed() - outages).as_secs().cast_signed();
        assert!(left + served >= TTL - 2, "{left} s are left after {served} s with a quorum");
    };
    rest.iter().for_each(|member| cluster.pause(*member));
    tokio::time::sleep(OUTAGE).await;
    cluster.pause(leader);
    rest[..2].iter().for_each(|member| cluster.resume(*member));
    cluster.leader().await;
    [leader, rest[2]].iter().for_each(|member| cluster.resume(*member));
    is_in_time().await;
    // Now nobody runs who could see that the quorum is gone.
    (0..5).for_each(|member| cluster.pause(member));
    tokio::time::sleep(OUTAGE).await;
    (0..5).for_each(|member| cluster.resume(member));
    is_in_time().await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_next_leader_gets_the_remaining_times_unless_the_last_has_crashed() {
        let mut cluster = start::cluster(3, &[]);
        let first = cluster.leader().await;
        let [second, third] = [1, 2].map(|step| (first + step) % 3);
        let mut leases = LeaseClient::new(cluster.channel(third));
        grant(&mut leases, 1, 600).await;
        grant(&mut leases, 2, 600).await;
        let granted = Instant::now();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let renewed = Instant::now();
        assert_eq!(renew(&mut leases, 2).await.expect("renewed"), 600);
        let is_in_time = async |leases: &mut Leases| {
            has_at_most(leases, 1, 597).await;
            for (id, since) in [(1, granted), (2, renewed)] {
                let left = left(leases, id).await;
                assert!(left + since.elapsed().as_secs().cast_signed() >= 598, "{id}: {left} s");
            }
        };
        cluster.move_leader(first, second).await.expect("moved");
        is_in_time(&mut leases).await;
        cluster.stop(second);
        is_in_time(&mut leases).await;
        cluster.start_member(second);
        let frozen = cluster.leader().await;
        cluster.pause(frozen);
        let mut leases = LeaseClient::new(cluster.channel(second));
        assert!(left(&mut leases, 1).await > 0);
        cluster.resume(frozen);
        is_in_time(&mut leases).await;
    }

    /// The outage is too short for an election. One lease is renewed within it, and the other one after it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_short_loss_of_quorum_ends_no_lease() {
        const TTL: i64 = 8;
        let cluster = start::cluster(3, &["--heartbeat-interval=500", "--election-timeout=5000"]);
        let leader = cluster.leader().await;
        let mut leases = LeaseClient::new(cluster.channel(leader));
        let mut during = leases.clone();
        // A new leader adds a grace to the leases that it finds. After this renewal, it adds none.
        grant(&mut leases, 3, TTL).await;
        renew(&mut leases, 3).await.expect("an answer");
        grant(&mut leases, 1, TTL).await;
        grant(&mut leases, 2, TTL).await;
        let granted = Instant::now();
        let at = |millis| tokio::time::sleep_until(granted + Duration::from_millis(millis));
        let followers = [1, 2].map(|step| (leader + step) % 3);
        let outage = async {
            at(6_000).await;
            followers.iter().for_each(|member| cluster.pause(*member));
            at(8_500).await;
            followers.iter().for_each(|member| cluster.resume(*member));
            at(9_000).await;
            renew(&mut leases, 2).await.expect("an answer")
        };
        let renewal = async {
            at(7_000).await;
            renew(&mut during, 1).await.expect("an answer")
        };
        assert_eq!(tokio::join!(renewal, outage), (TTL, TTL));
    }

    /// The first renewal of the stream waits for a quorum.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_renewal_does_not_wait_for_an_earlier_one_of_its_stream() {
        let cluster = start::cluster(3, &["--heartbeat-interval=500", "--election-timeout=5000"]);
        let leader = cluster.leader().await;
        let mut leases = LeaseClient::new(cluster.channel(leader));
        for id in 1..=3 {
            grant(&mut leases, id, 600).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        let followers = [1, 2].map(|step| (leader + step) % 3);
        followers.iter().for_each(|member| cluster.pause(*member));
        tokio::time::sleep(Duration::from_millis(800)).await;
        let requests = futures::stream::iter([1, 2].map(|id| pb::LeaseKeepAliveRequest { id }));
        let mut answers = leases.lease_keep_alive(requests).await.expect("a stream").into_inner();
        // The leader lists the lease that ends first at the front, and needs no quorum for that.
        let order = eventually_async("both renewals count", async || {
            let listed = leases.lease_leases(pb::LeaseLeasesRequest {}).await;
            listed.is_ok_and(|listed| listed.get_ref().leases[0].id == 3)
        });
        order.await;
        followers.iter().for_each(|member| cluster.resume(*member));
        for id in [1, 2] {
            let answer = answers.message().await.expect("an answer").expect("it is open");
            assert_eq!((answer.id, answer.ttl), (id, 600));
        }
    }
}
