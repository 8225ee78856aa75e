//! Full disks, on real file systems: a member with a full disk affects only itself and recovers on
//! its own, a single member or a majority refuses writes until there is space again, and small
//! volumes are usable. A database that has reached its quota recovers on its own, too.

mod defragment;
mod large_values;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, MemberSetup, once_healthy};
use kelson_testkit::{TIMEOUT, eventually_async};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{Image, Kind};
use kelson_tests::request::random_value;
use kelson_tests::tools::kelson;
use kelson_tests::watch::Watcher;
use kelson_tests::{calls, request, run, start};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;

const MIB: u64 = 1 << 20;

fn setup(image: &Image) -> MemberSetup {
    MemberSetup { data_dir: Some(image.mount_point().join("data")), ..MemberSetup::default() }
}

/// Fills a file system until a member can write only `bytes`, with the blocks that ext4 keeps for root. Returns
/// the file that takes up the space.
fn leave(image: &Image, bytes: u64) -> PathBuf {
    let taken = free(&image.mount_point()).saturating_sub(bytes);
    let path = image.mount_point().join("filler");
    let file = std::fs::File::create(&path).expect("make the filler");
    let flags = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(&file, flags, 0, taken).expect("there was room");
    path
}

/// Fills a file system to its last block, also those that only root may use. Returns the file that
/// takes up the space.
fn fill(image: &Image) -> PathBuf {
    let path = image.mount_point().join("filler");
    let file = std::fs::File::create(&path).expect("make the filler");
    let flags = rustix::fs::FallocateFlags::empty();
    let mut taken = 0;
    let mut step = 1 << 30;
    while step >= 4096 {
        match rustix::fs::fallocate(&file, flags, taken, step) {
            Ok(()) => taken += step,
            Err(rustix::io::Errno::NOSPC) => step /= 2,
            Err(error) => panic!("fill the disk: {error}"),
        }
    }
    path
}

async fn put(
    cluster: &Cluster,
    member: usize,
    key: &str,
    bytes: usize,
) -> Result<(), tonic::Status> {
    let put = request::put(key, vec![7; bytes]);
    let ask = || async { KvClient::new(cluster.channel(member)).put(put.clone()).await };
    let answer = tokio::time::timeout(TIMEOUT, once_healthy(ask)).await;
    answer.map_err(|_| tonic::Status::deadline_exceeded("no answer"))?.map(drop)
}

