//! What real members and the commands make of a repository with several timelines: restores, other clusters, a rollback, and the
//! files of f9b9dbb. The model in crates/backup/tests draws many more such cases.

use std::fs;
use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::eventually;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{assert_contains, copy_dir, kelson, run, temp_dir};
use kelson_tests::{calls, start};

use crate::nightly::backup::{KEYS, put_large};
use crate::nightly::changes::{
    backed_up, backup, flags, has_backup, has_file, put, restore, saved,
};

/// The public key of the first of [`KEYS`].
pub(crate) const PUBLIC_KEY: &str =
    "age1xj62e50deqexhsknt49ap7km420y0hd6wc0d9d74rl55c3pu6dhs7dck7l";

/// The flags for a backup each hour.
pub(crate) fn hourly(repo: &Path) -> Vec<String> {
    let mut flags = flags(repo);
    flags[1] = "--backup-interval=1h".to_owned();
    flags
}

pub(crate) fn ctl(server: &Member, line: &str) -> String {
    kelson(line.split(' ').chain(["--endpoints", &server.endpoint()])).ok()
}

/// Restores a member with raised revisions, and starts it.
fn start_restored(repo: &Path, to: &Path, words: &[&str]) -> Member {
    let to_flag = format!("--data-dir={}", to.display());
    backup("restore", repo, &[&[to_flag.as_str(), "--successor"], words].concat()).ok();
    Member::start_on(&kelson_binary(), &hourly(repo), to.to_owned())
}

/// Waits for the first backup of a restored member, and returns the revision to which the cluster was raised.
pub(crate) async fn raised(server: &Member) -> i64 {
    let revision = calls::hash(&server.channel(), 0).await.header.expect("a header").revision;
    assert!((1 << 50..1 << 53).contains(&revision), "{revision} is not of the clock");
    has_backup(server, revision);
    revision
}

#[tokio::test]
async fn a_second_restore_repeats_no_revision() {
    let repo = temp_dir();
    let target = temp_dir();
    let repo = repo.path();
    let mut lost = Member::start(&kelson_binary(), &hourly(repo));
    has_backup(&lost, 1);
    let point = put(&lost.channel(), "wanted", 0).await;
    put(&lost.channel(), "mistake", 0).await;
    lost.stop();
    let list = backup("list", repo, &[]).ok();
    let cluster =
        list.lines().nth(1).and_then(|line| line.split_whitespace().last()).expect("an id");
    let mut seen = 0;
    for (name, point) in
        [("first", "--latest".to_owned()), ("second", format!("--to-revision={point}"))]
    {
        let mut server =
            start_restored(repo, &target.path().join(name), &[&point, "--cluster", cluster]);
        eventually("a backup", || server.log().contains("made and verified"));
        assert_eq!(ctl(&server, "get mistake").is_empty(), name == "second");
        let first = put(&server.channel(), "new", 0).await;
        assert!(first > seen, "{first} after {seen}");
        seen = put(&server.channel(), "new", 0).await;
        server.stop();
    }
    let low = backup(
        "restore",
        repo,
        &["--cluster", cluster, "--to-revision=1", "--bump-revision=1000000000"],
    );
    assert!(low.failure(1).contains(&format!("clients may have seen revision {seen}")));
}

/// A script may restore and start one member after the other, each with the same words.
#[tokio::test]
async fn a_member_that_is_restored_late_gets_the_revision_of_the_others() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &hourly(repo.path()));
    backed_up(repo.path(), "", 1).await;
    for index in 0..3 {
        cluster.kill(index);
        fs::remove_dir_all(cluster.data_dir(index)).expect("loses the data");
    }
    let restore = |cluster: &Cluster, index: usize, choice: &[&str]| {
        let data_dir = cluster.data_flag(index);
        let identity = cluster.identity_flags(index);
        let identity = identity.each_ref().map(String::as_str);
        backup("restore", repo.path(), &[&identity, choice, &[&data_dir]].concat())
    };
    for index in 0..2 {
        restore(&cluster, index, &["--to-revision=1"]).ok();
    }
    (0..2).for_each(|index| cluster.spawn(index));
    (0..2).for_each(|index| cluster.wait_ready(index));
    let early = put(&cluster.channel(0), "early", 0).await;
    assert!(early > 1 << 50, "{early}");
    // The write may precede the first backup of the new timeline, and is then in no change file.
    kelson(["backup", "now", "--endpoints", &cluster.endpoint(0)]).ok();
    let list = backup("list", repo.path(), &["-w=json"]).ok();
    let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
    let first = format!("--timeline={}", list["timelines"][0]["id"].as_str().expect("an id"));
    restore(&cluster, 2, &["--to-revision=1", &first]).ok();
    cluster.start_member(2);
    assert_eq!(put(&cluster.channel(2), "late", 0).await, early + 1);
    // Its higher term causes an election, but begins no timeline.
    kelson(["backup", "now", "--endpoints", &cluster.endpoint(2)]).ok();
    let list = backup("list", repo.path(), &[]).ok();
    assert!(list.contains("restored from") && !list.contains("recovered from"), "{list}");
}

