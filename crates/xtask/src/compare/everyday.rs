//! What a write costs at an everyday rate, on three members with TLS for clients and between them: in the
//! replay of a Kubernetes cluster, and for one client that waits for each write.

use std::error::Error;

use kelson_testkit::cluster::Cluster;

use super::table::median;
use super::target::Target::{self, AtLeast, AtMost, KelsonAtMost};
use super::tls_client::{Rows, TlsClient, rows_of};
use super::{Options, Peer, columns};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "everyday";

const MEMBERS: usize = 3;

/// It ends before the first compaction and before the apiservers list all pods again. `replay` has those.
const REPLAY: &str = "kube --plot= --duration=50s";

const ONE_CLIENT: &str = "put --clients=1 --val-size=256 --key-space-size=10000 --duration=2s";
const ROUNDS: usize = 5;

pub(super) const CPU: &str = "CPU time per write, us";
pub(super) const WRITE_P99: &str = "write, p99, ms";
const WATCH_P99: &str = "watch delay, p99, ms";
const RATE: &str = "one client, writes per second";
const CHARGED: &str = "bytes charged for each that the device gets";

/// The rows that come from the result of the replay, with their places in it.
pub(super) const ROWS: [(&str, &str); 4] = [
    (CPU, "/server_cpu_us"),
    ("write, median, ms", "/kinds/write/p50_ms"),
    (WRITE_P99, "/kinds/write/p99_ms"),
    (WATCH_P99, "/kinds/watch delay/p99_ms"),
];

const TARGETS: [(&str, Target); 5] = [
    (CPU, AtMost(0.5)),
    (WRITE_P99, AtMost(0.2)),
    (WATCH_P99, AtMost(0.2)),
    (RATE, AtLeast(1.5)),
    (CHARGED, KelsonAtMost(2.0)),
];

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let peers = options.chosen_peers();
    // First, while the disk has nothing of a replay to write.
    let alone = one_client(options, &peers)?;
    let mut columns = Vec::new();
    for (peer, alone) in peers.iter().zip(alone) {
        eprintln!("{NAME}, {}, {} nodes", peer.name, options.nodes);
        let (_cluster, client) = start(peer)?;
        let result = client.bench(options, None, &format!("{REPLAY} --nodes={}", options.nodes))?;
        columns.push([rows_of(&result, &ROWS), alone].concat());
    }
    columns::print(&format!("three members, {} nodes", options.nodes), &peers, &columns, &TARGETS);
    Ok(())
}

fn start(peer: &Peer) -> Result<(Cluster, TlsClient), Box<dyn Error>> {
    let mut cluster = servers::start_over("https", &peer.binary, MEMBERS);
    let client = TlsClient::of(&mut cluster)?;
    Ok((cluster, client))
}

/// The medians of several rounds, in which the binaries take turns.
fn one_client(options: &Options, peers: &[&Peer]) -> Result<Vec<Rows>, Box<dyn Error>> {
    let running = peers.iter().map(|peer| start(peer)).collect::<Result<Vec<_>, _>>()?;
    let mut samples = vec![(Vec::new(), Vec::new()); peers.len()];
    for _ in 0..ROUNDS {
        for ((cluster, client), (rates, charges)) in running.iter().zip(&mut samples) {
            let before = written(cluster);
            // A write through the leader is quicker, so each member gets its turn.
            let mut rate = 0.0;
            for member in 0..MEMBERS {
                let result = client.bench(options, Some(member), ONE_CLIENT)?;
                let own = result["kinds"]["put"]["per_second"].as_f64();
                rate += own.ok_or_else(|| format!("no put has succeeded: {}", result["errors"]))?;
            }
            let after = written(cluster);
            rates.push(rate / MEMBERS as f64);
            charges.push((after.0 - before.0) / (after.1 - before.1));
        }
    }
    let rows = |(mut rates, mut charges): (Vec<f64>, Vec<f64>)| {
        eprintln!("{RATE}: {rates:.0?}");
        vec![(RATE, median(&mut rates)), (CHARGED, median(&mut charges))]
    };
    Ok(samples.into_iter().map(rows).collect())
}

/// The bytes that the members were charged, and those that their device has got.
fn written(cluster: &Cluster) -> (f64, f64) {
    let charged = (0..MEMBERS).map(|index| servers::charged_bytes(cluster.pid(index))).sum();
    let number = |bytes: Option<u64>| bytes.map_or(f64::NAN, |bytes| bytes as f64);
    (number(charged), number(servers::device_bytes(&cluster.members[0].data_dir)))
}
