//! A cluster that has replaced its data 200 times takes no more than after 100 times, and has lost nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, followers_of};
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::metrics::metrics_at;
use kelson_tests::tools::{bytes_below, temp_dir};
use kelson_tests::watch::Watcher;
use kelson_tests::{calls, request, run, start};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

const CYCLES: u64 = 200;
/// In each period, one member is frozen for the first third and restarted at the end.
const PERIOD: u64 = 25;
/// Keys that each cycle replaces. Together they have about 5 MB.
const KEYS: u64 = 2000;
/// Keys of each cycle that stay for two periods, scattered among its others, so that they hold its files and leaves.
const SURVIVORS: u64 = 40;
const LEASED: u64 = 200;
const READERS_EVERY: u64 = 5;

/// Each figure with the difference that is only noise.
const FIGURES: [(&str, u64); 5] = [
    ("bytes of the state", 8 << 20),
    ("bytes of the log", 64 << 20),
    ("bytes of anonymous memory", 24 << 20),
    ("open files", 8),
    ("milliseconds of CPU for a restart", 250),
];

fn put(key: String, cycle: u64, number: u64, lease: i64) -> pb::PutRequest {
    let mut rng = fastrand::Rng::with_seed(cycle << 32 | number);
    let len = match number % 500 {
        0 => 300_000,
        1..25 => 20_000,
        25..200 => 2000,
        _ => 100,
    };
    // Some values compress, and some do not.
    let mut value = vec![0; rng.usize(len / 2..len * 3 / 2)];
    let random = value.len() / rng.usize(1..5);
    rng.fill(&mut value[..random]);
    request::leased(key, value, lease)
}

/// Returns its last revision.
async fn replace_data(channel: Channel, cycle: u64) -> i64 {
    // In some cycles, a watcher reads nothing until all is written.
    let start = calls::range(&channel, request::get("a")).await.header.expect("a header").revision;
    let mut slow = None;
    if cycle.is_multiple_of(READERS_EVERY) {
        slow = Some(watch_keys(&channel, start + 1).await);
    }

    let lease = calls::grant(&channel, 5).await;
    let leased = (0..LEASED).map(|it| put(format!("leased/{cycle}/{it}"), cycle, 100 + it, lease));
    let others = (0..KEYS).flat_map(|number| {
        let survivor = format!("survivor/{}/{number}", cycle % (2 * PERIOD));
        let keys = [
            Some(format!("key/{number}")),
            (number % (KEYS / SURVIVORS) == 49).then_some(survivor),
        ];
        keys.into_iter().flatten().map(move |key| put(key, cycle, number, 0))
    });
    let mut kv = KvClient::new(channel.clone());
    let written = stream::iter(leased.chain(others))
        .map(async |put| (put.key.clone(), calls::try_put(&channel, put).await.expect("a put")));
    let written: BTreeMap<_, _> = written.buffer_unordered(64).collect().await;
    let revision = *written.values().max().expect("a write");
    if let Some(slow) = slow {
        check_readers(&channel, cycle, start, slow, &written).await;
    }
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a compaction");
    revision
}

async fn watch_keys(channel: &Channel, start_revision: i64) -> Watcher {
    let create = pb::WatchCreateRequest { start_revision, ..request::watcher("key/", "key0") };
    Watcher::open_with(channel, request::watch(create)).await
}

/// A list has what was acknowledged, and an old read nothing newer. A slow and a late watcher get each
/// put in order, and a snapshot arrives whole.
async fn check_readers(
    channel: &Channel,
    cycle: u64,
    start: i64,
    slow: Watcher,
    written: &BTreeMap<Bytes, i64>,
) {
    let mut revisions = Vec::new();
    let mut page = pb::RangeRequest { limit: 100, ..request::range("key/", "key0") };
    let old = calls::range(channel, pb::RangeRequest { revision: start, ..page.clone() }).await;
    assert!(old.kvs.iter().all(|kv| kv.mod_revision <= start), "a read at {start} is newer");
    while let listed = calls::range(channel, page.clone()).await.kvs
        && let Some(last) = listed.last()
    {
        page.key = [&last.key[..], b"\0"].concat().into();
        for kv in listed {
            let number = String::from_utf8_lossy(&kv.key[4..]).parse().expect("a number");
            let is_right = kv.value == put(String::new(), cycle, number, 0).value;
            assert!(is_right && kv.mod_revision == written[&kv.key], "cycle {cycle}, key {number}");
            revisions.push(kv.mod_revision);
        }
    }
    revisions.sort_unstable();
    assert_eq!(revisions.len() as u64, KEYS);
    for mut watcher in [slow, watch_keys(channel, start + 1).await] {
        let responses =
            watcher.until(revisions[revisions.len() - 1], TIMEOUT).await.expect("events");
        let events = responses.into_iter().flat_map(|it| it.events).filter_map(|it| it.kv);
        assert!(events.map(|kv| kv.mod_revision).eq(revisions.iter().copied()), "cycle {cycle}");
    }
    let snapshot = MaintenanceClient::new(channel.clone()).snapshot(pb::SnapshotRequest {}).await;
    let left = snapshot
        .expect("a snapshot")
        .into_inner()
        .map(|part| part.expect("a part").remaining_bytes);
    assert_eq!(left.collect::<Vec<_>>().await.last(), Some(&0));
}

