//! Scheduled backups: a cluster makes them, verifies them and comes back from them. Trouble with their
//! folder stops no member, and no damaged or foreign backup is restored by mistake.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{Cluster, once_healthy};
use kelson_testkit::http::{http_get, http_ok};
use kelson_testkit::member::Member;
use kelson_tests::image::{Image, Kind};
use kelson_tests::programs::kelson_binary;
use kelson_tests::tools::{Said, run};
use pb::kv_client::KvClient;
use serde_json::Value;
use tonic::transport::Channel;

/// By how much a restore raises the revision.
const RAISE: i64 = 1_000_000_000;

/// Made for these tests by `age-keygen`.
pub(crate) const KEYS: [&str; 2] = [
    "AGE-SECRET-KEY-146P07ZUL4KCF433XKYG8P862YP4H50K58CX6WWF0Z8F8NE2KU8LSC69Y7V",
    "AGE-SECRET-KEY-1UNNWJP3T6DMXTMDZW0R6ZS4TXCXGLWSMYXCYX0FLZW5GFUQ0XS8Q35WFHA",
];

fn flags(folder: &Path, interval: &str, keep: usize) -> Vec<String> {
    vec![
        format!("--backup-to={}", folder.display()),
        format!("--backup-interval={interval}"),
        format!("--backup-keep={keep}"),
    ]
}

/// The records in a folder, the oldest first.
fn records(folder: &Path) -> Vec<Value> {
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(folder).expect("lists").flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.sort();
    // Another one may be removed meanwhile.
    let texts = paths.iter().filter_map(|path| std::fs::read(path).ok());
    texts.map(|text| serde_json::from_slice(&text).expect("a record")).collect()
}

fn revision(record: &Value) -> i64 {
    record["revision"].as_i64().expect("a revision")
}

/// Waits until a condition holds, and returns what it gives.
async fn wait<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < until, "{what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits for a verified backup of a revision or a later one.
async fn backup_of(folder: &Path, wanted: i64) -> Value {
    let is_wanted = |record: &Value| record["verified"] == true && revision(record) >= wanted;
    wait("no such backup", || records(folder).into_iter().rfind(is_wanted)).await
}

/// Writes a key and returns the revision.
async fn put(channel: Channel, key: &str) -> i64 {
    let ask = || async {
        let request =
            pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() };
        KvClient::new(channel.clone()).put(request).await
    };
    once_healthy(ask).await.expect("a put").header.expect("a header").revision
}

/// Writes a value of 1 MiB that cannot be compressed, and so fills a file of changes.
pub(crate) async fn put_large(server: &Member) -> i64 {
    let value = std::iter::repeat_with(|| fastrand::u8(..)).take(1 << 20).collect();
    let request = pb::PutRequest { key: "large".into(), value, ..Default::default() };
    let ask = || async { KvClient::new(channel(server)).put(request.clone()).await };
    once_healthy(ask).await.expect("a put").header.expect("a header").revision
}

fn channel(server: &Member) -> Channel {
    Channel::from_shared(server.endpoint()).expect("a URL").connect_lazy()
}

fn kelson(words: &[&str]) -> Said {
    run(&kelson_binary(), words)
}

/// The indented lines of an output, which are commands, with the path of the program.
fn commands(output: &str) -> Vec<String> {
    let program = kelson_binary().display().to_string();
    let lines = output.lines().filter_map(|line| line.strip_prefix("  kelson "));
    lines.map(|rest| format!("exec {program} {rest}")).collect()
}

