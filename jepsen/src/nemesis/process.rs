//! Process faults: members that are killed, paused or short of CPU time, or have a stalled thread. Killed members start again
//! when the fault ends.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use kelson_testkit::stall::{self, Stall};
use rustix::process::{Signal, kill_process};

use super::cpu_limit::{CpuLimit, Hierarchy, PERIOD_US, QUOTA_US};
use super::{Fault, FaultTargets, InstalledFault, Repeat};
use crate::run::Run;

/// Interval at which a strobed process is paused or resumed.
const STROBE: Duration = Duration::from_millis(150);

pub(super) fn install(
    fault: Fault,
    run: &Run,
    targets: &FaultTargets,
) -> io::Result<InstalledFault> {
    let FaultTargets { leader, members, follower, .. } = targets;
    match fault {
        Fault::PauseLeader => pause(run, &[*leader]),
        Fault::PauseFollower => pause(run, &[*follower]),
        Fault::PauseAll => pause(run, members),
        Fault::KillLeader => kill(run, &[*leader]),
        Fault::KillFollower => kill(run, &[*follower]),
        Fault::KillAll => kill(run, members),
        Fault::StrobeLeader => strobe(run, *leader),
        Fault::StarveLeader => starve(run, *leader),
        other => {
            stall(run, *leader, other.stalled_thread().expect("a fault of processes"), targets.draw)
        }
    }
}

pub(super) fn undo(fault: Fault, run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    installed.cpu_limit = None;
    installed.stall = None;
    let mut cluster = run.cluster.lock();
    for victim in &installed.members {
        match fault {
            Fault::KillLeader | Fault::KillFollower | Fault::KillAll => cluster.restart(*victim)?,
            _ if fault == Fault::StarveLeader || fault.stalled_thread().is_some() => {}
            _ => cluster.resume(*victim)?,
        }
    }
    Ok(())
}

fn pause(run: &Run, members: &[usize]) -> io::Result<InstalledFault> {
    let mut cluster = run.cluster.lock();
    members.iter().try_for_each(|member| cluster.pause(*member))?;
    Ok(InstalledFault::new(members))
}

fn kill(run: &Run, members: &[usize]) -> io::Result<InstalledFault> {
    let mut cluster = run.cluster.lock();
    members.iter().try_for_each(|member| cluster.kill(*member))?;
    Ok(InstalledFault::new(members))
}

fn strobe(run: &Run, member: usize) -> io::Result<InstalledFault> {
    let Some(pid) = run.cluster.lock().pid(member) else {
        return Ok(InstalledFault::skipped(format!("member {member} does not run")));
    };
    let toggle = move |on: bool| {
        // If the process is gone, the verdict reports its exit.
        kill_process(pid, if on { Signal::STOP } else { Signal::CONT }).ok();
    };
    Ok(InstalledFault {
        repeat: Some(Repeat::start(STROBE, toggle)),
        ..InstalledFault::new(&[member])
    })
}

/// Stalls the threads whose name begins with `kind`, or of the workers only one.
fn stall(run: &Run, member: usize, kind: &str, draw: u64) -> io::Result<InstalledFault> {
    let Some(pid) = run.cluster.lock().pid(member) else {
        return Ok(InstalledFault::skipped(format!("member {member} does not run")));
    };
    let mut threads = stall::threads(pid.as_raw_nonzero().get().unsigned_abs())?;
    let kinds = || Fault::all().filter_map(Fault::stalled_thread).filter(|it| !it.is_empty());
    let kind_of = |name: &str| kinds().find(|it| name.starts_with(it)).unwrap_or_default();
    threads.retain(|(_, name)| kind_of(name) == kind);
    let names = BTreeSet::from_iter(threads.iter().map(|(_, name)| name.clone()));
    let Some(name) = names.iter().cycle().nth(draw as usize % names.len().max(1)) else {
        return Ok(InstalledFault::skipped(format!("member {member} has no thread {kind}")));
    };
    threads.retain(|(_, it)| it == name);
    // The workers have started before the threads for long work, which have their name.
    if Fault::StallWorker.stalled_thread() == Some(kind) {
        threads.truncate(1);
    }
    let stall = Some(Stall::of(&Vec::from_iter(threads.iter().map(|(id, _)| *id)))?);
    Ok(InstalledFault { stall, ..InstalledFault::noted(&[member], format!("thread {name}")) })
}

fn starve(run: &Run, member: usize) -> io::Result<InstalledFault> {
    let Some(pid) = run.cluster.lock().pid(member) else {
        return Ok(InstalledFault::skipped(format!("member {member} does not run")));
    };
    let Some(hierarchy) = Hierarchy::find() else {
        return Ok(InstalledFault::skipped("/sys/fs/cgroup has no CPU controller".to_owned()));
    };
    let cpu_limit = Some(CpuLimit::apply(hierarchy, pid.as_raw_nonzero().get().unsigned_abs())?);
    let note = format!("{QUOTA_US} of {PERIOD_US} microseconds by a control group");
    Ok(InstalledFault { cpu_limit, ..InstalledFault::noted(&[member], note) })
}
