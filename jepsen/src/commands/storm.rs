//! `jepsen storm`: installs random faults, up to two at a time, often before the cluster has
//! recovered from the previous ones. The members keep a short log, so they send each other many
//! snapshots. After every few attacks, all members must recover.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use kelson_random::Rng;

use crate::nemesis::Fault;
use crate::plan::PlanArgs;
use crate::report::Extra;
use crate::run::{Run, Spread, Step, Verdict, inside};
use crate::workload::Shape;

/// Number of attacks between two recoveries.
const ATTACKS: u64 = 5;
/// Time in which all members must recover.
const HEAL: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// Requested operations per second
    #[arg(long, default_value_t = 300)]
    rate: u64,
    /// Only this fault; may be repeated
    #[arg(long, value_name = "FAULT")]
    only: Vec<String>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { seconds, rate, only, plan }: Args) -> Result<bool, String> {
    let mut plan = plan.plan("storm")?;
    let faults = Fault::named(&only, &Fault::STORM)?;
    if plan.members < 3 {
        return Err("partitions need 3 members".into());
    }
    // With so short a log, a member that was away for a second or two needs a snapshot.
    for flag in ["--snapshot-count=100", "--snapshot-catchup-entries=50"] {
        plan.extra.push(flag.into());
    }
    let verdict = inside(&plan.clone(), async |fabric| {
        let run = Run::start(plan, fabric).await?;
        run.begin(Shape { rate, ..Shape::default() });
        run_storm(&run, &faults, Duration::from_secs(seconds)).await
    });
    verdict.map(|verdict| verdict.valid()).map_err(|error| error.to_string())
}

async fn run_storm(run: &Run, faults: &[Fault], time: Duration) -> io::Result<Verdict> {
    let mut rng = Rng::fork(run.plan.seed, 2);
    let mut counts: BTreeMap<&'static str, usize> = BTreeMap::new();
    let mut recoveries = Vec::new();
    while run.clock.seconds() < time.as_secs_f64() {
        for _ in 0..ATTACKS {
            let mut chosen = vec![*rng.pick(faults)];
            let second = *rng.pick(faults);
            // Combine only faults of different classes, because faults of the same class would undo
            // each other.
            if rng.chance(0.3) && second.class() != chosen[0].class() {
                chosen.push(second);
            }
            for fault in &chosen {
                *counts.entry(fault.name()).or_default() += 1;
            }
            attack(run, &chosen, &mut rng).await?;
            tokio::time::sleep(Duration::from_millis(rng.below(3000))).await;
        }
        match run.converge(HEAL).await {
            Some(seconds) => recoveries.push(seconds),
            None => {
                run.finding(format!("not all members serve {HEAL:?} after the last fault"));
                break;
            }
        }
    }
    let transfers = run.cluster.lock().transfers();
    let spread = Spread::of(recoveries);
    let mut measured: Extra = vec![
        ("peace to all members serving, median".into(), spread.median, "s".into()),
        ("peace to all members serving, max".into(), spread.max, "s".into()),
        ("states sent whole from member to member".into(), transfers as f64, String::new()),
    ];
    for (name, count) in counts {
        measured.push((format!("fault {name}"), count as f64, "times".into()));
    }
    run.finish(measured).await
}

/// Installs one or two faults, holds them for some seconds and undoes them.
async fn attack(run: &Run, faults: &[Fault], rng: &mut Rng) -> io::Result<()> {
    let members = run.load.members.read().clone();
    // Without a leader, choose any member.
    let leader = run.monitor.leader().unwrap_or_else(|| *rng.pick(&members));
    let names: Vec<_> = faults.iter().map(|fault| fault.name()).collect();
    let name = names.join(" and ");
    let (from, start, dropped) = (run.clock.seconds(), run.clock.now(), run.fabric.counts().1);
    let mut installed_faults = Vec::new();
    for fault in faults {
        installed_faults.push(fault.install(run, leader, rng).await?);
    }
    let hold = Duration::from_millis(300 + rng.below(6000));
    run.say(&format!("{name}: leader {leader}, for {:.1} s", hold.as_secs_f64()));
    tokio::time::sleep(hold).await;
    for (fault, installed) in faults.iter().zip(&mut installed_faults) {
        fault.undo(run, installed).await?;
    }
    run.fabric.heal();
    run.steps.add(Step {
        name,
        from,
        to: run.clock.seconds(),
        dropped: run.fabric.counts().1 - dropped,
        writes: run.writes(start, run.clock.now()),
        note: format!("leader {leader}"),
        ..Default::default()
    });
    Ok(())
}
