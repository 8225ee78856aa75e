//! The mirror follows revisions of many keys and of large values, and a slow link.

use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::member::Member;
use kelson_tests::programs::{etcd_binary, kelson_binary};
use pb::request_op::Request as Op;

use super::{delete, ended, hash, kv, meddler, mirror, mirror_between, put, right};

#[tokio::test(flavor = "multi_thread")]
async fn a_large_deletion_in_etcd_is_followed() {
    let (source, target) =
        (Member::start(&etcd_binary(), &[]), Member::start(&kelson_binary(), &[]));
    for batch in 0..300 {
        let puts = (0..128).map(|i| {
            let key = format!("/registry/events/default/pod-{batch:03}-{i:03}").into();
            pb::RequestOp {
                request: Some(Op::RequestPut(pb::PutRequest { key, ..Default::default() })),
            }
        });
        kv(&source)
            .txn(pb::TxnRequest { success: puts.collect(), ..Default::default() })
            .await
            .unwrap();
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
        let (key, value) = (format!("{i}").into(), vec![i; 1 << 20].into());
        kv(&source).put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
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