#[tokio::test]
async fn a_rollback_begins_a_timeline_and_costs_no_backup() {
    let repo = temp_dir();
    let copy = temp_dir();
    let repo = repo.path();
    let copy = copy.path().join("data");
    let mut flags = flags(repo);
    flags[2] = "--backup-keep=1".to_owned();
    let mut server = Member::start(&kelson_binary(), &flags);
    server.stop();
    copy_dir(&server.data_dir, &copy);
    server.spawn();
    put(&server.channel(), "lost", 0).await;
    let lost = put(&server.channel(), "lost", 0).await;
    has_backup(&server, lost);
    server.stop();
    let mut server = Member::start_on(&kelson_binary(), &flags, copy);
    let new = put(&server.channel(), "new", 0).await;
    let first = backed_up(repo, "", new).await;
    backed_up(repo, &first, new).await;
    server.stop();
    assert_contains(backup("list", repo, &[]).ok(), "rolled back from");
    has_file(repo, &format!("-revision-{lost}.db"));
    for choice in [&[][..], &["--latest"]] {
        assert!(backup("restore", repo, choice).failure(1).contains("higher revision"));
    }
}

#[tokio::test]
async fn backups_are_made_and_removed_by_command() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &hourly(repo.path()));
    backed_up(repo.path(), "", 1).await;
    let follower =
        format!("--endpoints=127.0.0.1:{}", cluster.client_port((cluster.leader().await + 1) % 3));
    let mut timeline = String::new();
    for _ in 0..3 {
        let revision = put(&cluster.channel(0), "key", 0).await;
        let said = kelson(["backup", "now", &follower]).ok();
        assert!(said.contains(&format!("-revision-{revision} of timeline ")), "{said}");
        timeline = said.split_whitespace().last().expect("an id").to_owned();
    }
    (0..3).for_each(|index| cluster.kill(index));
    let count = || backup("list", repo.path(), &[]).ok().matches("  yes  ").count();
    backup("prune", repo.path(), &[]).failure(2);
    let said = backup("prune", repo.path(), &["--keep=2", "--dry-run"]).ok();
    assert!(said.contains("would remove 2 of 4 backups") && count() == 4, "{said}");
    let newest = has_file(repo.path(), "-revision-4.db.zst");
    let whole = fs::read(&newest).expect("reads");
    fs::write(&newest, vec![0; whole.len()]).expect("writes");
    assert!(
        backup("prune", repo.path(), &["--keep=1"])
            .failure(1)
            .contains("the older backups are kept")
    );
    fs::write(&newest, whole).expect("writes");
    backup("prune", repo.path(), &["--keep=0"]).ok();
    assert_eq!(count(), 1);
    backup("verify", repo.path(), &[]).ok();
    backup("prune", repo.path(), &["--all", "--timeline", &timeline]).ok();
    assert_eq!(count(), 0);
}

#[tokio::test]
async fn only_root_may_ask_for_a_backup() {
    let server = start::member(&[]);
    let now = |user: &str| kelson(["backup", "now", user, "--endpoints", &server.endpoint()]);
    for line in ["user add root:r", "user grant-role root root", "user add other:o", "auth enable"]
    {
        ctl(&server, line);
    }
    assert!(now("--user=other:o").failure(1).contains("permission denied"));
    assert!(now("--user=root:r").failure(1).contains("it has no --backup-to"));
}

