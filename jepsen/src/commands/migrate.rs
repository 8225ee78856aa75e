//! `jepsen migrate`: migrates the members of an etcd cluster to Kelson and back under load, one at a time.
//! On each way, a kill, a partition or a power cut follows the start of one member.

use std::io;
use std::time::Duration;

use kelson_image::Kind;
use kelson_random::Rng;

use crate::attack::attack;
use crate::finish::drive;
use crate::migration::{to_etcd, to_kelson, until_healthy};
use crate::nemesis::Fault;
use crate::plan::PlanArgs;
use crate::report::Extra;
use crate::run::{Run, Spread};
use crate::schedule::Entry;
use crate::workload::{Shape, Workload};

const FAULTS: [Fault; 9] = [
    Fault::KillLeader,
    Fault::KillFollower,
    Fault::KillAll,
    Fault::IsolateLeader,
    Fault::IsolateFollower,
    Fault::AllApart,
    Fault::PowerOne,
    Fault::PowerMajority,
    Fault::PowerAll,
];

/// The times of the migrations to one binary that no fault has followed. Unit: seconds.
#[derive(Default)]
struct Times {
    healthy: Vec<f64>,
    silent: Vec<f64>,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 20)]
    rounds: u64,
    #[arg(long, default_value = Workload::Kube.name(), value_parser = Workload::named)]
    workload: Workload,
    /// Requested operations per second
    #[arg(long, default_value_t = 300)]
    rate: u64,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { rounds, workload, rate, plan }: Args) -> Result<bool, String> {
    let mut plan = plan.plan("migrate")?;
    if plan.members < 3 || plan.etcd_members > 0 {
        return Err(
            "migrate needs 3 members, and takes no --etcd-members: all begin as etcd".into()
        );
    }
    plan.etcd_members = plan.members;
    plan.disk = Some(if plan.seed.is_multiple_of(2) { Kind::Ext4 } else { Kind::Xfs });
    plan.extra.extend(workload.flags().iter().map(|flag| (*flag).to_owned()));
    let verdict = drive(plan, async |run| {
        run.begin(Shape { workload, rate, ..Shape::default() });
        let mut rng = Rng::fork(run.plan.seed, 0);
        let mut times = [Times::default(), Times::default()];
        for way in 0..2 * rounds as usize {
            if let Err(error) = migrate_all(run, way, &mut rng, &mut times[way % 2]).await {
                run.finding(error.to_string());
                break;
            }
        }
        Ok(measured(times))
    });
    verdict?.end()
}

/// Migrates all members in a random order: to Kelson on even ways, to etcd on odd ones.
async fn migrate_all(run: &Run, way: usize, rng: &mut Rng, times: &mut Times) -> io::Result<()> {
    let mut left: Vec<usize> = (1..=run.plan.members).collect();
    let unlucky = *rng.pick(&left);
    while !left.is_empty() {
        let member = left.swap_remove(rng.below(left.len() as u64) as usize);
        let stopped = run.clock.now();
        let binary = if way.is_multiple_of(2) {
            to_kelson(run, member).await.map(|()| "Kelson")?
        } else {
            to_etcd(run, member).await.map(|()| "etcd")?
        };
        let started = run.clock.seconds();
        if member == unlucky {
            let faults = vec![rng.pick(&FAULTS).name().to_owned()];
            let entry = Entry { faults, calm_ms: rng.below(500), hold_ms: 2000, draw: rng.draw() };
            attack(run, way, &entry)
                .await?
                .ok_or_else(|| io::Error::other("the migration ends"))?;
            continue;
        }
        until_healthy(run, member).await?;
        let healthy = run.clock.seconds() - started;
        let silent = longest_silence(run, stopped);
        run.say(&format!(
            "member {member} serves as {binary} after {healthy:.2} s; no write for {silent:.2} s"
        ));
        times.healthy.push(healthy);
        times.silent.push(silent);
        // Both kinds write to the log before the next member changes.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

/// The longest time since `from` in which no write was acknowledged. Unit: seconds.
fn longest_silence(run: &Run, from: u64) -> f64 {
    let mut times = vec![from, run.clock.now()];
    run.load.ops.with(|ops| {
        times.extend(ops.iter().filter(|op| op.wrote() && op.end >= from).map(|op| op.end));
    });
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0) as f64 / 1e9
}

fn measured(times: [Times; 2]) -> Extra {
    let mut rows = Vec::new();
    for (binary, times) in ["Kelson", "etcd"].into_iter().zip(times) {
        for (name, values) in [("start to healthy", times.healthy), ("no write", times.silent)] {
            let Spread { median, max, .. } = Spread::of(values);
            rows.push((format!("to {binary}: {name}, median"), median, "s".into()));
            rows.push((format!("to {binary}: {name}, max"), max, "s".into()));
        }
    }
    rows
}
