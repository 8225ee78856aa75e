//! 5,000 watchers, each on a stream of its own, resume 60,000 revisions back after a restart. Then 200
//! watchers of a prefix with 400,000 keys resume 2,000 changes back, as after a lost member.

use std::error::Error;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{
    PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::transport::Channel;

use super::target::Target::AtMost;
use super::{Cluster, Options, columns};

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "resume";

const WATCHERS: usize = 5000;
const CONNECTIONS: usize = 100;
/// The prefixes, the changes of each of their keys, and their rows.
const KINDS: [(&str, usize, [&str; 2]); 2] = [
    ("busy", 11, ["11 events each: CPU, ms", "11 events each: time, ms"]),
    ("quiet", 1, ["1 event each: CPU, ms", "1 event each: time, ms"]),
];
const WIDE_ROWS: [&str; 2] =
    ["200 watchers of 400,000 keys: CPU, ms", "200 watchers of 400,000 keys: time, ms"];
const WIDE_KEYS: usize = 400_000;
const WIDE_CHANGES: usize = 2000;
const WIDE_WATCHERS: usize = 200;

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Runtime::new()?;
    let peers = options.chosen_peers();
    let mut all = Vec::new();
    for peer in &peers {
        let mut cluster = Cluster::start(peer, 1);
        let mut rows = Vec::new();
        for (prefix, changes, _) in KINDS {
            (0..changes).try_for_each(|_| runtime.block_on(for_each_key(&cluster, prefix, put)))?;
        }
        for (prefix, changes, [cpu_row, time_row]) in KINDS {
            cluster.running.stop(0);
            cluster.running.spawn(0);
            cluster.running.wait_ready(0);
            std::thread::sleep(Duration::from_secs(2));
            let cpu = cluster.cpu_seconds();
            let start = Instant::now();
            runtime.block_on(for_each_key(&cluster, prefix, |channel, key| {
                let create =
                    WatchCreateRequest { key: key.into(), start_revision: 1, ..Default::default() };
                watch(channel, create, changes)
            }))?;
            rows.push((cpu_row, 1000.0 * (cluster.cpu_seconds() - cpu)));
            rows.push((time_row, 1000.0 * start.elapsed().as_secs_f64()));
        }
        rows.extend(WIDE_ROWS.into_iter().zip(runtime.block_on(resume_wide(&cluster))?));
        all.push(rows);
    }
    columns::print(
        "watchers resume",
        &peers,
        &all,
        &[KINDS[0].2[0], KINDS[1].2[0], WIDE_ROWS[0]].map(|row| (row, AtMost(0.5))),
    );
    Ok(())
}

/// The CPU time and the time that the watchers of many keys take. Unit: milliseconds.
async fn resume_wide(cluster: &Cluster) -> Result<[f64; 2], Status> {
    let mut kv = KvClient::new(cluster.running.channel(0));
    let put = |number: usize| {
        let key = format!("wide/{number:06}").into();
        PutRequest { key, value: vec![b'v'; 10].into(), ..Default::default() }
    };
    let mut start_revision = 0;
    for first in (0..WIDE_KEYS).step_by(100) {
        let operation = |number| RequestOp { request: Some(Request::RequestPut(put(number))) };
        let success = (first..first + 100).map(operation).collect();
        let response = kv.txn(TxnRequest { success, ..Default::default() }).await?;
        start_revision = response.into_inner().header.unwrap_or_default().revision + 1;
    }
    for change in 0..WIDE_CHANGES {
        kv.put(put(change * 7919 % WIDE_CHANGES * (WIDE_KEYS / WIDE_CHANGES))).await?;
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
    let create = WatchCreateRequest {
        key: "wide/".into(),
        range_end: "wide0".into(),
        start_revision,
        ..Default::default()
    };
    let channels = Vec::from_iter((0..CONNECTIONS).map(|_| cluster.running.channel(0)));
    let cpu = cluster.cpu_seconds();
    let start = Instant::now();
    let watches = (0..WIDE_WATCHERS)
        .map(|n| watch(channels[n % CONNECTIONS].clone(), create.clone(), WIDE_CHANGES));
    JoinSet::from_iter(watches).join_all().await.into_iter().collect::<Result<(), _>>()?;
    Ok([cluster.cpu_seconds() - cpu, start.elapsed().as_secs_f64()].map(|seconds| 1000.0 * seconds))
}

async fn for_each_key<F>(
    cluster: &Cluster,
    prefix: &str,
    call: impl Fn(Channel, String) -> F,
) -> Result<(), Status>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let channels = Vec::from_iter((0..CONNECTIONS).map(|_| cluster.running.channel(0)));
    let calls =
        (0..WATCHERS).map(|n| call(channels[n % CONNECTIONS].clone(), format!("{prefix}/{n}")));
    JoinSet::from_iter(calls).join_all().await.into_iter().collect()
}

async fn put(channel: Channel, key: String) -> Result<(), Status> {
    let request =
        PutRequest { key: key.into(), value: vec![b'v'; 200].into(), ..Default::default() };
    KvClient::new(channel).put(request).await.map(drop)
}

async fn watch(channel: Channel, create: WatchCreateRequest, changes: usize) -> Result<(), Status> {
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    let mut events = 0;
    while events < changes {
        events +=
            responses.message().await?.ok_or(Status::aborted("a watch has ended"))?.events.len();
    }
    Ok(())
}
