//! Executes a schedule: installs faults, holds them, undoes them, waits until the cluster recovers
//! and records the outcome of each fault. It also checks before and after each attack that the load
//! gets answers, because a fault tests nothing if the cluster did not serve before.

use std::io;
use std::time::Duration;

use kelson_random::Rng;

use crate::doctor;
use crate::fault::{Class, FaultRecord, Outcome};
use crate::history::Outcome as Answer;
use crate::nemesis::{Fault, InstalledFault};
use crate::report::Extra;
use crate::run::{Run, Step};
use crate::schedule::{Entry, Schedule, fault};

/// Time in which all members must serve again after an attack.
pub(crate) const HEAL: Duration = Duration::from_secs(60);
/// Time in which the load must get an answer while no fault is in force.
const MOVES: Duration = Duration::from_secs(10);

/// Executes the schedule, or stops when the cluster does not recover from an attack. `before` is called
/// with the number of each attack.
pub(crate) async fn carry_out(
    run: &Run,
    schedule: &Schedule,
    mut before: impl AsyncFnMut(usize) -> io::Result<()>,
) -> io::Result<Extra> {
    let mut recoveries = Vec::new();
    for (number, entry) in schedule.entries.iter().enumerate() {
        if let Err(error) = before(number).await {
            run.finding(error.to_string());
            break;
        }
        match attack(run, number, entry).await? {
            Some(seconds) => recoveries.push(seconds),
            None => {
                let missed = schedule.entries.len() - number - 1;
                run.gap(format!("{missed} attacks of the schedule were not made any more"));
                break;
            }
        }
    }
    Ok(recovery_times(recoveries))
}

pub(crate) fn recovery_times(seconds: Vec<f64>) -> Extra {
    let longest = seconds.into_iter().fold(0.0, f64::max);
    vec![("heal to all members serving, max".into(), longest, "s".into())]
}

/// Executes one attack. Returns how many seconds the recovery took, or none if the run cannot
/// continue.
pub(crate) async fn attack(run: &Run, number: usize, entry: &Entry) -> io::Result<Option<f64>> {
    let name = entry.faults.join(" and ");
    if !moves(run).await {
        run.finding(format!("before {name}: no operation was answered for {MOVES:?}"));
    }
    tokio::time::sleep(Duration::from_millis(entry.calm_ms)).await;
    let Some(leader) = run.monitor.settled(Duration::from_secs(30)).await else {
        run.finding(format!("before {name}: no leader for 30 s"));
        return Ok(None);
    };
    run.say(&format!("{name}: leader is {leader}"));
    let faults = entry.faults.iter().map(|name| fault(name)).collect::<Result<Vec<_>, _>>();
    let hold = Duration::from_millis(entry.hold_ms);
    let mut rng = Rng::fork(entry.draw, 0);
    let (step, installed_faults) =
        strike(run, &faults.map_err(io::Error::other)?, leader, hold, &mut rng).await?;
    let Step { to, dropped, writes, .. } = step;
    let recovery = run.converge(HEAL).await;
    let notes = installed_faults.iter().map(|(_, _, installed)| installed.note.clone());
    let note = Vec::from_iter(notes).join("; ");
    run.say(&format!("{name}: {writes} writes during, all serve after {recovery:.2?} s; {note}"));
    for (fault, from, installed) in installed_faults {
        let outcome = outcome(run, fault, installed.outcome, dropped);
        let InstalledFault { members, note, .. } = installed;
        let class = fault.class();
        let fault = fault.name().to_owned();
        run.faults.add(FaultRecord {
            entry: number,
            fault,
            class,
            from,
            to,
            leader,
            members,
            outcome,
            note,
        });
    }
    run.steps.add(Step { recovery, note, ..step });
    if recovery.is_none() {
        run.finding(format!("{name}: not all members serve {HEAL:?} after healing"));
    } else if !moves(run).await {
        run.finding(format!("after {name}: no operation was answered for {MOVES:?}"));
    }
    Ok(recovery)
}

/// Installs faults, holds them and undoes them. Returns each with the second of its installation.
pub(crate) async fn strike(
    run: &Run,
    faults: &[Fault],
    leader: usize,
    hold: Duration,
    rng: &mut Rng,
) -> io::Result<(Step, Vec<(Fault, f64, InstalledFault)>)> {
    let begun = run.begin_step();
    let mut installed_faults = Vec::new();
    for fault in faults {
        let installed = fault.install(run, leader, rng).await?;
        installed_faults.push((*fault, run.clock.seconds(), installed));
    }
    tokio::time::sleep(hold).await;
    if let ([(fault, _, installed)], true) = (&installed_faults[..], run.plan.doctor) {
        tokio::time::sleep(doctor::AFTER.saturating_sub(hold)).await;
        doctor::on_fault(run, *fault, leader, installed).await?;
    }
    let step = run.step(Vec::from_iter(faults.iter().map(|it| it.name())).join(" and "), begun);
    undo(run, &mut installed_faults).await?;
    Ok((Step { to: run.clock.seconds(), ..step }, installed_faults))
}

/// Undoes all faults of an attack. Network faults go first, because undoing the others needs a
/// working network.
async fn undo(run: &Run, installed_faults: &mut [(Fault, f64, InstalledFault)]) -> io::Result<()> {
    installed_faults.sort_by_key(|(fault, ..)| fault.class() != Class::Network);
    for (fault, _, installed) in installed_faults.iter_mut() {
        if fault.class() != Class::Network {
            run.fabric.heal();
        }
        fault.undo(run, installed).await?;
    }
    run.fabric.heal();
    Ok(())
}

/// What has become of a fault. One that was not in force is a gap.
fn outcome(run: &Run, fault: Fault, mut outcome: Outcome, dropped: u64) -> Outcome {
    if fault.cuts() && dropped == 0 && outcome == Outcome::Installed {
        outcome = Outcome::Indeterminate { reason: "the network dropped nothing".to_owned() };
    }
    let name = fault.name();
    match &outcome {
        Outcome::Installed => {}
        Outcome::Skipped { reason } => run.gap(format!("{name} was skipped: {reason}")),
        Outcome::Indeterminate { reason } => {
            run.gap(format!("{name} may not have been in force: {reason}"));
        }
    }
    outcome
}

/// Waits until an operation that needs a quorum, started after this call, succeeds. Returns false
/// if none does in time.
async fn moves(run: &Run) -> bool {
    let since = run.clock.now();
    let is_answered = || {
        run.load.ops.with(|ops| {
            let late = ops.iter().rev().take_while(|op| op.end >= since);
            late.filter(|op| op.start >= since && !op.call.is_serializable())
                .any(|op| op.outcome == Answer::Ok)
        })
    };
    crate::wait::within(MOVES, || async { is_answered().then_some(()) }).await.is_some()
}