#[tokio::test]
async fn a_cluster_comes_back_from_its_own_backup() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags(folder.path(), "1s", 3));
    let mut last = 0;
    for index in 0..30 {
        last = put(cluster.channel(index % 3), &format!("key{index}")).await;
    }
    backup_of(folder.path(), last).await;
    // One more may be in progress.
    wait("old backups stay", || {
        let all = records(folder.path());
        (all.len() <= 4 && all.iter().all(|record| revision(record) == last)).then_some(())
    })
    .await;
    for index in 0..3 {
        cluster.kill(index);
        std::fs::remove_dir_all(cluster.data_dir(index)).expect("lose the data");
    }

    let from = format!("--from={}", folder.path().display());
    let list = kelson(&["backup", "list", &from]).ok();
    assert!(list.contains(&last.to_string()) && list.contains("  yes  "), "{list}");
    let (dir, urls) = (cluster.data_dir(0).display().to_string(), cluster.peer_url(0));
    let initial = cluster.initial_cluster();
    let restored = kelson(&[
        "backup",
        "restore",
        &from,
        "--name=m0",
        &format!("--data-dir={dir}"),
        &format!("--initial-cluster={initial}"),
        &format!("--initial-advertise-peer-urls={urls}"),
    ]);
    let output = restored.ok();
    let commands = commands(&output);
    assert_eq!(commands.len(), 3, "{output}");
    for (index, command) in commands[..2].iter().enumerate() {
        // On another machine, the directory has the same name.
        let own = cluster.data_dir(index + 1).display().to_string();
        run(Path::new("sh"), ["-c", &command.replace(&dir, &own)]).ok();
        cluster.spawn(index + 1);
    }
    let mut started = Command::new("sh");
    let started = started.args(["-c", &commands[2]]).stderr(std::process::Stdio::null());
    let mut started = started.spawn().expect("the printed command");
    let port = cluster.client_port(0);
    wait("the printed command does not start the member", || {
        http_ok(port, "/health").then_some(())
    })
    .await;
    let all = pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() };
    let found = KvClient::new(cluster.channel(0)).range(all).await.expect("a read").into_inner();
    assert_eq!(found.count, 30);
    let next = put(cluster.channel(1), "new").await;
    assert_eq!(next, last + RAISE + 1);
    // The restored cluster goes on with backups, and leaves those of the lost one alone.
    let lost = records(folder.path()).into_iter().find(|record| revision(record) == last);
    assert!(lost.is_some());
    started.kill().expect("it runs");
    started.wait().expect("it ends");
}

#[tokio::test]
async fn a_new_leader_makes_no_backup_too_early() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags(folder.path(), "1h", 3));
    let first = backup_of(folder.path(), 1).await;
    let old = cluster.leader().await;
    cluster.stop(old);
    let new = cluster.leader().await;
    let port = cluster.client_port(new);
    wait("the new leader does not look at the folder", || {
        let (_, text) = http_get(port, "/metrics")?;
        let name = "kelson_backup_verified_timestamp_seconds ";
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        (line != "0").then_some(())
    })
    .await;
    let times: Vec<Value> =
        records(folder.path()).iter().map(|record| record["time"].clone()).collect();
    assert_eq!(times, [first["time"].clone()]);
}

/// The member may be stopped between the backup and its trial.
#[tokio::test]
async fn a_backup_without_its_trial_is_verified_later() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Member::start(&kelson_binary(), &flags(folder.path(), "1h", 3));
    backup_of(folder.path(), 1).await;
    server.stop();
    let verified = backup_of(folder.path(), 1).await;
    let time = verified["time"].as_str().expect("a time").replace(':', "-");
    let name = format!("{time}-revision-{}.json", revision(&verified));
    let mut untested = verified.clone();
    untested["verified"] = false.into();
    std::fs::write(folder.path().join(name), untested.to_string()).expect("writes");
    server.spawn();
    backup_of(folder.path(), 1).await;
    let files: Vec<Value> =
        records(folder.path()).iter().map(|record| record["sha256"].clone()).collect();
    assert_eq!(files, [verified["sha256"].clone()]);
}

#[tokio::test]
async fn a_missing_folder_is_reported_once_and_used_when_it_is_there() {
    let dir = tempfile::tempdir().expect("a directory");
    let folder = dir.path().join("later");
    let server = Member::start(&kelson_binary(), &flags(&folder, "1s", 1));
    let failures = || {
        let log = std::fs::read_to_string(server.log_path.clone()).expect("a log");
        log.lines().filter(|line| line.contains("the scheduled backup failed")).count()
    };
    let counted = |least: f64| {
        let metrics = kelson_tests::metrics::metrics(&server);
        metrics.get("kelson_backup_failures_total").is_some_and(|count| *count >= least)
    };
    wait("it is not tried again", || counted(3.0).then_some(())).await;
    assert_eq!(failures(), 1, "{}", server.log_tail());
    let last = put(channel(&server), "served").await;
    std::fs::create_dir(&folder).expect("make the folder");
    backup_of(&folder, last).await;
    assert_eq!(failures(), 1, "{}", server.log_tail());
}

