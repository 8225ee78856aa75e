//! `--skip-damaged` says what it has lost, also where the disk cannot read a file.

use std::fs;
use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually;
use kelson_tests::tools::{Said, assert_contains, copy_dir, files_below, kelson, last_purged};
use kelson_tests::{calls, request, run, start};

use super::admission::ctl;

fn skip_damaged(cluster: &Cluster) -> Said {
    kelson(["recover", &cluster.data_flag(0), "--survivor", "--skip-damaged", "--yes"])
}

/// Each read of the file then fails with EIO, because nothing is mapped at address 0.
fn make_unreadable(path: &Path) {
    fs::remove_file(path).expect("removes");
    std::os::unix::fs::symlink("/proc/self/mem", path).expect("links");
}

#[test]
fn the_replay_stops_at_a_missing_entry_and_names_the_keys_of_later_entries() {
    let mut cluster = start::cluster(1, &["--backend-batch-interval=1h"]);
    ctl(&cluster, 0, "put before 1");
    ctl(&cluster, 0, "put victim the-damaged-entry");
    run(async {
        let put = pb::request_op::Request::RequestPut(request::put("later", "1"));
        let success = vec![pb::RequestOp { request: Some(put) }];
        let mut client = pb::kv_client::KvClient::new(cluster.channel(0));
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("applied");
    });
    ctl(&cluster, 0, "del a z");
    cluster.kill(0);
    for path in files_below(&cluster.data_dir(0).join("member/wal")) {
        let mut bytes = fs::read(&path).expect("reads");
        if let Some(at) = bytes.windows(17).position(|it| it == b"the-damaged-entry") {
            bytes[at] ^= 1;
            fs::write(path, bytes).expect("writes");
        }
    }
    let said = skip_damaged(&cluster);
    assert_contains(&said.err, "the replay stops before it");
    assert_eq!(said.ok(), "outdated: a to z\noutdated: later\n");
    cluster.start_member(0);
    assert_eq!(ctl(&cluster, 0, "get a z"), "before\n1\n");
}

#[test]
fn a_read_error_in_any_file_counts_as_damage() {
    let mut cluster =
        start::cluster(1, &["--snapshot-catchup-entries=1", "--backend-batch-interval=100ms"]);
    run(async {
        calls::put(&cluster.channel(0), request::put("long", request::random_value(1, 2000))).await
    });
    eventually("the log is purged", || {
        ctl(&cluster, 0, "put short 1");
        last_purged(&cluster, 0) > 8
    });
    // A start moves the leaves from sled's metadata log into its snapshot.
    cluster.restart(0);
    cluster.stop(0);
    let (dir, sound) = (cluster.data_dir(0), cluster.dir().join("sound"));
    copy_dir(&dir, &sound);
    for part in ["/identity", "/CURRENT", "/durability_cookie", "/snapshot_", "/values/0", "/wal/0"]
    {
        fs::remove_dir_all(&dir).expect("removes");
        copy_dir(&sound, &dir);
        let mut paths = files_below(&dir);
        paths.retain(|path| path.to_string_lossy().contains(part));
        paths.iter().for_each(|path| make_unreadable(path));
        let said = skip_damaged(&cluster);
        // The others only have the wrong length, which is damage already.
        if ["/identity", "/CURRENT", "/durability_cookie"].contains(&part) {
            assert_contains(&said.err, "has unreadable blocks");
        }
        assert_eq!(said.err.contains("Any write after"), part == "/wal/0", "{part}: {said:?}");
        let is_lost = part == "/values/0";
        assert_eq!(said.ok(), if is_lost { "lost: long\n" } else { "" }, "{part}");
        cluster.start_member(0);
        let keys = ctl(&cluster, 0, "get a z --keys-only");
        assert_eq!((keys.contains("short"), keys.contains("long")), (true, !is_lost), "{part}");
        cluster.stop(0);
    }
}

#[test]
fn a_member_whose_files_cannot_be_read_is_replaced_as_its_start_advises() {
    let mut cluster = start::cluster(3, &[]);
    ctl(&cluster, 0, "put key value");
    for file in ["state/CURRENT", "identity"] {
        cluster.stop(0);
        make_unreadable(&cluster.data_dir(0).join("member").join(file));
        cluster.spawn(0);
        assert_contains(cluster.expect_exit(0, 1), "--rejoin");
        let rejoin = format!("--rejoin={}", cluster.endpoint(1));
        let urls = format!("--peer-urls={}", cluster.peer_url(0));
        kelson(["recover", &cluster.data_flag(0), &rejoin, &urls]).ok();
        cluster.start_member(0);
        assert_eq!(ctl(&cluster, 0, "get key"), "key\nvalue\n", "{file}");
    }
}
