//! `cargo xtask compare`: measures Kelson and the real etcd in one run on the same machine, with
//! fsync, and prints the ratios with their targets for docs/PERFORMANCE.md. Absolute figures depend
//! on the machine.
//!
//! In each round, both servers do one work after the other, and the next round reverses their order.
//!
//! The load comes from `kelson bench`, and for two rows from etcd's `benchmark`. The command holds
//! cargo's build locks, so that no build disturbs the measurement.

mod columns;
mod failover;
mod floods;
mod join;
mod kube;
mod million;
mod ordinary;
mod plot;
mod replay;
mod resume;
mod table;
mod target;
mod tls_client;
mod work;

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;

use crate::binaries::{build_release, root};
use crate::peers;
use crate::servers;
use table::Table;
use work::{WORKS, Work};

/// Keys that are there before the first work.
const KEYS: u64 = 100_000;

type Measure = fn(&Options) -> Result<(), Box<dyn std::error::Error>>;

/// The measurements that print tables of their own.
const TABLES: [(&str, Measure); 6] = [
    (ordinary::NAME, ordinary::measure),
    (kube::NAME, kube::measure),
    (replay::NAME, replay::measure),
    (resume::NAME, resume::measure),
    (failover::NAME, failover::measure),
    (floods::NAME, floods::measure),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The works. `ordinary`, `kube`, `replay`, `resume`, `failover` and `floods` print tables of their own
    #[arg(value_parser = PossibleValuesParser::new(names_all()))]
    names: Vec<String>,
    /// Rounds are repeated until the next one would not end within this time
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..100_000))]
    minutes: u64,
    /// Length of one measurement
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Size of the Kubernetes cluster for `replay`
    #[arg(long, default_value_t = 5000)]
    nodes: u64,
    /// Number of members for `ordinary` and `replay`; `failover` has at least three
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    members: u8,
    /// Gives `kube`, `resume`, `failover`, `floods` and the `replay` to only one of the two
    #[arg(long, value_parser = ["etcd", "Kelson"])]
    only: Option<String>,
    /// After the `replay`, looks for the largest Kubernetes cluster that each carries
    #[arg(long)]
    largest: bool,
    /// This Kelson, instead of a new build
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    /// A folder with `etcd` and `benchmark`, instead of new builds
    #[arg(long, value_name = "DIR")]
    peers: Option<PathBuf>,
    #[command(flatten)]
    ordinary: ordinary::Settings,
    #[command(flatten)]
    replay: replay::Settings,
    #[command(flatten)]
    failover: failover::Settings,
    #[command(flatten)]
    floods: floods::Settings,
}

/// What to measure, and with which binaries.
struct Options {
    names: Vec<String>,
    budget: Duration,
    /// Length of one measurement.
    seconds: u64,
    nodes: u64,
    members: usize,
    only: Option<String>,
    finds_largest: bool,
    pair: [Peer; 2],
    benchmark: PathBuf,
    ordinary: ordinary::Settings,
    replay: replay::Settings,
    failover: failover::Settings,
    floods: floods::Settings,
}

/// A binary to measure.
struct Peer {
    name: &'static str,
    binary: PathBuf,
}

/// The running members of one binary.
struct Cluster {
    peer: &'static str,
    running: kelson_testkit::cluster::Cluster,
}

impl Cluster {
    fn start(peer: &Peer, members: usize) -> Cluster {
        Cluster { peer: peer.name, running: servers::start(&peer.binary, members) }
    }

    fn endpoints(&self) -> String {
        let ports =
            self.running.members.iter().map(|member| format!("127.0.0.1:{}", member.client_port));
        ports.collect::<Vec<_>>().join(",")
    }

    fn pids(&self) -> String {
        let pids = self.running.members.iter().filter_map(|member| Some(member.pid()?.to_string()));
        pids.collect::<Vec<_>>().join(",")
    }

    fn cpu_seconds(&self) -> f64 {
        self.running.members.iter().map(|member| servers::cpu_seconds(member.pid())).sum()
    }
}