#[tokio::test]
async fn files_of_others_stay_and_remains_of_this_cluster_go() {
    let folder = tempfile::tempdir().expect("a directory");
    let path = |name: &str| folder.path().join(name);
    let server = Member::start(&kelson_binary(), &flags(folder.path(), "1s", 1));
    let own = backup_of(folder.path(), 1).await;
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
    let last = put(channel(&server), "a").await;
    backup_of(folder.path(), last).await;
    let time = own["time"].as_str().expect("a time").replace(':', "-");
    let first = path(&format!("{time}-revision-{}.json", revision(&own)));
    wait("what is superseded stays", || (!first.exists() && !remains.exists()).then_some(())).await;
    assert!(record.exists() && foreign.iter().all(|name| path(name).exists()));
    drop(server);
    let from = format!("--from={}", folder.path().display());
    let list = kelson(&["backup", "list", &from]).ok();
    assert!(list.contains("cannot be used: it has 1 bytes"), "{list}");
    let question = kelson(&["backup", "verify", &from]).failure(1);
    assert!(question.contains("choose with --history-id"), "{question}");
    let history = own["notes"]["history"]["id"].as_str().expect("an id");
    kelson(&["backup", "verify", &from, "--history-id", history]).ok();
}

#[tokio::test]
async fn a_damaged_backup_is_bypassed_or_refused() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Member::start(&kelson_binary(), &flags(folder.path(), "1s", 100));
    let early = put(channel(&server), "early").await;
    backup_of(folder.path(), early).await;
    let late = put(channel(&server), "late").await;
    backup_of(folder.path(), late).await;
    server.stop();
    let mut data: Vec<PathBuf> =
        std::fs::read_dir(folder.path()).expect("lists").flatten().map(|e| e.path()).collect();
    data.retain(|path| path.to_string_lossy().ends_with(&format!("-{late}.db.zst")));
    for path in data {
        let mut bytes = std::fs::read(&path).expect("a backup");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&path, bytes).expect("writes");
    }
    let from = format!("--from={}", folder.path().display());
    let refused = kelson(&["backup", "verify", &from]).failure(1);
    assert!(refused.contains("is damaged"), "{refused}");
    for (index, choice) in [None, Some("--latest"), Some(format!("--revision={late}").as_str())]
        .into_iter()
        .enumerate()
    {
        let data_dir = format!("--data-dir={}", folder.path().join(index.to_string()).display());
        let said = kelson(
            &[&["backup", "restore", &from, &data_dir, "--keep-revisions"], choice.as_slice()]
                .concat(),
        );
        assert!(said.code == Some(0) && said.err.contains("taking an older backup"), "{said:?}");
        assert!(kelson(&["hashkv", &data_dir]).ok().contains(&format!(", {late}, ")));
    }
    for entry in std::fs::read_dir(folder.path()).expect("lists").flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "changes") {
            std::fs::remove_file(entry.path()).expect("loses it");
        }
    }
    let target = folder.path().join("target");
    let data_dir = format!("--data-dir={}", target.display());
    let refused = kelson(&["backup", "restore", &from, &data_dir]).failure(1);
    assert!(refused.contains("is damaged"), "{refused}");
    assert!(!target.join("member").exists() && !target.join("import.part").exists());
    let older = format!("--revision={}", late - 1);
    kelson(&["backup", "restore", &from, &data_dir, &older, "--keep-revisions"]).ok();
    let hash = kelson(&["hashkv", &data_dir]).ok();
    assert!(hash.contains(&format!(", {early}, ")), "{hash}");
}

#[tokio::test]
async fn a_full_folder_stops_nothing_and_is_used_again_when_it_has_room() {
    let image = Image::new(Kind::Ext4, 64);
    let filler = image.mount_point().join("filler");
    // Root may also use the blocks that are reserved, so only an error shows that the disk is full.
    let mut zeros = std::io::repeat(0);
    let mut file = std::fs::File::create(&filler).expect("make the filler");
    std::io::copy(&mut zeros, &mut file).expect_err("the disk gets full");
    drop(file);
    let server = Member::start(&kelson_binary(), &flags(&image.mount_point(), "1s", 1));
    let failed = || {
        let log = std::fs::read_to_string(server.log_path.clone()).expect("a log");
        log.contains("No space left on device").then_some(())
    };
    wait("the full disk is not reported", failed).await;
    let last = put(channel(&server), "served").await;
    std::fs::remove_file(&filler).expect("make room");
    backup_of(&image.mount_point(), last).await;
}

