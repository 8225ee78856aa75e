//! Membership faults: members are added and removed under load in the documented way. A new member
//! starts as a learner and is then promoted; a dead member is removed before its replacement is
//! added. Commands and other faults use the same functions.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Fault, FaultTargets, InstalledFault};
use crate::client::Client;
use crate::dial::peer_url;
use crate::run::Run;

/// Time for a learner to catch up. A small store needs seconds, a large one minutes.
const CATCH_UP: Duration = Duration::from_secs(600);

pub(super) async fn install(
    fault: Fault,
    run: &Run,
    targets: &FaultTargets,
) -> io::Result<InstalledFault> {
    let mut installed = InstalledFault::new(&[]);
    match fault {
        Fault::Grow => enter(run, &mut installed).await?,
        Fault::Shrink => part(run, &mut installed, targets.follower).await,
        Fault::Replace => {
            enter(run, &mut installed).await?;
            part(run, &mut installed, targets.leader).await;
        }
        other => unreachable!("{} is no fault of the membership", other.name()),
    }
    Ok(installed)
}

pub(super) async fn undo(
    fault: Fault,
    run: &Run,
    installed: &mut InstalledFault,
) -> io::Result<()> {
    match fault {
        Fault::Grow => {
            let new = installed.members[0];
            part(run, installed, new).await;
            Ok(())
        }
        Fault::Shrink => enter(run, installed).await,
        _ => Ok(()),
    }
}

/// Adds a new member in an unused slot.
async fn enter(run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    let Some(new) = run.fresh() else {
        installed.mark_indeterminate("no slot is left for another member");
        return Ok(());
    };
    installed.members.push(new);
    match join(run, new).await? {
        Ok(()) => installed.add(&format!("member {new} joined")),
        Err(error) => {
            installed.mark_indeterminate(error.clone());
            run.finding(format!("member {new} cannot join: {error}"));
        }
    }
    Ok(())
}

async fn part(run: &Run, installed: &mut InstalledFault, old: usize) {
    match leave(run, old).await {
        Ok(()) => installed.add(&format!("member {old} left")),
        Err(error) => {
            installed.mark_indeterminate(error.clone());
            run.finding(format!("member {old} cannot leave: {error}"));
        }
    }
}

/// Replaces a member that will not return. Removes it first, because adding a member next to a dead
/// one would make a quorum harder to reach.
pub(super) async fn exchange(
    run: &Run,
    installed: &mut InstalledFault,
    old: usize,
) -> io::Result<()> {
    part(run, installed, old).await;
    enter(run, installed).await
}

/// Adds a member as a learner, starts it and promotes it once it has caught up.
pub(crate) async fn join(run: &Run, new: usize) -> io::Result<Result<(), String>> {
    let members = run.load.members.read().clone();
    let id = match add_and_start(run, new, true).await? {
        Ok(id) => id,
        Err(error) => return Ok(Err(error)),
    };
    let promoted = promote(run, &members, new, id).await;
    if promoted.is_ok() {
        admit(run, new);
    }
    Ok(promoted)
}

/// Adds a member as a learner or voter, starts it and returns its id.
pub(crate) async fn add_and_start(
    run: &Run,
    new: usize,
    learner: bool,
) -> io::Result<Result<u64, String>> {
    let mut members = run.load.members.read().clone();
    let id = match add(&members, new, learner).await {
        Ok(id) => id,
        Err(status) => return Ok(Err(format!("member add: {status}"))),
    };
    if joins_as_etcd(run, &members, new) {
        run.cluster.lock().etcds.insert(new);
        // A new etcd exits if the member that it asks has not applied the addition. A linearizable list waits for that.
        for &member in &members {
            drop(Client::new(member, Duration::from_secs(3)).member_at(&peer_url(new)).await);
        }
    }
    members.push(new);
    run.cluster.lock().start(new, &members, true)?;
    run.monitor.added(new, id);
    run.monitor.watch(new);
    Ok(Ok(id))
}

/// In a cluster of both kinds, a replacement keeps their numbers, and further members alternate. Once
/// the last etcd has left, no other one can join.
fn joins_as_etcd(run: &Run, members: &[usize], new: usize) -> bool {
    let cluster = run.cluster.lock();
    let etcds = members.iter().filter(|member| cluster.etcds.contains(member)).count();
    let alternates = members.len() >= run.plan.members && etcds < members.len() - 1;
    etcds > 0 && (etcds < run.plan.etcd_members || (alternates && new.is_multiple_of(2)))
}

