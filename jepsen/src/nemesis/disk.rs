//! Disk faults: power loss, syncs that are slow, hang or fail, full disks, and data directories
//! that are lost or outdated. Power loss and full disks need a disk image per member; failing calls
//! need the fault library.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_testkit::page::{Count, Order};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::member::exchange;
use super::{Fault, FaultTargets, InstalledFault, admin, cancel_orders, order};
use crate::client::Client;
use crate::cluster::Target;
use crate::run::Run;

/// Additional duration of a slow sync. Unit: microseconds.
const SLOW_US: i64 = 100_000;
/// The file that fills the disk.
const FILLER: &str = "filler";
/// Time in which a member must exit after a fault that it must not survive.
const ENDS: Duration = Duration::from_secs(20);
/// Time between the power cut and the end of the process. If the member acknowledges writes that
/// are not on disk, the clients see it during this time.
const LIE: Duration = Duration::from_millis(50);

pub(super) async fn install(
    fault: Fault,
    run: &Run,
    targets: &FaultTargets,
) -> io::Result<InstalledFault> {
    let FaultTargets { leader, members, follower, .. } = targets;
    let sync = |what, value| order(run, &[*leader], what, value, Count::SyncsInjected);
    match fault {
        Fault::PowerOne => {
            cut(run, &[if targets.draw.is_multiple_of(2) { *leader } else { *follower }]).await
        }
        Fault::PowerMajority => cut(run, &targets.majority()).await,
        Fault::PowerAll => cut(run, members).await,
        Fault::SlowSyncs => sync(Order::DelaySyncs, SLOW_US),
        Fault::HeldSyncs => sync(Order::HoldSyncs, 1),
        Fault::FailedSync => {
            run.cluster.lock().excuse(*leader);
            sync(Order::FailSyncs, i64::from(Errno::IO.raw_os_error()))
        }
        Fault::FullDisk => fill(run, *leader),
        Fault::NoSpace => {
            run.cluster.lock().excuse(*follower);
            let number = i64::from(Errno::NOSPC.raw_os_error());
            order(run, &[*follower], Order::FailWrites, number, Count::WritesFailed)
        }
        Fault::WipedMember => wipe(run, *follower),
        Fault::StaleCopy => copy(run, *follower),
        other => unreachable!("{} is no fault of disks", other.name()),
    }
}

pub(super) async fn undo(
    fault: Fault,
    run: &Run,
    installed: &mut InstalledFault,
) -> io::Result<()> {
    match fault {
        Fault::PowerOne | Fault::PowerMajority | Fault::PowerAll => {
            let mut cluster = run.cluster.lock();
            installed.members.iter().try_for_each(|member| cluster.repower(*member))
        }
        Fault::SlowSyncs | Fault::HeldSyncs => cancel_orders(run, installed, Count::SyncsInjected),
        Fault::FailedSync => failed(run, installed, Count::SyncsInjected, true).await,
        Fault::NoSpace => failed(run, installed, Count::WritesFailed, false).await,
        Fault::FullDisk => free(run, installed).await,
        Fault::WipedMember => refused(run, installed).await,
        Fault::StaleCopy => stale(run, installed).await,
        other => unreachable!("{} is no fault of disks", other.name()),
    }
}

async fn cut(run: &Run, members: &[usize]) -> io::Result<InstalledFault> {
    {
        let mut cluster = run.cluster.lock();
        members.iter().try_for_each(|member| cluster.cut_power(*member))?;
    }
    tokio::time::sleep(LIE).await;
    let mut cluster = run.cluster.lock();
    members.iter().try_for_each(|member| cluster.kill(*member))?;
    Ok(InstalledFault::noted(members, format!("members {members:?}")))
}

/// Undoes failing calls. Restarts the member if it exited, and reports it if it should have exited
/// but still runs.
async fn failed(
    run: &Run,
    installed: &mut InstalledFault,
    count: Count,
    must_end: bool,
) -> io::Result<()> {
    let member = installed.members[0];
    let ended =
        if must_end { run.ended(member, ENDS).await } else { run.cluster.lock().ended(member) };
    cancel_orders(run, installed, count)?;
    match ended {
        Some(status) => {
            installed.add(&format!("member {member} ended itself: {status}"));
            let mut cluster = run.cluster.lock();
            cluster.kill(member)?;
            cluster.restart(member)?;
        }
        None if must_end => run.finding(format!("a sync of member {member} failed and it ran on")),
        None => installed.add(&format!("member {member} ran on")),
    }
    Ok(())
}

