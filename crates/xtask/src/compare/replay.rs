//! The load of a Kubernetes cluster, with TLS. After it, a member starts again, and a new member joins
//! beside a few puts.

use std::error::Error;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::cluster_client::ClusterClient;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{MemberAddRequest, PutRequest, RangeRequest};
use kelson_testkit::cluster::Cluster;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::{Options, Peer};
use crate::member::certificate;
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "replay";

/// Two compactions and the lists of all apiservers fit into a short run with these.
const TIMES: [&str; 2] = ["--duration=130s", "--cycle=60s"];

/// Time between two puts beside a join, and how long they are measured without one.
const PUT_EVERY: Duration = Duration::from_millis(4);
const PUTS_ALONE: Duration = Duration::from_secs(10);
const PUT_KEY: &str = "put";

/// The rows that come from the result of `kelson bench`, with their places in it.
const ROWS: [(&str, &str); 10] = [
    ("writing the objects, s", "/fill_seconds"),
    ("write, median, ms", "/kinds/write/p50_ms"),
    ("write, p99, ms", "/kinds/write/p99_ms"),
    ("watch delay, p99, ms", "/kinds/watch delay/p99_ms"),
    ("slowest list of all pods as a stream, ms", "/kinds/all pods as a stream/slowest_ms"),
    ("median list of all pods in pages, ms", "/kinds/all pods in pages/p50_ms"),
    ("slowest list of all pods in pages, ms", "/kinds/all pods in pages/slowest_ms"),
    ("processor time per write, us", "/server_cpu_us"),
    ("highest anonymous memory, MiB", "/anonymous_mib"),
    ("state on disk, MiB", "/database_mib"),
];

type Rows = Vec<(&'static str, f64)>;

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let is_wanted = |peer: &&Peer| options.only.as_ref().is_none_or(|name| name == peer.name);
    let peers: Vec<_> = options.pair.iter().filter(is_wanted).collect();
    let columns = peers.iter().map(|peer| play(options, peer)).collect::<Result<Vec<_>, _>>()?;
    let mut heads: Vec<_> = peers.iter().map(|peer| peer.name).collect();
    heads.extend((peers.len() == 2).then_some("ratio"));
    println!("| nodes: {}, members: {} | {} |", options.nodes, options.members, heads.join(" | "));
    println!("|---|{}", "---|".repeat(heads.len()));
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let figures: Vec<f64> = columns.iter().map(|column| column[row].1).collect();
        let mut cells: Vec<_> = figures.iter().map(|figure| format!("{figure:.1}")).collect();
        if let [etcd, kelson] = figures[..] {
            cells.push(if etcd > 0.0 { format!("{:.2}", kelson / etcd) } else { String::new() });
        }
        println!("| {name} | {} |", cells.join(" | "));
    }
    Ok(())
}

fn play(options: &Options, peer: &Peer) -> Result<Rows, Box<dyn Error>> {
    eprintln!("{NAME}, {}", peer.name);
    let mut cluster = servers::start(&peer.binary, options.members);
    let (mut endpoints, mut pids) = (Vec::new(), Vec::new());
    for index in 0..options.members {
        // A member that never starts holds the port for TLS.
        let spare = cluster.reserve();
        let port = cluster.client_port(spare);
        let member = &mut cluster.members[index];
        member.stop();
        member.add_tls(port, &certificate("usual.pem"));
        member.try_spawn()?;
        endpoints.push(format!("https://127.0.0.1:{port}"));
        pids.push(member.pid().unwrap_or_default().to_string());
    }
    let output = Command::new(options.bench())
        .args(["bench", "kube", "--plot=", "--write-out=json"])
        .args(TIMES)
        .arg(format!("--nodes={}", options.nodes))
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .arg(format!("--cacert={}", certificate("ca.crt").display()))
        .arg(format!("--pids={}", pids.join(",")))
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("kelson bench: {error}"))?;
    let result: Value = serde_json::from_slice(&output.stdout)
        .map_err(|_| format!("the replay has no result for {}", peer.name))?;
    let figure = |place| result.pointer(place).and_then(Value::as_f64).unwrap_or(f64::NAN);
    let mut rows = ROWS.map(|(name, place)| (name, figure(place))).to_vec();
    for (name, field) in [("failed calls", "errors"), ("wrong answers", "wrong")] {
        eprintln!("{name}: {}", result[field]);
        let counts = result[field].as_object().into_iter().flat_map(|all| all.values());
        rows.push((name, counts.filter_map(Value::as_f64).fold(0.0, |sum, count| sum + count)));
    }
    // A later step may fail, or take long.
    eprintln!("{rows:.1?}");
    cluster.stop(0);
    let begin = Instant::now();
    cluster.members[0].try_spawn()?;
    rows.push(("restart until a linearizable read, s", begin.elapsed().as_secs_f64()));
    rows.extend(join(options, &mut cluster)?);
    Ok(rows)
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
        ("a new member, s", took?.as_secs_f64()),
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
