//! A cluster that has replaced its data 200 times takes no more than after 100 times.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually;
use kelson_tests::programs::kelson_binary;
use kelson_tests::run;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

const TURNS: u64 = 200;
/// In each period, one member is frozen for the first third and restarted at the end.
const PERIOD: u64 = 25;
/// Keys that each turn replaces. Together they have about 5 MB.
const KEYS: u64 = 2000;
/// Keys of each turn that stay for two periods, scattered among its others, so that they hold its files and leaves.
const SURVIVORS: u64 = 40;
const LEASED: u64 = 200;

/// Each figure with the difference that is only noise.
const FIGURES: [(&str, u64); 5] = [
    ("bytes of the state", 8 << 20),
    ("bytes of the log", 64 << 20),
    ("bytes of anonymous memory", 24 << 20),
    ("open files", 8),
    ("milliseconds of CPU for a restart", 250),
];

fn put(key: String, (turn, number): (u64, u64), lease: i64) -> pb::PutRequest {
    let mut rng = fastrand::Rng::with_seed(turn << 32 | number);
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
    pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }
}

/// Returns its last revision.
async fn turn_over(channel: Channel, turn: u64) -> i64 {
    let mut leases = LeaseClient::new(channel.clone());
    let lease = leases.lease_grant(pb::LeaseGrantRequest { ttl: 5, id: 0 }).await;
    let lease = lease.expect("a lease").into_inner().id;
    let leased = (0..LEASED).map(|it| put(format!("leased/{turn}/{it}"), (turn, 100 + it), lease));
    let others = (0..KEYS).flat_map(|number| {
        let survivor = format!("survivor/{}/{number}", turn % (2 * PERIOD));
        let keys = [
            Some(format!("key/{number}")),
            (number % (KEYS / SURVIVORS) == 49).then_some(survivor),
        ];
        keys.into_iter().flatten().map(move |key| put(key, (turn, number), 0))
    });
    let mut kv = KvClient::new(channel);
    let revisions = stream::iter(leased.chain(others)).map(|put| {
        let mut kv = kv.clone();
        async move { kv.put(put).await.expect("a put").get_ref().header.expect("a header").revision }
    });
    let revision = revisions.buffer_unordered(64).fold(0, async |a, b| b.max(a)).await;
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a compaction");
    revision
}

fn bytes_in(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| Some((entry.metadata().ok()?, entry.path())));
    sizes.map(|(file, path)| if file.is_dir() { bytes_in(&path) } else { file.len() }).sum()
}

/// The number at this position of a file of the process.
fn process_number(pid: u32, file: &str, position: usize) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).expect("it runs");
    text.split(' ').nth(position).and_then(|word| word.parse().ok()).expect("a number")
}

/// All of [`FIGURES`] but the last.
fn usage(cluster: &Cluster, member: usize) -> [u64; 4] {
    let (pid, dir) =
        (cluster.pid(member).expect("it runs"), cluster.data_dir(member).join("member"));
    let pages = process_number(pid, "statm", 1).saturating_sub(process_number(pid, "statm", 2));
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").count();
    let memory = pages * rustix::param::page_size() as u64;
    [bytes_in(&dir.join("state")), bytes_in(&dir.join("wal")), memory, files as u64]
}

fn restart_millis(cluster: &mut Cluster, member: usize) -> u64 {
    cluster.stop(member);
    cluster.spawn(member);
    cluster.wait_ready(member);
    let pid = cluster.pid(member).expect("it runs");
    let ticks = process_number(pid, "stat", 13) + process_number(pid, "stat", 14);
    ticks * 1000 / rustix::param::clock_ticks_per_second()
}

fn hash_at(cluster: &Cluster, member: usize, revision: i64) -> Option<u32> {
    let request = pb::HashKvRequest { revision };
    let hash =
        run(async { MaintenanceClient::new(cluster.channel(member)).hash_kv(request).await });
    hash.ok().map(|it| it.get_ref().hash)
}

#[test]
#[ignore = "it needs a release build, and minutes"]
fn files_memory_and_restarts_stay_level() {
    let backups = tempfile::tempdir().expect("a directory");
    let to = format!("--backup-to={}", backups.path().display());
    let flags = [&to, "--backup-interval=10s", "--backup-keep=2", "--memory-limit=512MiB"];
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags.map(str::to_owned));
    let leader = run(cluster.leader());
    let (lagging, restarted) = ((leader + 1) % 3, (leader + 2) % 3);
    // The highest figures of each period, by member.
    let mut periods = Vec::new();
    for first in (0..TURNS).step_by(PERIOD as usize) {
        let (mut highest, mut revision) = ([[0; FIGURES.len()]; 3], 0);
        cluster.pause(lagging);
        for turn in first..first + PERIOD {
            if turn == first + PERIOD / 3 {
                cluster.resume(lagging);
            }
            revision = run(async { turn_over(cluster.channel(leader), turn).await });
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
        println!("turn {}: {highest:?}", first + PERIOD);
        periods.push(highest);
    }
    assert!(bytes_in(backups.path()) > 1 << 20, "no backup was made");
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
