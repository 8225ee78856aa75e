//! Requests to any member, and comparisons of what the members hold.

use kelson_testkit::cluster::Cluster;
use kelson_tests::{calls, request};

pub(crate) async fn put(cluster: &Cluster, member: usize, key: &str, value: &str) {
    calls::put(&cluster.channel(member), request::put(key, value)).await;
}

pub(crate) async fn get(cluster: &Cluster, member: usize, key: &str) -> Option<String> {
    let found = calls::range(&cluster.channel(member), request::get(key)).await.kvs;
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
