//! Directories of etcd of each origin, and mistakes around a takeover. `cargo xtask migrations` tries each
//! origin with each release.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;

use kelson_testkit::cluster::Cluster;
use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::migration::{self, Etcd, Origin, Outcome, Stage};
use kelson_tests::tools::{copy_dir, etcdctl, files, kelson, peer, restore_member, try_etcdctl};

/// It saves neither promotions nor client URLs in its table of members.
fn stale_etcd() -> Etcd {
    Etcd::at(&peer("etcd-3.5.16"))
}

fn start_kelson(stage: &mut Stage, member: usize) {
    stage.cluster.spawn_as(member, &kelson_binary());
    stage.cluster.wait_ready(member);
}

/// Starts Kelson, which must end without changing a file. Returns the end of its log.
fn refusal(stage: &mut Stage, member: usize) -> String {
    let before = files(&stage.cluster.data_dir(member));
    stage.cluster.spawn_as(member, &kelson_binary());
    stage.cluster.expect_exit(member, 1);
    assert!(before == files(&stage.cluster.data_dir(member)), "files have changed");
    stage.cluster.log_tail(member)
}

/// The first member must not take itself for the only voter.
#[test]
fn a_cluster_of_etcd_3_5_16_that_grew_by_learners_is_migrated() {
    assert_eq!(migration::run(&stale_etcd(), Origin::Learners, None), Outcome::Migrated);
}

/// Its table still has the members of the lost cluster.
#[test]
fn a_restored_cluster_of_etcd_3_4_is_migrated() {
    assert_eq!(
        migration::run(&Etcd::at(&peer("etcd-3.4")), Origin::Restored, None),
        Outcome::Migrated
    );
}

/// The log has an addition that etcd has rejected, and the snapshot has a stale table.
#[test]
fn a_snapshot_of_etcd_3_5_16_brings_the_true_members() {
    let mut stage = Stage::found(&stale_etcd(), 1, false);
    stage.cluster.stop(0);
    let few = ["--snapshot-count=10", "--experimental-snapshot-catchup-entries=5"];
    stage.cluster.spawn_with(0, &few.map(String::from));
    let learner = stage.add(true);
    let url = format!("--peer-urls={}", stage.cluster.peer_url(learner).replace(".1:", ".2:"));
    let words = ["member", "add", "second", "--learner", &url];
    assert!(try_etcdctl(&stage.cluster.endpoint(0), &words).failure(1).contains("too many"));
    stage.promote(learner);
    stage.add(false);
    stage.write_and_check();
    let listed = stage.member_list(0);
    stage.cluster.stop(1);
    start_kelson(&mut stage, 1);
    assert_eq!(stage.member_list(1), listed);
    retry(|| {
        stage.lead(0);
        stage.cluster.stop(1);
        (0..30).for_each(|_| stage.write(0));
        start_kelson(&mut stage, 1);
        let log = stage.cluster.log(1);
        if log.contains("received database snapshot") { Ok(()) } else { Err(log) }
    });
    assert_eq!(stage.member_list(1), listed);
    stage.write_and_check();
}

/// An old copy of the first member's directory knows the second one only as a learner.
#[test]
fn the_only_voter_serves_unless_its_learner_says_otherwise() {
    let mut stage = Stage::found(&Etcd::at(&etcd_binary()), 1, false);
    let learner = stage.add(true);
    let dir = stage.cluster.data_dir(0);
    let old = dir.with_extension("old");
    stage.cluster.stop(0);
    copy_dir(&dir, &old);
    stage.start_etcd(0);
    stage.promote(learner);
    stage.write_and_check();
    stage.cluster.stop(0);
    fs::remove_dir_all(&dir).expect("remove");
    fs::rename(&old, &dir).expect("rename");
    assert!(refusal(&mut stage, 0).contains("according to etcd's files, the voters are"));

    // Silence costs no quorum.
    stage.cluster.pause(learner);
    start_kelson(&mut stage, 0);
    stage.cluster.stop(0);
    // The same holds when the files are Kelson's. The learner learns nothing from this member.
    stage.cluster.kill(learner);
    stage.cluster.spawn_as(learner, &etcd_binary());
    eventually("the learner answers", || peer_get(&stage.cluster, learner, "/members", ""));
    stage.cluster.spawn_as(0, &kelson_binary());
    assert!(!stage.cluster.wait_end(0).success());
    assert!(stage.cluster.log_tail(0).contains("files list no other voter"));
}

