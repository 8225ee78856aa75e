//! Each restore says what it does, and `doctor` notices what would make one go wrong.

use std::fs;
use std::process::Command;

use kelson_testkit::cluster::CALM;
use kelson_testkit::eventually;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::start;
use kelson_tests::tools::{Said, assert_contains, kelson, temp_dir};
use serde_json::{Value, json};

use crate::nightly::backup::KEYS;
use crate::nightly::changes::{backup, has_backup, has_file, named, put, saved};
use crate::slow::timelines::{ctl, hourly, raised};

fn json(said: &Said) -> Value {
    serde_json::from_str(&said.out).unwrap_or_else(|error| panic!("{error}: {said:?}"))
}

/// The exit code of `doctor`, and the codes of its findings.
fn doctor(endpoints: &[String]) -> (Option<i32>, Vec<String>) {
    let said = kelson(["doctor", "-w=json", "--endpoints", &endpoints.join(",")]);
    let findings = json(&said).as_array().cloned().unwrap_or_default();
    (
        said.code,
        findings.iter().map(|it| it["code"].as_str().unwrap_or_default().to_owned()).collect(),
    )
}

pub(crate) fn finds(endpoints: &[String], code: &str) -> bool {
    let (exit, codes) = doctor(endpoints);
    exit == Some(1) && codes.iter().any(|found| found == code)
}

#[tokio::test]
async fn each_restore_names_its_point_and_takes_the_latest_by_default() {
    let repo = temp_dir();
    let server = Member::start(&kelson_binary(), &hourly(repo.path()));
    has_backup(&server, 1);
    ctl(&server, "put password old");
    ctl(&server, "backup now");
    ctl(&server, "put password new");
    ctl(&server, "del password");
    saved(repo.path(), 4).await;
    let full = named(repo.path(), 2);
    for (flag, revision, later, note) in [
        (Some(full.as_str()), 2, "2 later saved revisions", ""),
        (Some("--to-revision=3"), 3, "1 later saved revision.", "and the change log"),
        (Some("--before-delete=password"), 3, "1 later saved revision.", "deleted by revision 4"),
    ] {
        let target = temp_dir();
        let whole = format!("--data-dir={}", target.path().display());
        for (command, words) in [
            ("restore", &[whole.as_str()][..]),
            ("restore-keys", &["password", "--dry-run", "--endpoints", &server.endpoint()]),
        ] {
            let said = backup(command, repo.path(), &[words, flag.as_slice()].concat());
            let first = said.err.lines().next().unwrap_or_default();
            assert!(
                first.starts_with("Recovery point: 20") && first.contains(" ago, "),
                "{said:?}"
            );
            assert!(
                first.contains(&format!("revision {revision}. Leaves out {later}")),
                "{said:?}"
            );
            assert!(said.code == Some(0) && said.err.contains(note), "{said:?}");
        }
    }
    let target = temp_dir();
    let mut plain = Command::new(kelson_binary());
    plain.args(["backup", "restore", "--data-dir"]).arg(target.path());
    let said = plain.env("ETCD_BACKUP_TO", repo.path()).output().expect("runs");
    assert!(said.status.success(), "{said:?}");
    assert_contains(String::from_utf8_lossy(&said.stderr), "revision 4. Leaves out 0 later");
    let pointless = backup("restore-keys", repo.path(), &["password"]).failure(2);
    assert_contains(pointless, "--latest");
    let old = backup("restore", repo.path(), &["--to-time=2h"]).failure(1);
    assert_contains(old, "is not in the backups; the nearest");
    let file = has_file(repo.path(), "-revision-2.db.zst").display().to_string();
    let mistaken = kelson(["snapshot", "restore", &file]).failure(1);
    assert!(mistaken.contains("is a compressed backup: use `kelson backup restore`"), "{mistaken}");
}

#[tokio::test]
async fn a_restore_warns_of_a_lost_backup_that_it_does_without() {
    let repo = temp_dir();
    let target = temp_dir();
    let mut server = Member::start(&kelson_binary(), &hourly(repo.path()));
    has_backup(&server, 1);
    ["put key old", "backup now", "put key new"].iter().for_each(|line| drop(ctl(&server, line)));
    saved(repo.path(), 3).await;
    server.stop();
    fs::remove_file(has_file(repo.path(), "-revision-2.db.zst")).expect("loses it");
    let to = format!("--data-dir={}", target.path().display());
    let said = backup("restore", repo.path(), &["--latest", &to]);
    assert!(said.code == Some(0) && said.err.contains("revision 3. Leaves out 0"), "{said:?}");
    assert!(said.err.contains("taking an older backup"), "{said:?}");
}