#[tokio::test]
async fn no_plain_text_ever_lies_beside_encrypted_backups() {
    let (folder, keys) = (tempfile::tempdir().expect("a folder"), tempfile::NamedTempFile::new());
    let keys = keys.expect("a file");
    std::fs::write(&keys, KEYS[0]).expect("writes");
    let key_flag = format!("--backup-key-file={}", keys.path().display());
    let server = Member::start(
        &kelson_binary(),
        &[flags(folder.path(), "1s", 100), vec![key_flag.clone()]].concat(),
    );
    let path = folder.path().to_owned();
    let (end, has_ended) = std::sync::mpsc::channel::<()>();
    let looker = std::thread::spawn(move || {
        let mut names = std::collections::BTreeSet::new();
        while has_ended.recv_timeout(Duration::from_millis(1)).is_err() {
            let Ok(entries) = std::fs::read_dir(&path) else { break };
            names.extend(entries.flatten().map(|entry| entry.file_name().display().to_string()));
        }
        names
    });
    let last = put_large(&server).await;
    backup_of(folder.path(), last).await;
    let from = format!("--from={}", folder.path().display());
    kelson(&["backup", "verify", &from, &key_flag]).ok();
    end.send(()).expect("it looks");
    for name in looker.join().expect("no panic") {
        assert!(name.contains(".age") || name.contains(".json"), "{name}");
    }
}

#[tokio::test]
async fn fewer_backups_to_keep_make_room_in_a_full_folder() {
    let image = Image::new(Kind::Ext4, 16);
    let folder = image.mount_point();
    let mut server = Member::start(&kelson_binary(), &flags(&folder, "1s", 100));
    put_large(&server).await;
    wait("the disk does not fill", || server.log().contains("No space left").then_some(())).await;
    server.stop();
    server.flags = flags(&folder, "1s", 2);
    server.spawn();
    backup_of(&folder, put(channel(&server), "served").await).await;
}

#[tokio::test]
async fn remains_that_cannot_be_removed_stop_no_backup() {
    let image = Image::new(Kind::Ext4, 16);
    let folder = image.mount_point();
    let mut server = Member::start(&kelson_binary(), &flags(&folder, "1s", 2));
    let own = backup_of(&folder, 1).await;
    server.stop();
    let remains = folder.join(format!("x.{}.part", own["data_dirs"][0].as_str().expect("an id")));
    std::fs::write(&remains, "x").expect("writes");
    run(Path::new("chattr"), [Path::new("+i"), &remains]).ok();
    server.spawn();
    backup_of(&folder, put(channel(&server), "served").await).await;
    assert!(server.log().contains("has left stays"), "{}", server.log_tail());
}

/// Lets no write to a file system end until it is dropped.
struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        run(Path::new("fsfreeze"), [Path::new("--unfreeze"), &self.0]).ok();
    }
}

#[tokio::test]
async fn a_hanging_folder_is_reported_and_holds_no_compaction() {
    let image = Image::new(Kind::Ext4, 64);
    let folder = image.mount_point();
    let server = Member::start(&kelson_binary(), &flags(&folder, "2s", 2));
    backup_of(&folder, put_large(&server).await).await;
    run(Path::new("fsfreeze"), [Path::new("--freeze"), &folder]).ok();
    let frozen = Frozen(folder.clone());
    // Both a backup and the changes hang by then, and each keeps this revision.
    put_large(&server).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    put_large(&server).await;
    let revision = put(channel(&server), "served").await;
    let mut client = KvClient::new(channel(&server));
    let compacted = client.compact(pb::CompactionRequest { revision, physical: true });
    let compacted = tokio::time::timeout(3 * PATIENCE, compacted).await;
    compacted.expect("the compaction ends").expect("it succeeds");
    wait("no report", || server.log().contains("has not answered for a minute").then_some(()))
        .await;
    drop(frozen);
    backup_of(&folder, revision).await;
}
