//! Process faults: members that are killed, paused or short of CPU time, or have a stalled thread. Killed members start again
//! when the fault ends.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_testkit::stall::{self, Stall};
use rustix::process::{Signal, kill_process};

use super::{Fault, FaultTargets, InstalledFault, Repeat};
use crate::run::Run;

/// Interval at which a strobed process is paused or resumed.
const STROBE: Duration = Duration::from_millis(150);

/// The CPU controller of cgroups version 1.
const GROUPS: &str = "/sys/fs/cgroup/cpu";
/// CPU time per period of 100 ms, which makes 5 percent of one CPU. Unit: microseconds.
const QUOTA_US: &str = "5000";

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
    // Dropping a group removes it.
    installed.groups.clear();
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

/// A control group that contains one process. Dropping it removes the group.
#[derive(Debug)]
pub(super) struct Group(PathBuf);

impl Drop for Group {
    fn drop(&mut self) {
        // Only an empty group can be removed, so move its processes to the root group.
        let members = std::fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        for pid in members.lines() {
            std::fs::write(Path::new(GROUPS).join("cgroup.procs"), pid).ok();
        }
        std::fs::remove_dir(&self.0).ok();
    }
}

fn starve(run: &Run, member: usize) -> io::Result<InstalledFault> {
    let Some(pid) = run.cluster.lock().pid(member) else {
        return Ok(InstalledFault::skipped(format!("member {member} does not run")));
    };
    if !Path::new(GROUPS).join("cgroup.procs").exists() {
        return Ok(InstalledFault::skipped(format!("no control groups at {GROUPS}")));
    }
    let path = Path::new(GROUPS).join(format!("jepsen-{}-m{member}", std::process::id()));
    std::fs::create_dir_all(&path)?;
    let group = Group(path);
    std::fs::write(group.0.join("cpu.cfs_quota_us"), QUOTA_US)?;
    std::fs::write(group.0.join("cgroup.procs"), pid.as_raw_nonzero().to_string())?;
    let note = format!("{QUOTA_US} of 100000 microseconds by a control group");
    Ok(InstalledFault { groups: vec![group], ..InstalledFault::noted(&[member], note) })
}
