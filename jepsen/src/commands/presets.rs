//! `jepsen smoke` and `jepsen storm`: two fixed ways to inject network and process faults under the
//! default load.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use kelson_random::Rng;

use crate::attack::{HEAL, recovery_times, strike};
use crate::failure::Failure;
use crate::finish::drive;
use crate::nemesis::Fault;
use crate::plan::{Plan, PlanArgs};
use crate::report::Extra;
use crate::run::{Run, Step};
use crate::workload::Shape;

/// How long `smoke` observes the leadership after each fault.
const CALM: Duration = Duration::from_secs(10);
/// Longer than every timer of a member.
const PAUSE: Duration = Duration::from_secs(30);
/// Number of attacks between two recoveries of `storm`.
const ATTACKS: u64 = 5;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Of each fault of smoke, 10 by default; of the whole storm, 120 by default
    #[arg(long)]
    seconds: Option<u64>,
    /// Requested operations per second
    #[arg(long, default_value_t = 300)]
    rate: u64,
    /// Only this fault; may be repeated
    #[arg(long, value_name = "FAULT")]
    only: Vec<String>,
    #[command(flatten)]
    plan: PlanArgs,
}

fn under_load(
    plan: Plan,
    rate: u64,
    work: impl AsyncFnOnce(&Run) -> io::Result<Extra>,
) -> Result<bool, Failure> {
    if plan.members < 3 {
        return Err("partitions need 3 members".into());
    }
    let verdict = drive(plan, async |run| {
        run.begin(Shape { rate, ..Shape::default() });
        work(run).await
    });
    Ok(verdict?.valid())
}

/// One fault after the other, with a recovery after each.
pub(crate) fn smoke(Args { seconds, rate, only, plan }: Args) -> Result<bool, Failure> {
    let faults = Fault::named(&only, &Fault::SMOKE)?;
    under_load(plan.plan("smoke")?, rate, async |run| {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let mut recoveries = Vec::new();
        let mut flaps = 0;
        for fault in faults {
            let hold = Duration::from_secs(seconds.unwrap_or(10));
            let hold = if fault == Fault::PauseLeader { PAUSE } else { hold };
            let Some(step) = smoke_step(run, fault, hold).await? else { break };
            recoveries.extend(step.recovery);
            flaps += step.changes.unwrap_or(0);
            run.steps.add(step);
        }
        let count = ("faults".into(), recoveries.len() as f64, String::new());
        let name = "leader changes in the 10 s after a fault, all faults".into();
        Ok([vec![count], recovery_times(recoveries), vec![(name, flaps as f64, String::new())]]
            .concat())
    })
}

/// Returns none if the cluster does not recover.
async fn smoke_step(run: &Run, fault: Fault, hold: Duration) -> io::Result<Option<Step>> {
    let name = fault.name();
    let Some(leader) = run.monitor.settled(Duration::from_secs(30)).await else {
        run.finding(format!("before {name}: no leader for 30 s"));
        return Ok(None);
    };
    run.say(&format!("{name}: leader is {leader}"));
    let start = run.clock.now();
    let (step, _) =
        strike(run, &[fault], leader, hold, &mut Rng::fork(run.plan.seed, start)).await?;
    let healed = run.clock.now();
    let (recovery, ()) = tokio::join!(run.converge(HEAL), tokio::time::sleep(CALM));
    let Some(seconds) = recovery else {
        run.finding(format!("{name}: not all members serve a minute after healing"));
        return Ok(None);
    };
    let changes = run.monitor.changes(healed, healed + CALM.as_nanos() as u64);
    let writes = step.writes;
    run.say(&format!(
        "{name}: {writes} writes during, all serve {seconds:.2} s after, {changes} leader changes"
    ));
    // Healing may cause one election, but not two.
    if changes > 1 {
        run.finding(format!("{name}: {changes} leaders in 10 s after healing"));
    }
    if fault.cuts() && step.dropped == 0 {
        run.finding(format!("{name}: the network dropped nothing, so nothing was tested"));
    }
    // Writes that were under way when the fault began prove nothing.
    if run.writes(start.midpoint(healed), healed) == 0 && fault.leaves_majority() {
        run.finding(format!("{name}: not one write was acknowledged while a majority was whole"));
    }
    let terms = run.monitor.changes(start, healed);
    let note = format!("leader was {leader}, terms meanwhile {terms}");
    Ok(Some(Step { recovery, changes: Some(changes), note, ..step }))
}

/// Random faults, up to two at a time, often before the cluster has recovered from the previous ones.
pub(crate) fn storm(Args { seconds, rate, only, plan }: Args) -> Result<bool, Failure> {
    let faults = Fault::named(&only, &Fault::STORM)?;
    let mut plan = plan.plan("storm")?;
    // With so short a log, a member that was away for a second or two needs a snapshot.
    plan.extra.extend(["--snapshot-count=100", "--snapshot-catchup-entries=50"].map(Into::into));
    under_load(plan, rate, async |run| {
        let mut rng = Rng::fork(run.plan.seed, 2);
        let mut counts = BTreeMap::<&str, f64>::new();
        let mut recoveries = Vec::new();
        while run.clock.seconds() < seconds.unwrap_or(120) as f64 {
            for _ in 0..ATTACKS {
                let chosen = storm_step(run, &faults, &mut rng).await?;
                chosen.iter().for_each(|fault| *counts.entry(fault.name()).or_default() += 1.0);
            }
            let Some(seconds) = run.converge(HEAL).await else {
                run.finding(format!("not all members serve {HEAL:?} after the last fault"));
                break;
            };
            recoveries.push(seconds);
        }
        let mut rows = recovery_times(recoveries);
        let transfers = run.cluster.lock().transfers() as f64;
        rows.push(("states sent whole from member to member".into(), transfers, String::new()));
        rows.extend(counts.iter().map(|(name, n)| (format!("fault {name}"), *n, "times".into())));
        Ok(rows)
    })
}

/// Returns the faults that it has drawn.
async fn storm_step(run: &Run, faults: &[Fault], rng: &mut Rng) -> io::Result<Vec<Fault>> {
    let mut chosen = vec![*rng.pick(faults)];
    let second = *rng.pick(faults);
    // Faults of the same class would undo each other.
    if rng.chance(0.3) && second.class() != chosen[0].class() {
        chosen.push(second);
    }
    let members = run.load.members.read().clone();
    let leader = run.monitor.leader().unwrap_or_else(|| *rng.pick(&members));
    let hold = Duration::from_millis(300 + rng.below(6000));
    let (step, _) = strike(run, &chosen, leader, hold, rng).await?;
    run.say(&format!("{}: leader {leader}, for {:.1} s", step.name, hold.as_secs_f64()));
    run.steps.add(Step { note: format!("leader {leader}"), ..step });
    tokio::time::sleep(Duration::from_millis(rng.below(3000))).await;
    Ok(chosen)
}
