//! How long a new member takes to get all data, beside puts.

use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::cluster_client::ClusterClient;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{MemberAddRequest, MemberRemoveRequest, PutRequest, RangeRequest};
use kelson_testkit::cluster::Cluster;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::table::median;
use super::tls_client::Rows;
use crate::servers;

pub(super) const JOIN: &str = "a new member, s";
const SLOWDOWN: &str = "put p99 meanwhile, as a factor";

const ROUNDS: usize = 3;
/// Time between two puts, and how long they are measured without a join.
const PUT_EVERY: Duration = Duration::from_millis(2);
const PUTS_ALONE: Duration = Duration::from_secs(12);
const PUT_KEY: &str = "put";

/// Adds a learner to the first `members`, one after the other. Returns the medians.
pub(super) fn measure(cluster: &mut Cluster, members: usize) -> Result<Rows, Box<dyn Error>> {
    let runtime = Runtime::new()?;
    let channel = runtime.block_on(async { cluster.channel(0) });
    // The member checks its values for a while after its start.
    wait_until_calm(cluster.pid(0));
    let (alone, ()) = beside_puts(&runtime, &channel, || std::thread::sleep(PUTS_ALONE))?;
    let mut times = Vec::new();
    let mut latencies = Vec::new();
    for _ in 0..ROUNDS {
        let mut admin = ClusterClient::new(channel.clone());
        let new = cluster.reserve();
        cluster.members[new].patience = cluster.members[0].patience;
        let add = MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(new)], is_learner: true };
        let added = runtime.block_on(admin.member_add(add))?.into_inner().member;
        let revision = runtime.block_on(revision_of(&channel)).ok_or("no revision")?;
        let (p99, took) = beside_puts(&runtime, &channel, || {
            let begin = Instant::now();
            cluster.join(new, &Vec::from_iter(0..members));
            let learner = runtime.block_on(async { cluster.channel(new) });
            // Its health says nothing here: an empty learner passes that check.
            while runtime.block_on(revision_of(&learner)) <= Some(revision) {
                if begin.elapsed() > cluster.members[new].patience {
                    return Err("the new member has not caught up");
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            Ok(begin.elapsed())
        })?;
        times.push(took?.as_secs_f64());
        latencies.push(p99);
        cluster.kill(new);
        let id = added.unwrap_or_default().id;
        runtime.block_on(admin.member_remove(MemberRemoveRequest { id }))?;
    }
    eprintln!("{JOIN}: {times:.1?}");
    Ok(vec![
        (JOIN, median(&mut times)),
        ("put p99 before it, ms", alone),
        ("put p99 meanwhile, ms", median(&mut latencies)),
        (SLOWDOWN, median(&mut latencies) / alone),
    ])
}

/// What a member has applied.
async fn revision_of(member: &Channel) -> Option<i64> {
    let range = RangeRequest { key: PUT_KEY.into(), serializable: true, ..Default::default() };
    Some(KvClient::new(member.clone()).range(range).await.ok()?.get_ref().header?.revision)
}

/// Waits up to five minutes until a process takes less than a tenth of a processor.
fn wait_until_calm(pid: Option<u32>) {
    for _ in 0..300 {
        let before = servers::cpu_seconds(pid);
        std::thread::sleep(Duration::from_secs(1));
        if servers::cpu_seconds(pid) - before < 0.1 {
            return;
        }
    }
}

/// Sends puts on a fixed schedule during `work`. Returns their p99 in milliseconds, and its result.
fn beside_puts<T>(
    runtime: &Runtime,
    channel: &Channel,
    work: impl FnOnce() -> T,
) -> Result<(f64, T), Box<dyn Error>> {
    let is_done = AtomicBool::new(false);
    let puts = async {
        let mut ticks = tokio::time::interval(PUT_EVERY);
        let mut calls = JoinSet::new();
        while calls.is_empty() || !is_done.load(Ordering::Relaxed) {
            let planned = ticks.tick().await;
            let mut kv = KvClient::new(channel.clone());
            let put = PutRequest {
                key: PUT_KEY.into(),
                value: vec![0; 256].into(),
                ..Default::default()
            };
            calls.spawn(async move { kv.put(put).await.map(|_| planned.elapsed()) });
        }
        calls.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()
    };
    let (times, result) = std::thread::scope(|threads| {
        let puts = threads.spawn(|| runtime.block_on(puts));
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        (puts.join().expect("it does not panic"), result)
    });
    let mut times = times?;
    times.sort();
    Ok((times[times.len() * 99 / 100].as_secs_f64() * 1e3, result))
}
