//! The load of a Kubernetes cluster on one member, with TLS. After it, the member starts again, and
//! a new member joins it.

use std::process::{Command, Stdio};
use std::time::Instant;

use kelson_testkit::cluster::Cluster;
use serde_json::Value;

use super::{Options, Peer};
use crate::member::certificate;
use crate::programs::run_command;
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "replay";

/// Two compactions and the lists of all apiservers fit into a short run with these.
const TIMES: [&str; 2] = ["--duration=130s", "--cycle=60s"];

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

pub(super) fn measure(options: &Options) -> Result<(), String> {
    let (etcd, kelson) = (play(options, &options.pair[0])?, play(options, &options.pair[1])?);
    println!("| {} nodes | etcd | Kelson | ratio |\n|---|---|---|---|", options.nodes);
    for ((name, etcd), (_, kelson)) in etcd.into_iter().zip(kelson) {
        let ratio = if etcd > 0.0 { format!("{:.2}", kelson / etcd) } else { String::new() };
        println!("| {name} | {etcd:.1} | {kelson:.1} | {ratio} |");
    }
    Ok(())
}

fn play(options: &Options, peer: &Peer) -> Result<Vec<(&'static str, f64)>, String> {
    eprintln!("{NAME}, {}", peer.name);
    let mut cluster = servers::start(&peer.binary, 1);
    // A member that never starts holds the port for TLS.
    let spare = cluster.reserve();
    let port = cluster.client_port(spare);
    let member = &mut cluster.members[0];
    member.stop();
    member.add_tls(port, &certificate("usual.pem"));
    member.try_spawn()?;
    let output = Command::new(options.bench())
        .args(["bench", "kube", "--plot=", "--write-out=json"])
        .args(TIMES)
        .arg(format!("--nodes={}", options.nodes))
        .arg(format!("--endpoints=https://127.0.0.1:{port}"))
        .arg(format!("--cacert={}", certificate("ca.crt").display()))
        .arg(format!("--pids={}", member.pid().unwrap_or_default()))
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
    member.stop();
    let begin = Instant::now();
    member.try_spawn()?;
    rows.push(("restart until a linearizable read, s", begin.elapsed().as_secs_f64()));
    rows.push(("a new member, s", join(options, &mut cluster)?));
    Ok(rows)
}

/// Adds a voter, and returns the seconds until it serves.
fn join(options: &Options, cluster: &mut Cluster) -> Result<f64, String> {
    let new = cluster.reserve();
    cluster.members[new].patience = cluster.members[0].patience;
    let mut add = Command::new(options.bench());
    add.args(["member", "add", &cluster.members[new].name, "--endpoints", &cluster.endpoint(0)]);
    run_command(add.arg(format!("--peer-urls={}", cluster.peer_url(new))).stdout(Stdio::null()))?;
    let begin = Instant::now();
    cluster.join(new, &[0]);
    cluster.try_ready(new)?;
    Ok(begin.elapsed().as_secs_f64())
}
