//! What a member tells about a cluster of both kinds, and what makes it stop there.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_api::nested::LEVELS_MAX;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::{eventually, free_port, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::metrics::metrics_at;
use kelson_tests::request::with_token;
use kelson_tests::tools::{kelson, peer, restore_member};
use kelson_tests::{calls, request};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;

use super::members::AT_ONCE;
use super::{Mixed, etcd, nested};

#[test]
fn the_doctor_raises_no_alarm_over_etcd_and_takes_no_silent_endpoint_for_one() {
    let mixed = Mixed::start("3.7", 1, &[]);
    let etcd = mixed.cluster.endpoint(0);
    let silent = format!("127.0.0.1:{}", free_port());
    for (endpoints, heading) in [
        (format!("{etcd},{silent}"), "URGENT: The cluster gives no report"),
        (format!("{silent},{etcd}"), "URGENT: The cluster gives no report"),
        (etcd, "WARNING: No endpoint runs this version of Kelson"),
    ] {
        let said = kelson(["doctor", "--endpoints", &endpoints]);
        assert!(said.code == Some(1) && said.out.starts_with(heading), "{endpoints}: {said:?}");
    }
}

#[test]
fn the_doctor_names_the_members_that_run_etcd() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    for (member, binaries) in
        ["m0: Kelson; m1: etcd 3.7", "m1: Kelson; m2: etcd 3.7"].iter().enumerate()
    {
        mixed.migrate(member);
        eventually(binaries, || mixed.kelson(member, &["doctor"]).out.contains(binaries));
    }
    mixed.migrate(2);
    mixed.kelson(0, &["finalize"]).ok();
    eventually("no etcd is named", || !mixed.kelson(0, &["doctor"]).out.contains("etcd"));
}

/// A cluster of etcd in which one member is stopped, and has a changed byte in a value.
pub(crate) fn with_damaged(member: usize, size: usize) -> Mixed {
    let mut mixed = Mixed::start("3.7", size, &[]);
    mixed.ctl(member, &["put", "key", "the right value"]);
    mixed.cluster.stop(member);
    // etcd's database has no checksums.
    let path = mixed.cluster.data_dir(member).join("member/snap/db");
    let mut bytes = std::fs::read(&path).expect("a database");
    while let Some(at) = bytes.windows(9).position(|bytes| bytes == b"the right") {
        bytes[at..at + 9].copy_from_slice(b"the wrong");
    }
    std::fs::write(&path, bytes).expect("write the database");
    mixed
}

/// Waits until the doctor says this, and returns all that it says.
fn doctor_says(mixed: &Mixed, member: usize, text: &str) -> String {
    retry(|| {
        let said = mixed.kelson(member, &["doctor", "-w", "json"]).out;
        if said.contains(text) { Ok(said) } else { Err(said) }
    })
}

/// With kubeadm's flag, a member also compares with the others when it starts.
fn migrate_as_kubeadm(mixed: &mut Mixed, member: usize) {
    mixed.cluster.stop(member);
    mixed.cluster.become_of(&kelson_binary());
    mixed.cluster.spawn_with(member, &["--feature-gates=InitialCorruptCheck=true".to_owned()]);
    mixed.wait_healthy(member);
}

/// Both sound members used to stop once the damaged one was the only etcd.
#[test]
fn a_damaged_etcd_is_named_and_stops_only_itself() {
    let mut mixed = with_damaged(2, 3);
    mixed.cluster.spawn(2);
    mixed.wait_healthy(2);
    let fix = format!("member remove {}", mixed.id(2));
    for member in 0..2 {
        migrate_as_kubeadm(&mut mixed, member);
        let said = doctor_says(&mixed, member, "The etcd on m2 has wrong keys");
        assert!(said.contains(&fix) && !said.contains("To go on"), "{said}");
        mixed.cluster.wait_for_log(member, &fix);
    }
    // No etcd is left, and a supervisor starts the member again.
    mixed.cluster.stop(2);
    for _ in 0..2 {
        mixed.cluster.spawn(2);
        assert!(!mixed.cluster.wait_end(2).success());
        assert!(mixed.cluster.log_tail(2).contains(&fix), "{}", mixed.cluster.log_tail(2));
    }
    mixed.ctl(0, &["put", "other", "x"]);
    assert_eq!(mixed.ctl(1, &["get", "key"]), "key\nthe right value\n");
}

