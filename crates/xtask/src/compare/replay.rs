//! The load of a Kubernetes cluster, with TLS. After it, a member starts again, and a new member joins
//! beside a few puts.

use std::error::Error;
use std::time::Instant;

use kelson_testkit::cluster::Cluster;

use super::columns::{self, figure};
use super::join::{self, JOIN};
use super::target::Target::{self, AtMost};
use super::tls_client::{FAILED, Rows, TlsClient, WRONG, rows_of};
use super::{Options, Peer};
use crate::binaries::root;
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "replay";

/// Two compactions and the lists of all apiservers fit into a short run with these.
const TIMES: &str = "--duration=130s --cycle=60s";

const WRITE_P99: &str = "write, p99, ms";
const MEMORY: &str = "highest anonymous memory, MiB";
const DISK: &str = "state on disk, MiB";
const RESTART: &str = "restart until a linearizable read, s";
const STREAM: &str = "slowest list of all pods as a stream, ms";
const PAGES: &str = "slowest list of all pods in pages, ms";

/// The rows that come from the result of `kelson bench`, with their places in it.
const ROWS: [(&str, &str); 13] = [
    ("writing the objects, s", "/fill_seconds"),
    ("writes per second", "/kinds/write/per_second"),
    ("write, median, ms", "/kinds/write/p50_ms"),
    (WRITE_P99, "/kinds/write/p99_ms"),
    ("watch delay, p99, ms", "/kinds/watch delay/p99_ms"),
    (STREAM, "/kinds/all pods as a stream/slowest_ms"),
    ("median list of all pods in pages, ms", "/kinds/all pods in pages/p50_ms"),
    (PAGES, "/kinds/all pods in pages/slowest_ms"),
    ("CPU time per write, us", "/server_cpu_us"),
    ("the client's CPU per write, us", "/client_cpu_us"),
    ("the client's own delay, p99, ms", "/kinds/client delay/p99_ms"),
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
const SIZES: [u64; 12] =
    [100, 250, 500, 1000, 2500, 5000, 10_000, 15_000, 20_000, 30_000, 50_000, 100_000];
/// A size holds if no call fails, and the p99 of writes is within this. Unit: ms.
const P99_MAX: f64 = 100.0;

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Settings {
    /// Plays the `replay` for this time, such as `11m`, with the cycle of real apiservers and no new member
    #[arg(long, value_name = "TIME")]
    duration: Option<String>,
}

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let peers = options.chosen_peers();
    let mut columns = Vec::new();
    for peer in &peers {
        let (mut rows, mut cluster) = play(options, peer, options.members, options.nodes)?;
        if options.replay.duration.is_none() && !options.finds_largest {
            rows.extend(join::measure(&mut cluster, options.members)?);
        }
        columns.push(rows);
    }
    let title = format!("nodes: {}, members: {}", options.nodes, options.members);
    columns::print(&title, &peers, &columns, &TARGETS);
    if options.finds_largest {
        let names = [WRITE_P99, FAILED, MEMORY, DISK, RESTART];
        println!("\n| binary | members | nodes | {} | holds |", names.join(" | "));
        println!("|---|---|---|{}---|", "---|".repeat(names.len()));
        for (peer, first) in peers.iter().zip(columns) {
            find_largest(options, peer, first, &names);
        }
    }
    Ok(())
}

/// Goes from `--nodes` to larger sizes while they hold, or to smaller ones until one does. Prints a line for
/// each. `first` is the result for `--nodes`.
fn find_largest(options: &Options, peer: &Peer, first: Rows, names: &[&str]) {
    let members = options.members;
    let mut first = Some(first);
    let mut holds = |nodes: u64| {
        let rows = first.take().unwrap_or_else(|| match play(options, peer, members, nodes) {
            Ok((rows, _)) => rows,
            Err(error) => {
                eprintln!("{error}");
                Vec::new()
            }
        });
        let limits = [(WRITE_P99, P99_MAX), (FAILED, 0.0), (WRONG, 0.0)];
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
    let mut cluster = servers::start_over("https", &peer.binary, members);
    let times =
        options.replay.duration.as_ref().map_or(TIMES.to_owned(), |it| format!("--duration={it}"));
    let words = format!("kube --plot= --label={} --nodes={nodes} {times}", peer.name);
    let result = TlsClient::of(&mut cluster)?.bench(options, &words)?;
    let folder = root().join("target/compare");
    std::fs::create_dir_all(&folder)?;
    let file = folder.join(format!("replay-{}-{members}-{nodes}.json", peer.name));
    std::fs::write(file, format!("{result}\n"))?;
    let mut rows = rows_of(&result, &ROWS);
    // A later step may fail, or take long.
    eprintln!("{rows:.1?}");
    cluster.stop(0);
    let begin = Instant::now();
    cluster.members[0].try_spawn()?;
    rows.push((RESTART, begin.elapsed().as_secs_f64()));
    Ok((rows, cluster))
}
