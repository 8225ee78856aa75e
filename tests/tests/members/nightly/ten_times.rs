//! A member with ten times more data than its memory limit stays within a container of 512 MiB, through all
//! that can happen to its data. The tests need a release build in `KELSON_BIN`, and 16 GB of disk.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::metrics::highest_memory;
use kelson_tests::{calls, request, runtime};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use tonic::transport::Channel;
use tonic::{Code, Status};

const CONTAINER: u64 = 512 << 20;
/// What a member in that container chooses by itself.
const LIMIT: usize = 384 << 20;
const TIMEOUT: Duration = Duration::from_secs(600);

/// Each value is a slice of one pool, so that the test is faster than the member.
struct Values {
    pool: Bytes,
    len: usize,
}

impl Values {
    /// If they compress, only every eighth chunk of 32 bytes is random.
    fn new(len: usize, do_compress: bool) -> Self {
        let mut pool = vec![0; 32 << 20];
        fastrand::Rng::with_seed(1).fill(&mut pool);
        let common = pool[..256].to_vec();
        for chunk in pool.chunks_mut(256).filter(|_| do_compress) {
            chunk[32..].copy_from_slice(&common[32..]);
        }
        Self { pool: pool.into(), len }
    }

    fn put(&self, number: usize, round: u64) -> pb::PutRequest {
        let seed = (number as u64) << 1 | round;
        let start = fastrand::Rng::with_seed(seed).usize(..self.pool.len() - self.len);
        let key = format!("key/{number:09}");
        let value = self.pool.slice(start..start + self.len);
        pb::PutRequest { key: key.into(), value, ..Default::default() }
    }

    /// Number of puts in a transaction.
    fn batch(&self) -> usize {
        ((512 << 10) / self.len).clamp(1, 128)
    }

    /// Writes the keys with these numbers.
    async fn write(&self, channel: &Channel, numbers: &[usize], round: u64) -> Result<(), Status> {
        let write = |numbers: &[usize]| {
            let txn =
                request::txn(numbers.iter().map(|it| Request::RequestPut(self.put(*it, round))));
            let mut kv = KvClient::new(channel.clone());
            async move { kv.txn(txn).await.map(drop) }
        };
        let writes = futures::stream::iter(numbers.chunks(self.batch())).map(write);
        writes.buffer_unordered(8).try_collect().await
    }
}

/// Prints what a step took, and checks the highest memory of the members that run.
fn done(step: &str, cluster: &Cluster, begun: &mut Instant) {
    let running = cluster.members.iter().filter(|member| member.pid().is_some());
    let highest = running.map(highest_memory).max().expect("one runs");
    println!("{step}: {:.0?}, at most {} MiB", begun.elapsed(), highest >> 20);
    assert!(highest <= CONTAINER, "{step}");
    *begun = Instant::now();
}

/// Writes ten times the limit, or until the keys alone are too many. Returns the number of keys.
async fn fill(channel: &Channel, values: &Values) -> usize {
    let wanted = 10 * LIMIT / values.len;
    let step = values.batch() * 256;
    for first in (0..wanted).step_by(step) {
        let numbers = Vec::from_iter(first..wanted.min(first + step));
        let Err(refusal) = values.write(channel, &numbers, 0).await else { continue };
        assert!(values.len <= 100, "{refusal}");
        assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        assert!(refusal.message().contains("database space exceeded"), "{refusal}");
        println!("refused after {first} keys");
        return first;
    }
    wanted
}

async fn compact(channel: &Channel) -> Result<(), Status> {
    let mut kv = KvClient::new(channel.clone());
    let header = kv.range(request::get("a")).await?;
    let revision = header.into_inner().header.expect("each answer has one").revision;
    kv.compact(pb::CompactionRequest { revision, physical: true }).await.map(drop)
}