#[tokio::test]
async fn members_need_no_secret_key() {
    let repo = temp_dir();
    let target = temp_dir();
    let key_flag = |name: &str, key: &str| {
        fs::write(target.path().join(name), key).expect("writes");
        format!("--backup-key-file={}", target.path().join(name).display())
    };
    let public = key_flag("public", PUBLIC_KEY);
    let secret = key_flag("secret", KEYS[0]);
    let flags = [hourly(repo.path()), vec![public.clone()]].concat();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags);
    eventually("a backup", || backup("list", repo.path(), &[&secret]).ok().contains("  yes  "));
    let leader = cluster.leader().await;
    let other = cluster.channel((leader + 1) % 3);
    let before = put(&other, "before", 0).await;
    cluster.kill(leader);
    has_file(repo.path(), &format!("-until-{}-", put(&other, "after", 0).await));
    let refused = backup("restore", repo.path(), &[&public]).failure(1);
    assert!(refused.contains("only the public key: give the secret key"), "{refused}");
    let refused = backup("restore", repo.path(), &[&key_flag("other", KEYS[1])]).failure(1);
    assert!(refused.contains("encrypted for another key"), "{refused}");
    backup("verify", repo.path(), &[&secret]).ok();
    let to = format!("--data-dir={}", target.path().join("data").display());
    let said =
        backup("restore", repo.path(), &[&secret, &to, &format!("--to-revision={before}")]).ok();
    assert!(!said.contains("--backup-") && !said.contains(&secret), "{said}");
}

/// With only the public key, the refusal once named no flag but `--ignore-backups`.
#[test]
fn a_survivor_is_asked_for_the_secret_key() {
    let repo = temp_dir();
    let dir = temp_dir();
    let key_flag = |name: &str, key: &str| {
        fs::write(dir.path().join(name), key).expect("writes");
        format!("--backup-key-file={}", dir.path().join(name).display())
    };
    let public = key_flag("public", PUBLIC_KEY);
    let flags = [hourly(repo.path()), vec![public.clone()]].concat();
    let mut server = Member::start_on(&kelson_binary(), &flags, dir.path().join("data"));
    ctl(&server, "backup now");
    server.stop();
    let copy = dir.path().join("copy");
    copy_dir(&dir.path().join("data"), &copy);

    // A new user does not raise the revision, so only the decrypted change log shows that the copy
    // lacks a write.
    server.spawn();
    ctl(&server, "backup now");
    ctl(&server, "user add alice:secret");
    ctl(&server, "backup now");
    server.stop();
    let from = format!("--from={}", repo.path().display());
    let data = format!("--data-dir={}", copy.display());
    let refusal =
        |key: &str| kelson(["recover", "--survivor", "--dry-run", &from, &data, key]).failure(1);
    assert_contains(refusal(&public), "give the matching secret key with --backup-key-file");
    assert_contains(refusal(&key_flag("secret", KEYS[0])), "writes that this member lacks");
}

/// The binary `age` of Debian, which `.ci/run` installs.
#[tokio::test]
async fn age_opens_a_backup_of_many_chunks() {
    let repo = temp_dir();
    let target = temp_dir();
    let keys = target.path().join("keys");
    let plain = target.path().join("plain");
    fs::write(&keys, KEYS[0]).expect("writes");
    let key_flag = format!("--backup-key-file={}", keys.display());
    let mut server =
        Member::start(&kelson_binary(), &[flags(repo.path()), vec![key_flag]].concat());
    let revision = put_large(&server).await;
    has_backup(&server, revision);
    server.stop();
    let file = has_file(repo.path(), &format!("-revision-{revision}.db.zst.age"));
    run(
        Path::new("age"),
        [Path::new("-d"), Path::new("-i"), &keys, Path::new("-o"), &plain, &file],
    )
    .ok();
    assert!(fs::metadata(&plain).expect("it is there").len() > 1 << 20);
    // Without a key, `verify` now reads what age has made of it.
    let name = file.with_extension("");
    let alone = temp_dir();
    fs::copy(plain, alone.path().join(name.file_name().expect("a name"))).expect("copies");
    let record = name.with_extension("").with_extension("json");
    fs::copy(&record, alone.path().join(record.file_name().expect("a name"))).expect("copies");
    backup("verify", alone.path(), &[]).ok();
}

