//! The mirror notices if its target loses keys or leases or gets other keys, also while the source is quiet.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kelson_testkit::member::Member;
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::tools::assert_contains;
use kelson_tests::{request, start};

use super::meddler::{self, Change};
use super::{
    LEASE, delete, ended, grant, has, kv, left, level, mirror, mirror_between, put, refused, right,
    terminate,
};

fn both() -> [PathBuf; 2] {
    [kelson_binary(), etcd_binary()]
}

/// Starts a source with a lease and a key, and an empty target. `attached` is the lease of the key.
async fn pair(target: &Path, attached: i64) -> (Member, Member) {
    let source = start::member(&[]);
    grant(&source, LEASE, 600).await;
    put(&source, "key".into(), attached).await;
    (source, Member::start(target, &[]))
}

async fn wait_for_grant(target: &Member) {
    let until = Instant::now() + Duration::from_secs(20);
    while left(target, LEASE).await < 0 {
        assert!(Instant::now() < until, "the target lacks the lease");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_ends_in_the_target_with_its_keys_ends_the_mirror() {
    for binary in both() {
        let (source, target) = pair(&binary, LEASE).await;
        let following = mirror(&source, &target, &[]);
        level(&source, &target).await;
        Change::Revoke(LEASE).make(target.channel()).await;
        let text = refused(&ended(following));
        assert!(
            text.contains("at revision 3 instead of 2: a lease has expired in the target"),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_without_keys_is_granted_again() {
    for binary in both() {
        let (source, target) = pair(&binary, 0).await;
        let following = mirror(&source, &target, &[]);
        wait_for_grant(&target).await;
        Change::Revoke(LEASE).make(target.channel()).await;
        wait_for_grant(&target).await;
        level(&source, &target).await;
        right(&terminate(following));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_during_the_last_comparison_is_noticed() {
    let cases: [(&[Change], &str); 2] = [
        (&[Change::Put("other")], "at revision 3 instead of 2"),
        (&[Change::Revoke(LEASE)], "lease 4d has just expired"),
    ];
    for binary in both() {
        for (changes, expected) in cases {
            let (source, target) = pair(&binary, 0).await;
            let changing = meddler::before("HashKV", changes, &target);
            let once = mirror_between(&source.endpoint(), &changing, &["--until-caught-up"]);
            assert_contains(refused(&ended(once)), expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_write_of_somebody_else_is_neither_overwritten_nor_deleted() {
    for binary in both() {
        // The source puts the key, deletes it alone, or deletes so many that the mirror uses a range.
        for deleted in [None, Some(""), Some("kez")] {
            let (source, target) = pair(&binary, 0).await;
            for i in 0..70 {
                put(&source, format!("key{i:02}"), 0).await;
            }
            right(&ended(mirror(&source, &target, &["--until-caught-up"])));
            match deleted {
                None => put(&source, "key35".into(), 0).await,
                Some("") => delete(&source, "key35", "").await,
                Some(end) => delete(&source, "key", end).await,
            }
            let changing = meddler::before("Txn", &[Change::Put("key35")], &target);
            let once = mirror_between(&source.endpoint(), &changing, &["--until-caught-up"]);
            assert_contains(refused(&ended(once)), "somebody else writes to the target");
            let found = kv(&target).range(request::get("key35")).await.unwrap().into_inner().kvs;
            let values = Vec::from_iter(found.iter().map(|kv| &kv.value));
            assert_eq!(values, [meddler::VALUE], "{deleted:?}");
            assert!(has(&target, "key").await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_is_shorter_in_the_target_is_noticed() {
    let (source, target) = pair(&kelson_binary(), 0).await;
    right(&ended(mirror(&source, &target, &["--until-caught-up"])));
    Change::Revoke(LEASE).make(source.channel()).await;
    grant(&source, LEASE, 3600).await;
    let text = refused(&ended(mirror(&source, &target, &["--until-caught-up"])));
    assert!(text.contains("lasts 3600 s in the source, but 600 s in the target"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_resumes_after_a_pause_that_is_longer_than_a_lease() {
    let (source, target) = pair(&kelson_binary(), 0).await;
    grant(&source, super::SHORT, 4).await;
    put(&source, "short".into(), super::SHORT).await;
    let _renewals = super::renew(&source);
    let following = mirror(&source, &target, &[]);
    level(&source, &target).await;
    rustix::process::kill_process(following.pid, rustix::process::Signal::KILL).unwrap();
    tokio::time::sleep(Duration::from_secs(7)).await;
    right(&ended(mirror(&source, &target, &["--until-caught-up"])));
    let until = Instant::now() + Duration::from_secs(30);
    while has(&target, "short").await {
        assert!(Instant::now() < until, "leases do not expire after the mirror");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
