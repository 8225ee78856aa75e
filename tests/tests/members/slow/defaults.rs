//! Without further flags, no member weakens the backups of its cluster, no restore repeats revisions or takes a
//! rehearsal for the cluster, and no command leaves data behind.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_testkit::cluster::CALM;
use kelson_testkit::eventually;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::start;
use kelson_tests::tools::{assert_contains, files_below, kelson, kelson_at, run, temp_dir};
use rustix::process::{Pid, Signal, kill_process};

use crate::nightly::backup::{KEYS, put_large};
use crate::nightly::changes::{backup, has_backup, has_file, named, put, saved};
use crate::slow::restores::finds;
use crate::slow::timelines::{ctl, hourly, raised};

fn ending_with(repo: &Path, ending: &str) -> usize {
    files_below(repo).iter().filter(|path| path.to_string_lossy().ends_with(ending)).count()
}

fn key_flag(dir: &Path) -> String {
    fs::write(dir.join("key"), KEYS[0]).expect("writes");
    format!("--backup-key-file={}", dir.join("key").display())
}

#[tokio::test]
async fn a_leader_without_the_key_file_leaves_the_backups_to_another_member() {
    let repo = temp_dir();
    let repo = repo.path();
    let mut cluster = start::cluster(3, &[CALM]);
    let key = key_flag(cluster.dir());
    let mut restart = |member, flags: &[String]| {
        cluster.stop(member);
        cluster.spawn_with(member, flags);
        cluster.wait_ready(member);
    };
    (0..2).for_each(|member| restart(member, &[hourly(repo), vec![key.clone()]].concat()));
    has_file(repo, ".db.zst.age");
    restart(2, &hourly(repo));
    let leader = cluster.leader().await;
    if leader != 2 {
        cluster.move_leader(leader, 2).await.expect("it leads");
    }
    let revision = put(&cluster.channel(2), "secret", 0).await;
    has_file(repo, &format!("-until-{revision}-"));
    kelson_at(&cluster.endpoint(2), "backup now");
    assert_eq!(ending_with(repo, ".zst") + ending_with(repo, ".changes"), 0);
    assert!(finds(&[cluster.endpoint(0)], "backup-flags"));
    assert_contains(
        kelson_at(&cluster.endpoint(0), "doctor").out,
        format!("none on {}", cluster.members[2].name),
    );
}

#[test]
fn protection_holds_until_it_is_lowered() {
    let repo = temp_dir();
    let keys = temp_dir();
    let repo = repo.path();
    let mut weak = hourly(repo);
    weak[2] = "--backup-keep=1".to_owned();
    let key = key_flag(keys.path());
    let strong = [weak.clone(), vec![key.clone(), "--backup-keep-for=30d".to_owned()]].concat();
    let mut server = Member::start(&kelson_binary(), &strong);
    has_backup(&server, 1);
    server.flags = [weak.clone(), vec![key]].concat();
    server.restart();
    for _ in 0..2 {
        ["put key x", "backup now"].iter().for_each(|line| drop(ctl(&server, line)));
    }
    assert_eq!(ending_with(repo, ".zst.age"), 3);
    assert_contains(ctl(&server, "doctor"), "More backups are kept than the flags ask for");

    server.flags = weak;
    server.restart();
    let refused = kelson_at(&server.endpoint(), "backup now").failure(1);
    assert_contains(refused, "`kelson backup now --lower-protection`");
    assert_eq!(ending_with(repo, ".zst") + ending_with(repo, ".changes"), 0);
    ctl(&server, "backup now --lower-protection");
    ["put key y", "backup now"].iter().for_each(|line| drop(ctl(&server, line)));
    assert_eq!([ending_with(repo, ".zst.age"), ending_with(repo, ".zst")], [0, 1]);
    has_file(repo, "-until-4-");

    server.flags.push("--backup-lag=0s".to_owned());
    server.restart();
    assert_contains(kelson_at(&server.endpoint(), "backup now").failure(1), "has a change log");
    ["backup now --lower-protection", "backup now"]
        .iter()
        .for_each(|line| drop(ctl(&server, line)));
}

