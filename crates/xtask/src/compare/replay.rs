//! The load of a Kubernetes cluster, with TLS. After it, a member starts again, and a new member joins
//! beside a few puts.

use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::cluster_client::ClusterClient;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{MemberAddRequest, PutRequest, RangeRequest};
use kelson_testkit::cluster::Cluster;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::columns::{self, figure};
use super::target::Target::{self, AtMost};
use super::tls_client::{FAILED, Rows, TlsClient, WRONG, rows_of};
use super::{Options, Peer};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "replay";

/// Two compactions and the lists of all apiservers fit into a short run with these.
const TIMES: &str = "--duration=130s --cycle=60s";

/// Time between two puts beside a join, and how long they are measured without one.
const PUT_EVERY: Duration = Duration::from_millis(4);
const PUTS_ALONE: Duration = Duration::from_secs(10);
const PUT_KEY: &str = "put";

const WRITE_P99: &str = "write, p99, ms";
const MEMORY: &str = "highest anonymous memory, MiB";
const DISK: &str = "state on disk, MiB";
const RESTART: &str = "restart until a linearizable read, s";
const JOIN: &str = "a new member, s";
const STREAM: &str = "slowest list of all pods as a stream, ms";
const PAGES: &str = "slowest list of all pods in pages, ms";

/// The rows that come from the result of `kelson bench`, with their places in it.
const ROWS: [(&str, &str); 10] = [
    ("writing the objects, s", "/fill_seconds"),
    ("write, median, ms", "/kinds/write/p50_ms"),
    (WRITE_P99, "/kinds/write/p99_ms"),
    ("watch delay, p99, ms", "/kinds/watch delay/p99_ms"),
    (STREAM, "/kinds/all pods as a stream/slowest_ms"),
    ("median list of all pods in pages, ms", "/kinds/all pods in pages/p50_ms"),
    (PAGES, "/kinds/all pods in pages/slowest_ms"),
    ("processor time per write, us", "/server_cpu_us"),
    (MEMORY, "/anonymous_mib"),
    (DISK, "/database_mib"),
];

const TARGETS: [(&str, Target); 6] = [
    (STREAM, AtMost(1.0)),
    (PAGES, AtMost(0.5)),
    (MEMORY, AtMost(0.5)),
    (DISK, AtMost(0.1)),
    (RESTART, AtMost(0.2)),
    (JOIN, AtMost(0.5)),
];

/// The numbers of nodes that `--largest` tries.
const SIZES: [u64; 9] = [100, 250, 500, 1000, 2500, 5000, 15_000, 30_000, 100_000];
/// A size holds if no call fails, and the p99 of writes is within this, on one member and on more. Unit: ms.
const P99_MAX: [f64; 2] = [50.0, 25.0];

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let peers = options.chosen_peers();
    let mut columns = Vec::new();
    for peer in &peers {
        let (mut rows, mut cluster) = play(options, peer, options.members, options.nodes)?;
        rows.extend(join(options, &mut cluster)?);
        columns.push(rows);
    }
    let title = format!("nodes: {}, members: {}", options.nodes, options.members);
    columns::print(&title, &peers, &columns, &TARGETS);
    if options.finds_largest {
        let names = [WRITE_P99, FAILED, MEMORY, DISK, RESTART];
        println!("\n| program | members | nodes | {} | holds |", names.join(" | "));
        println!("|---|---|---|{}---|", "---|".repeat(names.len()));
        let kelson = peers.iter().find(|peer| peer.name == options.pair[1].name);
        let played =
            peers.iter().zip(columns).map(|(peer, rows)| (peer, options.members, Some(rows)));
        let three = kelson.filter(|_| options.members != 3).map(|peer| (peer, 3, None));
        for (peer, members, first) in played.chain(three) {
            find_largest(options, (peer, members), first, &names);
        }
    }
    Ok(())
}

