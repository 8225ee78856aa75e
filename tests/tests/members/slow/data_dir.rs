//! What installers, restore scripts and file servers do to a data directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{self, files};
use kelson_tests::{run, start};
use pb::maintenance_client::MaintenanceClient;

use crate::slow::admission::{command, ctl, ends_with, restore, save, status, wipe};

#[test]
fn a_member_ends_without_touching_the_directory_that_takes_its_place() {
    let mut cluster = start::cluster(1, &[]);
    save(&cluster, "empty");
    let member = cluster.data_dir(0).join("member");
    let new = cluster.dir().join("new");
    let old = cluster.dir().join("old");
    restore(&cluster, 0, "empty", new.clone());
    ctl(&cluster, 0, &format!("put key {}", "v".repeat(9000)));
    cluster.pause(0);
    fs::rename(&member, &old)
        .and_then(|()| fs::rename(new.join("member"), &member))
        .expect("exchanged");
    let before = files(&member);
    cluster.resume(0);
    ends_with(&mut cluster, 0, "moved, replaced or removed");
    assert!(files(&member) == before, "the restored files have changed");

    fs::remove_dir_all(&member).and_then(|()| fs::rename(&old, &member)).expect("put back");
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 0, "get key").len(), 9005);
    cluster.pause(0);
    fs::remove_dir_all(&member).expect("removed");
    cluster.resume(0);
    assert!(!cluster.wait_end(0).success() && !member.exists());
}

/// The failed checkpoint looks like damage, but a restart would find an empty directory.
#[test]
fn a_lone_member_whose_files_are_removed_under_writes_serves_no_empty_store() {
    let mut cluster = start::cluster(1, &["--backend-batch-interval=1ms"]);
    ctl(&cluster, 0, "put key value");
    let member = cluster.data_dir(0).join("member");
    std::thread::scope(|scope| {
        let put =
            || tools::kelson_at(&cluster.endpoint(0), &format!("put long {}", "v".repeat(9000)));
        scope.spawn(put);
        eventually("the files are removed", || fs::remove_dir_all(&member).is_ok());
        put();
    });
    assert!(!cluster.wait_end(0).success() && !member.join("identity").exists());

    // The files may also vanish while the process replaces itself.
    let script = r#"KELSON_RESTARTED="$$ Damage kelson" exec "$@""#;
    let (binary, peer) = (kelson_binary().display().to_string(), cluster.peer_url(0));
    let client = cluster.endpoint(0);
    let flags = format!(
        "--listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer} {} {}",
        cluster.data_flag(0),
        cluster.identity_flags(0).join(" ")
    );
    let words = ["20", "sh", "-c", script, "sh", &binary].into_iter().chain(flags.split(' '));
    tools::assert_contains(tools::run(Path::new("timeout"), words).failure(1), "moved or removed");
}

#[test]
fn a_member_ends_when_its_log_or_its_identity_is_removed() {
    for name in ["wal", "identity"] {
        let mut cluster = start::cluster(1, &[]);
        let path = cluster.data_dir(0).join("member").join(name);
        fs::rename(path, cluster.dir().join(name)).expect("moves");
        ends_with(&mut cluster, 0, "moved, replaced or removed");
    }
}

/// A bind mount follows its source, so the path in the container still names the member's own files. Needs root.
#[test]
fn a_member_in_a_container_ends_when_its_volume_is_moved_on_the_host() {
    let mut cluster = Cluster::reserved(&kelson_binary(), 1);
    let (volume, wrapper) = (cluster.dir().join("volume"), cluster.dir().join("container"));
    let [source, target, binary] =
        [&volume, &cluster.data_dir(0), &kelson_binary()].map(|path| path.display().to_string());
    let inside = format!(r#"mount --bind {source} {target} && exec {binary} "$@""#);
    let script = format!(
        "#!/bin/sh\nmkdir -p {source} {target}\nexec unshare -m sh -c '{inside}' sh \"$@\"\n"
    );
    fs::write(&wrapper, script).expect("writes");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("it may run");
    cluster.become_of(&wrapper);
    cluster.bootstrap(&[]);
    ctl(&cluster, 0, "put key value");
    fs::rename(&volume, cluster.dir().join("moved")).expect("moves");
    ends_with(&mut cluster, 0, "moved, replaced or removed");
}

fn add_foreign_folders(dir: &Path) {
    let paths = fs::read_dir(dir).expect("listed").map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.is_dir()).for_each(|path| add_foreign_folders(&path));
    for name in [".snapshot", "lost+found", "notes"] {
        fs::create_dir(dir.join(name)).expect("made");
    }
}

#[test]
fn foreign_folders_are_ignored_and_the_placeholder_is_no_backup() {
    let mut cluster = start::cluster(1, &[]);
    ctl(&cluster, 0, "put key 1");
    cluster.stop(0);
    add_foreign_folders(&cluster.data_dir(0));
    cluster.spawn(0);
    assert_eq!(ctl(&cluster, 0, "get key"), "key\n1\n");
    assert!(!cluster.data_dir(0).join("member/state.bad-1").exists());
    let file = cluster.data_dir(0).join("member/snap/db");
    let to = cluster.dir().join("to");
    assert!(file.is_file());
    command(&format!(
        "snapshot restore {} --skip-hash-check --data-dir={}",
        file.display(),
        to.display()
    ))
    .failure(1);
}

#[test]
fn a_volume_of_another_cluster_is_logged_in_the_words_of_etcd() {
    let mut cluster = start::cluster(2, &[]);
    wipe(&mut cluster, 0);
    cluster.stop(1);
    cluster.spawn_with(0, &["--initial-cluster-token=second".to_owned()]);
    cluster.wait_for(0, "/version");
    cluster.spawn(1);
    eventually("the line", || {
        cluster.members.iter().all(|it| it.log().contains(r#""error":"cluster ID mismatch""#))
    });
}

#[test]
fn an_export_after_a_kill_has_each_acknowledged_write() {
    let mut cluster = start::cluster(3, &[]);
    let leader = run(cluster.leader());
    (0..20).for_each(|key| drop(ctl(&cluster, leader, &format!("put {key} 1"))));
    (0..3).for_each(|member| cluster.kill((leader + member) % 3));
    let from = cluster.data_dir(leader);
    let to = cluster.dir().join("exported");
    command(&format!("export --data-dir={} --to={}", from.display(), to.display())).ok();
    let hash = command(&format!("hashkv -wjson {}/member/snap/db", to.display())).ok();
    assert!(hash.contains(r#""hashRevision":21"#), "{hash}");
}

#[test]
fn the_alarm_of_a_member_from_before_a_restore_ends() {
    let mut cluster = start::cluster(1, &[]);
    let alarm =
        pb::AlarmRequest { action: 1, member_id: status(&cluster, 0, "MemberID") ^ 1, alarm: 1 };
    run(async { MaintenanceClient::new(cluster.channel(0)).alarm(alarm).await }).expect("raised");
    save(&cluster, "full");
    wipe(&mut cluster, 0);
    restore(&cluster, 0, "full", cluster.data_dir(0));
    cluster.spawn(0);
    ctl(&cluster, 0, "put key 1");
}