#[tokio::test]
async fn a_recovery_point_has_its_users_and_a_lease_its_time() {
    let repo = temp_dir();
    let target = temp_dir();
    let mut server = Member::start(&kelson_binary(), &hourly(repo.path()));
    has_backup(&server, 1);
    let request = pb::LeaseGrantRequest { ttl: 86_400, id: 7 };
    pb::lease_client::LeaseClient::new(server.channel())
        .lease_grant(request)
        .await
        .expect("a lease");
    ctl(&server, "user add alice:a");
    let point = put(&server.channel(), "key", 7).await;
    for line in ["put other x", "user delete alice", "user add bob:b", "lease revoke 7"] {
        ctl(&server, line);
    }
    saved(repo.path(), point + 2).await;
    server.stop();
    for (choice, user) in [
        (format!("--to-revision={point}"), "alice\n"),
        // A revision includes the changes of users up to the next one.
        (format!("--to-revision={}", point + 1), "bob\n"),
        ("--before-delete=key".to_owned(), "bob\n"),
    ] {
        let server = Member::start_on(
            &kelson_binary(),
            &[],
            restore(repo.path(), target.path(), &[&choice]),
        );
        assert_eq!(ctl(&server, "user list"), user);
        assert!(ctl(&server, "lease timetolive 7").contains("TTL(86400s)"));
    }
}

/// tests/samples/README.md says what was written to them.
#[tokio::test]
async fn the_sample_repositories_restore_to_a_recovery_point() {
    for (name, hash) in [
        ("backups-f9b9dbb", 599_926_665_u32),
        ("backups-with-histories", 3_537_154_332),
        ("backups-3f8217c6", 3_485_962_845),
        ("backups-be5ab7da", 2_038_588_476),
    ] {
        let repo = temp_dir();
        let target = temp_dir();
        let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples").join(name).join(".");
        run(Path::new("cp"), [Path::new("-r"), &sample, repo.path()]).ok();
        let keys = target.path().join("keys");
        fs::write(&keys, KEYS[0]).expect("writes");
        let key_flag = format!("--backup-key-file={}", keys.display());
        backup("verify", repo.path(), &[&key_flag]).ok();
        let whole = format!("--data-dir={}", target.path().join("whole").display());
        backup("restore", repo.path(), &[&key_flag, &whole, "--latest", "--keep-revisions"]).ok();
        assert_eq!(kelson(["hashkv", &whole]).ok(), format!("{hash}, 5, -1\n"));
        let data_dir = target.path().join("data");
        let to = format!("--data-dir={}", data_dir.display());
        backup("restore", repo.path(), &[&key_flag, &to, "--before-delete=b"]).ok();
        let flags = [hourly(repo.path()), vec![key_flag.clone()]].concat();
        let mut server = Member::start_on(&kelson_binary(), &flags, data_dir);
        assert_eq!(ctl(&server, "get a z"), "a\ntwo\nb\nleased\n");
        assert_eq!(ctl(&server, "user list"), "alice\n");
        raised(&server).await;
        server.stop();
        let list = backup("list", repo.path(), &[&key_flag]).ok();
        assert!(list.contains("  1 to 5  ") && list.contains(" at revision 4, "), "{list}");
    }
}

#[test]
fn the_sample_with_a_noted_restore_gives_later_revisions() {
    let top = temp_dir();
    let repo = top.path().join("repository");
    let keys = top.path().join("keys");
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/backups-with-notes"), &repo);
    fs::write(&keys, KEYS[0]).expect("writes");
    let to = format!("--data-dir={}", top.path().join("data").display());
    backup("restore", &repo, &[&format!("--backup-key-file={}", keys.display()), &to]).ok();
    let mark = fs::read_to_string(top.path().join("data/member/restored"));
    assert_eq!(mark.expect("a mark"), "1 1000000003\n");
}

