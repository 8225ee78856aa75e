//! Members of the last release share a cluster with this version.

use kelson_testkit::{eventually, eventually_async};
use kelson_tests::binaries::{kelson_binary, last_release};
use kelson_tests::tools::{hash_kv, kelson_at, restore_member};
use kelson_tests::{calls, start};

use crate::nightly::changes::put;
use crate::slow::floods::{NODE_LEASE, QUOTA, fill_quota, is_accepted};
use crate::slow::successors::{OF_KUBERNETES, save_and_wipe};

/// The last release skips the log entry of a raise, which once caused the alarm CORRUPT.
#[tokio::test]
async fn a_member_of_the_last_release_that_starts_after_the_raise_gets_the_same_data() {
    let mut cluster = start::cluster(3, &[]);
    put(&cluster.channel(0), OF_KUBERNETES, 0).await;
    let file = cluster.dir().join("snapshot");
    save_and_wipe(&mut cluster, 3, &file);
    (0..3).for_each(|index| restore_member(&kelson_binary(), &file, &cluster, index, &[]));
    (0..2).for_each(|index| cluster.spawn(index));
    cluster.wait_ready(0);
    let raised = put(&cluster.channel(0), "before", 0).await;
    assert!(raised > 1 << 50);
    cluster.spawn_as(2, &last_release());
    cluster.wait_ready(2);
    let last = put(&cluster.channel(2), "after", 0).await;
    assert_eq!(last, raised + 1);
    put(&cluster.channel(0), "applied", 0).await;
    assert_eq!(hash_kv(&cluster.endpoint(2), last), hash_kv(&cluster.endpoint(0), last));
    assert_eq!(kelson_at(&cluster.endpoint(0), "alarm list").ok(), "");
}

/// The last release does not enforce an alarm with a reserve.
#[tokio::test]
async fn beside_the_last_release_a_full_store_refuses_every_write() {
    let mut cluster = start::cluster(3, &[QUOTA]);
    fill_quota(&cluster.channel(0)).await;
    assert!(is_accepted(&cluster.channel(0), NODE_LEASE, "renewed").await);
    cluster.stop(2);
    cluster.spawn_as(2, &last_release());
    cluster.wait_for(2, "/version");
    eventually_async("etcd's rule holds", async || {
        !is_accepted(&cluster.channel(0), NODE_LEASE, "renewed").await
    })
    .await;
    let listed = || kelson_at(&cluster.endpoint(2), "alarm list").ok();
    eventually("one kind of alarm", || listed().lines().all(|line| line.contains("NOSPACE")));
    assert!(!listed().is_empty());
    calls::all_equal(&cluster, 0..3).await;
}