#[test]
fn a_difference_without_a_majority_stops_no_member() {
    let mut mixed = with_damaged(1, 3);
    mixed.cluster.spawn(1);
    mixed.wait_healthy(1);
    mixed.cluster.stop(2);
    for member in 0..2 {
        migrate_as_kubeadm(&mut mixed, member);
        doctor_says(&mixed, member, "The keys of m0, m1 are not all the same");
        mixed.ctl(member, &["put", "other", "x"]);
    }
    // The third voter decides. It may get a snapshot, which has to come from the sound member.
    mixed.members.pop();
    mixed.lead(0);
    mixed.start_etcd(2);
    assert!(!mixed.cluster.wait_end(1).success());
    mixed.ctl(0, &["put", "other", "y"]);
}

#[test]
fn a_member_with_other_keys_than_etcd_stops() {
    let mut mixed = with_damaged(0, 3);
    mixed.cluster.spawn_as(0, &kelson_binary());
    assert!(!mixed.cluster.wait_end(0).success());
    let log = mixed.cluster.log(0);
    assert!(log.contains("differ from those of etcd"), "{}", mixed.cluster.log_tail(0));
    assert!(log.contains("\"the member stops\""), "{}", mixed.cluster.log_tail(0));
    assert_eq!(mixed.ctl(1, &["get", "key"]), "key\nthe right value\n");
}

/// etcd applies no write while it hashes. With these data, its rest is longer than this test.
#[test]
fn an_etcd_with_much_data_rests_between_hashes() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    for number in 0..160 {
        let put = request::put(format!("key{number}"), vec![7; 1 << 20]);
        let written = async { calls::try_put(&mixed.cluster.channel(0), put).await };
        kelson_tests::run(written).expect("etcd takes it");
    }
    let port = mixed.cluster.client_port(2);
    let hashes = || metrics_at(port)["etcd_mvcc_hash_rev_duration_seconds_count"];
    mixed.migrate(0);
    retry(|| {
        let before = hashes();
        std::thread::sleep(Duration::from_secs(20));
        match hashes() {
            after if before > 0.0 && after <= before => Ok(()),
            after => Err(format!("etcd has gone from {before} to {after} hashes")),
        }
    });
    // An etcd that comes back can have other files, so its rest has ended.
    mixed.cluster.stop(2);
    std::thread::sleep(Duration::from_secs(2));
    mixed.start_etcd(2);
    retry(|| if hashes() > 0.0 { Ok(()) } else { Err("it is not compared".to_owned()) });
}

/// Without any key, etcd's hash covers the rows that its compaction has not reached.
#[test]
fn a_slow_compaction_of_an_empty_store_stops_no_member() {
    let slow = ["--compaction-batch-limit=1", "--compaction-sleep-interval=1h"];
    let mut mixed = Mixed::start("3.7", 3, &slow);
    mixed.cluster.stop(0);
    mixed.cluster.become_of(&kelson_binary());
    let fast = ["--compaction-batch-limit=1000", "--log-level=debug"];
    mixed.cluster.spawn_with(0, &fast.map(String::from));
    mixed.wait_healthy(0);
    for value in ["1", "2", "3", "4", "5"] {
        mixed.ctl(0, &["put", "key", value]);
    }
    mixed.ctl(0, &["compact", "--physical", "6"]);
    mixed.ctl(0, &["del", "key"]);
    mixed.cluster.wait_for_log(0, "the hashes of an empty key space");
    mixed.ctl(0, &["put", "key", "6"]);
    mixed.assert_same();
}

#[derive(Clone, PartialEq, prost::Message)]
struct EncodedTxn {
    #[prost(bytes = "vec", tag = "2")]
    success: Vec<u8>,
}

/// Sends a put within many transactions to a member. `odd` follows the fields of the put.
fn put_deeply(mixed: &Mixed, levels: usize, value: &str, odd: &[u8]) {
    let field = |number, inner: Vec<u8>| {
        let mut field = Vec::new();
        prost::encoding::bytes::encode(number, &inner, &mut field);
        field
    };
    let put = [field(1, "deep".into()), field(2, value.into()), odd.to_vec()].concat();
    let success = (1..levels).fold(field(2, put), |op, _| field(4, field(2, op)));
    kelson_tests::run(async {
        let mut client = tonic::client::Grpc::new(mixed.cluster.channel(1));
        client.ready().await.expect("a connection");
        let path = "/etcdserverpb.KV/Txn".parse().expect("a path");
        let codec = tonic_prost::ProstCodec::<_, ()>::default();
        let txn = tonic::Request::new(EncodedTxn { success });
        client.unary(txn, path, codec).await.expect("etcd takes it");
    });
}