#[tokio::test]
async fn list_and_verify_tell_windows_and_gaps_as_json() {
    let repo = temp_dir();
    let keys = temp_dir();
    let repo = repo.path();
    fs::write(keys.path().join("key"), KEYS[0]).expect("writes");
    let key = format!("--backup-key-file={}", keys.path().join("key").display());
    let mut server = Member::start(&kelson_binary(), &[hourly(repo), vec![key.clone()]].concat());
    has_backup(&server, 1);
    let lost = has_file(repo, &format!("-until-{}-", put(&server.channel(), "lost", 0).await));
    ctl(&server, "put saved x");
    ctl(&server, "backup now");
    has_file(repo, "-until-3-");
    ctl(&server, "put last x");
    server.stop();
    fs::remove_file(lost).expect("loses it");
    let list = json(&backup("list", repo, &["-w", "json", &key]));
    assert_eq!(
        (&list["gaps"][0]["after_revision"], &list["gaps"][0]["until_revision"]),
        (&json!(1), &json!(3))
    );
    assert_eq!(
        (&list["windows"][0]["from"]["revision"], &list["windows"][0]["until"]["revision"]),
        (&json!(3), &json!(4))
    );
    let path = list["backups"][1]["path"].as_str().expect("a path");
    assert!(fs::exists(path).expect("readable"), "{path}");
    assert_eq!(list["backups"][1]["timeline"], list["timelines"][0]["id"]);
    let text = backup("list", repo, &[]).ok();
    assert!(text.contains("  yes (encrypted)  ") && !text.contains("cannot be used"), "{text}");
    assert!(text.contains("after revision 1, before the backup of revision 3"), "{text}");
    let good = json(&backup("verify", repo, &["-w=json", &key]));
    assert_eq!((&good["good"], &good["until_revision"]), (&json!(true), &json!(4)), "{good}");
    let bad = backup("verify", repo, &["-w=json"]);
    assert!(
        bad.code == Some(1) && json(&bad)["good"] == false && json(&bad)["error"].is_string(),
        "{bad:?}"
    );
}

#[tokio::test]
async fn commands_follow_a_restored_cluster_to_its_new_id() {
    let repo = temp_dir();
    let target = temp_dir();
    let repo = repo.path();
    let mut old = Member::start(&kelson_binary(), &hourly(repo));
    has_backup(&old, 1);
    ["put key old", "del key"].iter().for_each(|line| drop(ctl(&old, line)));
    old.stop();
    let list = json(&backup("list", repo, &["-w=json"]));
    let cluster = format!("--cluster={}", list["backups"][0]["cluster"].as_str().expect("an id"));
    let to = format!("--data-dir={}", target.path().display());
    backup("restore", repo, &["--successor", &to, "--initial-cluster-token=another"]).ok();
    let new = Member::start_on(&kelson_binary(), &hourly(repo), target.path().to_owned());
    let begin = raised(&new).await;
    saved(repo, put(&new.channel(), "new", 0).await).await;
    for choice in [None, Some(cluster.as_str())] {
        let verified = json(&backup("verify", repo, &[&["-w=json"], choice.as_slice()].concat()));
        assert_eq!(verified["until_revision"], begin + 1, "{verified}");
    }
    for (choice, timelines) in [(None, 2), (Some(cluster.as_str()), 1)] {
        let flags = [&["--keep=1", "--dry-run"], choice.as_slice()].concat();
        let said = backup("prune", repo, &flags).ok();
        assert_eq!(said.matches("files of changes of timeline").count(), timelines, "{said}");
    }
    let first = format!("--timeline={}", list["timelines"][0]["id"].as_str().expect("an id"));
    let said = backup(
        "restore-keys",
        repo,
        &["--before-delete=key", &first, "--endpoints", &new.endpoint()],
    );
    assert!(said.err.contains("Leaves out 2 later") && said.code == Some(0), "{said:?}");
    assert_eq!(ctl(&new, "get key"), "key\nold\n");
}

