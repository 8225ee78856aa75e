//! `kelson export`: a real etcd starts on the exported directory, with the same keys and history.

use std::path::Path;

use kelson_testkit::cluster::{CALM, Cluster};
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::tools::{etcdctl, hash_kv, kelson, peer, run, temp_dir};
use kelson_tests::{calls, start};

use crate::takeover::{fill, revision};

/// Exports a stopped member to the data directory of the member `index` of the cluster `to`.
pub(crate) fn export(from: &Path, to: &Cluster, index: usize, flags: &[&str]) {
    export_member(from, to, index, flags);
    check_export(&from.display().to_string(), &to.data_dir(index));
}

/// Exports a directory of Kelson as a member of a reserved cluster.
pub(crate) fn export_member(from: &Path, to: &Cluster, index: usize, flags: &[&str]) {
    let from = from.display().to_string();
    let to_dir = to.data_dir(index).display().to_string();
    let identity = to.identity_flags(index);
    let words = ["export", "--data-dir", &from, "--to", &to_dir];
    kelson([&words[..], &identity.each_ref().map(String::as_str), flags].concat()).ok();
}

/// Checks the database of an exported directory with etcd's own tool, page by page, which a start
/// of etcd does not do. Its hash must be that of the stopped member.
fn check_export(from: &str, exported: &Path) {
    let temp = temp_dir();
    // etcdutl modifies the file that it hashes.
    let copy = temp.path().join("db").display().to_string();
    std::fs::copy(exported.join("member/snap/db"), &copy).expect("copy the database");
    run(&peer("etcdutl"), ["snapshot", "status", &copy]).ok();
    let theirs = run(&peer("etcdutl"), ["hashkv", &copy]).ok();
    assert_eq!(theirs, kelson(["hashkv", "--data-dir", from]).ok());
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
    cluster.start_member(0);
    etcdctl(&cluster.endpoint(0), &["put", "new", "ours"]);
    cluster.stop(0);
    let dir = cluster.data_dir(0);
    let mut etcd = Cluster::reserved(&etcd_binary(), 3);
    for index in 0..3 {
        export(&dir, &etcd, index, &[]);
    }
    let to = etcd.data_dir(0).display().to_string();
    let words = ["export", "--data-dir", &dir.display().to_string(), "--to", &to];
    assert!(kelson(words).failure(1).contains("not empty"));
    etcd.bootstrap(&[CALM]);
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
    etcd.start_all();
    assert_eq!(etcdctl(&etcd.endpoint(2), &["get", "etcds0"]), "etcds0\nx\n");
    // The log has none of the exported keys, so a new member needs the database.
    let new = etcd.reserve();
    kelson_tests::run(calls::add_member(&etcd, 0, new, false));
    (0..3).for_each(|index| drop(etcdctl(&etcd.endpoint(index), &["get", "new"])));
    etcd.join(new, &[0, 1, 2]);
    etcd.wait_ready(new);
    assert_eq!(etcdctl(&etcd.endpoint(new), &["get", "new"]), "new\nours\n");
}

#[test]
fn a_member_alone_is_exported_as_it_is() {
    let mut cluster = start::cluster(1, &[]);
    fill(&cluster.endpoint(0));
    let at = revision(&cluster.endpoint(0));
    let hash = hash_kv(&cluster.endpoint(0), at);
    let dir = cluster.data_dir(0);
    let out = dir.with_extension("etcd");
    let from = dir.display().to_string();
    let to = out.display().to_string();
    // Kelson writes the state after the log, so the last acknowledged writes may be only in the
    // log.
    let mut is_behind = false;
    for round in 0..20 {
        etcdctl(&cluster.endpoint(0), &["put", "late", &round.to_string()]);
        cluster.kill(0);
        let asked = kelson(["hashkv", "--data-dir", &from]);
        is_behind = asked.err.contains("log entries applied in memory");
        assert!(asked.out.contains(&format!(", {}, ", at + round + 1)), "{asked:?}");
        if is_behind {
            let early = format!("{to}.early");
            let said = kelson(["export", "--data-dir", &from, "--to", &early]);
            assert!(said.err.contains(&format!("revision {};", at + round + 1)), "{said:?}");
        }
        cluster.start_member(0);
        if is_behind {
            break;
        }
    }
    assert!(is_behind, "each state was written before its member was killed");
    // The member is healthy before it has published itself, but answers this only afterwards.
    etcdctl(&cluster.endpoint(0), &["get", "late"]);
    cluster.stop(0);
    kelson(["export", "--data-dir", &from, "--to", &to]).ok();
    check_export(&from, &out);
    std::fs::rename(dir.join("member"), dir.join("member.kelson")).expect("rename");
    std::fs::rename(out.join("member"), dir.join("member")).expect("rename");
    cluster.become_of(&etcd_binary());
    cluster.start_member(0);
    assert_eq!(hash_kv(&cluster.endpoint(0), at), hash);
    etcdctl(&cluster.endpoint(0), &["put", "new", "etcds"]);
}
