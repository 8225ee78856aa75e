//! Constant data take constant space and a bounded number of open files.

use std::os::unix::fs::PermissionsExt;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::request::random_value;
use kelson_tests::tools::temp_dir;
use kelson_tests::{calls, request, run, start};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;

/// Puts values that do not compress, and returns the revision.
async fn fill(cluster: &Cluster, keys: impl IntoIterator<Item = usize>, bytes: usize) -> i64 {
    let channel = cluster.channel(0);
    let mut revision = 0;
    for key in keys {
        let put = request::put(key.to_string(), random_value(key as u64, bytes));
        revision = calls::try_put(&channel, put).await.expect("a put");
    }
    revision
}

async fn compact(cluster: &Cluster, revision: i64) {
    let mut kv = KvClient::new(cluster.channel(0));
    let compaction = kv.compact(pb::CompactionRequest { revision, physical: true });
    tokio::time::timeout(TIMEOUT / 2, compaction).await.expect("it ends").expect("a compaction");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn constant_data_below_the_quota_raise_no_alarm() {
    let cluster = start::cluster(1, &["--quota-backend-bytes=20000000"]);
    fill(&cluster, 0..185, 100_000).await;
    for turn in 0..15 {
        compact(&cluster, fill(&cluster, (turn..185).step_by(40), 100_000).await).await;
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_holds_no_rows_that_were_compacted_before_it() {
    let cluster = start::cluster(1, &[]);
    let unread_snapshot = async || {
        let stream =
            MaintenanceClient::new(cluster.channel(0)).snapshot(pb::SnapshotRequest {}).await;
        let mut stream = stream.expect("a snapshot").into_inner();
        stream.message().await.expect("its first message");
        stream
    };
    fill(&cluster, 0..300, 100_000).await;
    let older = unread_snapshot().await;
    let revision = fill(&cluster, 250..300, 100_000).await;
    let overlap = async {
        let old = pb::RangeRequest { revision: 2, ..request::get("0") };
        while KvClient::new(cluster.channel(0)).range(old.clone()).await.is_ok() {}
        let newer = unread_snapshot().await;
        drop(older);
        newer
    };
    let ((), mut newer) = tokio::join!(compact(&cluster, revision), overlap);
    while newer.message().await.expect("the snapshot is whole").is_some() {}
}

#[test]
fn a_few_large_entries_are_purged_across_restarts() {
    let mut cluster = start::cluster(1, &[]);
    let first = std::fs::read_dir(cluster.data_dir(0).join("member/wal")).expect("a log");
    let first = first.flatten().map(|file| file.path()).min().expect("a segment");
    for _ in 0..2 {
        run(fill(&cluster, 0..170, 1 << 20));
        cluster.restart(0);
    }
    eventually("the first segment goes", || !first.exists());
}

#[test]
fn value_files_beyond_the_share_of_open_files_are_read_and_defragmented() {
    let dir = temp_dir();
    let limited = dir.path().join("limited");
    let script = format!("#!/bin/sh\nulimit -n 320 && exec '{}' \"$@\"", kelson_binary().display());
    std::fs::write(&limited, script).expect("written");
    std::fs::set_permissions(&limited, PermissionsExt::from_mode(0o755)).expect("executable");
    let cluster = Cluster::start(&limited, 1, "http", &["--memory-limit=256MiB".to_owned()]);
    run(async {
        fill(&cluster, 0..150, 1 << 20).await;
        MaintenanceClient::new(cluster.channel(0))
            .defragment(pb::DefragmentRequest {})
            .await
            .expect("done");
        calls::try_hash(&cluster.channel(0), 0).await.expect("it reads all values");
    });
    let open = std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(0).expect("it runs")))
        .expect("its files");
    let open = open.flatten().flat_map(|link| link.path().read_link());
    let open = open.filter(|path| path.to_string_lossy().contains("/values/")).count();
    assert!((8..=12).contains(&open), "{open} value files are open");
}
