//! Restored members agree on their data before they serve, and no saved write and no backup ends in silence.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;

use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::eventually;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::metrics::metrics_at;
use kelson_tests::start;
use kelson_tests::tools::{
    Said, assert_contains, files_below, kelson, kelson_at, peer, restore_member, temp_dir,
};

use crate::nightly::changes::{backup, has_backup, put, saved};
use crate::slow::admission;
use crate::slow::restores::finds;
use crate::slow::timelines::{ctl, hourly};

const OF_KUBERNETES: &str = "/registry/namespaces/kube-system";

fn wipe(cluster: &mut Cluster) {
    for index in 0..3 {
        cluster.kill(index);
        fs::remove_dir_all(cluster.data_dir(index)).expect("loses the data");
    }
}

/// Such members once served different data, because no hash of theirs could be compared.
#[tokio::test]
async fn a_member_with_another_revision_or_other_users_never_serves() {
    let dir = temp_dir();
    let mut cluster = start::cluster(3, &[CALM]);
    let files = ["early", "late", "with-user"].map(|name| dir.path().join(name));
    for (file, line) in files.iter().zip([
        &format!("put {OF_KUBERNETES} x"),
        "put later x",
        "user add alice:secret",
    ]) {
        kelson_at(&cluster.endpoint(0), line).ok();
        kelson_at(&cluster.endpoint(0), &format!("snapshot save {}", file.display())).ok();
    }
    let bumped = ["--bump-revision=1000", "--mark-compacted"];
    for (tool, file, flags) in
        [(peer("etcdutl"), 0, &[][..]), (peer("etcdutl"), 1, &bumped), (kelson_binary(), 2, &[])]
    {
        wipe(&mut cluster);
        for index in 0..2 {
            restore_member(&kelson_binary(), &files[1], &cluster, index, &[]);
        }
        restore_member(&tool, &files[file], &cluster, 2, flags);
        let earlier = cluster.log(2).len();
        (0..3).for_each(|index| cluster.spawn(index));
        let status = cluster.wait_end(2);
        let log = cluster.log(2).split_off(earlier);
        assert!(!status.success() && !log.contains("ready to serve"), "{log}");
        assert_contains(log, "Restore all members again");
        cluster.wait_ready(0);
        assert!(put(&cluster.channel(0), "key", 0).await > 1 << 50);
    }
}

#[tokio::test]
async fn beside_etcd_nothing_is_raised_and_doctor_says_so() {
    let dir = temp_dir();
    let file = dir.path().join("snapshot");
    let mut cluster = start::cluster(3, &[]);
    let last = put(&cluster.channel(0), OF_KUBERNETES, 0).await;
    kelson_at(&cluster.endpoint(0), &format!("snapshot save {}", file.display())).ok();
    wipe(&mut cluster);
    restore_member(&kelson_binary(), &file, &cluster, 0, &[]);
    cluster.spawn(0);
    for index in 1..3 {
        restore_member(&peer("etcdutl"), &file, &cluster, index, &[]);
        cluster.spawn_as(index, &peer("etcd"));
    }
    cluster.wait_ready(0);
    assert_eq!(put(&cluster.channel(0), "key", 0).await, last + 1);
    assert_contains(
        kelson_at(&cluster.endpoint(0), "doctor").out,
        "The restore has not raised the revision",
    );
}

#[tokio::test]
async fn a_survivor_that_lacks_saved_writes_is_refused() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &hourly(repo.path()));
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    kelson_at(&cluster.endpoint(leader), "backup now").ok();
    put(&cluster.channel(lagging), "early", 0).await;
    cluster.stop(lagging);
    saved(repo.path(), put(&cluster.channel(leader), "late", 0).await).await;
    (0..3).for_each(|index| cluster.kill(index));
    let from = format!("--from={}", repo.path().display());
    let recover = |member, flags: &[&str]| {
        kelson([&["recover", "--survivor", "--yes", &cluster.data_flag(member)], flags].concat())
    };
    assert_contains(recover(lagging, &[]).failure(1), "Name their repository");
    assert_contains(recover(lagging, &[&from]).failure(1), "kelson backup restore --from=");
    recover(leader, &[&from, "--dry-run"]).ok();
    recover(lagging, &[&from, "--ignore-backups"]).ok();
    cluster.start_member(lagging);
    assert!(put(&cluster.channel(lagging), "key", 0).await > 1 << 50);
}

#[test]
fn the_end_of_the_backups_is_reported_until_they_are_turned_off() {
    let repo = temp_dir();
    let mut cluster = start::cluster(1, &[]);
    let endpoints = [cluster.endpoint(0)];
    let mut restart = |flags: &[String]| {
        cluster.stop(0);
        cluster.spawn_with(0, flags);
        cluster.wait_ready(0);
        cluster.client_port(0)
    };
    restart(&hourly(repo.path()));
    kelson_at(&endpoints[0], "backup now").ok();
    assert_contains(kelson_at(&endpoints[0], "backup off").failure(1), "still has --backup-to");
    let port = restart(&[]);
    assert!(finds(&endpoints, "backups-ended"));
    assert_eq!(metrics_at(port)["kelson_backups_expected"], 1.0);
    kelson_at(&endpoints[0], "backup off").ok();
    restart(&[]);
    assert!(!finds(&endpoints, "backups-ended"));
    assert_eq!(metrics_at(port)["kelson_backups_expected"], 0.0);
}

