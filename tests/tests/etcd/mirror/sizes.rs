//! The mirror follows revisions of many keys and of large values, and a slow link.

use std::time::Duration;

use kelson_testkit::member::Member;
use kelson_tests::binaries::etcd_binary;
use kelson_tests::{request, start};

use super::{delete, ended, hash, kv, meddler, mirror, mirror_between, put, right};

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_in_etcd_is_followed() {
    let source = Member::start(&etcd_binary(), &[]);
    let target = start::member(&[]);
    for batch in 0..300 {
        let key = |i| format!("/registry/events/default/pod-{batch:03}-{i:03}");
        let puts = (0..128).map(|i| request::put_op(key(i), ""));
        kv(&source).txn(request::txn(puts)).await.unwrap();
    }
    delete(&source, "/registry/", "/registry0").await;
    let output = ended(mirror(&source, &target, &["--until-caught-up"]));
    right(&output);
    assert!(!String::from_utf8_lossy(&output.stderr).contains("the watch ended"), "{output:?}");
    assert_eq!(hash(&source).await, hash(&target).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_that_is_too_large_for_one_response_is_followed() {
    let [source, target] = [(); 2].map(|()| Member::start(&etcd_binary(), &[]));
    for i in 0..70 {
        kv(&source).put(request::put(format!("{i}"), vec![i; 1 << 20])).await.unwrap();
    }
    let output = ended(mirror(&source, &target, &["--until-caught-up"]));
    right(&output);
    assert!(String::from_utf8_lossy(&output.stderr).contains("is too large"), "{output:?}");
    assert_eq!(hash(&source).await, hash(&target).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn checks_that_take_longer_than_their_pause_leave_time_for_the_changes() {
    let [source, target] = [(); 2].map(|()| Member::start(&etcd_binary(), &[]));
    put(&source, "key".into(), 0).await;
    let slow = meddler::slow("LeaseLeases", Duration::from_millis(1200), &source);
    right(&ended(mirror_between(&slow, &target.endpoint(), &["--until-caught-up"])));
    assert_eq!(hash(&source).await, hash(&target).await);
}
