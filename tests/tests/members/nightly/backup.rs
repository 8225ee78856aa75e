//! Scheduled backups: a cluster makes them, verifies them and comes back from them. Trouble with their
//! repository stops no member, and no damaged or foreign backup is restored by mistake.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::member::Member;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{Image, Kind};
use kelson_tests::metrics::metrics_at;
use kelson_tests::request::random_value;
use kelson_tests::tools::{assert_contains, kelson, run, temp_dir};
use kelson_tests::{calls, request};
use pb::kv_client::KvClient;
use serde_json::Value;
use tonic::transport::Channel;

use crate::nightly::changes::named;

/// Made for these tests by `age-keygen`.
pub(crate) const KEYS: [&str; 2] = [
    "AGE-SECRET-KEY-146P07ZUL4KCF433XKYG8P862YP4H50K58CX6WWF0Z8F8NE2KU8LSC69Y7V",
    "AGE-SECRET-KEY-1UNNWJP3T6DMXTMDZW0R6ZS4TXCXGLWSMYXCYX0FLZW5GFUQ0XS8Q35WFHA",
];

fn flags(repo: &Path, interval: &str, keep: usize) -> Vec<String> {
    vec![
        format!("--backup-to={}", repo.display()),
        format!("--backup-interval={interval}"),
        format!("--backup-keep={keep}"),
    ]
}

/// The records in a repository, the oldest first.
fn records(repo: &Path) -> Vec<Value> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(repo).expect("lists").flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.sort();
    // Another one may be removed meanwhile.
    let texts = paths.iter().filter_map(|path| std::fs::read(path).ok());
    texts.map(|text| serde_json::from_slice(&text).expect("a record")).collect()
}

fn revision(record: &Value) -> i64 {
    record["revision"].as_i64().expect("a revision")
}

/// Waits for a verified backup of a revision or a later one.
fn backup_of(repo: &Path, wanted: i64) -> Value {
    let is_wanted = |record: &Value| record["verified"] == true && revision(record) >= wanted;
    eventually("the backup is made", || records(repo).into_iter().rfind(is_wanted))
}

/// Writes a key and returns the revision.
async fn put(channel: Channel, key: &str) -> i64 {
    calls::put(&channel, request::put(key, "v")).await
}

/// Writes a value of 1 MiB that cannot be compressed, and so fills a file of changes.
pub(crate) async fn put_large(server: &Member) -> i64 {
    let value = random_value(fastrand::u64(..), 1 << 20);
    calls::put(&server.channel(), request::put("large", value)).await
}

#[tokio::test]
async fn a_cluster_comes_back_from_its_own_backup() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags(repo.path(), "1s", 3));
    let mut last = 0;
    for index in 0..30 {
        last = put(cluster.channel(index % 3), &format!("key{index}")).await;
    }
    backup_of(repo.path(), last);
    // One more may be in progress.
    eventually("old backups are removed", || {
        let all = records(repo.path());
        all.len() <= 4 && all.iter().all(|record| revision(record) == last)
    });
    for index in 0..3 {
        cluster.kill(index);
        std::fs::remove_dir_all(cluster.data_dir(index)).expect("lose the data");
    }

    let from = format!("--from={}", repo.path().display());
    let list = kelson(["backup", "list", &from]).ok();
    assert!(list.contains(&last.to_string()) && list.contains("  yes  "), "{list}");
    let mut point = Vec::new();
    for index in 0..3 {
        let words = ["backup", "restore", &from, &cluster.data_flag(index)].map(str::to_owned);
        let output =
            kelson(words.into_iter().chain(cluster.identity_flags(index)).chain(point)).ok();
        let (_, printed) =
            output.split_once("this recovery point: ").expect("flags for the others");
        point = printed.split_whitespace().map(str::to_owned).collect();
    }
    cluster.start_all();
    let all = request::range("key", "kez");
    let found = KvClient::new(cluster.channel(0)).range(all).await.expect("a read").into_inner();
    assert_eq!(found.count, 30);
    let next = put(cluster.channel(1), "new").await;
    assert!(next > 1 << 50, "{next}");
    // The restored cluster goes on with backups, and leaves those of the lost one alone.
    let lost = records(repo.path()).into_iter().find(|record| revision(record) == last);
    assert!(lost.is_some());
}

