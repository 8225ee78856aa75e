//! What a member tells about a cluster of both kinds, and what makes it stop there.

use kelson_api::etcdserverpb as pb;
use kelson_tests::cluster::Cluster;
use kelson_tests::server::kelson_binary;
use kelson_tests::tools::{peer, run};
use pb::kv_client::KvClient;
use pb::request_op::Request;

use crate::{Mixed, etcd, put_op, retry};

#[test]
fn the_doctor_names_the_members_that_run_etcd() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    for (member, programs) in
        ["m0: Kelson; m1: etcd 3.7", "m1: Kelson; m2: etcd 3.7"].iter().enumerate()
    {
        mixed.swap_in(member);
        retry(|| match mixed.kelson(member, &["doctor"]).out {
            said if said.contains(programs) => Ok(()),
            said => Err(said),
        });
    }
    mixed.swap_in(2);
    retry(|| match mixed.kelson(0, &["doctor"]).out {
        said if said.contains("etcd") => Err(said),
        _ => Ok(()),
    });
}

#[test]
fn a_member_with_other_keys_than_etcd_stops() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.ctl(0, &["put", "key", "the right value"]);
    mixed.cluster.stop(0);
    // etcd's database has no checksums.
    let path = mixed.cluster.data_dir(0).join("member/snap/db");
    let mut bytes = std::fs::read(&path).expect("a database");
    while let Some(at) = bytes.windows(9).position(|bytes| bytes == b"the right") {
        bytes[at..at + 9].copy_from_slice(b"the wrong");
    }
    std::fs::write(&path, bytes).expect("write the database");
    mixed.cluster.become_of(&kelson_binary());
    mixed.cluster.spawn(0);
    assert!(!mixed.cluster.wait_end(0).success());
    let log = mixed.log(0);
    assert!(log.contains("differ from those of etcd"), "{}", mixed.cluster.log_tail(0));
    assert!(log.contains("\"the member stops\""), "{}", mixed.cluster.log_tail(0));
    assert_eq!(mixed.ctl(1, &["get", "key"]), "key\nthe right value\n");
}

/// etcd applies a transaction that is nested more deeply than Kelson decodes.
#[test]
fn an_entry_that_kelson_cannot_apply_stops_only_kelson() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.swap_in(0);
    mixed.lead(1);
    let mut txn = pb::TxnRequest { success: vec![put_op("deep", "x")], ..Default::default() };
    for _ in 0..60 {
        let success = vec![pb::RequestOp { request: Some(Request::RequestTxn(txn)) }];
        txn = pb::TxnRequest { success, ..Default::default() };
    }
    // The answer is too deep for this client as well.
    kelson_tests::run(async { KvClient::new(mixed.cluster.channel(1)).txn(txn).await }).ok();
    assert!(!mixed.cluster.wait_end(0).success());
    assert!(mixed.log(0).contains("kelson export --in-place"), "{}", mixed.cluster.log_tail(0));
    mixed.start_etcd(0);
    assert_eq!(mixed.ctl(0, &["get", "deep"]), "deep\nx\n");
    mixed.assert_same();
}

/// etcd's restore writes a marker among the keys, which is part of its hash.
#[test]
fn a_cluster_that_was_restored_with_a_higher_revision_is_swapped() {
    let source = Mixed::start("3.7", 1, &[]);
    source.ctl(0, &["put", "key", "x"]);
    let file = source.cluster.data_dir(0).with_extension("db").display().to_string();
    source.ctl(0, &["snapshot", "save", &file]);
    let mut mixed = Mixed::of(Cluster::reserved(&etcd("3.7"), 3), "3.7", 3);
    let list = mixed.cluster.initial_cluster();
    for member in 0..3 {
        let words = [
            format!("--name=m{member}"),
            format!("--data-dir={}", mixed.cluster.data_dir(member).display()),
            format!("--initial-cluster={list}"),
            format!("--initial-advertise-peer-urls={}", mixed.cluster.peer_url(member)),
        ];
        let restore = ["snapshot", "restore", &file, "--bump-revision=1000", "--mark-compacted"];
        run(&peer("etcdutl"), restore.into_iter().chain(words.iter().map(String::as_str))).ok();
        mixed.cluster.spawn(member);
    }
    (0..3).for_each(|member| mixed.wait_healthy(member));
    mixed.ctl(0, &["put", "key", "y"]);
    mixed.cluster.stop(0);
    mixed.cluster.become_of(&kelson_binary());
    mixed.cluster.spawn_with(0, &["--log-level=debug".to_owned()]);
    retry(|| {
        let log = mixed.log(0);
        let mut compared = log.lines().filter(|line| line.contains("compared the keys with etcd"));
        let has_agreed = compared.any(|line| line.contains("\"members\":2"));
        if has_agreed { Ok(()) } else { Err(mixed.cluster.log_tail(0)) }
    });
    mixed.swap_out(0);
    mixed.assert_same();
}