/// Lets clients use a member and starts its watcher.
pub(crate) fn admit(run: &Run, new: usize) {
    run.load.members.write().push(new);
    run.watchers.skip(new, run.compacted.load(Ordering::Relaxed));
    run.watchers.watch(new);
}

/// Adds a member and returns its id. The cluster refuses this as unhealthy for some seconds after a
/// member was started. If an answer is lost, the member list shows whether the member was added.
async fn add(members: &[usize], new: usize, learner: bool) -> Result<u64, tonic::Status> {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        let client = Client::new(members[0], Duration::from_secs(10));
        let refusal = match client.member_add(peer_url(new), learner).await {
            Ok(added) => {
                let id = added.member.map(|member| member.id);
                return id.ok_or_else(|| tonic::Status::internal("the answer names no member"));
            }
            Err(status) => status,
        };
        if tokio::time::Instant::now() > deadline {
            return Err(refusal);
        }
        if !passing(&refusal) {
            match client.member_at(&peer_url(new)).await {
                Ok(Some(id)) => return Ok(id),
                Ok(None) if refusal.code() != tonic::Code::DeadlineExceeded => return Err(refusal),
                Ok(None) | Err(_) => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// True for errors that disappear by themselves. For example, the workload may have its own learner
/// for a while.
fn passing(status: &tonic::Status) -> bool {
    ["unhealthy cluster", "too many learner"].iter().any(|text| status.message().contains(text))
}

/// Retries the promotion until the learner has caught up, as an operator would.
async fn promote(run: &Run, members: &[usize], new: usize, id: u64) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + CATCH_UP;
    let mut attempt = 0;
    let mut unknown = 0;
    loop {
        let client = Client::new(members[attempt % members.len()], Duration::from_secs(10));
        attempt += 1;
        let refusal = match client.member_promote(id).await {
            Ok(()) => return Ok(()),
            Err(status) => status,
        };
        // An earlier request without an answer may have succeeded.
        if attempt > 1 && refusal.message() == "etcdserver: can only promote a learner member" {
            return Ok(());
        }
        // A new leader may not have applied the addition yet. If the member stays unknown, it is
        // gone.
        unknown += usize::from(refusal.code() == tonic::Code::NotFound);
        if unknown > 10 {
            return Err(format!("promote: {refusal}"));
        }
        if tokio::time::Instant::now() > deadline {
            return Err(format!("promote: still {refusal} after {CATCH_UP:?}"));
        }
        if let Some(status) = run.cluster.lock().ended(new) {
            return Err(format!("promote: {refusal}; it ended itself: {status}"));
        }
        if !refusal.message().contains("in sync") {
            run.say(&format!("promote: {refusal}"));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Removes a member that has ended, and lets another join. Adding it beside the dead one would make a
/// quorum harder to reach.
pub(crate) async fn replace_dead(run: &Run, old: usize, new: usize) -> io::Result<()> {
    let replaced = match leave(run, old).await {
        Ok(()) => join(run, new).await?,
        Err(error) => Err(error),
    };
    if let Err(error) = replaced {
        run.finding(format!("replacing member {old} by {new}: {error}"));
    }
    Ok(())
}

/// Removes a member through another member and waits until its process exits.
pub(crate) async fn leave(run: &Run, old: usize) -> Result<(), String> {
    remove(run, old).await?;
    // A removed member must exit by itself.
    if run.ended(old, Duration::from_secs(30)).await.is_none() {
        run.finding(format!("member {old} still runs 30 s after its removal"));
    }
    run.cluster.lock().kill(old).map_err(|error| error.to_string())
}

/// Removes a member. The member itself need not be reachable.
pub(crate) async fn remove(run: &Run, old: usize) -> Result<(), String> {
    let id = run.monitor.id(old).ok_or("its member id was never seen")?;
    let rest: Vec<usize> =
        run.load.members.read().iter().copied().filter(|member| *member != old).collect();
    let through = *rest.last().ok_or("it is the only member")?;
    run.load.members.write().retain(|member| *member != old);
    run.watchers.leave(old);
    run.cluster.lock().excuse(old);
    let mut answer = Err("never asked".to_owned());
    // If the removed member was the leader, the answer may be lost; the next request then returns
    // "not found".
    for _ in 0..20 {
        let client = Client::new(through, Duration::from_secs(10));
        match client.member_remove(id).await {
            Ok(()) => answer = Ok(()),
            Err(status) if status.code() == tonic::Code::NotFound => answer = Ok(()),
            Err(status) => answer = Err(format!("member remove: {status}")),
        }
        if answer.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    answer
}