#[test]
fn backups_that_are_ordered_one_after_the_other_are_all_made() {
    let repo = temp_dir();
    let strong = hourly(repo.path());
    let weak = [strong.clone(), vec!["--backup-lag=0s".to_owned()]].concat();
    let mut server = Member::start(&kelson_binary(), &strong);
    has_backup(&server, 1);
    let mut made = BTreeSet::new();
    // With the weaker flags, the first cycle after the restart fails before it has seen a backup.
    for flags in [&weak, &strong, &weak, &strong, &weak] {
        made.insert(ctl(&server, "backup now"));
        server.flags.clone_from(flags);
        server.restart();
        made.insert(ctl(&server, "backup now --lower-protection"));
    }
    assert_eq!(made.len(), 10, "{made:?}");
}

#[tokio::test]
async fn restores_that_never_save_repeat_no_revision() {
    let repo = temp_dir();
    let target = temp_dir();
    let mut source = Member::start(&kelson_binary(), &hourly(repo.path()));
    has_backup(&source, 1);
    let mut seen = put(&source.channel(), "key", 0).await;
    source.stop();
    for (round, point) in ["--latest", "--latest", "--to-revision=1"].into_iter().enumerate() {
        let dir = target.path().join(round.to_string());
        backup("restore", repo.path(), &[point, &format!("--data-dir={}", dir.display())]).ok();
        let restored = Member::start_on(&kelson_binary(), &[], dir);
        let first = put(&restored.channel(), "new", 0).await;
        assert!(first > seen, "{first} after {seen}");
        seen = put(&restored.channel(), "new", 0).await;
    }
}

#[tokio::test]
async fn only_a_restore_in_the_place_of_the_cluster_succeeds_it() {
    for is_rehearsal in [true, false] {
        let repo = temp_dir();
        let target = temp_dir();
        let repo = repo.path();
        let mut source = Member::start(&kelson_binary(), &hourly(repo));
        has_backup(&source, 1);
        source.stop();
        let place = [
            format!("--initial-cluster={}={}", source.name, source.peer_url()),
            format!("--initial-advertise-peer-urls={}", source.peer_url()),
        ];
        let to = |name: &str| format!("--data-dir={}", target.path().join(name).display());
        let first = to("first");
        let words = place.iter().filter(|_| !is_rehearsal).chain([&first]);
        let said = backup("restore", repo, &Vec::from_iter(words.map(String::as_str))).ok();
        assert_eq!(said.contains("this is a rehearsal"), is_rehearsal, "{said}");
        let restored =
            Member::start_on(&kelson_binary(), &hourly(repo), target.path().join("first"));
        raised(&restored).await;
        let last = put(&restored.channel(), "key", 0).await;
        saved(repo, last).await;
        let second = backup("restore", repo, &[&to("second")]);
        match is_rehearsal {
            true => assert_contains(second.failure(1), "choose with --cluster"),
            false => assert_contains(second.err, format!("revision {last}. Leaves out 0")),
        }
        // The retired machine is no longer one of the cluster that has moved.
        if !is_rehearsal {
            let moved = target.path().join("moved");
            backup("restore", repo, &["--successor", &to("moved")]).ok();
            let moved = Member::start_on(&kelson_binary(), &hourly(repo), moved);
            eventually("a backup", || moved.log().contains("made and verified"));
            let old = named(repo, 1);
            let drill = backup("restore", repo, &[&old, &place[0], &place[1], &to("drill")]).ok();
            assert_contains(drill, "this is a rehearsal");
        }
        // The record of the successor is lost, and its other files still tell of it.
        if !is_rehearsal {
            drop(restored);
            let records = files_below(repo).into_iter().filter(|it| {
                it.to_string_lossy().contains("-revision-")
                    && it.extension().is_some_and(|it| it == "json")
            });
            fs::write(records.max().expect("a record"), "{").expect("damages it");
            assert_contains(
                backup("restore", repo, &[&to("third")]).failure(1),
                "may have later changes",
            );
        }
    }
}