#[test]
fn verify_misses_no_change_right_after_backup_now() {
    let repo = temp_dir();
    let flags = [format!("--backup-to={}", repo.path().display()), "--backup-lag=5m".to_owned()];
    let server = Member::start(&kelson_binary(), &flags);
    for line in ["put key x", "lease grant 600", "put key y"] {
        ctl(&server, line);
        ctl(&server, "backup now");
        let said = backup("verify", repo.path(), &[]);
        assert!(said.code == Some(0) && !said.err.contains("warning"), "{said:?}");
    }
}

#[tokio::test]
async fn the_file_of_a_member_is_enough_for_its_commands() {
    const USER: u32 = 4321;
    let repo = temp_dir();
    let dir = temp_dir();
    let mut server = Member::start(&kelson_binary(), &hourly(repo.path()));
    has_backup(&server, 1);
    let (name, peer_url, data_dir) =
        (server.name.clone(), server.peer_url(), server.data_dir.clone());
    let settings = [
        ("name", name),
        ("data-dir", data_dir.display().to_string()),
        ("initial-advertise-peer-urls", peer_url),
        ("advertise-client-urls", server.endpoint()),
        ("backup-to", repo.path().display().to_string()),
    ];
    let each = |line: fn(&str, &str) -> String| {
        String::from_iter(settings.iter().map(|(flag, value)| line(flag, value)))
    };
    let pod = "kind: Pod\nspec:\n  containers:\n  - command:\n    - etcd\n".to_owned();
    let files = [
        each(|flag, value| format!("ETCD_{}={value}\n", flag.replace('-', "_").to_uppercase())),
        each(|flag, value| format!("{flag}: {value}\n")),
        pod + &each(|flag, value| format!("    - --{flag}={value}\n")),
    ];
    let path = dir.path().join("settings");
    // The flag takes precedence, so the file of the variable is not read.
    let with_file = |line: &str| {
        let mut command = Command::new(kelson_binary());
        command.env("KELSON_MEMBER_CONFIG", dir.path().join("missing"));
        Said::of(command.args(line.split(' ')).arg("--member-config").arg(&path))
    };
    for (round, text) in files.iter().enumerate() {
        fs::write(&path, text).expect("writes");
        with_file(&format!("put key{round} wanted")).ok();
        with_file(&format!("del key{round}")).ok();
        with_file("backup now").ok();
        let restore = format!("backup restore --before-delete=key{round}");
        assert_contains(with_file(&format!("{restore} --dry-run")).ok(), "nothing was changed");
        assert_contains(
            with_file(&format!("{restore} --replace")).failure(1),
            "in use by another process: stop all members",
        );
        server.stop();
        chown(&data_dir, Some(USER), Some(USER)).expect("this test needs root");
        let said = with_file(&format!("{restore} --replace={round}")).ok();
        assert!(said.contains("The previous data is in") && !said.contains("rehearsal"), "{said}");
        let foreign = files_below(&data_dir.join("member"))
            .into_iter()
            .find(|it| it.metadata().expect("a file").uid() != USER);
        assert_eq!(foreign, None);
        assert_contains(
            with_file(&format!("{restore} --replace={round}")).failure(1),
            "has used this name",
        );
        server.spawn();
        assert_eq!(with_file(&format!("get key{round}")).ok(), format!("key{round}\nwanted\n"));
        eventually("a backup", || with_file("backup now").code == Some(0));
    }
}

/// kubeadm lists only the members that were there when a node joined.
#[test]
fn an_outdated_list_of_members_is_not_restored() {
    let dir = temp_dir();
    let cluster = start::cluster(3, &[]);
    let [snapshot, settings, target] =
        ["snapshot", "settings", "data"].map(|name| dir.path().join(name).display().to_string());
    kelson_at(&cluster.endpoint(0), &format!("snapshot save {snapshot}")).ok();
    let url = cluster.peer_url(0);
    let text = format!(
        "name: m0\ndata-dir: {target}\ninitial-cluster: m0={url}\ninitial-advertise-peer-urls: {url}\n"
    );
    fs::write(&settings, text).expect("writes");
    let restore = ["snapshot", "restore", &snapshot, "--member-config", &settings];
    let refusal = kelson(restore).failure(1);
    let saved = refusal
        .split_whitespace()
        .find(|word| word.starts_with("--initial-cluster="))
        .expect("a flag")
        .replace('\'', "");
    assert_contains(kelson(restore.into_iter().chain([saved.as_str()])).err, "added member m2");
}

#[test]
fn two_members_with_the_same_revision_and_other_keys_wait_for_the_third() {
    let binary = kelson_binary();
    let mut cluster = Cluster::reserved(&binary, 3);
    for (value, members) in [("a", &[0, 1][..]), ("b", &[2])] {
        let source = start::cluster(1, &[]);
        admission::ctl(&source, 0, &format!("put key {value}"));
        admission::save(&source, "saved");
        for member in members {
            restore_member(&binary, &source.dir().join("saved"), &cluster, *member, &[]);
        }
    }
    for member in [0, 2] {
        cluster.spawn(member);
    }
    for member in [0, 2] {
        cluster.wait_for_log(member, "none has a majority");
        let endpoint = format!("--endpoints={}", cluster.endpoint(member));
        assert_ne!(kelson(["get", "key", &endpoint, "--command-timeout=3s"]).code, Some(0));
    }
    cluster.spawn(1);
    assert_eq!(admission::ctl(&cluster, 0, "get key"), "key\na\n");
    assert!(!cluster.wait_end(2).success());
}