/// The number at this position of a file of the process.
fn process_number(pid: u32, file: &str, position: usize) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).expect("it runs");
    text.split(' ').nth(position).and_then(|word| word.parse().ok()).expect("a number")
}

/// All of [`FIGURES`] but the last.
fn usage(cluster: &Cluster, member: usize) -> [u64; 4] {
    let pid = cluster.pid(member).expect("it runs");
    let dir = cluster.data_dir(member).join("member");
    let pages = process_number(pid, "statm", 1).saturating_sub(process_number(pid, "statm", 2));
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").count();
    let memory = pages * rustix::param::page_size() as u64;
    [bytes_below(&dir.join("state")), bytes_below(&dir.join("wal")), memory, files as u64]
}

fn restart_millis(cluster: &mut Cluster, member: usize) -> u64 {
    cluster.restart(member);
    let pid = cluster.pid(member).expect("it runs");
    let ticks = process_number(pid, "stat", 13) + process_number(pid, "stat", 14);
    ticks * 1000 / rustix::param::clock_ticks_per_second()
}

fn hash_at(cluster: &Cluster, member: usize, revision: i64) -> Option<u32> {
    run(async { calls::try_hash(&cluster.channel(member), revision).await }).ok().map(|it| it.hash)
}

#[test]
#[ignore = "it needs a release build, and minutes"]
fn files_memory_and_restarts_stay_level() {
    let backups = temp_dir();
    let to = format!("--backup-to={}", backups.path().display());
    let flags = [&to, "--backup-interval=10s", "--backup-keep=2", "--memory-limit=512MiB"];
    let mut cluster = start::cluster(3, &flags);
    let leader = run(cluster.leader());
    let [lagging, restarted] = followers_of(leader);
    // The highest figures of each period, by member.
    let mut periods = Vec::new();
    for first in (0..CYCLES).step_by(PERIOD as usize) {
        let mut highest = [[0; FIGURES.len()]; 3];
        let mut revision = 0;
        cluster.pause(lagging);
        for cycle in first..first + PERIOD {
            if cycle == first + PERIOD / 3 {
                cluster.resume(lagging);
            }
            revision = run(async { replace_data(cluster.channel(leader), cycle).await });
            for (member, highest) in highest.iter_mut().enumerate() {
                let figures = highest.iter_mut().zip(usage(&cluster, member));
                figures.for_each(|(highest, now)| *highest = now.max(*highest));
            }
        }
        let hash = hash_at(&cluster, leader, revision).expect("a hash");
        for member in [lagging, restarted] {
            eventually("the members agree", || hash_at(&cluster, member, revision) == Some(hash));
        }
        // Its checkpoint follows, so that the restart applies little of the log.
        std::thread::sleep(Duration::from_secs(1));
        highest[restarted][4] = restart_millis(&mut cluster, restarted);
        let agrees = |cluster: &Cluster| hash_at(cluster, restarted, revision) == Some(hash);
        assert!(agrees(&cluster), "the hash differs after a stop");
        cluster.kill(restarted);
        cluster.start_member(restarted);
        assert!(agrees(&cluster), "the hash differs after a kill");
        let streams =
            || metrics_at(cluster.client_port(leader))["etcd_debugging_mvcc_watch_stream_total"];
        eventually("the watch streams are closed", || streams() == 0.0);
        println!("cycle {}: {highest:?}", first + PERIOD);
        periods.push(highest);
    }
    assert!(bytes_below(backups.path()) > 1 << 20, "no backup was made");
    let (earlier, later) = periods[2..].split_at(3);
    for member in 0..3 {
        for (figure, (name, noise)) in FIGURES.into_iter().enumerate() {
            let of = |period: &[[u64; 5]; 3]| period[member][figure];
            let before = earlier.iter().map(of).max().expect("three periods");
            let mut after = Vec::from_iter(later.iter().map(of));
            after.sort_unstable();
            assert!(
                after[1] <= before + before / 10 + noise,
                "m{member}, {name}: {before}, then {after:?}"
            );
        }
    }
}