#[test]
fn transactions_of_any_depth_are_applied() {
    let mut mixed = Mixed::start("3.7", 3, &["--max-txn-ops=5000"]);
    mixed.migrate(0);
    for (leader, levels) in [(0, 50), (0, LEVELS_MAX), (0, 3000), (1, LEVELS_MAX + 1)] {
        mixed.lead(leader);
        put_deeply(&mixed, levels, &levels.to_string(), &[]);
        assert_eq!(mixed.ctl(0, &["get", "deep"]), format!("deep\n{levels}\n"));
    }
    // The value once more, with the wire type of a number.
    put_deeply(&mixed, 3000, "x", &[0x10, 1]);
    assert_eq!(mixed.ctl(0, &["get", "deep"]), "deep\nx\n");
    // They are read again from the log.
    mixed.cluster.kill(0);
    mixed.start_kelson(0);
    mixed.assert_same();
}

/// No known etcd writes such an entry, so the test sends it in the leader's name.
#[test]
fn an_entry_that_kelson_cannot_apply_stops_only_kelson() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    mixed.lead(1);
    mixed.ctl(0, &["put", "key", "before"]);
    let status = &mixed.json(0, &["endpoint", "status"])[0]["Status"];
    let number = |path| status.pointer(path).and_then(serde_json::Value::as_u64).expect(path);
    let term = number("/raftTerm");
    let index = number("/raftIndex");
    let encoded = |numbers: &[(u32, u64)], tag, inner: Vec<u8>| {
        let mut message = Vec::new();
        numbers
            .iter()
            .for_each(|(tag, it)| prost::encoding::uint64::encode(*tag, it, &mut message));
        prost::encoding::bytes::encode(tag, &inner, &mut message);
        message
    };
    let unknown_request = encoded(&[], 5000, Vec::new());
    let entry = encoded(&[(2, term), (3, index + 1)], 4, unknown_request);
    let to = number("/header/member_id");
    let from = number("/leader");
    let append = encoded(&[(1, 3), (2, to), (3, from), (4, term), (5, term), (6, index)], 7, entry);
    let head = format!(
        "POST /raft HTTP/1.1\r\nHost: peer\r\nX-Etcd-Cluster-ID: {:x}\r\nX-Server-From: {from:x}\r\n\
         X-Server-Version: 3.7.0\r\nContent-Length: {}\r\n\r\n",
        number("/header/cluster_id"),
        append.len()
    );
    let address = mixed.cluster.peer_url(0).replace("http://", "");
    let mut peer = TcpStream::connect(address).expect("a connection");
    peer.write_all(&[head.as_bytes(), &append].concat()).expect("sent");

    assert!(!mixed.cluster.wait_end(0).success());
    assert!(
        mixed.cluster.log(0).contains("kelson export --in-place"),
        "{}",
        mixed.cluster.log_tail(0)
    );
    mixed.ctl(1, &["put", "key", "after"]);
    mixed.start_etcd(0);
    assert_eq!(mixed.ctl(0, &["get", "key"]), "key\nafter\n");
    mixed.assert_same();
}

/// etcd's restore writes a marker among the keys, which is part of its hash.
#[test]
fn a_cluster_that_was_restored_with_a_higher_revision_is_migrated() {
    let source = Mixed::start("3.7", 1, &[]);
    source.ctl(0, &["put", "key", "x"]);
    let file = source.cluster.data_dir(0).with_extension("db").display().to_string();
    source.ctl(0, &["snapshot", "save", &file]);
    let mut mixed = Mixed::of(Cluster::reserved(&etcd("3.7"), 3), "3.7", 3);
    for member in 0..3 {
        let bump = ["--bump-revision=1000", "--mark-compacted"];
        restore_member(&peer("etcdutl"), file.as_ref(), &mixed.cluster, member, &bump);
        mixed.cluster.spawn_with(member, &[AT_ONCE.to_owned()]);
    }
    (0..3).for_each(|member| mixed.wait_healthy(member));
    mixed.ctl(0, &["put", "key", "y"]);
    let agrees = |mixed: &mut Mixed, member: usize| {
        mixed.cluster.stop(member);
        mixed.cluster.become_of(&kelson_binary());
        mixed.cluster.spawn_with(member, &["--log-level=debug".to_owned(), AT_ONCE.to_owned()]);
        retry(|| {
            let log = mixed.cluster.log(member);
            let mut compared = log.lines().filter(|line| line.contains("compared the keys with"));
            let has_agreed = compared.any(|line| line.contains("\"members\":2"));
            if has_agreed { Ok(()) } else { Err(mixed.cluster.log_tail(member)) }
        });
    };
    agrees(&mut mixed, 0);
    // A new member learns of the marker with Kelson's snapshot.
    mixed.lead(0);
    let new = mixed.add_learner(1);
    mixed.lead(0);
    mixed.cluster.join(new, &mixed.members);
    mixed.cluster.wait_ready(new);
    agrees(&mut mixed, new);
    mixed.roll_back(0);
    mixed.assert_same();
}

