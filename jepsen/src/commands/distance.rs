//! `jepsen distance`: measures clusters whose members are far apart or have slow disks. Each case
//! runs with etcd and Kelson in separate processes and makes one row of a table. The delays start
//! only when all members serve, so the first start is not measured.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::episodes::episode;
use super::failover::kill_and_wait;
use crate::call::PREFIX;
use crate::client::Client;
use crate::cluster::Target;
use crate::dial::peer_url;
use crate::fabric::Rule;
use crate::history::{Call, Outcome};
use crate::plan::{Plan, PlanArgs};
use crate::report::{Extra, Summary};
use crate::run::{Run, Spread, Verdict, inside};
use crate::sys;

/// Longest wait for an answer. A member that needs longer counts as not serving.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Shortest time without writes before each measured put.
const SILENCE: Duration = Duration::from_secs(2);

/// The columns of the table.
const AFTER_SILENCE: &str = "put after silence";
const STEADY: &str = "steady put";
const ADD: &str = "add a member";
const FAILOVER: &str = "first put after a kill";

/// Distances between members, as round-trip times. Unit: milliseconds.
#[derive(Clone, Copy)]
enum Map {
    Even(u64),
    /// The same distance everywhere. Jitter adds up to 50 percent, drawn for each packet.
    Jitter(u64),
    /// The distance between the leader and the other members, which are close to each other.
    FarLeader(u64),
    /// Members 1 to 3 are in three zones of one region, the others in another region.
    Regions {
        /// Round trip within a region.
        zones: u64,
        /// Round trip between regions.
        regions: u64,
    },
}

struct Case {
    name: &'static str,
    members: usize,
    map: Map,
    flags: &'static [&'static str],
    /// Additional duration of each sync, on all members. Unit: milliseconds.
    sync: u64,
}

