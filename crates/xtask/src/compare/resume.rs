//! 5,000 watchers, each on a stream of its own, resume 60,000 revisions back after a restart.

use std::error::Error;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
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

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let (runtime, peers, mut all) =
        (tokio::runtime::Runtime::new()?, options.chosen_peers(), Vec::new());
    for peer in &peers {
        let (mut cluster, mut rows) = (Cluster::start(peer, 1), Vec::new());
        for (prefix, changes, _) in KINDS {
            (0..changes).try_for_each(|_| runtime.block_on(for_each_key(&cluster, prefix, put)))?;
        }
        for (prefix, changes, [cpu_row, time_row]) in KINDS {
            cluster.running.stop(0);
            cluster.running.spawn(0);
            cluster.running.wait_ready(0);
            std::thread::sleep(Duration::from_secs(2));
            let (cpu, start) = (cluster.cpu_seconds(), Instant::now());
            runtime.block_on(for_each_key(&cluster, prefix, |channel, key| {
                watch(channel, key, changes)
            }))?;
            rows.push((cpu_row, 1000.0 * (cluster.cpu_seconds() - cpu)));
            rows.push((time_row, 1000.0 * start.elapsed().as_secs_f64()));
        }
        all.push(rows);
    }
    columns::print(
        "5,000 watchers resume",
        &peers,
        &all,
        &KINDS.map(|kind| (kind.2[0], AtMost(0.5))),
    );
    Ok(())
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

async fn watch(channel: Channel, key: String, changes: usize) -> Result<(), Status> {
    let create = WatchCreateRequest { key: key.into(), start_revision: 1, ..Default::default() };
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