#[tokio::test]
async fn a_new_leader_makes_no_backup_too_early() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags(repo.path(), "1h", 3));
    let first = backup_of(repo.path(), 1);
    let old = cluster.leader().await;
    cluster.stop(old);
    let new = cluster.leader().await;
    let port = cluster.client_port(new);
    eventually("the new leader has read the repository", || {
        metrics_at(port)
            .get("kelson_backup_verified_timestamp_seconds")
            .is_some_and(|it| *it != 0.0)
    });
    let times: Vec<Value> =
        records(repo.path()).iter().map(|record| record["time"].clone()).collect();
    assert_eq!(times, [first["time"].clone()]);
}

/// The member may be stopped between the backup and its verification.
#[tokio::test]
async fn a_backup_without_its_verification_is_verified_later() {
    let repo = temp_dir();
    let mut server = Member::start(&kelson_binary(), &flags(repo.path(), "1h", 3));
    backup_of(repo.path(), 1);
    server.stop();
    let verified = backup_of(repo.path(), 1);
    let time = verified["time"].as_str().expect("a time").replace(':', "-");
    let name = format!("{time}-revision-{}.json", revision(&verified));
    let mut untested = verified.clone();
    untested["verified"] = false.into();
    std::fs::write(repo.path().join(name), untested.to_string()).expect("writes");
    server.spawn();
    backup_of(repo.path(), 1);
    let files: Vec<Value> =
        records(repo.path()).iter().map(|record| record["sha256"].clone()).collect();
    assert_eq!(files, [verified["sha256"].clone()]);
}

#[tokio::test]
async fn a_missing_repository_is_reported_once_and_used_when_it_is_there() {
    let dir = temp_dir();
    let repo = dir.path().join("later");
    let server = Member::start(&kelson_binary(), &flags(&repo, "1s", 1));
    let failures =
        || server.log().lines().filter(|it| it.contains("the scheduled backup failed")).count();
    let counted = |least: f64| {
        let metrics = kelson_tests::metrics::metrics(&server);
        metrics.get("kelson_backup_failures_total").is_some_and(|count| *count >= least)
    };
    eventually("it is tried again", || counted(3.0));
    assert_eq!(failures(), 1, "{}", server.log_tail());
    let last = put(server.channel(), "served").await;
    std::fs::create_dir(&repo).expect("make the repository");
    backup_of(&repo, last);
    assert_eq!(failures(), 1, "{}", server.log_tail());
}

#[tokio::test]
async fn files_of_others_stay_and_remains_of_this_cluster_go() {
    let repo = temp_dir();
    let path = |name: &str| repo.path().join(name);
    let server = Member::start(&kelson_binary(), &flags(repo.path(), "1s", 1));
    let own = backup_of(repo.path(), 1);
    // A cluster with the same flags has the same id, but other data directories.
    let mut twin = own.clone();
    twin["data_dirs"] = Value::from(vec!["0".repeat(32)]);
    twin["notes"]["history"]["id"] = "00000000".into();
    twin["time"] = "2001-01-01T00:00:00Z".into();
    let foreign = ["2001-01-01T00-00-00Z-revision-1.db.zst", "notes.txt", "x.stranger.part"];
    let record = path(&foreign[0].replace(".db.zst", ".json"));
    std::fs::write(&record, twin.to_string()).expect("writes");
    foreign.iter().for_each(|name| std::fs::write(path(name), "x").expect("writes"));
    let remains = path(&format!("x.{}.part", own["data_dirs"][0].as_str().expect("an id")));
    std::fs::write(&remains, "x").expect("writes");
    let last = put(server.channel(), "a").await;
    backup_of(repo.path(), last);
    let time = own["time"].as_str().expect("a time").replace(':', "-");
    let first = path(&format!("{time}-revision-{}.json", revision(&own)));
    eventually("what is superseded is removed", || !first.exists() && !remains.exists());
    assert!(record.exists() && foreign.iter().all(|name| path(name).exists()));
    drop(server);
    let from = format!("--from={}", repo.path().display());
    assert_contains(kelson(["backup", "list", &from]).ok(), "cannot be used: it has 1 bytes");
    assert_contains(kelson(["backup", "verify", &from]).failure(1), "choose with --timeline");
    let timeline = own["notes"]["history"]["id"].as_str().expect("an id");
    kelson(["backup", "verify", &from, "--timeline", timeline]).ok();
}

