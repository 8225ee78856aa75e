//! Requests to any member, and comparisons of what the members hold.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{Cluster, once_healthy};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;

pub(crate) fn put_of(key: &str, value: &str, lease: i64) -> pb::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    pb::PutRequest { key, value, lease, ..Default::default() }
}

pub(crate) async fn put(cluster: &Cluster, member: usize, key: &str, value: &str) {
    let ask = || async { KvClient::new(cluster.channel(member)).put(put_of(key, value, 0)).await };
    once_healthy(ask).await.expect("a put");
}

pub(crate) async fn get(cluster: &Cluster, member: usize, key: &str) -> Option<String> {
    let ask = || async {
        let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        KvClient::new(cluster.channel(member)).range(request).await
    };
    let found = once_healthy(ask).await.expect("a range").kvs;
    found.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}

/// Asserts that a write through any member is immediately visible on all members.
pub(crate) async fn all_see_all(cluster: &Cluster, members: &[usize], round: &str) {
    for writer in members {
        let key = format!("{round}/{writer}");
        put(cluster, *writer, &key, round).await;
        for reader in members {
            let found = get(cluster, *reader, &key).await;
            assert_eq!(found.as_deref(), Some(round), "{key} on {reader}");
        }
    }
}

/// Waits until `members` have the same hash at the same revision.
pub(crate) async fn all_equal(cluster: &Cluster, members: &[usize]) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut hashes = Vec::new();
        for member in members {
            let mut client = MaintenanceClient::new(cluster.channel(*member));
            let hash = client.hash_kv(pb::HashKvRequest { revision: 0 }).await;
            let hash = hash.expect("a hash").into_inner();
            hashes.push((hash.hash_revision, hash.compact_revision, hash.hash));
        }
        if hashes.windows(2).all(|pair| pair[0] == pair[1]) {
            return;
        }
        assert!(Instant::now() < deadline, "the members differ: {hashes:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
