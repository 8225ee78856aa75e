//! `kelson export`: a real etcd starts on the exported directory, with the same keys and history.

use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_tests::programs::{etcd_binary, kelson_binary};
use kelson_tests::tools::{etcdctl, hash_kv, peer, run};

use crate::takeover::{fill, revision};

/// Exports a stopped member to the data directory of the member `index` of the cluster `to`.
pub(crate) fn export(from: &Path, to: &Cluster, index: usize, flags: &[&str]) {
    let (from, to_dir) = (from.display().to_string(), to.data_dir(index).display().to_string());
    let (name, list, url) = (format!("m{index}"), to.initial_cluster(), to.peer_url(index));
    let words = ["export", "--data-dir", &from, "--to", &to_dir, "--name", &name];
    let words = words.into_iter().chain(["--initial-cluster", &list]);
    let words = words.chain(["--initial-advertise-peer-urls", &url]);
    run(&kelson_binary(), words.chain(flags.iter().copied())).ok();
    check_export(&from, &to.data_dir(index));
}

/// Checks the database of an exported directory with etcd's own tool, page by page, which a start
/// of etcd does not do. Its hash must be that of the stopped member.
fn check_export(from: &str, exported: &Path) {
    let temp = tempfile::tempdir().expect("temporary directory");
    // etcdutl modifies the file that it hashes.
    let copy = temp.path().join("db").display().to_string();
    std::fs::copy(exported.join("member/snap/db"), &copy).expect("copy the database");
    run(&peer("etcdutl"), ["snapshot", "status", &copy]).ok();
    let theirs = run(&peer("etcdutl"), ["hashkv", &copy]).ok();
    assert_eq!(theirs, run(&kelson_binary(), ["hashkv", "--data-dir", from]).ok());
}

#[test]
fn there_and_back_again() {
    let mut cluster = Cluster::start(&etcd_binary(), 1, "http", &[]);
    fill(&cluster.endpoint(0));
    let at = revision(&cluster.endpoint(0));
    let hash = hash_kv(&cluster.endpoint(0), at);
    let past = etcdctl(&cluster.endpoint(0), &["get", "key", "--prefix", "--rev=40"]);
    cluster.stop(0);
    cluster.become_of(&kelson_binary());
    cluster.spawn(0);
    cluster.wait_ready(0);
    etcdctl(&cluster.endpoint(0), &["put", "new", "ours"]);
    cluster.stop(0);
    let dir = cluster.data_dir(0);
    let mut etcd = Cluster::reserved(&etcd_binary(), 3);
    for index in 0..3 {
        export(&dir, &etcd, index, &[]);
    }
    let to = etcd.data_dir(0).display().to_string();
    let words = ["export", "--data-dir", &dir.display().to_string(), "--to", &to];
    assert!(run(&kelson_binary(), words).failure(1).contains("not empty"));
    let flags = [format!("--initial-cluster={}", etcd.initial_cluster()), CALM.to_owned()];
    (0..3).for_each(|index| etcd.spawn_finding(index, &flags));
    (0..3).for_each(|index| etcd.wait_ready(index));
    for index in 0..3 {
        let endpoint = etcd.endpoint(index);
        assert_eq!(hash_kv(&endpoint, at), hash, "member {index}");
        assert_eq!(etcdctl(&endpoint, &["get", "key", "--prefix", "--rev=40"]), past);
        assert_eq!(etcdctl(&endpoint, &["get", "new"]), "new\nours\n");
        assert!(etcdctl(&endpoint, &["lease", "list"]).starts_with("found 1 leases"));
        etcdctl(&endpoint, &["put", &format!("etcds{index}"), "x"]);
    }
    // The exported members also survive a restart.
    (0..3).for_each(|index| etcd.stop(index));
    (0..3).for_each(|index| etcd.spawn(index));
    (0..3).for_each(|index| etcd.wait_ready(index));
    assert_eq!(etcdctl(&etcd.endpoint(2), &["get", "etcds0"]), "etcds0\nx\n");
    // The log has none of the exported keys, so a new member needs the database.
    let new = etcd.reserve();
    let add = pb::MemberAddRequest { peer_ur_ls: vec![etcd.peer_url(new)], is_learner: false };
    let ask = || async {
        pb::cluster_client::ClusterClient::new(etcd.channel(0)).member_add(add.clone()).await
    };
    kelson_tests::run(async {
        drop(kelson_testkit::cluster::once_healthy(ask).await.expect("a new member"))
    });
    (0..3).for_each(|index| drop(etcdctl(&etcd.endpoint(index), &["get", "new"])));
    etcd.join(new, &[0, 1, 2]);
    etcd.wait_ready(new);
    assert_eq!(etcdctl(&etcd.endpoint(new), &["get", "new"]), "new\nours\n");
}

#[test]
fn a_member_alone_is_exported_as_it_is() {
    let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &[]);
    fill(&cluster.endpoint(0));
    let at = revision(&cluster.endpoint(0));
    let hash = hash_kv(&cluster.endpoint(0), at);
    let dir = cluster.data_dir(0);
    let out = dir.with_extension("etcd");
    let (from, to) = (dir.display().to_string(), out.display().to_string());
    // Kelson writes the state after the log, so the last acknowledged writes may be only in the
    // log.
    let mut is_behind = false;
    for round in 0..20 {
        etcdctl(&cluster.endpoint(0), &["put", "late", &round.to_string()]);
        cluster.kill(0);
        let asked = run(&kelson_binary(), ["hashkv", "--data-dir", &from]);
        is_behind = asked.err.contains("would add what is missing");
        if is_behind {
            let early = format!("{to}.early");
            let said = run(&kelson_binary(), ["export", "--data-dir", &from, "--to", &early]);
            assert!(said.err.contains(&format!("revision {};", at + round + 1)), "{said:?}");
        }
        cluster.spawn(0);
        cluster.wait_ready(0);
        if is_behind {
            break;
        }
    }
    assert!(is_behind, "each state was written before its member was killed");
    // The member is healthy before it has published itself, but answers this only afterwards.
    etcdctl(&cluster.endpoint(0), &["get", "late"]);
    cluster.stop(0);
    run(&kelson_binary(), ["export", "--data-dir", &from, "--to", &to]).ok();
    check_export(&from, &out);
    std::fs::rename(dir.join("member"), dir.join("member.kelson")).expect("rename");
    std::fs::rename(out.join("member"), dir.join("member")).expect("rename");
    cluster.become_of(&etcd_binary());
    cluster.spawn(0);
    cluster.wait_ready(0);
    assert_eq!(hash_kv(&cluster.endpoint(0), at), hash);
    etcdctl(&cluster.endpoint(0), &["put", "new", "etcds"]);
}