#[tokio::test]
async fn a_snapshot_of_kubernetes_is_restored_above_its_revisions_under_each_name() {
    let dir = temp_dir();
    let server = start::member(&[]);
    let path = |name: &str| dir.path().join(name).display().to_string();
    ctl(&server, "put /registry/services/shop 10.0.0.1");
    ctl(&server, &format!("ctl snapshot save {}", path("other")));
    ctl(&server, "put /blue/secrets/shop/token k8s:enc:aescbc:v1:x");
    ctl(&server, &format!("ctl snapshot save {}", path("kubernetes")));
    let link = |name| {
        symlink(kelson_binary(), path(name)).map(|()| PathBuf::from(path(name))).expect("a link")
    };
    for (binary, first) in [
        (kelson_binary(), None),
        (kelson_binary(), Some("ctl")),
        (link("etcdutl"), None),
        (link("etcdctl"), None),
    ] {
        for (file, flag, result, is_raised) in [
            ("other", None, "revision 2, compacted -1", false),
            ("kubernetes", None, "revision 3, compacted -1", true),
            ("kubernetes", Some("--keep-revisions"), "revision 3, compacted -1", false),
        ] {
            let target = temp_dir();
            let to = format!("--data-dir={}", target.path().display());
            let said = run(
                &binary,
                first.into_iter().chain(["snapshot", "restore", &path(file), &to]).chain(flag),
            );
            assert!(said.code == Some(0) && said.err.contains(result), "{binary:?}: {said:?}");
            let restored = Member::start_on(&kelson_binary(), &[], target.path().to_owned());
            let revision = put(&restored.channel(), "key", 0).await;
            assert_eq!(revision > 1 << 50, is_raised, "{binary:?}: {revision}");
        }
    }

    let mut changed = fs::read(path("kubernetes")).expect("reads");
    *changed.last_mut().expect("a digest") ^= 1;
    fs::write(path("changed"), changed).expect("writes");
    let to = format!("--data-dir={}", path("target"));
    let refused = run(&kelson_binary(), ["snapshot", "restore", &path("changed"), &to]).failure(1);
    assert!(refused.contains("expected sha256") && !refused.contains("raises"), "{refused}");
}

#[tokio::test]
async fn temporary_copies_are_private_and_gone_after_a_signal() {
    let repo = temp_dir();
    let keys = temp_dir();
    let key = key_flag(keys.path());
    let mut server =
        Member::start(&kelson_binary(), &[hourly(repo.path()), vec![key.clone()]].concat());
    put_large(&server).await;
    ctl(&server, "backup now");
    server.stop();
    let from = format!("--from={}", repo.path().display());
    let stopped = format!("--data-dir={}", server.data_dir.display());
    // A verification needs no temporary copy.
    let mut verify = Command::new(kelson_binary());
    verify.args(["backup", "verify", &from, &key]).env("TMPDIR", keys.path().join("missing"));
    assert!(verify.status().expect("runs").success());
    for words in [
        &["backup", "restore", &from, &key, "--data-dir=new"][..],
        &["export", &stopped, "--to=new"],
    ] {
        // A command may end before the signal arrives.
        eventually("an interruption", || {
            let work = temp_dir();
            let mut command = Command::new(kelson_binary());
            let mut child = command
                .args(words)
                .current_dir(&work)
                .env("TMPDIR", work.path())
                .spawn()
                .expect("runs");
            let is_private =
                |path: &Path| path.metadata().is_ok_and(|it| it.permissions().mode() & 0o077 == 0);
            let made = loop {
                let top = fs::read_dir(&work).expect("lists").flatten().next().map(|it| it.path());
                let has_content =
                    |top: &PathBuf| fs::read_dir(top).is_ok_and(|mut it| it.next().is_some());
                match top.filter(has_content) {
                    Some(top) => break is_private(&top) || !top.exists(),
                    None if child.try_wait().expect("waits").is_some() => return false,
                    None => {}
                }
            };
            kill_process(Pid::from_child(&child), Signal::INT).expect("interrupts");
            assert!(made, "{words:?}");
            let is_interrupted = child.wait().expect("ends").code() == Some(130);
            let is_complete = work.path().join("new/member").exists();
            let left = files_below(work.path());
            assert!(is_complete || left.is_empty(), "{words:?}: {left:?}");
            is_interrupted && !is_complete
        });
    }
}

#[test]
fn a_killed_member_is_read_with_its_whole_log_and_printed_commands_are_quoted() {
    let dir = temp_dir();
    let mut server = start::member(&[]);
    (0..20).for_each(|at| drop(ctl(&server, &format!("put app/{at} x"))));
    server.kill();
    let data_dir = server.data_dir.display().to_string();
    assert!(kelson(["inspect", &data_dir]).ok().starts_with("20 keys"));
    let to = dir.path().join("new data").display().to_string();
    assert_contains(
        kelson(["export", "--data-dir", &data_dir, "--to", &to]).err,
        format!("--data-dir='{to}'"),
    );
}