#[tokio::test]
async fn keys_are_not_restored_in_doubt() {
    let repo = temp_dir();
    let mounts = temp_dir();
    let mount = mounts.path().join("mount");
    std::os::unix::fs::symlink(repo.path(), &mount).expect("a link");
    let server = Member::start(&kelson_binary(), &hourly(&mount));
    has_backup(&server, 1);
    ["put key revoked", "del key", "put key current"]
        .iter()
        .for_each(|line| drop(ctl(&server, line)));
    saved(repo.path(), 4).await;
    let keys = |server: &Member, words: &[&str]| {
        backup("restore-keys", repo.path(), &[words, &["--endpoints", &server.endpoint()]].concat())
    };

    let other = start::member(&[]);
    let refused = keys(&other, &["key", "--latest"]).failure(1);
    assert_eq!(ctl(&other, "get key"), "");
    let advice = refused.split_once("or add ").expect("the way on").1.split(' ').take(2);
    keys(&other, &Vec::from_iter(advice.chain(["key", "--latest"]))).ok();
    assert_eq!(ctl(&other, "get key"), "key\ncurrent\n");

    fs::remove_file(&mount).expect("unmounts");
    ctl(&server, "del key");
    assert_contains(keys(&server, &["--before-delete=key"]).failure(1), "may not be saved");
    assert_contains(keys(&server, &["key", "--latest"]).failure(1), "use --to-revision 4");
    assert_eq!(ctl(&server, "get key"), "");
}

#[tokio::test]
async fn crashes_and_manual_backups_evict_no_recovery_point() {
    let repo = temp_dir();
    let target = temp_dir();
    let mut flags = hourly(repo.path());
    flags[2] = "--backup-keep=2".to_owned();
    let mut server = Member::start(&kelson_binary(), &flags);
    has_backup(&server, 1);
    let early = put(&server.channel(), "early", 0).await;
    saved(repo.path(), early).await;
    for _ in 0..3 {
        ["lease grant 600", "put later x", "backup now"]
            .iter()
            .for_each(|line| drop(ctl(&server, line)));
        server.kill();
        server.spawn();
    }
    let to = format!("--data-dir={}", target.path().display());
    backup("restore", repo.path(), &[&to, &format!("--to-revision={early}")]).ok();
}

#[test]
fn doctor_notices_endpoints_of_different_clusters() {
    let repo = temp_dir();
    let mut source = Member::start(&kelson_binary(), &hourly(repo.path()));
    has_backup(&source, 1);
    source.stop();
    let targets = [temp_dir(), temp_dir()];
    let twins = targets.each_ref().map(|target| {
        backup("restore", repo.path(), &[&format!("--data-dir={}", target.path().display())]).ok();
        Member::start_on(&kelson_binary(), &[], target.path().to_owned())
    });
    source.spawn();
    let first = twins[0].endpoint();
    assert!(finds(&[first.clone(), twins[1].endpoint()], "clusters"), "the same ids");
    assert!(finds(&[first.clone(), source.endpoint()], "clusters"), "other ids");
    assert!(!finds(&[first.replace("127.0.0.1", "localhost"), first], "clusters"), "one member");
}

#[test]
fn doctor_gets_a_report_from_a_member_that_has_started_without_a_quorum() {
    let mut cluster = start::cluster(3, &[]);
    (0..3).for_each(|member| cluster.kill(member));
    cluster.spawn(0);
    eventually("a report", || finds(&[cluster.endpoint(0)], "no-leader"));
}

#[tokio::test]
async fn doctor_notices_a_member_with_a_repository_of_its_own() {
    let shared = temp_dir();
    let own = temp_dir();
    let mut cluster = start::cluster(3, &[CALM]);
    let mut restart = |member, repo: &tempfile::TempDir| {
        cluster.stop(member);
        cluster.spawn_with(member, &hourly(repo.path()));
        cluster.wait_ready(member);
        [cluster.endpoint(member)]
    };
    restart(0, &shared);
    restart(1, &shared);
    let endpoints = restart(2, &own);
    eventually("it is noticed", || finds(&endpoints, "backup-repository"));
    restart(2, &shared);
    kelson(["backup", "now", "--endpoints", &endpoints[0]]).ok();
    eventually("it is fixed", || !finds(&endpoints, "backup-repository"));
}
