//! What a rollback window costs in the replay of a Kubernetes cluster, and how long etcd takes to start
//! within it.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kelson_testkit::cluster::Cluster;

use super::everyday::{CPU, ROWS, WRITE_P99};
use super::target::Target::{self, AtMost};
use super::tls_client::{Rows, TlsClient, rows_of};
use super::{Options, Peer, columns};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "rollback-window";

/// It includes a renewal of etcd's database, and two compactions.
const LONG_REPLAY: &str = "--duration=130s --cycle=60s";
const SHORT_REPLAY: &str = "--duration=40s";

/// The first of the rows are about writes.
const WRITE_ROWS: usize = 3;

const LOG: &str = "largest size of etcd's log, MiB";
const START: &str = "start of etcd after a kill, s";

const TARGETS: [(&str, Target); 3] =
    [(CPU, AtMost(1.0)), (WRITE_P99, AtMost(1.0)), (START, AtMost(2.0))];

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let [etcd, kelson] = &options.pair;
    let mut within = Vec::new();
    for peer in [etcd, kelson] {
        let (mut cluster, client) = start(options, etcd, peer)?;
        let wal = cluster.data_dir(0).join("member/wal");
        let (rows, log_mib) = with_largest_size(&wal, || replay(options, &client, LONG_REPLAY));
        let start = start_of_etcd(&mut cluster, options.members, etcd)?;
        within.push([rows?, vec![(LOG, log_mib as f64), (START, start.as_secs_f64())]].concat());
    }
    columns::print("within the window", &[etcd, kelson], &within, &TARGETS);

    let mut after = Vec::new();
    for founder in [kelson, etcd] {
        let (cluster, client) = start(options, founder, kelson)?;
        let endpoints = format!("--endpoints={}", cluster.endpoint(0));
        if founder.name == etcd.name {
            let output = Command::new(&kelson.binary).args(["finalize", &endpoints]).output()?;
            if !output.status.success() {
                return Err(format!("finalize: {}", String::from_utf8_lossy(&output.stderr)).into());
            }
        }
        after.push(replay(options, &client, SHORT_REPLAY)?);
    }
    let named = |name| Peer { name, binary: kelson.binary.clone() };
    columns::print("Kelson", &[&named("without a window"), &named("after one")], &after, &[]);
    Ok(())
}

/// A cluster that `founder` has founded, and that `peer` runs now.
fn start(
    options: &Options,
    founder: &Peer,
    peer: &Peer,
) -> Result<(Cluster, TlsClient), Box<dyn Error>> {
    eprintln!("{NAME}, {} after {}, {} nodes", peer.name, founder.name, options.nodes);
    let mut cluster = servers::start_over("https", &founder.binary, options.members);
    cluster.wait_for_version();
    cluster.become_of(&peer.binary);
    let client = TlsClient::of(&mut cluster)?;
    (0..options.members).try_for_each(|member| cluster.try_ready(member))?;
    Ok((cluster, client))
}

fn replay(options: &Options, client: &TlsClient, times: &str) -> Result<Rows, String> {
    let words = format!("kube --plot= {times} --nodes={}", options.nodes);
    Ok(rows_of(&client.bench(options, None, &words)?, &ROWS[..WRITE_ROWS]))
}

/// Also returns the largest size of `dir` during the work, in MiB.
fn with_largest_size<T: Send>(dir: &Path, work: impl FnOnce() -> T + Send) -> (T, u64) {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut largest = 0;
        while !work.is_finished() {
            largest = largest.max(servers::disk_mib(dir));
            std::thread::sleep(Duration::from_secs(1));
        }
        (work.join().expect("the replay does not panic"), largest)
    })
}

fn start_of_etcd(cluster: &mut Cluster, members: usize, etcd: &Peer) -> Result<Duration, String> {
    (0..members).for_each(|member| cluster.kill(member));
    cluster.become_of(&etcd.binary);
    let begun = Instant::now();
    (0..members).for_each(|member| cluster.spawn(member));
    (0..members).try_for_each(|member| cluster.try_ready(member))?;
    Ok(begun.elapsed())
}