/// Asked directly, each release panics on these transactions, or after a compaction to their revision.
#[test]
fn kelson_refuses_to_put_a_deleted_key() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.migrate(0);
    mixed.ctl(0, &["put", "k", "x"]);
    let op = |request| pb::RequestOp { request: Some(request) };
    let delete = |key| op(request::delete_op(key, "\0"));
    let keep = |ignore_value: bool| {
        let put =
            pb::PutRequest { ignore_value, ignore_lease: !ignore_value, ..request::put("k", "") };
        op(Request::RequestPut(put))
    };
    let put = op(request::put_op("k", ""));
    let within = |one| op(Request::RequestTxn(nested(2, one)));
    let send = |success, failure| {
        let txn = pb::TxnRequest { compare: Vec::new(), success, failure };
        kelson_tests::run(async { KvClient::new(mixed.cluster.channel(0)).txn(txn).await })
    };
    for ops in [
        [delete("k"), put],
        [delete("k"), keep(true)],
        [delete("a"), within(keep(false))],
        [within(delete("a")), keep(true)],
    ] {
        let refusal = send(ops.to_vec(), Vec::new()).expect_err("etcd would panic");
        assert_eq!(refusal.message(), "etcdserver: duplicate key given in txn request");
    }
    send(vec![delete("l"), keep(true)], Vec::new()).expect("the key is not deleted");
    send(vec![keep(true), delete("k")], Vec::new()).expect("the put comes first");
    send(vec![delete("k")], vec![keep(true)]).expect("only one branch runs");
    mixed.assert_same();
}

/// Asked directly, etcd 3.5 panics on the alarm, and each release refuses the deletion.
#[test]
fn kelson_gives_etcd_nothing_that_it_applies_differently() {
    let mut mixed = Mixed::start("3.5", 3, &[]);
    mixed.migrate(0);
    let alarm = pb::AlarmRequest { action: 1, member_id: 7, alarm: 3 };
    let raised = async { MaintenanceClient::new(mixed.cluster.channel(0)).alarm(alarm).await };
    let refusal = kelson_tests::run(raised).expect_err("there is no such alarm");
    assert_eq!(refusal.message(), "etcdserver: not capable");

    mixed.enable_users(0);
    mixed.ctl(0, &["role", "add", "points"]);
    for key in ["ann/m", "ann/n"] {
        mixed.ctl(0, &["role", "grant-permission", "points", "readwrite", key]);
    }
    mixed.ctl(0, &["user", "grant-role", "ann", "points"]);
    let txn = request::txn([request::delete_op("ann/x", "ann/c"), request::put_op("ann/a", "x")]);
    let written = kelson_tests::run(async {
        let token = calls::log_in(&mixed.cluster.channel(0), "ann", "ann's").await?;
        KvClient::new(mixed.cluster.channel(0)).txn(with_token(&token, txn)).await
    });
    written.expect("Ann may write there");
    assert_eq!(mixed.ctl(1, &["get", "ann/a"]), "ann/a\nx\n");
}