/// Deletes the later half of the keys, in parts as a careful operator does, and ends the alarm.
async fn make_room(channel: &Channel, values: &Values, keys: usize) -> Result<(), Status> {
    for first in (keys / 2..keys + 100_000).step_by(10_000) {
        let key = values.put(first, 0).key;
        let range_end = values.put(first + 10_000, 0).key;
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        KvClient::new(channel.clone()).delete_range(delete).await?;
    }
    compact(channel).await?;
    let mut maintenance = MaintenanceClient::new(channel.clone());
    for alarm in maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms {
        let action = pb::alarm_request::AlarmAction::Deactivate.into();
        maintenance
            .alarm(pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm })
            .await?;
    }
    Ok(())
}

async fn live(len: usize, do_compress: bool) -> Result<(), Status> {
    let mut flags = vec![format!("--memory-limit={LIMIT}"), "--quota-backend-bytes=-1".to_owned()];
    // The log may have all the small values that fit, and a new member then needs no transfer.
    flags.extend((len <= 100).then(|| "--snapshot-catchup-entries=100".to_owned()));
    let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &flags);
    cluster.members[0].patience = TIMEOUT;
    let values = Values::new(len, do_compress);
    let channel = cluster.channel(0);
    let begun = &mut Instant::now();
    let mut keys = fill(&channel, &values).await;
    done("fill", &cluster, begun);
    if keys < 10 * LIMIT / len {
        cluster.kill(0);
        cluster.members[0].spawn();
        make_room(&cluster.channel(0), &values, keys).await?;
        keys /= 2;
        done("kill -9, and deletion", &cluster, begun);
    }
    let channel = cluster.channel(0);
    let is_changed = |number: &usize| number.is_multiple_of(20);
    values.write(&channel, &Vec::from_iter((0..keys).filter(is_changed)), 1).await?;
    compact(&channel).await?;
    done("compaction", &cluster, begun);
    let mut maintenance = MaintenanceClient::new(channel.clone());
    maintenance.defragment(pb::DefragmentRequest {}).await?;
    done("defragmentation", &cluster, begun);
    let parts = maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let bytes = parts.try_fold(0, async |sum, part| Ok(sum + part.blob.len())).await?;
    assert!(bytes > keys * len, "{bytes}");
    done("backup", &cluster, begun);
    let new = cluster.reserve();
    cluster.members[new].patience = TIMEOUT;
    let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(new)], is_learner: false };
    ClusterClient::new(channel).member_add(add).await?;
    cluster.join(new, &[0]);
    cluster.wait_ready(new);
    assert!(cluster.log(new).contains("received database snapshot"));
    done("transfer", &cluster, begun);
    for member in [0, new] {
        cluster.kill(member);
        cluster.members[member].spawn();
    }
    let mut hashes = Vec::new();
    for member in [0, new] {
        let mut kv = KvClient::new(cluster.channel(member));
        for number in (0..keys).step_by((keys / 500) | 1) {
            let put = values.put(number, is_changed(&number).into());
            let found = kv.range(pb::RangeRequest { key: put.key, ..Default::default() }).await?;
            assert!(
                found.into_inner().kvs[0].value == put.value,
                "key {number} of member {member}"
            );
        }
        hashes.push(calls::try_hash(&cluster.channel(member), 0).await?.hash);
    }
    assert_eq!(hashes[0], hashes[1]);
    done("kill -9, reads and hashes", &cluster, begun);
    Ok(())
}

macro_rules! sizes {
    ($($name:ident: $len:expr, $do_compress:expr;)*) => {$(
        #[test]
        #[ignore = "it needs a release build, and minutes"]
        fn $name() {
            runtime().block_on(live($len, $do_compress)).expect("each call succeeds");
        }
    )*};
}

sizes! {
    random_values_of_100_bytes: 100, false;
    random_values_of_4_kib: 4 << 10, false;
    random_values_of_64_kib: 64 << 10, false;
    random_values_of_1_mib: 1 << 20, false;
    compressible_values_of_100_bytes: 100, true;
    compressible_values_of_4_kib: 4 << 10, true;
    compressible_values_of_64_kib: 64 << 10, true;
    compressible_values_of_1_mib: 1 << 20, true;
}
