//! Many calls of clients that cancel, set short deadlines, read slowly or not at all, or drop the
//! whole connection. Afterwards the counters must add up, and no connection, watcher or memory may
//! be left. `KELSON_CALLS` sets the number of calls, for example a million.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::eventually;
use kelson_tests::metrics::{memory, metrics, open_files};
use kelson_tests::tools::env_number;
use kelson_tests::watch::all_from;
use kelson_tests::{request, run, start};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use tonic::transport::Channel;
use tonic::{Request, Status};

const CLIENTS: u64 = 16;
const MIB: u64 = 1024 * 1024;

/// A watch begins this many revisions ago, so that it has something to read.
const WATCHED: i64 = 300;

/// The revision of the latest put.
static NEWEST: AtomicI64 = AtomicI64::new(1);

fn channel(endpoint: &str) -> Channel {
    Channel::from_shared(endpoint.to_owned()).expect("a URL").connect_lazy()
}

/// Makes one call of a random kind, to the end.
async fn call(channel: Channel, random: &mut fastrand::Rng) -> Result<(), Status> {
    let key = format!("key {}", random.u32(..50));
    let deadline = Duration::from_micros(random.u64(..20_000));
    let is_short = random.u8(..10) == 0;
    let with_deadline = |timeout| if is_short { Some(timeout) } else { None };
    match random.u8(..20) {
        0..6 => {
            let mut request = Request::new(request::put(key, vec![b'v'; random.usize(..200)]));
            with_deadline(deadline).into_iter().for_each(|timeout| request.set_timeout(timeout));
            let answer = KvClient::new(channel).put(request).await?.into_inner();
            NEWEST.fetch_max(answer.header.expect("a header").revision, Ordering::Relaxed);
        }
        6..16 => {
            let range = pb::RangeRequest {
                key: "key".into(),
                range_end: if random.bool() { "kez".into() } else { Default::default() },
                serializable: random.bool(),
                ..Default::default()
            };
            let mut request = Request::new(range);
            with_deadline(deadline).into_iter().for_each(|timeout| request.set_timeout(timeout));
            KvClient::new(channel).range(request).await?;
        }
        16 | 17 => {
            // The stream is dropped, sometimes with events that nobody has read.
            let from = i64::max(1, NEWEST.load(Ordering::Relaxed) - WATCHED);
            // The library keeps the stream open until this sender is gone, too.
            let (sender, requests) = tokio::sync::mpsc::channel(1);
            sender.try_send(all_from(from)).expect("there is room");
            let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
            let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
            for _ in 0..random.u8(..3) {
                responses.message().await?;
            }
        }
        18 => {
            let requests = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
            let answer = LeaseClient::new(channel).lease_keep_alive(requests).await?;
            answer.into_inner().message().await?;
        }
        _ => {
            LeaseClient::new(channel).lease_leases(pb::LeaseLeasesRequest {}).await?;
        }
    }
    Ok(())
}

/// Makes calls on one connection after the other until `left` is used up. Returns the number of
/// calls that succeeded.
async fn client(endpoint: String, left: Arc<AtomicU64>, seed: u64) -> u64 {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut succeeded = 0;
    let take = || left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
    loop {
        let channel = channel(&endpoint);
        let mut running = tokio::task::JoinSet::new();
        for _ in 0..random.u32(..1000) {
            if take().is_err() {
                return succeeded;
            }
            let channel = channel.clone();
            let mut random = random.fork();
            let time_limit = match random.u8(..10) {
                0 => Duration::from_micros(random.u64(..5000)),
                _ => Duration::from_secs(60),
            };
            running.spawn(async move {
                let answered = tokio::time::timeout(time_limit, call(channel, &mut random)).await;
                matches!(answered, Ok(Ok(())))
            });
            while running.len() > 50 {
                let ended = running.join_next().await.expect("one runs");
                succeeded += u64::from(ended.expect("no panic"));
            }
        }
        // Dropping the rest cancels the calls, and the connection ends with them.
    }
}

/// The sum of all metrics whose name begins like this, by method.
fn by_method(metrics: &BTreeMap<String, f64>, name: &str) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for (labels, value) in metrics.iter().filter(|(key, _)| key.starts_with(name)) {
        let method = labels.split("grpc_method=\"").nth(1).expect("a method");
        *sums.entry(method.split('"').next().expect("a name").to_owned()).or_default() += value;
    }
    sums
}

#[test]
fn the_counters_add_up_and_nothing_is_left() {
    let calls = env_number("KELSON_CALLS").unwrap_or(20_000);
    let server = start::member(&[]);
    let load = |calls: u64, seed| {
        let left = Arc::new(AtomicU64::new(calls));
        run(async {
            let one = |number| client(server.endpoint(), Arc::clone(&left), seed + number);
            let clients: Vec<_> = (0..CLIENTS).map(|number| tokio::spawn(one(number))).collect();
            let mut succeeded = 0;
            for client in clients {
                succeeded += client.await.expect("a client");
            }
            succeeded
        })
    };
    let files = open_files(&server);
    // The first calls fill caches and buffers that stay.
    load(5000, 0);
    eventually("the first connections end", || open_files(&server) <= files + 1);
    let before = memory(&server);
    let succeeded = load(calls, 1000);
    println!("{succeeded} of {calls} calls succeeded");
    assert!(succeeded > calls / 3, "hardly any call succeeds");

    eventually("the connections end", || open_files(&server) <= files + 1);
    let sums = |name| by_method(&metrics(&server), name);
    eventually("the counters add up", || {
        sums("grpc_server_started_total") == sums("grpc_server_handled_total")
    });
    for gauge in ["etcd_debugging_mvcc_watcher_total", "etcd_debugging_mvcc_watch_stream_total"] {
        eventually(gauge, || metrics(&server)[gauge] == 0.0);
    }
    let grown = memory(&server).saturating_sub(before) / MIB;
    println!("the server has grown by {grown} MiB");
    assert!(grown < 100, "{grown} MiB");
}