/// Both lives of the member delete the same key in the last revision that is saved.
#[tokio::test]
async fn a_rollback_that_passes_the_saved_end_is_not_joined_to_it() {
    // After a restart, the member no longer has the hash of its log at the saved end.
    for (key, restarts) in [(KEYS[0], false), (KEYS[0], true), (PUBLIC_KEY, false)] {
        let top = temp_dir();
        let target = temp_dir();
        let [repo, away, copy, keys] =
            ["repository", "away", "copy", "keys"].map(|name| top.path().join(name));
        fs::create_dir(&repo).expect("a repository");
        fs::write(&keys, key).expect("writes");
        let flags = [hourly(&repo), vec![format!("--backup-key-file={}", keys.display())]].concat();
        let mut server = Member::start(&kelson_binary(), &flags);
        has_backup(&server, 1);
        ctl(&server, "put gone x");
        server.stop();
        copy_dir(&server.data_dir, &copy);
        server.spawn();
        ["put lost x", "del gone"].iter().for_each(|line| drop(ctl(&server, line)));
        server.stop();
        fs::rename(&repo, &away).expect("takes it away");
        let mut server = Member::start_on(&kelson_binary(), &flags, copy);
        ["put new x", "del gone", "put later x"].iter().for_each(|line| drop(ctl(&server, line)));
        if restarts {
            // No row is left that differs between the two lives.
            ctl(&server, "compaction 4 --physical");
            server.stop();
        }
        fs::rename(&away, &repo).expect("brings it back");
        if restarts {
            server.spawn();
        }
        has_backup(&server, 5);
        server.stop();
        fs::write(&keys, KEYS[0]).expect("writes");
        let to = format!("--data-dir={}", target.path().display());
        backup("restore", &repo, &["--latest", &to, &flags[flags.len() - 1]]).ok();
        let server = Member::start_on(&kelson_binary(), &[], target.path().to_owned());
        assert_eq!(ctl(&server, "get a z"), "later\nx\nnew\nx\n");
    }
}

#[tokio::test]
async fn an_alarm_that_has_ended_does_not_come_back() {
    let repo = temp_dir();
    let target = temp_dir();
    let mut server = Member::start(&kelson_binary(), &hourly(repo.path()));
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(server.channel());
    let status = maintenance.status(pb::StatusRequest {}).await.expect("a status").into_inner();
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id: status.leader,
        alarm: pb::AlarmType::Nospace.into(),
    };
    maintenance.alarm(request).await.expect("an alarm");
    ctl(&server, "backup now");
    assert!(ctl(&server, "alarm disarm").contains("NOSPACE"));
    saved(repo.path(), put(&server.channel(), "key", 0).await).await;
    server.stop();
    let server = start_restored(repo.path(), target.path(), &["--latest"]);
    assert_eq!(ctl(&server, "alarm list"), "");
}

#[tokio::test]
async fn the_old_key_is_not_needed_once_its_backups_are_gone() {
    let repo = temp_dir();
    let target = temp_dir();
    let keys = target.path().join("keys");
    fs::write(&keys, KEYS[0]).expect("writes");
    let key_flag = format!("--backup-key-file={}", keys.display());
    let mut flags = [hourly(repo.path()), vec![key_flag.clone()]].concat();
    flags[2] = "--backup-keep=1".to_owned();
    let mut server = Member::start(&kelson_binary(), &flags);
    has_backup(&server, 1);
    has_file(repo.path(), &format!("-until-{}-", put(&server.channel(), "old", 0).await));
    fs::write(&keys, [KEYS[1], KEYS[0]].join("\n")).expect("writes");
    ctl(&server, "backup now");
    put(&server.channel(), "new", 0).await;
    server.stop();
    fs::write(&keys, KEYS[1]).expect("writes");
    backup("verify", repo.path(), &[&key_flag]).ok();
}

#[tokio::test]
async fn a_deletion_of_an_earlier_timeline_counts_only_if_that_timeline_is_named() {
    let repo = temp_dir();
    let target = temp_dir();
    let repo = repo.path();
    let mut server = Member::start(&kelson_binary(), &hourly(repo));
    has_backup(&server, 1);
    ["put key ancient", "del key"].iter().for_each(|line| drop(ctl(&server, line)));
    server.stop();
    let list = backup("list", repo, &["-w=json"]).ok();
    let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
    let first = format!("--timeline={}", list["timelines"][0]["id"].as_str().expect("an id"));
    let mut server = start_restored(repo, &target.path().join("first"), &[]);
    let begin = raised(&server).await;
    let before_delete = |flags: &[&str]| {
        backup("restore", repo, &[&["--dry-run", "--before-delete=key"], flags].concat())
    };
    assert_contains(before_delete(&[]).failure(1), "no deletion of the key key is known");
    assert_contains(before_delete(&[&first]).err, "key was deleted by revision 3");
    ["put key wanted", "del key"].iter().for_each(|line| drop(ctl(&server, line)));
    server.stop();
    assert_contains(before_delete(&[]).err, format!("key was deleted by revision {}", begin + 2));
    let backup_file = has_file(repo, &format!("-revision-{begin}.db.zst"));
    fs::write(backup_file, "cut").expect("damages it");
    assert_contains(before_delete(&[]).failure(1), "cannot be used");
}

