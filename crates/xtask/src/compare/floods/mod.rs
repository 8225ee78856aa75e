//! What a modest client notices while another one floods the same follower, and how fast that flood is alone.
//!
//! Each run has three new members. It measures the modest client alone, then the flood alone, and then the modest
//! client beside the flood, which has gone on meanwhile.

mod flood;
mod link;
mod members;
mod modest;
mod requests;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use kelson_testkit::cluster::{Cluster, followers_of};

use self::flood::{Flood, QUEUE, Running};
use self::modest::{Call, Kind, Modest, p99, slowest};
use super::{Options, Peer};

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "floods";

/// Beside a flood, the p99 must be within this share of etcd's, or within the next multiple of its own alone.
const SHARE_OF_ETCD: f64 = 0.2;
const TIMES_ALONE: f64 = 3.0;
/// The flood alone must reach this share of its throughput on the baseline.
const SHARE_OF_BASELINE: f64 = 0.9;
/// The members get this time to write the first keys to their disks.
const SETTLE: Duration = Duration::from_millis(500);
const BASELINE: &str = "baseline";

#[derive(Clone, clap::Args)]
#[command(next_help_heading = "Options of `floods`")]
#[group(skip)]
pub(super) struct Settings {
    /// Only this flood; may be repeated
    #[arg(long)]
    flood: Vec<Flood>,
    /// The delays of each sync, with commas between
    #[arg(long, value_name = "MS", value_delimiter = ',', default_value = "0,50")]
    sync_delays: Vec<u64>,
    /// An older Kelson, with which the throughput of each flood is compared
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// The three members are killed if together they take more memory
    #[arg(long, value_name = "MIB", default_value_t = 8192)]
    memory_cap: u64,
}

/// The result of one run. On the baseline, the modest client makes no calls.
#[derive(Default)]
struct Run {
    alone: Vec<Call>,
    beside: Vec<Call>,
    throughput: f64,
    highest_mib: u64,
}

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let settings = &options.floods;
    if cfg!(debug_assertions) {
        eprintln!(
            "The clients of a debug build distort the figures: use `cargo run --release -p xtask`."
        );
    }
    let baseline = settings.baseline.clone().map(|binary| Peer { name: BASELINE, binary });
    let floods = if settings.flood.is_empty() { Flood::value_variants() } else { &settings.flood };
    println!(
        "| flood | sync delay, ms | server | failed calls | p99 alone, ms | p99 beside, ms | slowest kind, ms \
         | flood alone | memory, MiB | no failures | p99 | throughput |\n|{}",
        "---|".repeat(12)
    );
    let mut missed = Vec::new();
    for &flood in floods {
        let name = flood.to_possible_value().ok_or("a flood without a name")?.get_name().to_owned();
        for &sync_ms in &settings.sync_delays {
            let (mut etcd_p99, mut baseline_throughput) = (None, None);
            // Kelson comes last, because its requirements refer to the others.
            for peer in baseline.iter().chain(options.chosen_peers()) {
                let label = format!("{name} with a sync delay of {sync_ms} ms on {}", peer.name);
                let run = match once(options, peer, flood, sync_ms, &label) {
                    Ok(run) => run,
                    Err(error) => {
                        eprintln!("{label}: {error}");
                        println!(
                            "| {name} | {sync_ms} | {} | no result |{}",
                            peer.name,
                            " |".repeat(8)
                        );
                        missed.push(format!("{label}: {error}"));
                        continue;
                    }
                };
                let mut verdicts = [None; 3];
                match peer.name {
                    BASELINE => baseline_throughput = Some(run.throughput),
                    "etcd" => etcd_p99 = Some(p99(&run.beside)),
                    _ => verdicts = run.verdicts(flood, etcd_p99, baseline_throughput),
                }
                for (verdict, what) in verdicts.iter().zip(["failed calls", "p99", "throughput"]) {
                    if *verdict == Some(false) {
                        missed.push(format!("{label}: {what}"));
                    }
                }
                let verdicts = verdicts
                    .map(|it| it.map_or("", |holds| if holds { "holds" } else { "MISSED" }));
                let figures = run.figures(flood, settings.memory_cap);
                println!(
                    "| {name} | {sync_ms} | {} | {figures} | {} |",
                    peer.name,
                    verdicts.join(" | ")
                );
            }
        }
    }
    if missed.is_empty() { Ok(()) } else { Err(format!("missed:\n{}", missed.join("\n")).into()) }
}

impl Run {
    /// Returns whether the requirements on failed calls, the p99 and the throughput hold. Without a baseline,
    /// there is none on the throughput.
    fn verdicts(
        &self,
        flood: Flood,
        etcd_p99: Option<f64>,
        baseline: Option<f64>,
    ) -> [Option<bool>; 3] {
        let must_succeed = |call: &&Call| flood != Flood::Quota || call.kind == Kind::Update;
        let mut required = self.alone.iter().chain(self.beside.iter().filter(must_succeed));
        let limit =
            f64::max(TIMES_ALONE * p99(&self.alone), SHARE_OF_ETCD * etcd_p99.unwrap_or(0.0));
        [
            Some(required.all(|call| call.result.is_ok())),
            Some(p99(&self.beside) <= limit),
            // A baseline that has completed nothing proves nothing.
            baseline.map(|it| it > 0.0 && self.throughput >= SHARE_OF_BASELINE * it),
        ]
    }

