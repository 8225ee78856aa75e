//! A member whose state is damaged gets another member's, without a command and without a supervisor.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_storage::log::{DumpedRecord, dump};
use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually;
use kelson_testkit::http::{http_get, http_ok};
use kelson_testkit::ledger::Ledger;
use kelson_tests::request;
use kelson_tests::tools::kelson;
use kelson_tests::{run, start, tools};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;

use super::admission::ctl;

#[derive(Clone, Copy, Debug)]
enum Harm {
    Flip,
    Cut,
    Delete,
}

/// A part of the path of each kind of file.
const KINDS: [&str; 6] =
    ["/CURRENT", "/durability_cookie", "/snapshot_", "/log_", "/slabs/", "/values/"];

/// Three members whose logs are purged, so that none can rebuild its state alone.
fn with_data() -> (Cluster, Ledger) {
    let flags = ["--snapshot-catchup-entries=100", "--backend-batch-interval=100ms"];
    let cluster = start::cluster(3, &flags);
    let mut ledger = Ledger::with_real_sizes();
    while ledger.acknowledged() < 500 {
        run(async {
            let load = ledger.start(&cluster.endpoint(0), 4);
            tokio::time::sleep(Duration::from_millis(200)).await;
            ledger.finish(load).await;
        });
    }
    for member in 0..3 {
        eventually("the log is purged", || purged(&cluster, member) > 0);
    }
    (cluster, ledger)
}