const fn case(name: &'static str, map: Map, flags: &'static [&'static str], sync: u64) -> Case {
    Case { name, members: 3, map, flags, sync }
}

const CASES: [Case; 21] = [
    case("near", Map::Even(0), &[], 0),
    case("60 ms", Map::Even(60), &[], 0),
    case("100 ms", Map::Even(100), &[], 0),
    case("150 ms", Map::Even(150), &[], 0),
    case("200 ms", Map::Even(200), &[], 0),
    case("400 ms", Map::Even(400), &[], 0),
    case("100 to 150 ms", Map::Jitter(100), &[], 0),
    case("200 ms to the leader", Map::FarLeader(200), &[], 0),
    case("near, 20/200", Map::Even(0), &["--heartbeat-interval=20", "--election-timeout=200"], 0),
    case("60 ms, 30/600", Map::Even(60), &["--heartbeat-interval=30", "--election-timeout=600"], 0),
    case(
        "100 ms, 50/1000",
        Map::Even(100),
        &["--heartbeat-interval=50", "--election-timeout=1000"],
        0,
    ),
    case(
        "200 ms, 200/2000",
        Map::Even(200),
        &["--heartbeat-interval=200", "--election-timeout=2000"],
        0,
    ),
    case(
        "400 ms, 400/4000",
        Map::Even(400),
        &["--heartbeat-interval=400", "--election-timeout=4000"],
        0,
    ),
    case(
        "near, 500/5000",
        Map::Even(0),
        &["--heartbeat-interval=500", "--election-timeout=5000"],
        0,
    ),
    case("syncs 10 ms", Map::Even(0), &[], 10),
    case("syncs 100 ms", Map::Even(0), &[], 100),
    case("syncs 300 ms", Map::Even(0), &[], 300),
    case("syncs 1000 ms", Map::Even(0), &[], 1_000),
    case("60 ms, syncs 100 ms", Map::Even(60), &[], 100),
    case("three zones", Map::Even(2), &[], 0),
    Case {
        name: "two regions",
        members: 5,
        map: Map::Regions { zones: 2, regions: 60 },
        flags: &[],
        sync: 0,
    },
];

impl Case {
    /// Time without writes before each measured put: at least two election timeouts, because a
    /// leader whose heartbeats fail keeps its lease for one.
    fn silence(&self) -> Duration {
        let timeout = self.flags.iter().find_map(|flag| flag.strip_prefix("--election-timeout="));
        let timeout = timeout.and_then(|text| text.parse::<u64>().ok()).unwrap_or_default();
        SILENCE.max(Duration::from_millis(2 * timeout))
    }
}

impl Map {
    /// Round-trip time between two members. Unit: milliseconds.
    fn round_trip(self, one: usize, other: usize) -> u64 {
        match self {
            Self::Even(time) | Self::Jitter(time) => time,
            // In this case the first member leads.
            Self::FarLeader(time) => u64::from(one == 1 || other == 1) * time,
            Self::Regions { zones, regions } => {
                if (one <= 3) == (other <= 3) {
                    zones
                } else {
                    regions
                }
            }
        }
    }

    fn lay(self, run: &Run) {
        let places = run.plan.members + run.plan.spare;
        for one in 1..=places {
            for other in (1..=places).filter(|other| *other != one) {
                let delay = Duration::from_micros(self.round_trip(one, other) * 500);
                let jitter = if let Self::Jitter(_) = self { delay / 2 } else { Duration::ZERO };
                run.fabric.set(one, other, Rule { delay, jitter, ..Rule::default() });
            }
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only this case; may be repeated
    #[arg(long, value_name = "CASE")]
    only: Vec<String>,
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    #[arg(long = "case", hide = true, default_value = "")]
    one: String,
    #[arg(long = "kelson-bin", value_name = "PATH")]
    kelson: Option<PathBuf>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { only, rounds, one, kelson, plan }: Args) -> Result<bool, String> {
    let kelson = kelson.unwrap_or_default();
    let plan = plan.plan("distance")?;
    if !one.is_empty() {
        return play(named(&one)?, plan, rounds);
    }
    let cases = if only.is_empty() {
        CASES.iter().collect()
    } else {
        only.iter().map(|name| named(name)).collect::<Result<Vec<_>, _>>()?
    };
    let dir =
        plan.into.clone().unwrap_or_else(|| plan.store.join(format!("distance-{}", plan.seed)));
    let mut out = head();
    let mut worse = Vec::new();
    for case in cases {
        let mut both = Vec::new();
        for target in [Target::Etcd, Target::Kelson] {
            let bin = match target {
                Target::Kelson if !kelson.as_os_str().is_empty() => kelson.clone(),
                _ => target.default_bin(),
            };
            let plan = Plan { target, bin, members: case.members, ..plan.clone() };
            let words = ["distance", "--case", case.name, "--rounds", &rounds.to_string()];
            let place = dir.join(format!("{} {}", case.name.replace('/', "-"), target.name()));
            let summary = episode(&plan, &words.map(str::to_owned), &place)?;
            both.push(
                summary.ok_or_else(|| format!("{}: no result of {}", case.name, target.name()))?,
            );
        }
        worse.extend(behind(case, &both));
        out += &row(case, &both);
        std::fs::write(dir.join("distance.md"), &out).map_err(|error| error.to_string())?;
    }
    println!("\n{out}\ntable in {}", dir.join("distance.md").display());
    worse.iter().for_each(|text| println!("FOUND: {text}"));
    Ok(worse.is_empty())
}

fn named(name: &str) -> Result<&'static Case, String> {
    let all: Vec<&str> = CASES.iter().map(|case| case.name).collect();
    let found = CASES.iter().find(|case| case.name == name);
    found.ok_or_else(|| format!("no case {name:?}: there are {}", all.join("; ")))
}

fn head() -> String {
    let columns = [AFTER_SILENCE, STEADY, ADD, FAILOVER];
    let titles: String = columns.iter().map(|name| format!(" {name} |")).collect();
    format!("| seconds, etcd / Kelson |{titles}\n|---|{}\n", "---|".repeat(columns.len()))
}

fn row(case: &Case, both: &[Summary]) -> String {
    let mut out = format!("| {} |", case.name);
    for name in [AFTER_SILENCE, STEADY, ADD, FAILOVER] {
        let cell =
            |summary| value(summary, name).map_or("none".into(), |value| format!("{value:.2}"));
        let cells: Vec<String> = both.iter().map(cell).collect();
        write!(out, " {} |", cells.join(" / ")).expect("a string takes all");
    }
    out + "\n"
}

fn value(summary: &Summary, name: &str) -> Option<f64> {
    summary.measured.iter().find(|(known, ..)| known == name).map(|(_, value, _)| *value)
}

/// Finds cases in which only etcd answers, and violations by either binary.
fn behind(case: &Case, both: &[Summary]) -> Vec<String> {
    let mut found = Vec::new();
    for summary in both.iter().filter(|summary| summary.violations > 0) {
        found.push(format!("{}: {} broke a promise", case.name, summary.target));
    }
    if let [etcd, kelson] = both {
        for name in [AFTER_SILENCE, STEADY, ADD, FAILOVER] {
            if value(etcd, name).is_some() && value(kelson, name).is_none() {
                found.push(format!("{}: {name}: etcd answers, Kelson does not", case.name));
            }
        }
    }
    found
}

/// Runs one case with one binary, in this process.
fn play(case: &'static Case, mut plan: Plan, rounds: u64) -> Result<bool, String> {
    plan.members = case.members;
    plan.spare = 1;
    plan.extra.extend(case.flags.iter().map(|flag| (*flag).to_owned()));
    let verdict = inside(&plan.clone(), async |fabric| {
        let run = Run::start(plan, fabric).await?;
        measure(&run, case, rounds).await
    });
    verdict.map(|verdict| verdict.valid()).map_err(|error| error.to_string())
}

async fn measure(run: &Run, case: &Case, rounds: u64) -> io::Result<Verdict> {
    run.watch();
    lead(run, case).await;
    case.map.lay(run);
    let mut slow = Slow::default();
    slow.take(run, case)?;
    let mut measured = Extra::new();
    let mut add = |name: &str, times: Option<f64>| {
        measured.extend(times.map(|time| (name.to_owned(), time, "s".to_owned())));
    };
    let mut longest = Some(0.0);
    for _ in 0..3 {
        tokio::time::sleep(case.silence()).await;
        let took = put(run).await;
        longest = longest.and_then(|longest: f64| Some(longest.max(took?)));
    }
    add(AFTER_SILENCE, longest);
    let mut times = Vec::new();
    for _ in 0..20 {
        times.push(put(run).await);
    }
    add(STEADY, median(times));
    add(ADD, add_member(run).await);
    let mut times = Vec::new();
    for round in 1..=rounds {
        lead(run, case).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let Some(leader) = run.monitor.settled(Duration::from_secs(30)).await else { break };
        let gone = kill_and_wait(run, leader).await?;
        run.say(&format!("round {round}: killed leader {leader}, first write after {gone:?} s"));
        times.push(gone);
        slow = Slow::default();
        run.cluster.lock().restart(leader)?;
        if run.converge(Duration::from_secs(60)).await.is_none() {
            break;
        }
        slow.take(run, case)?;
    }
    add(FAILOVER, if times.len() == rounds as usize { median(times) } else { None });
    drop(slow);
    run.finish(measured).await
}

/// The median, or none if a value is missing.
fn median(times: Vec<Option<f64>>) -> Option<f64> {
    times.into_iter().collect::<Option<Vec<f64>>>().map(|times| Spread::of(times).median)
}

/// Transfers leadership to the distant member, if the case has one. It does not fail if the
/// transfer does; the measurements show that.
async fn lead(run: &Run, case: &Case) {
    let Map::FarLeader(_) = case.map else { return };
    for _ in 0..20 {
        let leader = run.monitor.settled(TIMEOUT).await;
        match (leader, run.monitor.id(1)) {
            (Some(1), _) => return,
            (Some(leader), Some(far)) => {
                let moved = Client::new(leader, TIMEOUT).move_leader(far).await;
                run.say(&format!("the lead goes from {leader} to 1: {moved:?}"));
            }
            _ => {}
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Measures one write through the leader, in seconds.
async fn put(run: &Run) -> Option<f64> {
    let leader = run.monitor.settled(TIMEOUT).await?;
    let client = Client::new(leader, TIMEOUT);
    // Connect first, so that the measurement does not include it.
    client.status().await.ok()?;
    let process = run.load.process();
    let call = Call::Put { key: format!("{PREFIX}far"), value: format!("{process}.0") };
    let start = Instant::now();
    let op = run.load.perform(&client, process, leader, call).await;
    (op.outcome == Outcome::Ok).then(|| start.elapsed().as_secs_f64())
}

/// Measures how long it takes to add a learner, in seconds. The learner never starts and is removed
/// again.
async fn add_member(run: &Run) -> Option<f64> {
    let place = run.fresh()?;
    let leader = run.monitor.settled(TIMEOUT).await?;
    let client = Client::new(leader, TIMEOUT);
    let start = Instant::now();
    let added = client.member_add(peer_url(place), true).await;
    let took = start.elapsed().as_secs_f64();
    let added = added.map_err(|status| run.say(&format!("no member added: {status}"))).ok()?;
    let id = added.member.map_or(0, |member| member.id);
    if let Err(status) = client.member_remove(id).await {
        run.say(&format!("the added member stays: {status}"));
    }
    Some(took)
}

/// Tracers that delay each sync of the members. They also work with etcd, which cannot load the
/// fault library.
#[derive(Default)]
struct Slow {
    tracers: Vec<Child>,
}

impl Slow {
    fn take(&mut self, run: &Run, case: &Case) -> io::Result<()> {
        if case.sync == 0 {
            return Ok(());
        }
        let running = run.cluster.lock().running();
        for member in running {
            let pid = run.cluster.lock().pid(member);
            let pid = pid.ok_or_else(|| io::Error::other(format!("member {member} is gone")))?;
            self.tracers.push(trace(pid, case.sync)?);
        }
        Ok(())
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        for tracer in &mut self.tracers {
            // The tracer detaches from its member and exits. If the member was killed, the tracer
            // has already exited.
            let _ = kill_process(Pid::from_child(tracer), Signal::TERM);
            let _ = tracer.wait();
        }
    }
}

fn trace(pid: Pid, milliseconds: u64) -> io::Result<Child> {
    let pid = pid.as_raw_nonzero().to_string();
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-p", &pid]);
    command.arg("-e").arg(format!("inject=fsync,fdatasync:delay_exit={}", milliseconds * 1_000));
    command.stdin(Stdio::null());
    sys::tie(&mut command);
    let child = command.spawn().map_err(|error| {
        io::Error::other(format!("slow disks need strace (apt install strace): {error}"))
    })?;
    let deadline = Instant::now() + Duration::from_secs(10);
    while !std::fs::read_to_string(format!("/proc/{pid}/status"))?
        .lines()
        .any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"))
    {
        if Instant::now() > deadline {
            return Err(io::Error::other(format!("strace does not get hold of process {pid}")));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(child)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(target: &str, names: &[&str]) -> Summary {
        let measured: Vec<_> = names.iter().map(|name| (*name, 0.25, "s")).collect();
        let text = serde_json::json!({
            "command": "distance", "target": target, "version": "3.7.3", "members": 3, "seed": 1,
            "valid": true, "violations": 0, "measured": measured,
        });
        serde_json::from_value(text).expect("a summary")
    }

    #[test]
    fn what_only_etcd_does_is_told() {
        let whole = [AFTER_SILENCE, STEADY, ADD, FAILOVER];
        let both = [summary("etcd", &whole), summary("kelson", &whole[..2])];
        let said = behind(&CASES[0], &both);
        assert_eq!(said.len(), 2, "{said:?}");
        let text = row(&CASES[0], &both);
        assert_eq!(text, "| near | 0.25 / 0.25 | 0.25 / 0.25 | 0.25 / none | 0.25 / none |\n");
        let both = [summary("etcd", &whole[..1]), summary("kelson", &whole)];
        assert!(behind(&CASES[0], &both).is_empty());
    }

    #[test]
    fn the_lease_of_the_leader_ends_in_the_silence() {
        let silence = |name: &str| named(name).expect("a case").silence().as_secs();
        let names = ["near", "near, 20/200", "200 ms, 200/2000", "near, 500/5000"];
        assert_eq!(names.map(silence), [2, 2, 4, 10]);
    }

    #[test]
    fn regions_are_far_and_zones_are_near() {
        let map = CASES.last().expect("a case").map;
        assert_eq!(
            [(1, 3), (4, 5), (3, 4), (5, 1)].map(|(a, b)| map.round_trip(a, b)),
            [2, 2, 60, 60]
        );
        let far = Map::FarLeader(200);
        assert_eq!([(1, 2), (2, 3), (3, 1)].map(|(a, b)| far.round_trip(a, b)), [200, 0, 200]);
    }
}
