//! A restored cluster continues what its predecessor has begun: its revisions, its timeline and its backups.

use std::fs;
use std::path::Path;

use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually;
use kelson_testkit::member::Member;
use kelson_tests::binaries::{kelson_binary, root};
use kelson_tests::metrics::metrics_at;
use kelson_tests::tools::{kelson, kelson_at, restore_member, run, temp_dir};

use crate::nightly::changes::{backup, put};
use crate::slow::restores::finds;
use crate::slow::timelines::{ctl, hourly};

pub(crate) const OF_KUBERNETES: &str = "/registry/namespaces/kube-system";

pub(crate) fn save_and_wipe(cluster: &mut Cluster, size: usize, file: &Path) {
    kelson_at(&cluster.endpoint(0), &format!("snapshot save {}", file.display())).ok();
    for index in 0..size {
        cluster.kill(index);
        fs::remove_dir_all(cluster.data_dir(index)).expect("loses the data");
    }
}

fn backup_now(cluster: &Cluster) {
    eventually("a backup", || kelson_at(&cluster.endpoint(0), "backup now").code == Some(0));
}

/// kubeadm grows each cluster from one member, so a restore gives the cluster another id.
#[tokio::test]
async fn a_snapshot_of_a_grown_cluster_continues_its_backups() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &hourly(repo.path()));
    let added = cluster.reserve();
    let add = format!("member add m1 --peer-urls={}", cluster.peer_url(added));
    kelson_at(&cluster.endpoint(0), &add).ok();
    cluster.join(added, &[0]);
    cluster.wait_ready(added);
    put(&cluster.channel(0), OF_KUBERNETES, 0).await;
    backup_now(&cluster);
    let file = cluster.dir().join("snapshot");
    save_and_wipe(&mut cluster, 2, &file);
    (0..2).for_each(|index| restore_member(&kelson_binary(), &file, &cluster, index, &[]));
    cluster.start_all();
    let last = put(&cluster.channel(0), "later", 0).await;
    backup_now(&cluster);
    let verified = backup("verify", repo.path(), &[]).ok();
    assert!(verified.contains(&last.to_string()), "{verified}");
}

/// The repository has a revision above the clock, as it has if the clock of the restored cluster is behind.
#[tokio::test]
async fn a_restored_snapshot_begins_above_the_revisions_of_the_repository() {
    let repo = temp_dir();
    let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &hourly(repo.path()));
    put(&cluster.channel(0), OF_KUBERNETES, 0).await;
    let file = cluster.dir().join("snapshot");
    save_and_wipe(&mut cluster, 1, &file);
    let bumped = ["--bump-revision=4000000000000000", "--mark-compacted"];
    restore_member(&kelson_binary(), &file, &cluster, 0, &bumped);
    cluster.start_all();
    let seen = put(&cluster.channel(0), "key", 0).await;
    backup_now(&cluster);
    save_and_wipe(&mut cluster, 1, &file.with_file_name("unused"));
    restore_member(&kelson_binary(), &file, &cluster, 0, &[]);
    cluster.start_all();
    assert!(put(&cluster.channel(0), "key", 0).await > seen);
}

#[test]
fn a_successor_without_backups_reports_that_and_a_rehearsal_does_not() {
    let repo = temp_dir();
    let dir = temp_dir();
    ctl(&Member::start(&kelson_binary(), &hourly(repo.path())), "backup now");
    for is_successor in [true, false] {
        let to = dir.path().join(is_successor.to_string());
        let flags = [&format!("--data-dir={}", to.display()), "--successor"];
        backup("restore", repo.path(), &flags[..1 + usize::from(is_successor)]).ok();
        let restored = Member::start_on(&kelson_binary(), &[], to);
        assert_eq!(finds(&[restored.endpoint()], "backups-ended"), is_successor);
    }
}

/// tests/samples/README.md describes the sample.
#[test]
fn a_member_with_the_first_formats_of_a_raise_opens() {
    let dir = temp_dir();
    let sample = root().join("tests/samples/raised.tar.gz");
    run(Path::new("tar"), ["-xf".as_ref(), sample.as_os_str(), "-C".as_ref(), dir.path().as_ref()])
        .ok();
    assert!(kelson(["log".as_ref(), dir.path().as_os_str()]).ok().contains("RaiseRevision"));
    let server = Member::start_on(&kelson_binary(), &[], dir.path().to_owned());
    let found = ctl(&server, "get after --write-out=fields");
    assert!(found.contains("\"ModRevision\" : 1799528262666094"), "{found}");
    assert_eq!(metrics_at(server.client_port)["kelson_backups_expected"], 1.0);
}