#[tokio::test]
async fn a_damaged_backup_is_bypassed_or_refused() {
    let repo = temp_dir();
    let mut server = Member::start(&kelson_binary(), &flags(repo.path(), "1s", 100));
    let early = put(server.channel(), "early").await;
    backup_of(repo.path(), early);
    let late = put(server.channel(), "late").await;
    backup_of(repo.path(), late);
    server.stop();
    let mut data: Vec<PathBuf> =
        std::fs::read_dir(repo.path()).expect("lists").flatten().map(|e| e.path()).collect();
    data.retain(|path| path.to_string_lossy().ends_with(&format!("-{late}.db.zst")));
    for path in data {
        let mut bytes = std::fs::read(&path).expect("a backup");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&path, bytes).expect("writes");
    }
    let from = format!("--from={}", repo.path().display());
    assert_contains(kelson(["backup", "verify", &from]).failure(1), "is damaged");
    for (index, choice) in
        [None, Some("--latest"), Some(named(repo.path(), late).as_str())].into_iter().enumerate()
    {
        let data_dir = format!("--data-dir={}", repo.path().join(index.to_string()).display());
        let said = kelson(
            [&["backup", "restore", &from, &data_dir, "--keep-revisions"], choice.as_slice()]
                .concat(),
        );
        assert!(said.code == Some(0) && said.err.contains("taking an older backup"), "{said:?}");
        assert!(kelson(["hashkv", &data_dir]).ok().contains(&format!(", {late}, ")));
    }
    for entry in std::fs::read_dir(repo.path()).expect("lists").flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "changes") {
            std::fs::remove_file(entry.path()).expect("loses it");
        }
    }
    let target = repo.path().join("target");
    let data_dir = format!("--data-dir={}", target.display());
    assert_contains(kelson(["backup", "restore", &from, &data_dir]).failure(1), "is damaged");
    assert!(!target.join("member").exists() && !target.join("import.part").exists());
    let older = named(repo.path(), early);
    kelson(["backup", "restore", &from, &data_dir, &older, "--keep-revisions"]).ok();
    assert_contains(kelson(["hashkv", &data_dir]).ok(), format!(", {early}, "));
}

#[tokio::test]
async fn a_full_repository_stops_nothing_and_is_used_again_when_it_has_room() {
    let image = Image::new(Kind::Ext4, 64);
    let filler = image.mount_point().join("filler");
    // Root may also use the blocks that are reserved, so only an error shows that the disk is full.
    let mut zeros = std::io::repeat(0);
    let mut file = std::fs::File::create(&filler).expect("make the filler");
    std::io::copy(&mut zeros, &mut file).expect_err("the disk gets full");
    drop(file);
    let server = Member::start(&kelson_binary(), &flags(&image.mount_point(), "1s", 1));
    eventually("the full disk is reported", || server.log().contains("No space left on device"));
    let last = put(server.channel(), "served").await;
    std::fs::remove_file(&filler).expect("make room");
    backup_of(&image.mount_point(), last);
}