    fn figures(&self, flood: Flood, cap_mib: u64) -> String {
        let killed = if self.highest_mib > cap_mib { ", killed" } else { "" };
        let rest =
            format!("{:.0} {} | {}{killed}", self.throughput, flood.unit(), self.highest_mib);
        if self.beside.is_empty() {
            return format!("| | | | {rest}");
        }
        let failed = self.beside.iter().filter(|call| call.result.is_err()).count();
        let (kind, kind_p99) = slowest(&self.beside);
        format!(
            "{failed} of {} | {:.1} | {:.1} | {} {kind_p99:.1} | {rest}",
            self.beside.len(),
            p99(&self.alone),
            p99(&self.beside),
            format!("{kind:?}").to_lowercase(),
        )
    }
}

fn once(
    options: &Options,
    peer: &Peer,
    flood: Flood,
    sync_ms: u64,
    label: &str,
) -> Result<Run, Box<dyn Error>> {
    let cap_mib = options.floods.memory_cap;
    let mut flags = Vec::new();
    if peer.name != "etcd" {
        // In a container with its share of the cap, Kelson would take three quarters of that share as its limit.
        // The leak gets a small limit, so that it uses up the budget for clients.
        let share = cap_mib / members::COUNT as u64 * 3 / 4;
        let limit = if flood == Flood::LeakedWatches { share.min(256) } else { share };
        flags.push(format!("--memory-limit={limit}MiB"));
    }
    if flood == Flood::Quota {
        // Either quota is full after a few seconds.
        let quota_mib = if sync_ms == 0 { 256 } else { 32 };
        flags.push(format!("--quota-backend-bytes={}", quota_mib << 20));
    }
    let cluster = members::start(&peer.binary, &flags, sync_ms);
    let seconds = u32::try_from(options.seconds)?;
    let (run, highest_mib) = members::capped(&cluster, cap_mib, || {
        phases(&cluster, flood, seconds, peer.name != BASELINE, label)
    });
    let run =
        run.map_err(|error| format!("{error}; the members took {highest_mib} of {cap_mib} MiB"))?;
    Ok(Run { highest_mib, ..run })
}

fn phases(
    cluster: &Cluster,
    flood: Flood,
    seconds: u32,
    has_modest: bool,
    label: &str,
) -> Result<Run, Box<dyn Error>> {
    // The modest client has this runtime to itself, so the flood cannot delay its timers.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let follower = &cluster.members[followers_of(runtime.block_on(cluster.leader()))[0]];
    if flood.reads_queue() {
        runtime.block_on(modest::fill(follower, QUEUE))?;
    }
    let client = runtime.block_on(Modest::prepare(follower))?;
    std::thread::sleep(SETTLE);
    let calls = || if has_modest { runtime.block_on(client.run(seconds)) } else { Vec::new() };
    let alone = calls();
    let running = Running::start(flood, (follower.host, follower.client_port).into());
    let throughput = running.throughput(Duration::from_secs(seconds.into()))?;
    let beside = calls();
    let tally = running.tally();
    if tally.failed > 0 {
        let (done, failed) = (tally.done, tally.failed);
        eprintln!(
            "{label}: the flood has {done} done and {failed} failed calls: {}",
            tally.last_error
        );
    }
    let failure = |call: &Call| Some(format!("{:?}: {}", call.kind, call.result.as_ref().err()?));
    let mut failures = Vec::from_iter(alone.iter().chain(&beside).filter_map(failure));
    failures.sort();
    for same in failures.chunk_by(|one, other| one == other) {
        eprintln!("{label}: the modest client has {} times {}", same.len(), same[0]);
    }
    Ok(Run { alone, beside, throughput, highest_mib: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(kind: Kind, millis: u64) -> Vec<Call> {
        Vec::from_iter((0..200).map(|_| Call { kind, result: Ok(Duration::from_millis(millis)) }))
    }

    #[test]
    fn either_limit_on_the_p99_is_enough() {
        let holds = |beside, etcd| {
            let run = Run {
                alone: calls(Kind::Read, 10),
                beside: calls(Kind::Read, beside),
                ..Run::default()
            };
            run.verdicts(Flood::Lists, etcd, None)[1] == Some(true)
        };
        assert!(holds(29, None) && holds(29, Some(20.0)) && holds(99, Some(500.0)));
        assert!(!holds(31, None) && !holds(101, Some(500.0)));
    }

    #[test]
    fn only_updates_must_succeed_under_a_full_quota() {
        let holds = |flood, kind| {
            let beside = vec![Call { kind, result: Err("refused".to_owned()) }];
            Run { beside, ..Run::default() }.verdicts(flood, None, None)[0] == Some(true)
        };
        assert!(holds(Flood::Quota, Kind::Watch));
        assert!(!holds(Flood::Quota, Kind::Update) && !holds(Flood::Lists, Kind::Watch));
    }
}