#[tokio::test]
async fn members_without_the_secret_make_a_backup_after_all_have_stopped() {
    let repo = temp_dir();
    let target = temp_dir();
    let keys = target.path().join("keys");
    fs::write(&keys, PUBLIC_KEY).expect("writes");
    let key_flag = format!("--backup-key-file={}", keys.display());
    let flags = [hourly(repo.path()), vec![key_flag.clone()]].concat();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags);
    has_file(repo.path(), "-revision-1.db");
    let revision = put(&cluster.channel(0), "key", 0).await;
    has_file(repo.path(), &format!("-until-{revision}-"));
    (0..3).for_each(|index| cluster.kill(index));
    (0..3).for_each(|index| cluster.spawn(index));
    has_file(repo.path(), &format!("-revision-{revision}.db"));
}

#[tokio::test]
async fn a_leader_that_is_stopped_last_has_saved_its_changes() {
    let repo = temp_dir();
    let mut flags = hourly(repo.path());
    flags[3] = "--backup-lag=5m".to_owned();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags);
    backed_up(repo.path(), "", 1).await;
    let leader = cluster.leader().await;
    let revision = put(&cluster.channel(leader), "key", 0).await;
    (1..3).for_each(|step| cluster.stop((leader + step) % 3));
    // It steps down before the signal.
    let status = ["endpoint", "status", "-w=json", "--endpoints", &cluster.endpoint(leader)];
    eventually("no leader", || !kelson(status).out.contains("\"leader\":"));
    cluster.stop(leader);
    has_file(repo.path(), &format!("-until-{revision}-"));
}

#[test]
fn a_leader_that_hands_over_at_its_stop_saves_its_changes_without_a_timeout() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &hourly(repo.path()));
    eventually("a backup", || backup("list", repo.path(), &[]).out.contains("  yes  "));
    // An open connection would delay the stop, so the test keeps none.
    let leader = kelson_tests::run(cluster.leader());
    ctl(&cluster.members[leader], "put first 1");
    has_file(repo.path(), "-until-2-");
    ctl(&cluster.members[leader], "put last 1");
    cluster.stop(leader);
    has_file(repo.path(), "-until-3-");
    assert!(!cluster.log(leader).contains("were not saved"), "{}", cluster.log_tail(leader));
}

#[tokio::test]
async fn another_member_saves_the_changes_if_the_leader_has_no_schedule() {
    let repo = temp_dir();
    let mut cluster = start::cluster(3, &[CALM]);
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.stop(follower);
    cluster.spawn_with(follower, &hourly(repo.path()));
    eventually("a backup", || backup("list", repo.path(), &[]).out.contains("  yes  "));
    let revision = put(&cluster.channel(leader), "key", 0).await;
    has_file(repo.path(), &format!("-until-{revision}-"));
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test]
async fn another_member_saves_the_changes_if_the_leader_loses_the_repository() {
    let repo = temp_dir();
    let mounts = temp_dir();
    let mount = |member: usize| mounts.path().join(member.to_string());
    let mut cluster = start::cluster(3, &[CALM]);
    for member in 0..3 {
        std::os::unix::fs::symlink(repo.path(), mount(member)).expect("a link");
        cluster.stop(member);
        cluster.spawn_with(member, &hourly(&mount(member)));
        cluster.wait_ready(member);
    }
    let leader = cluster.leader().await;
    let channel = cluster.channel(leader);
    eventually("a backup", || backup("list", repo.path(), &[]).out.contains("  yes  "));
    fs::remove_file(mount(leader)).expect("removed");
    let revision = put(&channel, "key", 0).await;
    let doctor = || kelson(["doctor", "--endpoints", &cluster.endpoint(leader)]);
    eventually("doctor reports it", || doctor().out.contains("cannot write backups"));
    has_file(repo.path(), &format!("-until-{revision}-"));
    let to = format!("--data-dir={}", mount(3).display());
    backup("restore", repo.path(), &[&to, &format!("--to-revision={revision}")]).ok();
}