/// Fills a member's file system.
fn fill(run: &Run, member: usize) -> io::Result<InstalledFault> {
    let mut cluster = run.cluster.lock();
    cluster.excuse(member);
    let root = root(&cluster.data(member));
    let file = File::create(root.join(FILLER))?;
    let mut length = 0;
    let stat = statvfs(&root)?;
    let mut step = stat.f_bavail * stat.f_frsize;
    // Try ever smaller chunks, because the file system needs some of the space itself.
    while step >= stat.f_frsize {
        match fallocate(&file, FallocateFlags::empty(), length, step) {
            Ok(()) => length += step,
            Err(Errno::NOSPC) => step /= 2,
            Err(error) => return Err(error.into()),
        }
    }
    let left = statvfs(&root)?.f_bavail;
    let note = format!("member {member}, {} MiB taken, {left} blocks left", length >> 20);
    Ok(InstalledFault::noted(&[member], note))
}

fn root(data: &Path) -> PathBuf {
    data.parent().map_or_else(|| data.to_owned(), Path::to_owned)
}

/// Frees the space and disarms the alarms that members raised.
async fn free(run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    let member = installed.members[0];
    {
        let mut cluster = run.cluster.lock();
        std::fs::remove_file(root(&cluster.data(member)).join(FILLER))?;
        if let Some(status) = cluster.ended(member) {
            installed.add(&format!("member {member} ended: {status}"));
            cluster.kill(member)?;
            cluster.restart(member)?;
        }
    }
    match admin::disarm(run).await {
        Ok(0) => installed.add("no alarm"),
        Ok(count) => installed.add(&format!("{count} alarms disarmed")),
        Err(status) => run.finding(format!("alarms cannot be disarmed: {status}")),
    }
    Ok(())
}

/// Restarts a follower with an empty data directory and unchanged flags.
fn wipe(run: &Run, member: usize) -> io::Result<InstalledFault> {
    let mut cluster = run.cluster.lock();
    cluster.kill(member)?;
    cluster.wipe(member)?;
    cluster.excuse(member);
    cluster.restart(member)?;
    Ok(InstalledFault::new(&[member]))
}

async fn refused(run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    let member = installed.members[0];
    match run.ended(member, ENDS).await {
        Some(status) => installed.add(&format!("member {member} was refused: {status}")),
        None => {
            run.finding(format!("member {member} came back empty and was not refused"));
        }
    }
    exchange(run, installed, member).await
}

/// Copies the data directory of a follower while the process is stopped.
fn copy(run: &Run, member: usize) -> io::Result<InstalledFault> {
    let mut cluster = run.cluster.lock();
    cluster.kill(member)?;
    cluster.copy(member)?;
    cluster.restart(member)?;
    Ok(InstalledFault::new(&[member]))
}

/// Moves leadership away from the member. The only Kelson member among etcds is chosen also if it leads.
async fn make_follower(run: &Run, member: usize) {
    if run.monitor.settled(Duration::from_secs(30)).await != Some(member) {
        return;
    }
    let running = run.cluster.lock().running();
    let others = running.into_iter().filter(|other| *other != member);
    if let Some(next) = others.filter_map(|other| run.monitor.id(other)).min() {
        let moved = Client::new(member, Duration::from_secs(10)).move_leader(next).await;
        run.say(&format!("the lead leaves member {member}: {moved:?}"));
    }
}

/// Replaces the data directory with the older copy, which the cluster must notice.
async fn stale(run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    let member = installed.members[0];
    // The member must first acknowledge entries that the older copy does not contain.
    if run.serves(member, Duration::from_secs(30)).await.is_none() {
        run.finding(format!("member {member} does not serve 30 s after a restart"));
    }
    make_follower(run, member).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let leader = run.monitor.settled(Duration::from_secs(30)).await;
    if leader == Some(member) {
        installed.mark_indeterminate(format!(
            "member {member} leads by now: nobody can know what it acknowledged"
        ));
    }
    {
        let mut cluster = run.cluster.lock();
        cluster.kill(member)?;
        cluster.set_back(member)?;
        cluster.excuse(member);
        cluster.restart(member)?;
    }
    match run.ended(member, ENDS).await {
        Some(status) => {
            installed.add(&format!("member {member} ended with its older copy: {status}"))
        }
        // A new leader may not know what the member had acknowledged to the previous one.
        None if run.monitor.leader() != leader => {
            installed.mark_indeterminate("the leader changed meanwhile")
        }
        None if run.plan.target == Target::Etcd => {
            installed.add("it runs on with the older copy, which etcd does not notice");
            return Ok(());
        }
        None => run.finding(format!("member {member} runs on with an older copy of its directory")),
    }
    exchange(run, installed, member).await
}
