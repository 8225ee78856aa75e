//! Wall clocks that jump forward and back by hours, on one member and on all, during leases and
//! writes: no lease expires early, and none stays forever. A preloaded library supplies the clock
//! and counts how often it is read. `KELSON_BIN` selects another binary.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{CALM, Cluster, Place};
use kelson_testkit::page::{Count, Order, Page};
use kelson_tests::programs::{kelson_binary, shim};
use kelson_tests::run;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;

const MEMBERS: usize = 3;
const HOUR: i64 = 3_600_000_000_000;

fn put_of(key: &str, value: &str, lease: i64) -> pb::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    pb::PutRequest { key, value, lease, ..Default::default() }
}

async fn is_there(cluster: &Cluster, member: usize, key: &str) -> bool {
    let get = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let found = KvClient::new(cluster.channel(member)).range(get).await.expect("a range");
    !found.into_inner().kvs.is_empty()
}

async fn lease(cluster: &Cluster, id: i64, ttl: i64) {
    let mut leases = LeaseClient::new(cluster.channel(0));
    leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("granted");
    let put = put_of(&format!("lease/{id}"), "1", id);
    KvClient::new(cluster.channel(0)).put(put).await.expect("a put");
}

#[test]
fn jumps_of_the_wall_clock_change_nothing() {
    run(async {
        let library = shim();
        let dir = tempfile::tempdir().expect("a directory");
        let page = |member| Page::create(&dir.path().join(format!("page{member}")));
        let pages: Vec<Page> = (0..MEMBERS).map(|member| page(member).expect("a page")).collect();
        let places = pages.iter().map(|page| {
            let env =
                vec![("LD_PRELOAD", library.clone()), ("KELSON_FAULT_PAGE", page.path().into())];
            Place { env, ..Place::default() }
        });
        // Log lines contain the wall-clock time. With this flag every request writes one.
        let flags = ["--warning-unary-request-duration=1us".to_owned(), CALM.to_owned()];
        let cluster = Cluster::start_at(&kelson_binary(), places.collect(), &flags);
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
                let put = put_of(&format!("{round}/{member}"), "1", 0);
                KvClient::new(cluster.channel(member)).put(put).await.expect("a put");
                assert!(is_there(&cluster, member, &format!("{round}/{member}")).await);
            }
            // The short lease must expire, and the long one must survive several scans after the
            // jump.
            while is_there(&cluster, 1, &format!("lease/{id}")).await
                || jumped.elapsed() < Duration::from_millis(1_500)
            {
                assert!(jumped.elapsed() < PATIENCE, "round {round}: lease {id} never ends");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let is_left = is_there(&cluster, 2, &format!("lease/{long}")).await;
            assert!(is_left, "round {round}: a lease of {long} s has ended");
        }
        for (member, page) in pages.iter().enumerate() {
            let reads = page.count(Count::ClockReads).expect("a word");
            assert!(reads > 0, "member {member} never read a clock that was off");
        }
    });
}