/// It can ask nobody at its start, and a new leader does not know what it had acknowledged.
#[test]
fn an_emptied_member_that_starts_first_ends_whichever_binary_leads() {
    for has_kelson in [false, true] {
        let mut mixed = Mixed::start("3.7", 3, &[]);
        mixed.migrate(0);
        if has_kelson {
            mixed.migrate(1);
        }
        mixed.assert_same();
        (0..3).for_each(|member| mixed.cluster.stop(member));
        std::fs::remove_dir_all(mixed.cluster.data_dir(0)).expect("it is removed");
        mixed.cluster.spawn(0);
        let events = mixed.cluster.data_dir(0).join("member/events");
        eventually("it has founded a cluster", || events.exists());
        // Without the etcd, the other Kelson could only lead with the vote of the emptied member.
        if !has_kelson {
            mixed.cluster.spawn_as(2, &etcd(mixed.release));
        }
        mixed.cluster.spawn(1);
        mixed.cluster.expect_exit(0, 1);
        assert!(
            mixed.cluster.log(0).contains("its data directory was lost"),
            "{}",
            mixed.cluster.log(0)
        );
    }
}

mod slow {
    use super::*;

    /// Without a leader, an etcd contacts the other members mostly to open its streams.
    #[test]
    fn an_emptied_member_that_lists_only_itself_is_fenced_by_a_lone_etcd() {
        let mut mixed = Mixed::start("3.7", 3, &[]);
        mixed.migrate(0);
        (0..3).for_each(|member| mixed.cluster.kill(member));
        // With this timeout, the etcd sends no vote request during the test.
        mixed.cluster.spawn_with(2, &["--election-timeout=50000".to_owned()]);
        let peer_url = mixed.cluster.peer_url(2);
        let address = peer_url.trim_start_matches("http://");
        eventually("the etcd listens", || std::net::TcpStream::connect(address).is_ok());
        let alone = format!("--initial-cluster=m0={}", mixed.cluster.peer_url(0));
        // The token gives the member another id, as a member that has joined later would get.
        let token = "--initial-cluster-token=other";
        // A sole founder listens for three heartbeats.
        let flags = [&alone, token, "--heartbeat-interval=300", "--election-timeout=1500"];
        for _ in 0..5 {
            std::fs::remove_dir_all(mixed.cluster.data_dir(0)).expect("it is removed");
            std::fs::write(mixed.cluster.log_path(0), "").expect("it is emptied");
            mixed.cluster.spawn_with(0, &flags.map(str::to_owned));
            eventually("the start ends", || {
                let log = mixed.cluster.log(0);
                log.contains("its data directory was lost") || log.contains("ready to serve")
            });
            assert!(!mixed.cluster.log(0).contains("ready to serve"));
            assert!(!mixed.cluster.wait_end(0).success());
        }
    }

    #[test]
    fn an_emptied_former_etcd_helps_no_lagging_member_to_lead() {
        let mut mixed = Mixed::start("3.7", 3, &[]);
        mixed.migrate(1);
        mixed.cluster.stop(1);
        mixed.ctl(0, &["put", "acknowledged", "1"]);
        [0, 2].into_iter().for_each(|member| mixed.cluster.kill(member));
        std::fs::remove_dir_all(mixed.cluster.data_dir(2)).expect("it is removed");
        mixed.cluster.spawn(2);
        let events = mixed.cluster.data_dir(2).join("member/events");
        eventually("it has founded a cluster", || events.exists());
        mixed.cluster.spawn(1);
        mixed.cluster.expect_exit(2, 1);
        mixed.cluster.spawn_as(0, &etcd(mixed.release));
        assert_eq!(mixed.ctl(1, &["get", "acknowledged"]), "acknowledged\n1\n");
    }

    #[test]
    fn restored_members_ignore_their_former_etcd_leader() {
        let mut mixed = Mixed::start("3.7", 3, &[]);
        [0, 1, 0, 2].into_iter().for_each(|member| mixed.lead(member));
        let file = mixed.cluster.dir().join("snapshot").display().to_string();
        mixed.ctl(2, &["snapshot", "save", &file]);
        (0..20).for_each(|_| drop(mixed.ctl(2, &["put", "undone", "1"])));
        let cluster = &mut mixed.cluster;
        cluster.pause(2);
        cluster.become_of(&kelson_binary());
        (0..2).for_each(|member| cluster.kill(member));
        for member in 0..2 {
            std::fs::remove_dir_all(cluster.data_dir(member)).expect("it is removed");
            restore_member(&kelson_binary(), file.as_ref(), cluster, member, &[]);
            cluster.spawn(member);
        }
        mixed.ctl(0, &["put", "new", "1"]);
        mixed.cluster.resume(2);
        eventually("it is refused", || {
            (0..2).any(|member| mixed.cluster.log(member).contains("and is ignored"))
        });
        assert_eq!(mixed.ctl(1, &["get", "n", "z"]), "new\n1\n");
    }
}