fn metric(cluster: &Cluster, member: usize, name: &str) -> Option<f64> {
    let (_, page) = http_get(cluster.client_port(member), "/metrics")?;
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// The last index that the member has purged from its log.
fn purged(cluster: &Cluster, member: usize) -> u64 {
    let mut last = 0;
    let mut note = |record| {
        if let DumpedRecord::Purged(id) = record {
            last = id.index
        }
    };
    dump(&cluster.data_dir(member).join("member/wal"), &mut note).expect("it reads");
    last
}

fn state(cluster: &Cluster, member: usize) -> PathBuf {
    cluster.data_dir(member).join("member/state")
}

fn set_aside(cluster: &Cluster, member: usize) -> Vec<PathBuf> {
    kelson_storage::repair::damaged_states(&cluster.data_dir(member).join("member"))
        .expect("a list")
}

/// Harms the longest file of a kind.
fn harm(cluster: &Cluster, member: usize, kind: &str, harm: Harm) {
    let len = |path: &PathBuf| path.metadata().map_or(0, |about| about.len());
    let mut all = tools::files_below(&state(cluster, member));
    all.retain(|path| path.to_string_lossy().contains(kind));
    let path = all.into_iter().max_by_key(len).unwrap_or_else(|| panic!("no file {kind}"));
    let file = fs::File::options().read(true).write(true).open(&path).expect("it opens");
    match harm {
        Harm::Flip => {
            use std::os::unix::fs::FileExt;
            // In many places, because a slab has unused slots.
            for at in (len(&path) / 8..len(&path)).step_by(509) {
                let mut byte = [0];
                file.read_exact_at(&mut byte, at).expect("it reads");
                file.write_all_at(&[!byte[0]], at).expect("it writes");
            }
        }
        Harm::Cut => file.set_len(len(&path) / 3).expect("it is cut"),
        Harm::Delete => fs::remove_file(&path).expect("it is deleted"),
    }
}

/// Waits until the member has the data of member 0. The hash reads each row.
fn assert_equal(cluster: &Cluster, member: usize, what: &str) {
    let hash = async |member, revision| {
        let mut maintenance = MaintenanceClient::new(cluster.channel(member));
        let call = maintenance.hash_kv(pb::HashKvRequest { revision });
        Some(tokio::time::timeout(Duration::from_secs(5), call).await.ok()?.ok()?.into_inner())
    };
    eventually(what, || {
        run(async {
            let Some(wanted) = hash(0, 0).await else { return false };
            let Some(found) = hash(member, wanted.hash_revision).await else { return false };
            assert_eq!(found.hash, wanted.hash, "{what}");
            true
        })
    });
}

fn each_kind_of_damage(is_running: bool) {
    let (mut cluster, mut ledger) = with_data();
    let id = run(cluster.id(2));
    let runtime = kelson_tests::runtime();
    let load = runtime.block_on(async { ledger.start_steady(&cluster.endpoint(0), 0) });
    let mut repairs = 0;
    for (kind, how) in KINDS
        .into_iter()
        .flat_map(|kind| [Harm::Flip, Harm::Cut, Harm::Delete].map(|how| (kind, how)))
    {
        let what = format!("{how:?} of {kind}");
        if is_running {
            harm(&cluster, 2, kind, how);
            assert_equal(&cluster, 2, &what);
        }
        // A running member may have what is damaged in memory, and find out only at its next start.
        cluster.kill(2);
        if !is_running {
            harm(&cluster, 2, kind, how);
        }
        cluster.spawn(2);
        assert_equal(&cluster, 2, &what);
        assert_eq!(run(cluster.id(2)), id, "{what}");
        for aside in set_aside(&cluster, 2) {
            repairs += 1;
            fs::remove_dir_all(aside).expect("the operator deletes it");
        }
    }
    runtime.block_on(ledger.finish(load));
    assert_eq!(ledger.failures(), [""; 0]);
    runtime.block_on(ledger.check(&cluster.endpoint(2))).expect("nothing is lost");
    assert!(repairs >= 12, "only {repairs} of the harms were damage");
}

#[test]
fn a_stopped_member_returns_from_each_kind_of_damage() {
    each_kind_of_damage(false);
}

#[test]
fn a_running_member_returns_from_each_kind_of_damage() {
    each_kind_of_damage(true);
}

#[test]
fn a_leader_that_reads_damage_repairs_itself_and_says_so() {
    let (cluster, _) = with_data();
    let leader = run(cluster.leader());
    let pid = cluster.pid(leader);
    harm(&cluster, leader, "/values/", Harm::Flip);
    let hash = async {
        MaintenanceClient::new(cluster.channel(leader)).hash_kv(pb::HashKvRequest::default()).await
    };
    run(hash).expect_err("the hash reads the damage");
    eventually("it has set its state aside", || {
        metric(&cluster, leader, "kelson_damaged_states") == Some(1.0)
    });
    (0..3).for_each(|member| assert_equal(&cluster, member, "all are equal"));
    assert_eq!(cluster.pid(leader), pid);
    let said = |command| kelson([command, "--endpoints", &cluster.endpoint(leader)]).out;
    assert!(said("events").contains("has set its damaged state aside"), "{}", said("events"));
    assert!(said("doctor").contains("state.bad-1"), "{}", said("doctor"));
}

#[test]
fn kills_during_a_repair_delete_nothing() {
    let (mut cluster, _) = with_data();
    cluster.stop(2);
    harm(&cluster, 2, "/CURRENT", Harm::Flip);
    // sled rewrites its own files when a start reads their checkpoint.
    let contents = |state: &Path| {
        let is_kelsons = |path: &Path| {
            path.ends_with("CURRENT") || path.parent().is_some_and(|dir| dir.ends_with("values"))
        };
        let files = tools::files(state).into_iter().filter(|(path, _)| is_kelsons(path));
        Vec::from_iter(files.map(|(_, bytes)| bytes))
    };
    let damaged = contents(&state(&cluster, 2));
    assert!(damaged.len() > 1, "the state has no value file");
    let draft = cluster.data_dir(2).join("member/state.new");
    let mut kills = 0;
    while set_aside(&cluster, 2).is_empty() {
        let marker = draft.join("from-the-last-start");
        let _ = fs::write(&marker, "");
        cluster.spawn(2);
        eventually("it fetches", || {
            draft.exists() && !marker.exists() || !set_aside(&cluster, 2).is_empty()
        });
        std::thread::sleep(Duration::from_millis(kills * kills * 5));
        cluster.kill(2);
        kills += 1;
    }
    assert!(kills > 1, "the first kill came after the repair");
    cluster.spawn(2);
    assert_equal(&cluster, 2, "it is repaired");
    let [aside] = &set_aside(&cluster, 2)[..] else { panic!("not one damaged state") };
    assert!(contents(aside) == damaged);
}

#[test]
fn two_damaged_members_wait_for_the_third_and_serve_nothing_meanwhile() {
    let (mut cluster, mut ledger) = with_data();
    (0..3).for_each(|member| assert_equal(&cluster, member, "all are equal"));
    (0..3).for_each(|member| cluster.kill(member));
    fs::remove_dir_all(state(&cluster, 1)).expect("it is deleted");
    harm(&cluster, 2, "/values/", Harm::Cut);
    for member in [1, 2] {
        cluster.spawn(member);
        eventually("it waits", || metric(&cluster, member, "kelson_state_repairing") == Some(1.0));
    }
    for member in [1, 2] {
        assert!(!http_ok(cluster.client_port(member), "/readyz"));
        let read = pb::RangeRequest { serializable: true, ..request::get("a") };
        let answer = run(async {
            let mut kv = KvClient::new(cluster.channel(member));
            tokio::time::timeout(Duration::from_millis(500), kv.range(read)).await
        });
        assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");
        assert!(http_ok(cluster.client_port(member), "/livez"));
        // A client takes a connection for ready when the first frame arrives.
        let mut client =
            TcpStream::connect(("127.0.0.1", cluster.client_port(member))).expect("connects");
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("writes");
        assert_eq!(client.read(&mut [0]).ok(), Some(0));
    }
    assert!(set_aside(&cluster, 2).is_empty() && state(&cluster, 2).join("CURRENT").exists());
    cluster.spawn(0);
    for member in [1, 2] {
        assert_equal(&cluster, member, "it is repaired");
        run(ledger.check(&cluster.endpoint(member))).expect("nothing is lost");
    }
}

/// The only sound state lacks entries that the damaged members have purged.
#[test]
fn a_state_that_is_too_old_repairs_nobody() {
    let (mut cluster, mut ledger) = with_data();
    cluster.stop(0);
    let before = metric(&cluster, 1, "etcd_server_proposals_applied_total").expect("a metric");
    eventually("the others purge what it lacks", || {
        run(ledger.write_once(&cluster.endpoint(1)));
        [1, 2].iter().all(|member| purged(&cluster, *member) > before as u64 + 10)
    });
    for member in [1, 2] {
        cluster.stop(member);
        harm(&cluster, member, "/CURRENT", Harm::Delete);
    }
    (0..3).for_each(|member| cluster.spawn(member));
    for member in [1, 2] {
        eventually("it says what it needs", || cluster.log(member).contains("is needed"));
        assert!(set_aside(&cluster, member).is_empty());
    }
    assert!(!http_ok(cluster.client_port(0), "/readyz"));
}

#[test]
fn a_member_that_is_damaged_again_and_again_refuses() {
    let (mut cluster, _) = with_data();
    for _ in 0..3 {
        cluster.stop(2);
        harm(&cluster, 2, "/CURRENT", Harm::Cut);
        cluster.spawn(2);
        assert_equal(&cluster, 2, "it is repaired");
    }
    cluster.stop(2);
    harm(&cluster, 2, "/CURRENT", Harm::Cut);
    cluster.spawn(2);
    cluster.expect_exit(2, 1);
    assert!(cluster.log(2).contains("after 3 damaged states, the member fetches no new state"));
    set_aside(&cluster, 2).iter().for_each(|aside| fs::remove_dir_all(aside).expect("as advised"));
    cluster.spawn(2);
    assert_equal(&cluster, 2, "it is repaired");
}

#[test]
fn a_restart_for_damage_keeps_the_name_and_forces_no_new_cluster() {
    let mut cluster = start::cluster(1, &["--backend-batch-interval=100ms"]);
    put_values(&cluster);
    cluster.stop(0);
    let link = cluster.dir().join("etcd");
    std::os::unix::fs::symlink(kelson_tests::binaries::kelson_binary(), &link).expect("links");
    cluster.members[0].binary = link;
    cluster.spawn_with(0, &["--force-new-cluster".to_owned()]);
    let new = cluster.reserve();
    ctl(&cluster, 0, &format!("member add m1 --learner --peer-urls={}", cluster.peer_url(new)));
    harm(&cluster, 0, "/values/", Harm::Flip);
    eventually("it has set its state aside", || {
        // The hash reads each value.
        kelson(["endpoint", "hashkv", "--endpoints", &cluster.endpoint(0)]);
        !set_aside(&cluster, 0).is_empty()
    });
    assert_eq!(ctl(&cluster, 0, "member list").lines().count(), 2);
    let name = fs::read_to_string(format!("/proc/{}/comm", cluster.pid(0).expect("it runs")));
    assert_eq!(name.expect("reads"), "etcd\n");
}

fn put_values(cluster: &Cluster) {
    for number in 0..20 {
        let put = request::put(format!("value/{number}"), request::random_value(number, 2000));
        run(async { kelson_tests::calls::put(&cluster.channel(0), put).await });
    }
}

#[test]
fn a_lost_log_is_not_hidden_by_a_damaged_state() {
    let (mut cluster, mut ledger) = with_data();
    cluster.stop(2);
    let log = cluster.data_dir(2).join("member/wal");
    let earlier = cluster.dir().join("earlier");
    tools::copy_dir(&log, &earlier);
    cluster.spawn(2);
    run(ledger.write_once(&cluster.endpoint(0)));
    assert_equal(&cluster, 2, "it has caught up");
    cluster.stop(2);
    fs::remove_dir_all(&log).expect("removes");
    fs::rename(earlier, log).expect("renames");
    harm(&cluster, 2, "/values/", Harm::Flip);
    cluster.spawn(2);
    tools::assert_contains(cluster.expect_exit(2, 1), "the log was lost or replaced");
    tools::assert_contains(kelson(["check", &cluster.data_flag(2)]).failure(1), "--rejoin");
    assert!(set_aside(&cluster, 2).is_empty());
}

#[test]
fn a_lone_member_goes_past_a_damaged_value_only_if_it_is_told_to() {
    let mut cluster =
        start::cluster(1, &["--snapshot-catchup-entries=1", "--backend-batch-interval=100ms"]);
    put_values(&cluster);
    eventually("the log is purged", || {
        ctl(&cluster, 0, "put other 1");
        purged(&cluster, 0) > 25
    });
    cluster.stop(0);
    let value = request::random_value(7, 2000);
    let [(path, mut bytes, at)] = Vec::from_iter(
        tools::files(&state(&cluster, 0)).into_iter().filter_map(|(path, bytes)| {
            bytes.windows(64).position(|it| it == &value[..64]).map(|at| (path, bytes, at))
        }),
    )
    .try_into()
    .expect("one file has the value");
    bytes[at] ^= 1;
    fs::write(&path, &bytes).expect("writes");
    let dir = cluster.data_flag(0);
    let to = format!("--to={}", cluster.dir().join("export").display());
    cluster.spawn(0);
    tools::assert_contains(cluster.expect_exit(0, 1), "--skip-damaged");
    tools::assert_contains(
        kelson(["recover", &dir, "--survivor", "--yes"]).failure(1),
        "--skip-damaged",
    );
    kelson(["export", &dir, &to]).failure(1);
    tools::assert_contains(kelson(["export", &dir, &to, "--skip-damaged"]).ok(), "lost: value/7\n");
    for last in ["--dry-run", "--yes"] {
        assert_eq!(fs::read(&path).expect("it is in place"), bytes);
        assert_eq!(
            kelson(["recover", &dir, "--survivor", "--skip-damaged", last]).ok(),
            "lost: value/7\n"
        );
    }
    assert!(cluster.data_dir(0).join("before-skip-1/member/state").exists());
    for dir in [cluster.data_dir(0), cluster.dir().join("export")] {
        cluster.members[0].data_dir = dir;
        cluster.start_member(0);
        let keys = ctl(&cluster, 0, "get value/ --prefix --keys-only");
        assert_eq!((keys.split_whitespace().count(), keys.contains("value/7")), (19, false));
        ctl(&cluster, 0, "put goes on");
        cluster.stop(0);
    }
}

/// The newest small values share a leaf with the users, the leases and the members.
#[test]
fn one_bit_in_a_leaf_or_in_the_metadata_costs_nothing() {
    let mut cluster =
        start::cluster(1, &["--snapshot-catchup-entries=1", "--backend-batch-interval=100ms"]);
    for kind in ["/slabs/", "/metadata/"] {
        ctl(&cluster, 0, &format!("put {kind} 1"));
        eventually("the log is purged", || {
            ctl(&cluster, 0, "put other 1");
            purged(&cluster, 0) > 3
        });
        let keys = ctl(&cluster, 0, "get / --prefix");
        cluster.stop(0);
        for (path, mut bytes) in tools::files(&state(&cluster, 0)) {
            let slot = path.file_name().and_then(|name| name.to_str()?.parse().ok());
            if path.to_string_lossy().contains(kind) {
                bytes
                    .iter_mut()
                    .skip(10)
                    .step_by(slot.unwrap_or(usize::MAX))
                    .for_each(|byte| *byte ^= 4);
                fs::write(path, bytes).expect("writes");
            }
        }
        let said =
            kelson(["recover", &cluster.data_flag(0), "--survivor", "--skip-damaged", "--yes"]);
        assert!(said.err.contains("The damaged files are in"), "{said:?}");
        cluster.start_member(0);
        assert_eq!(ctl(&cluster, 0, "get / --prefix"), keys);
    }
}