/// The answer of a member's peer port.
fn peer_get(cluster: &Cluster, member: usize, path: &str, headers: &str) -> Option<String> {
    let url = cluster.peer_url(member);
    let mut stream = std::net::TcpStream::connect(url.strip_prefix("http://")?).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n{headers}\r\n")
        .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok().map(|_| answer)
}

#[test]
fn a_release_that_is_not_known_is_refused() {
    let mut stage = Stage::found(&Etcd::at(&etcd_binary()), 1, false);
    let endpoint = stage.cluster.endpoint(0);
    // etcd writes its storage version some seconds after the cluster version.
    let path = stage.cluster.data_dir(0).join("member/snap/db");
    let status = || etcdctl(&endpoint, &["endpoint", "status", "-w", "json"]);
    eventually("a storage version", || status().contains("\"storageVersion\":\"3.7.0\""));
    stage.cluster.stop(0);
    let known = fs::read(&path).expect("a database");
    for key in ["storageVersion", "clusterVersion"] {
        let old = format!("{key}3.7.0");
        let mut bytes = known.clone();
        while let Some(at) = bytes.windows(old.len()).position(|bytes| bytes == old.as_bytes()) {
            bytes[at + key.len() + 2] = b'9';
        }
        fs::write(&path, bytes).expect("write the database");
        assert!(refusal(&mut stage, 0).contains("but not 3.9"), "{key}");
    }
    fs::write(&path, known).expect("write the database");
    start_kelson(&mut stage, 0);
    let status: serde_json::Value = serde_json::from_str(&status()).expect("JSON");
    let id = |name| status[0]["Status"]["header"][name].as_u64().expect("an id");
    let cluster = id("cluster_id");
    let member = id("member_id");
    for (version, reason) in [("3.7.9", "invalid from"), ("3.8.0-alpha.0", "incompatible version")]
    {
        let headers = format!(
            "X-Etcd-Cluster-ID: {cluster:x}\r\nX-Raft-To: {member:x}\r\nX-Server-Version: {version}\r\n"
        );
        let answer = peer_get(&stage.cluster, 0, "/raft/stream/message/1", &headers);
        assert!(answer.as_ref().is_some_and(|answer| answer.contains(reason)), "{answer:?}");
    }
}

/// An earlier version has made the member from etcd's table, and has listed only etcd's files.
#[test]
fn a_member_that_was_prepared_by_other_rules_is_made_again() {
    let mut stage = Stage::found(&Etcd::at(&etcd_binary()), 1, false);
    stage.cluster.stop(0);
    let dir = stage.cluster.data_dir(0);
    let import = || kelson(["import", &format!("--data-dir={}", dir.display())]).ok();
    import();
    let identity = || fs::read(dir.join("import.part/member/identity")).expect("a member");
    let prepared = identity();
    for file in ["import.part/begun", "import.part/source"].map(|file| dir.join(file)) {
        let text = fs::read_to_string(&file).expect("a record");
        fs::write(file, text.replace("rules 2\n", "")).expect("write the record");
    }
    import();
    assert_ne!(identity(), prepared);
}

fn assert_etcd_fails(stage: &mut Stage) {
    stage.cluster.spawn_as(0, &etcd_binary());
    let ended = stage.cluster.try_ready(0).expect_err("etcd serves");
    assert!(
        ["invalid database", "file not found"].iter().any(|text| ended.contains(text)),
        "{ended}"
    );
}

#[test]
fn a_takeover_without_etcds_wal_dir_names_that_flag() {
    let mut stage = Stage::found(&Etcd::at(&etcd_binary()), 1, true);
    stage.cluster.stop(0);
    let data = stage.cluster.data_flag(0);
    let wrong = format!("--wal-dir={}.other", stage.wal_dir(0).display());
    for words in [&["import", &data][..], &["import", &data, &wrong]] {
        let said = kelson(words);
        assert!(said.failure(1).contains("give the same --wal-dir as etcd had"), "{words:?}");
    }
    start_kelson(&mut stage, 0);
    stage.write_and_check();
}

