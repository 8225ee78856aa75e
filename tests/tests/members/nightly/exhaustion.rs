//! Fills members until they refuse, and then does only what they advise. Each seed draws the volumes, the
//! memory limit, the data and the faults. Needs root.
//!
//! `KELSON_EXHAUSTION_SEEDS=FIRST..END` chooses the seeds of the long test.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{Image, Kind};
use kelson_tests::tools::{kelson, temp_dir};
use kelson_tests::{request, run};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

/// After the operator has begun, the cluster takes writes and all members have caught up within this time.
const RECOVERY: Duration = Duration::from_secs(60);
/// One in so many batches is not deleted.
const KEPT_EVERY: u64 = 64;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    TinyKeys,
    LeaseEach,
    /// Values that do not compress, and stay in sled's leaves.
    ShortValues,
    LargeValues,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    seed: u64,
    members: usize,
    /// `None` is tmpfs.
    file_system: Option<Kind>,
    volume_mib: u64,
    memory_mib: u64,
    shape: Shape,
    writers: usize,
    pause: Duration,
    kills: bool,
    /// A member is down from this batch until the operator has begun.
    lags_from: Option<u64>,
    /// The operator first deletes every second batch, and the rest only if that has not helped.
    begins_with_half: bool,
}

impl Plan {
    fn draw(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let members = if random.bool() { 1 } else { 3 };
        let file_system = [Some(Kind::Ext4), Some(Kind::Xfs), None][random.usize(..3)];
        // mkfs.xfs refuses less.
        let least: f64 = if matches!(file_system, Some(Kind::Xfs)) { 320.0 } else { 100.0 };
        let shapes = [Shape::TinyKeys, Shape::LeaseEach, Shape::ShortValues, Shape::LargeValues];
        let shape = shapes[random.usize(..shapes.len())];
        Self {
            seed,
            members,
            file_system,
            volume_mib: (least * (2048.0 / least).powf(random.f64().powi(2))) as u64,
            memory_mib: [192, 256, 384, 512][random.usize(..4)],
            shape,
            writers: [1, 4, 16, 64][random.usize(..4)],
            pause: Duration::from_millis([0, 0, 2][random.usize(..3)]),
            kills: random.bool(),
            lags_from: (members == 3 && random.bool()).then(|| [0, 100, 600][random.usize(..3)]),
            begins_with_half: random.bool(),
        }
    }

    fn keys_per_batch(self) -> u64 {
        if self.shape == Shape::LargeValues { 1 } else { 128 }
    }

    fn prefix(self, batch: u64) -> String {
        match batch {
            _ if batch.is_multiple_of(KEPT_EVERY) => format!("k/{batch:06}/"),
            _ if batch.is_multiple_of(2) => format!("d/0/{batch:06}/"),
            _ => format!("d/1/{batch:06}/"),
        }
    }

    fn puts(self, batch: u64) -> Vec<pb::PutRequest> {
        let mut random = fastrand::Rng::with_seed(self.seed << 32 | batch);
        let put = |number: u64| {
            let (name, len) = match self.shape {
                Shape::TinyKeys => ("", 4),
                Shape::LeaseEach => ("services/production/checkout/instances/", 16),
                Shape::ShortValues => ("registry/events/some-namespace/some-deployment-", 400),
                Shape::LargeValues => ("secrets/", random.usize(20_000..600_000)),
            };
            let mut value = vec![0; len];
            random.fill(&mut value);
            let lease = if self.shape == Shape::LeaseEach { 1 + batch * 128 + number } else { 0 };
            let key = format!("{}{name}{number:03}", self.prefix(batch));
            request::leased(key, value, lease as i64)
        };
        (0..self.keys_per_batch()).map(put).collect()
    }
}

enum Volume {
    Image(Image),
    Memory(tempfile::TempDir),
}

impl Volume {
    fn new(plan: Plan) -> Self {
        if let Some(kind) = plan.file_system {
            return Self::Image(Image::new(kind, plan.volume_mib));
        }
        let dir = temp_dir();
        let size = format!("size={}m", plan.volume_mib);
        let mut mount = Command::new("mount");
        let mount = mount.args(["-t", "tmpfs", "-o", &size, "none"]).arg(dir.path()).status();
        assert!(mount.expect("mount runs").success(), "this test mounts a tmpfs: run it as root");
        Self::Memory(dir)
    }

