//! A member whose state is damaged gets another member's, without a command and without a supervisor.

use std::fs;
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

fn paths(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { paths(&path) } else { vec![path] }).collect()
}

/// Harms the longest file of a kind.
fn harm(cluster: &Cluster, member: usize, kind: &str, harm: Harm) {
    let len = |path: &PathBuf| path.metadata().map_or(0, |about| about.len());
    let mut all = paths(&state(cluster, member));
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
    let damaged = tools::files(&state(&cluster, 2)).into_iter().map(|(_, bytes)| bytes);
    let damaged = Vec::from_iter(damaged);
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
    assert!(tools::files(aside).into_iter().map(|(_, bytes)| bytes).eq(damaged));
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
    assert!(cluster.log(2).contains("damaged 3 times before"));
    set_aside(&cluster, 2).iter().for_each(|aside| fs::remove_dir_all(aside).expect("as advised"));
    cluster.spawn(2);
    assert_equal(&cluster, 2, "it is repaired");
}