/// Goes from `--nodes` to larger sizes while they hold, or to smaller ones until one does. Prints a line for
/// each. `first` is the result for `--nodes`, if that is known.
fn find_largest(
    options: &Options,
    (peer, members): (&Peer, usize),
    mut first: Option<Rows>,
    names: &[&str],
) {
    let mut holds = |nodes: u64| {
        let rows = first.take().unwrap_or_else(|| match play(options, peer, members, nodes) {
            Ok((rows, _)) => rows,
            Err(error) => {
                eprintln!("{error}");
                Vec::new()
            }
        });
        let limits = [(WRITE_P99, P99_MAX[usize::from(members > 1)]), (FAILED, 0.0), (WRONG, 0.0)];
        let holds =
            limits.iter().all(|(name, most)| figure(&rows, name).is_some_and(|it| it <= *most));
        let cell =
            |name: &&str| figure(&rows, name).map_or("no result".into(), |it| format!("{it:.1}"));
        let cells = names.iter().map(cell).collect::<Vec<_>>().join(" | ");
        let verdict = if holds { "yes" } else { "no" };
        println!("| {} | {members} | {nodes} | {cells} | {verdict} |", peer.name);
        holds
    };
    if holds(options.nodes) {
        SIZES.into_iter().filter(|nodes| *nodes > options.nodes).all(holds);
    } else {
        SIZES.into_iter().rev().filter(|nodes| *nodes < options.nodes).any(holds);
    }
}

/// Plays the replay and restarts the first member. Returns the cluster, which still runs.
fn play(
    options: &Options,
    peer: &Peer,
    members: usize,
    nodes: u64,
) -> Result<(Rows, Cluster), Box<dyn Error>> {
    eprintln!("{NAME}, {}, {members} members, {nodes} nodes", peer.name);
    let mut cluster = servers::start(&peer.binary, members);
    let words = format!("kube --plot= --nodes={nodes} {TIMES}");
    let result = TlsClient::of(&mut cluster)?.bench(options, None, &words)?;
    let mut rows = rows_of(&result, &ROWS);
    // A later step may fail, or take long.
    eprintln!("{rows:.1?}");
    cluster.stop(0);
    let begin = Instant::now();
    cluster.members[0].try_spawn()?;
    rows.push((RESTART, begin.elapsed().as_secs_f64()));
    Ok((rows, cluster))
}

/// Adds a learner, and measures the time until it has all data.
fn join(options: &Options, cluster: &mut Cluster) -> Result<Rows, Box<dyn Error>> {
    let runtime = Runtime::new()?;
    let channel = runtime.block_on(async { cluster.channel(0) });
    let new = cluster.reserve();
    cluster.members[new].patience = cluster.members[0].patience;
    // The member reads its values for a while after its start.
    wait_until_calm(cluster.pid(0));
    let (alone, ()) = beside_puts(&runtime, &channel, || std::thread::sleep(PUTS_ALONE))?;
    let add = MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(new)], is_learner: true };
    runtime.block_on(ClusterClient::new(channel.clone()).member_add(add))?;
    let (beside, took) = beside_puts(&runtime, &channel, || {
        let begin = Instant::now();
        cluster.join(new, &Vec::from_iter(0..options.members));
        let learner = runtime.block_on(async { cluster.channel(new) });
        let patience = cluster.members[new].patience;
        // Its health says nothing here: an empty learner passes that check.
        while !runtime.block_on(has_put(&learner)) {
            if begin.elapsed() > patience {
                return Err("the new member has not caught up");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(begin.elapsed())
    })?;
    Ok(vec![
        (JOIN, took?.as_secs_f64()),
        ("put p99 before it, ms", alone),
        ("put p99 meanwhile, ms", beside),
    ])
}

/// Whether a member has the key that was written last.
async fn has_put(member: &Channel) -> bool {
    let range = RangeRequest { key: PUT_KEY.into(), serializable: true, ..Default::default() };
    KvClient::new(member.clone()).range(range).await.is_ok_and(|found| found.get_ref().count > 0)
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
        let (mut ticks, mut calls) = (tokio::time::interval(PUT_EVERY), JoinSet::new());
        while calls.is_empty() || !is_done.load(Ordering::Relaxed) {
            let (planned, mut kv) = (ticks.tick().await, KvClient::new(channel.clone()));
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