#[tokio::test]
async fn no_plain_text_ever_lies_beside_encrypted_backups() {
    let repo = temp_dir();
    let keys = tempfile::NamedTempFile::new();
    let keys = keys.expect("a file");
    std::fs::write(&keys, KEYS[0]).expect("writes");
    let key_flag = format!("--backup-key-file={}", keys.path().display());
    let server = Member::start(
        &kelson_binary(),
        &[flags(repo.path(), "1s", 100), vec![key_flag.clone()]].concat(),
    );
    let path = repo.path().to_owned();
    let (end, has_ended) = std::sync::mpsc::channel::<()>();
    let observer = std::thread::spawn(move || {
        let mut names = std::collections::BTreeSet::new();
        while has_ended.recv_timeout(Duration::from_millis(1)).is_err() {
            let Ok(entries) = std::fs::read_dir(&path) else { break };
            names.extend(entries.flatten().map(|entry| entry.file_name().display().to_string()));
        }
        names
    });
    let last = put_large(&server).await;
    backup_of(repo.path(), last);
    let from = format!("--from={}", repo.path().display());
    kelson(["backup", "verify", &from, &key_flag]).ok();
    end.send(()).expect("it looks");
    for name in observer.join().expect("no panic") {
        assert!(name.contains(".age") || name.contains(".json"), "{name}");
    }
}

#[tokio::test]
async fn fewer_backups_to_keep_make_room_in_a_full_repository() {
    let image = Image::new(Kind::Ext4, 16);
    let repo = image.mount_point();
    let mut server = Member::start(&kelson_binary(), &flags(&repo, "1s", 100));
    put_large(&server).await;
    eventually("the disk fills", || server.log().contains("No space left"));
    server.stop();
    server.flags = flags(&repo, "1s", 2);
    server.spawn();
    kelson(["backup", "now", "--lower-protection", "--endpoints", &server.endpoint()]).ok();
    backup_of(&repo, put(server.channel(), "served").await);
}

#[tokio::test]
async fn remains_that_cannot_be_removed_stop_no_backup() {
    let image = Image::new(Kind::Ext4, 16);
    let repo = image.mount_point();
    let mut server = Member::start(&kelson_binary(), &flags(&repo, "1s", 2));
    let own = backup_of(&repo, 1);
    server.stop();
    let remains = repo.join(format!("x.{}.part", own["data_dirs"][0].as_str().expect("an id")));
    std::fs::write(&remains, "x").expect("writes");
    run(Path::new("chattr"), [Path::new("+i"), &remains]).ok();
    server.spawn();
    backup_of(&repo, put(server.channel(), "served").await);
    assert!(server.log().contains("remains of an interrupted backup"), "{}", server.log_tail());
}

/// Lets no write to a file system end until it is dropped.
struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        run(Path::new("fsfreeze"), [Path::new("--unfreeze"), &self.0]).ok();
    }
}

#[tokio::test]
async fn a_hanging_repository_is_reported_and_holds_no_compaction() {
    let image = Image::new(Kind::Ext4, 64);
    let repo = image.mount_point();
    let server = Member::start(&kelson_binary(), &flags(&repo, "2s", 2));
    backup_of(&repo, put_large(&server).await);
    run(Path::new("fsfreeze"), [Path::new("--freeze"), &repo]).ok();
    let frozen = Frozen(repo.clone());
    // Both a backup and the changes hang by then, and each keeps this revision.
    put_large(&server).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    put_large(&server).await;
    let revision = put(server.channel(), "served").await;
    let mut client = KvClient::new(server.channel());
    let compacted = client.compact(pb::CompactionRequest { revision, physical: true });
    let compacted = tokio::time::timeout(3 * TIMEOUT, compacted).await;
    compacted.expect("the compaction ends").expect("it succeeds");
    eventually("a report", || server.log().contains("has not answered for a minute"));
    drop(frozen);
    backup_of(&repo, revision);
}
