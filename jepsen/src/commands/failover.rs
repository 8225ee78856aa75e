//! `jepsen failover`: repeatedly kills the leader under load and measures how long writes are
//! interrupted. The time starts with the signal and ends with the first acknowledgment of a write
//! that was sent after it, through any surviving member.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kelson_random::Rng;

use crate::call::PREFIX;
use crate::client::Client;
use crate::finish::drive;
use crate::history::{Call, Outcome};
use crate::plan::PlanArgs;
use crate::report::Extra;
use crate::run::{Run, Spread, Step};
use crate::workload::{Load, Shape};

/// Interval between two probes, and so the resolution of the measurement.
const PROBE_EVERY: Duration = Duration::from_millis(10);
/// A probe without an answer may depend on the dead leader, so it is given up after this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// If no write succeeds within this time after a kill, the round ends and reports a problem.
const GIVE_UP: Duration = Duration::from_secs(30);
/// Number of keys that the probes write.
const PROBE_KEYS: u64 = 8;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 50)]
    rounds: u64,
    /// Requested operations per second
    #[arg(long, default_value_t = 200)]
    rate: u64,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { rounds, rate, plan }: Args) -> Result<bool, String> {
    let plan = plan.plan("failover")?;
    if plan.members < 3 {
        return Err("a leader can be replaced from 3 members on".into());
    }

    let verdict = drive(plan, async |run| {
        run.begin(Shape { rate, ..Shape::default() });
        measure(run, rounds).await
    });
    Ok(verdict?.valid())
}

async fn measure(run: &Run, rounds: u64) -> io::Result<Extra> {
    let mut rng = Rng::fork(run.plan.seed, 1);
    let mut times = Vec::new();
    for round in 1..=rounds {
        // Long enough for every kind of operation to occur, and random so that kills are not in
        // step with timers.
        tokio::time::sleep(Duration::from_millis(800 + rng.below(700))).await;
        let Some(leader) = run.monitor.settled(Duration::from_secs(30)).await else {
            run.finding(format!("round {round}: no leader for 30 s"));
            break;
        };
        let begun = run.begin_step();
        let gone = kill_and_wait(run, leader).await?;
        match gone {
            Some(seconds) => times.push(seconds),
            None => run.finding(format!("round {round}: no write for {GIVE_UP:?} after a kill")),
        }
        run.cluster.lock().restart(leader)?;
        let recovery = run.converge(Duration::from_secs(60)).await;
        if recovery.is_none() {
            run.finding(format!("round {round}: member {leader} does not serve after a restart"));
            break;
        }
        let gone = gone.map_or("never".into(), |gone| format!("{:.0} ms", gone * 1e3));
        run.say(&format!("round {round}: killed leader {leader}, first write after {gone}"));
        let note = format!("first write after {gone}");
        run.steps.add(Step { recovery, note, ..run.step(format!("kill leader {leader}"), begun) });
    }
    let spread = Spread::of(times);
    let row = |name: &str, value: f64| (name.to_owned(), value * 1e3, "ms".to_owned());
    Ok(vec![
        ("kills of the leader".into(), spread.count as f64, String::new()),
        row("kill to first accepted write, median", spread.median),
        row("kill to first accepted write, p99", spread.p99),
        row("kill to first accepted write, max", spread.max),
    ])
}

/// Kills a member and probes the others until one accepts a write. Returns the seconds since the
/// signal.
pub(super) async fn kill_and_wait(run: &Run, leader: usize) -> io::Result<Option<f64>> {
    let members = run.load.members.read().clone();
    let others = members.iter().copied().filter(|member| *member != leader);
    // Connect before the kill, so that the measurement does not include it.
    let mut probes = Vec::new();
    for member in others {
        let client = Client::new(member, PROBE_TIMEOUT);
        client.status().await.ok();
        probes.push((member, client));
    }
    let killed = run.clock.now();
    run.cluster.lock().kill(leader)?;
    let accepted = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    let deadline = tokio::time::Instant::now() + GIVE_UP;
    let mut ticks = tokio::time::interval(PROBE_EVERY);
    // The probe timeout limits the number of concurrent probes.
    for (member, client) in probes.iter().cycle() {
        ticks.tick().await;
        if accepted.load(Ordering::Relaxed) || tokio::time::Instant::now() > deadline {
            break;
        }
        let probe = probe(run.load.clone(), client.clone(), *member, accepted.clone());
        tasks.push(tokio::spawn(probe));
    }
    let ends = futures::future::join_all(tasks).await;
    let first = ends.into_iter().flatten().flatten().min();
    Ok(first.map(|end| (end - killed) as f64 / 1e9))
}

/// Sends one write with its own process number. Returns the time of its acknowledgment.
async fn probe(
    load: Arc<Load>,
    client: Client,
    member: usize,
    accepted: Arc<AtomicBool>,
) -> Option<u64> {
    let process = load.process();
    let key = format!("{PREFIX}probe-{}", process % PROBE_KEYS);
    let call = Call::Put { key, value: format!("{process}.0") };
    let op = load.perform(&client, process, member, call).await;
    (op.outcome == Outcome::Ok).then(|| {
        accepted.store(true, Ordering::Relaxed);
        op.end
    })
}