async fn until_refused(cluster: &Cluster, member: usize, reason: &str) {
    eventually_async("it refuses writes", async || match put(cluster, member, "full", 1).await {
        Err(status) if status.message().contains(reason) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn alarms(cluster: &Cluster, member: usize) -> usize {
    let ask = || async {
        let request = pb::AlarmRequest::default();
        MaintenanceClient::new(cluster.channel(member)).alarm(request).await
    };
    once_healthy(ask).await.expect("the alarms").alarms.len()
}

/// Checks with a local read whether the member itself has the key.
async fn has(cluster: &Cluster, member: usize, key: &str) -> Result<(), String> {
    let request = pb::RangeRequest { serializable: true, ..request::get(key) };
    let answer = KvClient::new(cluster.channel(member)).range(request).await;
    let count = answer.map_err(|status| status.to_string())?.into_inner().count;
    if count == 1 { Ok(()) } else { Err(format!("no {key}")) }
}

#[test]
fn one_full_disk_stops_nobody_else() {
    let mut image = Image::new(Kind::Ext4, 700);
    let setups = vec![setup(&image), MemberSetup::default(), MemberSetup::default()];
    let mut cluster = Cluster::start_at(&kelson_binary(), setups, &[]);
    run(async {
        let full = 0;
        eventually_async("it leads", async || {
            let moved = cluster.move_leader(cluster.leader().await, full).await;
            if cluster.leader().await == full { Ok(()) } else { moved }
        })
        .await;
        put(&cluster, full, "before", 1).await.expect("there is room");

        let filler = leave(&image, 40 * MIB);
        eventually_async("another one leads", async || cluster.leader().await != full).await;
        // This is more than fits on the full disk.
        for number in 0..80 {
            let key = format!("large {number}");
            put(&cluster, 1, &key, 1_000_000).await.expect("the others have room");
        }
        assert_eq!(alarms(&cluster, 1).await, 0, "the cluster is not out of space");

        std::fs::remove_file(filler).expect("make room again");
        eventually_async("it has caught up", async || has(&cluster, full, "large 79").await).await;
        eventually_async("it takes writes again", async || put(&cluster, full, "after", 1).await)
            .await;
        let log = cluster.log(full);
        assert!(log.contains("nearly full"), "it says why: {}", cluster.log_tail(full));
    });
    cluster.stop(0);
    drop(cluster);
    image.unmount();
}

/// The value that was acknowledged at each revision.
type Acknowledged = Arc<Mutex<BTreeMap<i64, String>>>;

/// Writes through one member until the test ends.
async fn keep_writing(channel: Channel, member: usize, acknowledged: Acknowledged) {
    let mut client = KvClient::new(channel);
    for number in 0..=u64::MAX {
        let value = format!("{member} {number}");
        let request = request::put(format!("load {member}"), &value);
        if let Ok(Ok(answer)) = tokio::time::timeout(TIMEOUT, client.put(request)).await {
            let revision = answer.into_inner().header.expect("a header").revision;
            acknowledged.lock().expect("no writer panics").insert(revision, value);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Adds what the watcher receives up to a revision to the history: the value at each revision.
async fn follow(watcher: &mut Watcher, history: &mut BTreeMap<i64, String>, revision: i64) {
    for response in watcher.until(revision, TIMEOUT).await.expect("the watcher goes on") {
        for kv in response.events.into_iter().filter_map(|event| event.kv) {
            history.insert(kv.mod_revision, String::from_utf8_lossy(&kv.value).into_owned());
        }
    }
}

/// Checks that everything but writes goes on, and returns the revision of the last change.
async fn all_but_writes_go_on(cluster: &Cluster, member: usize, compacted: i64) -> i64 {
    let mut client = KvClient::new(cluster.channel(member));
    let request = request::delete("before", "");
    let deleted = client.delete_range(request).await.expect("a deletion").into_inner();
    assert_eq!(deleted.deleted, 1);
    let request = pb::CompactionRequest { revision: compacted, ..Default::default() };
    client.compact(request).await.expect("a compaction");
    let leased = request::get("leased");
    eventually_async("the lease ends", async || {
        client.range(leased.clone()).await.expect("a read").into_inner().count == 0
    })
    .await;
    deleted.header.expect("a header").revision
}

/// Fills the disks of one member, of a majority and of all, and frees them again, under a load.
#[test]
fn a_cluster_is_itself_again_once_full_disks_have_room() {
    let mut images: Vec<Image> = (0..3).map(|_| Image::new(Kind::Ext4, 700)).collect();
    let setups = images.iter().map(setup).collect();
    let mut cluster = Cluster::start_at(&kelson_binary(), setups, &[]);
    run(async {
        let mut watcher = Watcher::open(&cluster.channel(2), 1).await;
        let mut history = BTreeMap::new();
        let acknowledged = Acknowledged::default();
        let writers: Vec<_> = (0..3)
            .map(|member| {
                tokio::spawn(keep_writing(cluster.channel(member), member, acknowledged.clone()))
            })
            .collect();
        for full in [&[0][..], &[0, 1], &[0, 1, 2]] {
            let lease = calls::grant(&cluster.channel(2), 5).await;
            put(&cluster, 0, "before", 1).await.expect("there is room");
            let leased =
                calls::try_put(&cluster.channel(2), request::leased("leased", "", lease)).await;
            let first = leased.expect("there is room");
            follow(&mut watcher, &mut history, first).await;
            let fillers: Vec<_> = full.iter().map(|member| fill(&images[*member])).collect();

            if full.len() == 1 {
                eventually_async("another one leads", async || cluster.leader().await != 0).await;
                for member in [1, 2] {
                    put(&cluster, member, "during", 1).await.expect("a majority has room");
                }
            } else {
                for member in 0..3 {
                    until_refused(&cluster, member, "space exceeded").await;
                }
            }
            let last = all_but_writes_go_on(&cluster, 2, first).await;
            follow(&mut watcher, &mut history, last).await;
            // A member can stop with a full disk, too.
            cluster.stop(0);
            fillers.iter().for_each(|filler| std::fs::remove_file(filler).expect("make room"));
            let freed = Instant::now();
            cluster.spawn(0);
            for member in 0..3 {
                eventually_async("it takes writes", async || {
                    put(&cluster, member, "after", 1).await
                })
                .await;
            }
            eventually_async("no alarm is left", async || alarms(&cluster, 0).await == 0).await;
            println!("{} full disks: normal {:?} after there is room", full.len(), freed.elapsed());
        }
        writers.iter().for_each(tokio::task::JoinHandle::abort);
        let acknowledged = acknowledged.lock().expect("no writer panics").clone();
        let last = *acknowledged.last_key_value().expect("writes").0;
        follow(&mut watcher, &mut history, last).await;
        let revisions: Vec<i64> = history.keys().copied().collect();
        assert!(revisions.windows(2).all(|pair| pair[1] == pair[0] + 1), "no revision is missing");
        for (revision, value) in &acknowledged {
            assert_eq!(history.get(revision), Some(value), "acknowledged at {revision}");
        }
        println!("{} acknowledged writes, all there", acknowledged.len());
    });
    drop(cluster);
    images.iter_mut().for_each(Image::unmount);
}

/// The log of the killed member lacks the entries that the member received but could not write. If
/// a leader had counted them as replicated, it would now conclude that the member has lost data.
#[test]
fn a_member_that_was_killed_with_a_full_disk_catches_up() {
    let mut image = Image::new(Kind::Ext4, 700);
    let setups = vec![setup(&image), MemberSetup::default(), MemberSetup::default()];
    let mut cluster = Cluster::start_at(&kelson_binary(), setups, &[]);
    run(async {
        let full = 0;
        put(&cluster, 1, "before", 1).await.expect("there is room");
        let filler = leave(&image, 40 * MIB);
        eventually_async("another one leads", async || cluster.leader().await != full).await;
        // This is more than the log's spare segments can hold.
        for number in 0..160 {
            put(&cluster, 1, &format!("large {number}"), 1_000_000).await.expect("a put");
        }
        // Each new leader asks the member with the full disk which log entries it has.
        for _ in 0..3 {
            eventually_async("the other one takes over", async || {
                let leader = cluster.leader().await;
                cluster.move_leader(leader, if leader == 1 { 2 } else { 1 }).await
            })
            .await;
            put(&cluster, 1, "moved", 1_000_000).await.expect("a put");
        }
        cluster.kill(full);
        std::fs::remove_file(filler).expect("make room again");
        cluster.spawn(full);
        cluster.try_ready(full).unwrap_or_else(|log| panic!("it starts again: {log}"));
        eventually_async("it has caught up", async || has(&cluster, full, "large 159").await).await;
    });
    drop(cluster);
    image.unmount();
}

#[test]
fn a_lone_member_takes_writes_again_once_there_is_room() {
    let mut image = Image::new(Kind::Ext4, 700);
    let cluster = Cluster::start_at(&kelson_binary(), vec![setup(&image)], &[]);
    run(async {
        put(&cluster, 0, "before", 1).await.expect("there is room");
        let filler = leave(&image, 40 * MIB);
        until_refused(&cluster, 0, "database space exceeded").await;
        has(&cluster, 0, "before").await.expect("it answers reads");
        std::fs::remove_file(filler).expect("make room again");
        eventually_async("it takes writes again", async || put(&cluster, 0, "after", 1).await)
            .await;
        assert_eq!(alarms(&cluster, 0).await, 0);
    });
    drop(cluster);
    image.unmount();
}

#[test]
fn snapshots_for_a_full_disk_are_retried_with_backoff() {
    let mut image = Image::new(Kind::Ext4, 700);
    let setups = vec![setup(&image), MemberSetup::default(), MemberSetup::default()];
    let short_log = ["--snapshot-catchup-entries=1".to_owned()];
    let mut cluster = Cluster::start_at(&kelson_binary(), setups, &short_log);
    cluster.stop(0);
    let filler = leave(&image, 40 * MIB);
    run(async {
        for _ in 0..80 {
            put(&cluster, 1, "missed", 1).await.expect("a put");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        cluster.spawn(0);
        let failures = || {
            let logs = (1..3).map(|member| cluster.log(member));
            let is_failure =
                |line: &&str| line.contains("failed to send") && line.contains("too full");
            logs.map(|log| log.lines().filter(is_failure).count()).sum::<usize>()
        };
        eventually_async("a snapshot fails", async || failures() > 0).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(failures() <= 7, "{}", failures());
        std::fs::remove_file(filler).expect("make room again");
        eventually_async("it has caught up", async || has(&cluster, 0, "missed").await).await;
    });
    drop(cluster);
    image.unmount();
}

#[test]
fn small_volumes_are_used() {
    for (megabytes, values) in [(64, 10), (128, 30), (300, 80)] {
        let mut image = Image::new(Kind::Ext4, megabytes);
        let cluster = Cluster::start_at(&kelson_binary(), vec![setup(&image)], &[]);
        run(async {
            for number in 0..values {
                let key = format!("{number}");
                let taken = put(&cluster, 0, &key, 200_000).await;
                let free = free(&image.mount_point()) / MIB;
                taken.unwrap_or_else(|e| panic!("{megabytes} MB, put {number}, {free} free: {e}"));
            }
        });
        drop(cluster);
        image.unmount();
    }
}

fn free(dir: &Path) -> u64 {
    kelson_storage::DiskSpace::of(dir).expect("it is mounted").free_bytes
}

/// Writes that were under way when the quota was reached got its error, and were applied all the same.
#[test]
fn a_write_that_the_quota_refuses_has_not_happened() {
    let quota = format!("--quota-backend-bytes={}", 8 * MIB);
    let cluster = start::cluster(1, &[&quota]);
    let writer = async |writer: u64| {
        let mut client = KvClient::new(cluster.channel(0));
        for number in 0..10_000 {
            let key = format!("{writer}/{number}");
            let put = request::put(&key, random_value(writer << 32 | number, 7000));
            let Err(refusal) = client.put(put).await else { continue };
            assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
            let found = client.range(request::get(&key));
            return assert_eq!(found.await.expect("reads go on").into_inner().count, 0, "{key}");
        }
        panic!("the quota is never reached");
    };
    run(futures::future::join_all((0..32).map(writer)));
}

/// Nobody defragments, and nobody ends the alarm.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_quota_needs_no_command_but_deletion() {
    let quota = format!("--quota-backend-bytes={}", 24 * MIB);
    let cluster = start::cluster(3, &[&quota]);
    let mut client = KvClient::new(cluster.channel(0));
    // Files of data that cannot be compressed.
    let request =
        |number: u64| request::put(format!("key {number}"), random_value(number, 100_000));
    let mut written = 0..100_000;
    let refusal = loop {
        let number = written.next().expect("the quota is reached");
        if let Err(refusal) = client.put(request(number)).await {
            break refusal;
        }
    };
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
    assert_ne!(alarms(&cluster, 0).await, 0);

    delete_and_compact(&cluster, false).await;
    eventually_async("there is room again", async || client.put(request(0)).await).await;
    eventually_async("no alarm is left", async || alarms(&cluster, 0).await == 0).await;
}

const SHORT_QUOTA: &str = "--quota-backend-bytes=8388608";

/// Puts 8 MB of short values, or as many as the member takes. Their keys begin with each of `names` in
/// turn: removing those of one name rewrites each leaf, so the files grow until a defragmentation.
async fn put_short_values(cluster: &Cluster, names: [&str; 3]) {
    let mut client = KvClient::new(cluster.channel(0));
    let mut random = fastrand::Rng::with_seed(7);
    for _ in 0..200 {
        let puts = names.repeat(33).into_iter().map(|name| {
            let key = format!("{name} {}", random.u32(..));
            request::put_op(key, random_value(random.u64(..), 400))
        });
        if client.txn(request::txn(puts)).await.is_err() {
            break;
        }
    }
}

/// Fills [`SHORT_QUOTA`]. A third of the keys begin with `key`.
async fn fill_with_short_values(cluster: &Cluster) {
    put_short_values(cluster, ["key", "kept", "kept"]).await;
    let refused = async || put(cluster, 0, "new", 1).await.err();
    let refusal = eventually_async("the quota is reached", refused).await;
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
}

async fn delete_and_compact(cluster: &Cluster, physical: bool) {
    let mut client = KvClient::new(cluster.channel(0));
    let all = request::delete("key", "kez");
    let deleted = client.delete_range(all).await.expect("deletions go on").into_inner();
    let revision = deleted.header.expect("a header").revision;
    client.compact(pb::CompactionRequest { revision, physical }).await.expect("compacts");
}

/// The member looks at its alarm and its files every 5 s, and defragments them if data was deleted.
async fn let_it_check_its_space() {
    tokio::time::sleep(Duration::from_secs(11)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_alarm_ends_once_a_snapshot_lets_go_of_the_deleted_rows() {
    let cluster = start::cluster(1, &[SHORT_QUOTA]);
    fill_with_short_values(&cluster).await;
    let mut slow = MaintenanceClient::new(cluster.channel(0));
    let mut snapshot = slow.snapshot(pb::SnapshotRequest {}).await.expect("opens").into_inner();
    snapshot.message().await.expect("a first part");
    delete_and_compact(&cluster, false).await;
    let_it_check_its_space().await;
    while snapshot.message().await.expect("a further part").is_some() {}
    eventually_async("there is room again", async || put(&cluster, 0, "new", 1).await).await;
}

fn raising_nospace(member_id: u64) -> pb::AlarmRequest {
    pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id,
        alarm: pb::AlarmType::Nospace.into(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_a_client_raises_stays() {
    let cluster = start::cluster(1, &[]);
    put(&cluster, 0, "before", 1).await.expect("there is room");
    let request = raising_nospace(cluster.id(0).await);
    MaintenanceClient::new(cluster.channel(0)).alarm(request).await.expect("it is raised");
    // The member's own alarm ends at the third check that finds room.
    let_it_check_its_space().await;
    let_it_check_its_space().await;
    let refusal = put(&cluster, 0, "new", 1).await.expect_err("the alarm stands");
    assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
}

/// So it is if a member dies between proposing its alarm and receiving the entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_its_member_learns_of_after_a_start_ends() {
    let mut cluster = start::cluster(3, &[]);
    let request = raising_nospace(cluster.id(2).await);
    cluster.stop(2);
    let raise = async || MaintenanceClient::new(cluster.channel(0)).alarm(request).await;
    eventually_async("the alarm is raised", raise).await;
    put(&cluster, 0, "new", 1).await.expect_err("the alarm stands");
    (0..2).for_each(|member| cluster.stop(member));
    cluster.spawn(2);
    let_it_check_its_space().await;
    (0..2).for_each(|member| cluster.spawn(member));
    eventually_async("the alarm ends", async || put(&cluster, 0, "new", 1).await).await;
}