    fn path(&self) -> PathBuf {
        match self {
            Self::Image(image) => image.mount_point(),
            Self::Memory(dir) => dir.path().to_owned(),
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if let Self::Memory(dir) = self {
            let _ = Command::new("umount").arg("--lazy").arg(dir.path()).status();
        }
    }
}

/// Follows the anonymous memory of the members, which a container cannot take back.
#[derive(Default)]
struct Gauge {
    pids: [AtomicU32; 3],
    highest_mib: AtomicU64,
}

impl Gauge {
    fn start() -> Arc<Self> {
        let gauge = Arc::new(Self::default());
        let weak = Arc::downgrade(&gauge);
        std::thread::spawn(move || {
            while let Some(gauge) = weak.upgrade() {
                for pid in &gauge.pids {
                    let status =
                        std::fs::read_to_string(format!("/proc/{}/status", pid.load(Relaxed)));
                    let status = status.unwrap_or_default();
                    let rest = status.split_once("RssAnon:").unwrap_or_default().1;
                    let kib = rest.split_whitespace().next().and_then(|it| it.parse().ok());
                    gauge.highest_mib.fetch_max(kib.unwrap_or(0_u64) / 1024, Relaxed);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        gauge
    }

    fn spawn(&self, cluster: &mut Cluster, member: usize) {
        cluster.spawn(member);
        self.pids[member].store(cluster.pid(member).expect("it runs"), Relaxed);
    }
}

#[derive(Default)]
struct Writes {
    next: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    is_refused: AtomicBool,
}

async fn write_batch(plan: Plan, channel: &Channel, batch: u64) -> Result<(), Status> {
    let puts = plan.puts(batch);
    let grants = puts.iter().filter(|put| put.lease != 0).map(|put| {
        let request = pb::LeaseGrantRequest { ttl: 3600, id: put.lease };
        let mut leases = LeaseClient::new(channel.clone());
        async move { leases.lease_grant(request).await }
    });
    futures::future::join_all(grants)
        .await
        .into_iter()
        .try_for_each(|granted| granted.map(drop))?;
    let txn = request::txn(puts.into_iter().map(pb::request_op::Request::RequestPut));
    KvClient::new(channel.clone()).txn(txn).await.map(drop)
}

async fn write_until_refused(plan: Plan, channels: Vec<Channel>, writes: Arc<Writes>) {
    while !writes.is_refused.load(Relaxed) {
        let batch = writes.next.fetch_add(1, Relaxed);
        let channel = &channels[(batch / 16) as usize % channels.len()];
        match timeout(Duration::from_secs(15), write_batch(plan, channel, batch)).await {
            Ok(Ok(())) => drop(writes.acknowledged.lock().expect("no panic").insert(batch)),
            Ok(Err(status)) if status.message().contains("space exceeded") => {
                writes.is_refused.store(true, Relaxed)
            }
            _ => sleep(Duration::from_millis(20)).await,
        }
        if !plan.pause.is_zero() {
            sleep(plan.pause).await;
        }
    }
}

fn under(prefix: &str) -> (Bytes, Bytes) {
    (prefix.to_owned().into(), format!("{prefix}~").into())
}

/// Repeats a request until it succeeds.
async fn until<T>(
    deadline: Instant,
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, Status>,
) -> Result<T, String> {
    loop {
        let error = match timeout(Duration::from_secs(20), attempt()).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(status)) => status.message().to_owned(),
            Err(late) => late.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(format!("{what}: {error}"));
        }
        sleep(Duration::from_millis(250)).await;
    }
}

async fn delete_and_compact(
    channel: &Channel,
    prefix: &str,
    deadline: Instant,
) -> Result<(), String> {
    let mut kv = KvClient::new(channel.clone());
    let (key, range_end) = under(prefix);
    let deletion = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    let deleted =
        until(deadline, "the deletion", async || kv.delete_range(deletion.clone()).await).await?;
    let revision = deleted.into_inner().header.expect("a header").revision;
    let compact =
        async || match kv.compact(pb::CompactionRequest { revision, physical: false }).await {
            Err(status) if status.message().contains("compacted") => Ok(()),
            other => other.map(drop),
        };
    until(deadline, "the compaction", compact).await
}

/// Fails unless the member has each of these batches.
async fn check_batches(
    plan: Plan,
    channel: &Channel,
    batches: impl Iterator<Item = u64>,
) -> Result<(), String> {
    let mut kv = KvClient::new(channel.clone());
    for batch in batches {
        let (key, range_end) = under(&plan.prefix(batch));
        let count_only = !batch.is_multiple_of(KEPT_EVERY);
        let request = pb::RangeRequest { key, range_end, count_only, ..Default::default() };
        let read =
            until(Instant::now() + RECOVERY, "a read", async || kv.range(request.clone()).await);
        let found = read.await?.into_inner();
        let values = found.kvs.into_iter().map(|kv| kv.value);
        let is_equal = count_only || values.eq(plan.puts(batch).into_iter().map(|put| put.value));
        if found.count as u64 != plan.keys_per_batch() || !is_equal {
            return Err(format!(
                "the acknowledged batch {batch} has {} keys, or other values",
                found.count
            ));
        }
    }
    Ok(())
}

async fn exhaust(plan: Plan, cluster: &mut Cluster, gauge: &Gauge) -> Result<String, String> {
    let mut random = fastrand::Rng::with_seed(plan.seed);
    let channels = Vec::from_iter((0..plan.members).map(|member| cluster.channel(member)));
    let writes = Arc::new(Writes::default());
    let write = |_| tokio::spawn(write_until_refused(plan, channels.clone(), Arc::clone(&writes)));
    let writers = Vec::from_iter((0..plan.writers).map(write));
    let mut laggard = None;
    let mut next_kill = Instant::now() + Duration::from_millis(random.u64(500..4000));
    let mut progress = (0, Instant::now());
    while !writes.is_refused.load(Relaxed) {
        sleep(Duration::from_millis(20)).await;
        let done = writes.acknowledged.lock().expect("no panic").len() as u64;
        if done > progress.0 {
            progress = (done, Instant::now());
        } else if progress.1.elapsed() > RECOVERY {
            return Err(format!("writes neither succeed nor are refused after {done} batches"));
        }
        if laggard.is_none() && plan.lags_from.is_some_and(|from| done >= from) {
            cluster.kill(*laggard.insert(2));
        }
        let victim = random.usize(..plan.members);
        if plan.kills && Instant::now() >= next_kill && laggard != Some(victim) {
            cluster.kill(victim);
            gauge.spawn(cluster, victim);
            next_kill = Instant::now() + Duration::from_millis(random.u64(4000..12_000));
        }
    }
    futures::future::join_all(writers).await;
    let acknowledged = writes.acknowledged.lock().expect("no panic").clone();
    check_batches(plan, &channels[0], acknowledged.iter().copied()).await?;

    let doctor = kelson(["doctor", "--endpoints", &cluster.endpoint(0)]).out;
    let advice = cluster.members.iter().fold(doctor, |all, member| all + &member.log());
    if !advice.to_lowercase().contains("delete keys") {
        return Err("nothing advises to delete keys".to_owned());
    }
    let begun = Instant::now();
    let deadline = begun + RECOVERY;
    let is_laggard_first = random.bool();
    laggard
        .take_if(|_| is_laggard_first)
        .into_iter()
        .for_each(|member| gauge.spawn(cluster, member));
    let mut kv = KvClient::new(channels[0].clone());
    let probe = request::put("probe", vec![7; 100_000]);
    let mut has_deleted_all = !plan.begins_with_half;
    delete_and_compact(&channels[0], if has_deleted_all { "d/" } else { "d/0/" }, deadline).await?;
    if plan.kills {
        cluster.kill(0);
        gauge.spawn(cluster, 0);
    }
    laggard.into_iter().for_each(|member| gauge.spawn(cluster, member));
    let mut first_try = if has_deleted_all { deadline } else { begun + RECOVERY / 2 };
    let revision = loop {
        match until(first_try, "a write", async || kv.put(probe.clone()).await).await {
            Ok(put) => break put.into_inner().header.expect("a header").revision,
            Err(refusal) if has_deleted_all => return Err(refusal),
            Err(_) => delete_and_compact(&channels[0], "d/", deadline).await?,
        }
        has_deleted_all = true;
        first_try = deadline;
    };
    for (member, channel) in channels.iter().enumerate() {
        let mut kv = KvClient::new(channel.clone());
        let read = request::get("probe");
        until(deadline, &format!("member {member} catches up"), async || {
            kv.range(read.clone()).await
        })
        .await?;
    }
    let took = begun.elapsed();

    let mut hashes = BTreeSet::new();
    for channel in &channels {
        let stays =
            |batch: &u64| batch.is_multiple_of(KEPT_EVERY) || !has_deleted_all && batch % 2 == 1;
        check_batches(plan, channel, acknowledged.iter().copied().filter(stays)).await?;
        let mut maintenance = MaintenanceClient::new(channel.clone());
        let hash = async || maintenance.hash_kv(pb::HashKvRequest { revision }).await;
        hashes.insert(until(Instant::now() + RECOVERY, "a hash", hash).await?.into_inner().hash);
    }
    let highest = gauge.highest_mib.load(Relaxed);
    if hashes.len() > 1 || highest > plan.memory_mib {
        return Err(format!("the hashes are {hashes:?}, and a member has taken {highest} MiB"));
    }
    let batches = acknowledged.len();
    Ok(format!(
        "{batches} batches, at most {highest} MiB, back after {took:.0?}, all deleted: {has_deleted_all}"
    ))
}

fn try_plan(plan: Plan) -> bool {
    let volumes = Vec::from_iter((0..plan.members).map(|_| Volume::new(plan)));
    let setup = |volume: &Volume| MemberSetup {
        data_dir: Some(volume.path().join("data")),
        env: Vec::new(),
    };
    let flags = [format!("--memory-limit={}MiB", plan.memory_mib)];
    let mut cluster =
        Cluster::start_at(&kelson_binary(), volumes.iter().map(setup).collect(), &flags);
    let gauge = Gauge::start();
    for (member, pid) in gauge.pids.iter().enumerate().take(plan.members) {
        pid.store(cluster.pid(member).expect("it runs"), Relaxed);
    }
    let outcome = run(exhaust(plan, &mut cluster, &gauge));
    println!("{plan:?}: {outcome:?}");
    if outcome.is_err() {
        (0..plan.members).for_each(|member| println!("{}", cluster.log_tail(member)));
        cluster.keep_dir();
    }
    outcome.is_ok()
}

/// The first seed whose plan is small, and of this kind.
fn small_plan(is_wanted: fn(&Plan) -> bool) -> Plan {
    let is_small =
        |plan: &Plan| plan.volume_mib < 400 && plan.memory_mib == 192 && plan.writers > 1;
    (0..).map(Plan::draw).find(|plan| is_small(plan) && is_wanted(plan)).expect("seeds have no end")
}

#[test]
fn each_seed_has_a_way_out() {
    let seeds = std::env::var("KELSON_EXHAUSTION_SEEDS").unwrap_or_else(|_| "0..6".to_owned());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    let seeds = first.parse().expect("a number")..end.parse().expect("a number");
    let failed = Vec::from_iter(seeds.filter(|seed| !try_plan(Plan::draw(*seed))));
    assert_eq!(failed, [0_u64; 0]);
}

mod slow {
    use super::*;

    #[test]
    fn a_full_volume_has_a_way_out() {
        assert!(try_plan(small_plan(|plan| plan.members == 1
            && plan.shape == Shape::LargeValues
            && plan.kills)));
    }

    #[test]
    fn a_full_volume_has_a_way_out_for_a_lagging_member() {
        assert!(try_plan(small_plan(
            |plan| plan.shape == Shape::LargeValues && plan.lags_from == Some(100)
        )));
    }

    #[test]
    fn a_memory_full_of_leases_has_a_way_out() {
        assert!(try_plan(small_plan(|plan| plan.members == 1 && plan.shape == Shape::LeaseEach)));
    }
}