pub(crate) fn run(args: Args) -> Result<(), String> {
    let options = Options::new(args)?;
    let _locks = build_locks()?;
    for (_, measure) in TABLES.iter().filter(|(name, _)| options.names.iter().any(|it| it == name))
    {
        measure(&options).map_err(|error| error.to_string())?;
    }
    let is_wanted =
        |name: &str| options.names.is_empty() || options.names.iter().any(|n| n == name);
    let works: Vec<&Work> = WORKS.iter().filter(|work| is_wanted(work.name)).collect();
    let has_million = is_wanted(million::NAME);
    if works.is_empty() && !has_million {
        return Ok(());
    }
    let started = Instant::now();
    let mut table = Table::default();
    for round in 0.. {
        let begin = Instant::now();
        let mut order = [&options.pair[0], &options.pair[1]];
        if round % 2 == 1 {
            order.reverse();
        }
        for members in [1, 3] {
            let works = works.iter().copied().filter(|work| work.members == members);
            measure(&options, order, members, &works.collect::<Vec<_>>(), &mut table)?;
        }
        if has_million {
            million::measure(&options, order, &mut table)?;
        }
        eprintln!("round {} took {} s", round + 1, begin.elapsed().as_secs());
        if started.elapsed() + begin.elapsed() > options.budget {
            break;
        }
    }
    table.print();
    Ok(())
}

/// Both clusters do one work after the other.
fn measure(
    options: &Options,
    order: [&Peer; 2],
    members: usize,
    works: &[&Work],
    table: &mut Table,
) -> Result<(), String> {
    if works.is_empty() {
        return Ok(());
    }
    let clusters = order.map(|peer| Cluster::start(peer, members));
    for cluster in &clusters {
        work::fill(options, cluster, KEYS)?;
    }
    for work in works {
        for cluster in &clusters {
            let sample = work.run(options, cluster)?;
            eprintln!("{}, {}: {sample}", work.name, cluster.peer);
            table.add(work.name, cluster.peer, &sample);
        }
    }
    Ok(())
}

impl Options {
    fn new(
        Args {
            names,
            minutes,
            seconds,
            nodes,
            members,
            only,
            largest,
            bin,
            peers,
            ordinary,
            replay,
            failover,
            floods,
        }: Args,
    ) -> Result<Options, String> {
        let folder = peers.map_or_else(peers::ensure_measured, Ok)?;
        let binary = bin.map_or_else(build_release, Ok)?;
        Ok(Options {
            names,
            budget: Duration::from_secs(60 * minutes),
            seconds,
            nodes,
            members: members.into(),
            only,
            finds_largest: largest,
            ordinary,
            replay,
            failover,
            floods,
            pair: [
                Peer { name: "etcd", binary: folder.join("etcd") },
                Peer { name: "Kelson", binary },
            ],
            benchmark: folder.join("benchmark"),
        })
    }

    /// Both binaries, or the one that `--only` names.
    fn chosen_peers(&self) -> Vec<&Peer> {
        let is_wanted = |peer: &&Peer| self.only.as_ref().is_none_or(|name| name == peer.name);
        self.pair.iter().filter(is_wanted).collect()
    }

    /// The binary with the light client.
    fn bench(&self) -> &PathBuf {
        &self.pair[1].binary
    }
}

fn names_all() -> impl Iterator<Item = &'static str> {
    WORKS.iter().map(|work| work.name).chain([million::NAME]).chain(TABLES.map(|(name, _)| name))
}

fn build_locks() -> Result<Vec<File>, String> {
    let mut locks = Vec::new();
    for profile in ["debug", "release"] {
        let path = root().join("target").join(profile).join(".cargo-lock");
        if let Ok(file) = File::options().write(true).open(&path) {
            file.lock().map_err(|e| format!("lock {}: {e}", path.display()))?;
            locks.push(file);
        }
    }
    Ok(locks)
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches};

    use super::*;

    #[test]
    fn works_are_selected_by_their_names() {
        let words = "compare --bin kelson --peers bin --minutes 2 put million".split(' ');
        let found = Args::augment_args(clap::Command::new("compare")).try_get_matches_from(words);
        let args = Args::from_arg_matches(&found.expect("known")).expect("arguments");
        let options = Options::new(args).expect("valid");
        assert_eq!(options.names, ["put", "million"]);
        assert_eq!(options.budget, Duration::from_secs(120));
    }
}