/// etcd must neither serve its old log, nor found a new cluster.
#[test]
fn etcd_that_is_put_back_with_wal_dir_does_no_harm() {
    const LOG: &str = "0000000000000000-0000000000000000.wal";
    let mut stage = Stage::found(&Etcd::at(&etcd_binary()), 1, true);
    let dir = stage.cluster.data_dir(0);
    let wal_dir = stage.wal_dir(0);
    crate::takeover::turn_window_off(&mut stage.cluster);
    stage.cluster.stop(0);
    start_kelson(&mut stage, 0);
    stage.write_and_check();
    stage.cluster.stop(0);
    assert_etcd_fails(&mut stage);
    // An earlier version has left the log in its place.
    fs::rename(wal_dir.join("wal.etcd").join(LOG), wal_dir.join(LOG)).expect("rename");
    start_kelson(&mut stage, 0);
    stage.cluster.stop(0);
    assert_etcd_fails(&mut stage);

    start_kelson(&mut stage, 0);
    let endpoint = format!("--endpoints={}", stage.cluster.endpoint(0));
    kelson(["hand-back", "m0", &endpoint]).ok();
    stage.cluster.stop(0);
    stage.hand_back(0);
    // The next takeover is cut off before the log has moved, and then after it.
    for is_moved in [false, true] {
        let flags = [("data-dir", &dir), ("wal-dir", &wal_dir)];
        let [data, wal] = flags.map(|(flag, path)| format!("--{flag}={}", path.display()));
        kelson(["import", &data, &wal]).ok();
        let aside = wal_dir.join("wal.etcd.3");
        fs::write(dir.join("import.part/log-aside"), aside.display().to_string()).expect("write");
        fs::create_dir(&aside).expect("make a folder");
        if is_moved {
            fs::rename(wal_dir.join(LOG), aside.join(LOG)).expect("rename");
            assert_etcd_fails(&mut stage);
            start_kelson(&mut stage, 0);
        } else {
            stage.start_etcd(0);
        }
        stage.write_and_check();
        stage.cluster.stop(0);
    }
    assert_etcd_fails(&mut stage);
}

/// Scripts for etcd delete `member`, and then restore into the data directory.
#[test]
fn a_migrated_member_is_deleted_and_restored() {
    let mut stage = Stage::found(&Etcd::at(&etcd_binary()), 1, false);
    crate::takeover::turn_window_off(&mut stage.cluster);
    let dir = stage.cluster.data_dir(0);
    let endpoint = stage.cluster.endpoint(0);
    let file = dir.with_extension("db").display().to_string();
    let data_dir = format!("--data-dir={}", dir.display());
    let restore =
        |tool: &Path, stage: &Stage| restore_member(tool, file.as_ref(), &stage.cluster, 0, &[]);
    stage.cluster.stop(0);
    start_kelson(&mut stage, 0);
    stage.write_and_check();
    etcdctl(&endpoint, &["snapshot", "save", &file]);
    stage.cluster.stop(0);
    fs::remove_dir_all(dir.join("member")).expect("remove");
    assert!(refusal(&mut stage, 0).contains("shows that it had one"));
    restore(&kelson_binary(), &stage);
    start_kelson(&mut stage, 0);
    stage.write_and_check();

    // After the rollback, etcd's own tool restores, which takes only an empty directory.
    etcdctl(&endpoint, &["snapshot", "save", &file]);
    kelson(["hand-back", "m0", &format!("--endpoints={endpoint}")]).ok();
    stage.cluster.stop(0);
    stage.hand_back(0);
    fs::remove_dir_all(dir.join("member")).expect("remove");
    restore(&peer("etcdutl"), &stage);
    stage.start_etcd(0);
    stage.write_and_check();

    // A member that was prepared from the deleted files does not come back.
    stage.cluster.stop(0);
    copy_dir(&dir.join("member/snap"), &dir.join("member.etcd/snap"));
    kelson(["import", &data_dir]).ok();
    fs::remove_dir_all(dir.join("member")).expect("remove");
    assert!(refusal(&mut stage, 0).contains("shows that it had one"));
}
