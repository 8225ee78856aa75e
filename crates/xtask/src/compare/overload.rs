//! Puts at 1000 a second, alone and beside bad neighbors: ten clients that list 500 MiB in a loop, and
//! a thousand watchers that have stopped reading.

use std::error::Error;
use std::thread;
use std::time::Duration;

use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::work::light;
use super::{Cluster, Options};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "overload";

/// The listed range has seven eighths of these keys.
const FILL: &str =
    "txn-put --val-size=4096 --key-size=16 --key-space-size=147000 --txn-ops=100 --total=1470";
const LISTS: &str = "range ! \u{10000} --duration=40s";
const PUTS: &str = "put --val-size=256 --key-space-size=1000 --rate=1000 --duration=20s";

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Runtime::new()?;
    println!(
        "| | put p99 alone, ms | first 20 s | next 20 s | memory alone, MiB | highest | lists |"
    );
    println!("|---|---|---|---|---|---|---|");
    for peer in options.pair.iter().rev() {
        let cluster = Cluster::start(peer, 1);
        let work = |clients, args| {
            let result = light(options.bench(), &cluster, (clients, 10), args)?;
            eprintln!("{}, {args}: errors {}", peer.name, result["errors"]);
            Ok::<_, String>(result)
        };
        let p99 = || {
            work(100, PUTS)
                .map(|result| result["kinds"]["put"]["p99_ms"].as_f64().unwrap_or(f64::NAN))
        };
        let memory = || servers::rss_mib(cluster.running.members[0].pid());
        work(10, FILL)?;
        // The first puts still wait for the disk to finish with those keys.
        p99()?;
        p99()?;
        let alone = p99()?;
        let memory_alone = memory();
        let _watchers = runtime.block_on(stalled_watchers(&cluster))?;
        // The watchers still accept events until their buffers are full.
        work(10, "put --val-size=256 --rate=200 --total=600")?;
        let mut highest = 0;
        let (beside, lists) = thread::scope(|threads| {
            let puts = threads.spawn(|| (p99(), p99()));
            let lists = threads.spawn(|| work(10, LISTS));
            while !lists.is_finished() {
                highest = highest.max(memory());
                thread::sleep(Duration::from_millis(100));
            }
            (puts.join().expect("it does not panic"), lists.join().expect("it does not panic"))
        });
        let first = beside.0?;
        let next = beside.1?;
        let lists = &lists?["kinds"]["range"]["count"];
        println!(
            "| {} | {alone:.1} | {first:.1} | {next:.1} | {memory_alone} | {highest} | {lists} |",
            peer.name
        );
    }
    Ok(())
}

async fn stalled_watchers(
    cluster: &Cluster,
) -> Result<Vec<Streaming<WatchResponse>>, Box<dyn Error>> {
    let all = WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoints()))?
        .initial_stream_window_size(4096);
    let mut streams = Vec::new();
    for _ in 0..100 {
        let mut client = WatchClient::new(endpoint.connect().await?);
        for _ in 0..10 {
            let requests = tokio_stream::once(request.clone()).chain(tokio_stream::pending());
            streams.push(client.watch(requests).await?.into_inner());
        }
    }
    Ok(streams)
}
