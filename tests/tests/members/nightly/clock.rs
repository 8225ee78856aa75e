//! Wall clocks that jump forward and back by hours, on one member and on all, during leases and
//! writes: no lease expires early, and none stays forever. A preloaded library supplies the clock
//! and counts how often it is read. `KELSON_BIN` selects another binary.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::page::{Count, Order};
use kelson_tests::{request, start};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;

const MEMBERS: usize = 3;
const HOUR: i64 = 3_600_000_000_000;

async fn is_there(cluster: &Cluster, member: usize, key: &str) -> bool {
    let get = request::get(key);
    let found = KvClient::new(cluster.channel(member)).range(get).await.expect("a range");
    !found.into_inner().kvs.is_empty()
}

async fn lease(cluster: &Cluster, id: i64, ttl: i64) {
    let mut leases = LeaseClient::new(cluster.channel(0));
    leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("granted");
    let put = request::leased(format!("lease/{id}"), "1", id);
    KvClient::new(cluster.channel(0)).put(put).await.expect("a put");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jumps_of_the_wall_clock_change_nothing() {
    // Log lines contain the wall-clock time. With this flag every request writes one.
    let (cluster, pages) =
        start::cluster_with_shim(MEMBERS, &["--warning-unary-request-duration=1us", CALM]);
    let leader = cluster.leader().await;
    let long = 600;
    lease(&cluster, long, long).await;

    // First the leader is an hour ahead, then all are an hour behind. Then the leader is an
    // hour ahead and the others stay behind, and finally all clocks are right.
    let jumps: [(&[usize], i64); 4] =
        [(&[leader], HOUR), (&[0, 1, 2], -HOUR), (&[leader], HOUR), (&[0, 1, 2], 0)];
    for (round, (members, offset)) in jumps.into_iter().enumerate() {
        let short = 15;
        let id = 7 + round as i64;
        lease(&cluster, id, short).await;
        for member in members {
            pages[*member].set(Order::ShiftClock, offset).expect("an order");
        }
        let jumped = Instant::now();
        for member in 0..MEMBERS {
            let put = request::put(format!("{round}/{member}"), "1");
            KvClient::new(cluster.channel(member)).put(put).await.expect("a put");
            assert!(is_there(&cluster, member, &format!("{round}/{member}")).await);
        }
        // The short lease must expire, and the long one must survive several scans after the
        // jump.
        while is_there(&cluster, 1, &format!("lease/{id}")).await
            || jumped.elapsed() < Duration::from_millis(1_500)
        {
            assert!(jumped.elapsed() < TIMEOUT, "round {round}: lease {id} never ends");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let is_left = is_there(&cluster, 2, &format!("lease/{long}")).await;
        assert!(is_left, "round {round}: a lease of {long} s has ended");
    }
    for (member, page) in pages.iter().enumerate() {
        let reads = page.count(Count::ClockReads).expect("a word");
        assert!(reads > 0, "member {member} never read a clock that was off");
    }
}
