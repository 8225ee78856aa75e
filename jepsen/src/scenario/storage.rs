//! Scenarios of disks, crashes and database maintenance.

use std::io;
use std::time::Duration;

use kelson_random::Rng;
use kelson_testkit::page::Order;

use super::{cast, note, recovered, wait};
use crate::call::PREFIX;
use crate::client::Client;
use crate::fault::Outcome as Became;
use crate::history::{Call, Outcome};
use crate::nemesis::Fault;
use crate::run::Run;

/// Cuts off as many followers as possible, so that the leader and the other followers (the
/// witnesses) form the quorum of all writes. Then the witnesses lose power and the leader is
/// killed. The followers that missed the writes must not form a majority with members that lost
/// them.
pub(super) async fn forget(run: &Run) -> io::Result<()> {
    for _ in 0..3 {
        let (leader, others) = cast(run).await?;
        let (blind, witnesses) = others.split_at(others.len() / 2);
        // Flush older data, as the kernel does by itself after some seconds. Otherwise a store that
        // never syncs would also lose its membership. It would then not take part in the cluster,
        // and the scenario would show nothing.
        for witness in witnesses {
            run.cluster.lock().write_back(*witness)?;
        }
        let from = run.clock.seconds();
        for member in blind {
            witnesses.iter().chain([&leader]).for_each(|other| run.fabric.cut(*member, *other));
        }
        wait(2.0).await;
        {
            let mut cluster = run.cluster.lock();
            for witness in witnesses {
                cluster.cut_power(*witness)?;
            }
            cluster.kill(leader)?;
            for witness in witnesses {
                cluster.repower(*witness)?;
            }
        }
        run.fabric.heal();
        // The followers may continue without the leader, but only with all acknowledged writes.
        wait(4.0).await;
        run.cluster.lock().restart(leader)?;
        let what = "some are blind, the others lose power, the leader dies";
        note(run, what, from, &run.load.members.read().clone());
        recovered(run, "after the loss of power").await?;
        wait(1.0).await;
    }
    Ok(())
}

/// Blocks the syncs of a majority. No write that starts afterwards may be acknowledged.
pub(super) async fn hold_majority(run: &Run) -> io::Result<()> {
    for round in 0..3 {
        let (leader, others) = cast(run).await?;
        // The majority includes the leader in rounds 0 and 2, but not in round 1.
        let mut held = if round == 1 { Vec::new() } else { vec![leader] };
        let majority = others.len().div_ceil(2) + 1;
        held.extend(others.iter().take(majority - held.len()));
        let from = run.clock.seconds();
        order(run, &held, 1)?;
        // A sync that has already started may still complete.
        wait(0.2).await;
        let since = run.clock.now();
        wait(3.0).await;
        let until = run.clock.now();
        order(run, &held, 0)?;
        let acknowledged = run.load.ops.with(|ops| {
            let within = ops.iter().filter(|op| op.start >= since && op.end < until);
            within.filter(|op| op.wrote()).count()
        });
        note(run, "syncs of a majority hang", from, &held);
        if acknowledged > 0 {
            run.finding(format!(
                "{acknowledged} writes were acknowledged while {held:?} could not sync"
            ));
        }
        recovered(run, "after the syncs went on").await?;
        wait(1.0).await;
    }
    Ok(())
}

fn order(run: &Run, members: &[usize], value: i64) -> io::Result<()> {
    let cluster = run.cluster.lock();
    let pages = cluster.pages(members)?.map_err(io::Error::other)?;
    pages.into_iter().try_for_each(|page| page.set(Order::HoldSyncs, value))
}

/// Deletes the leader's data and restarts it. The cluster must refuse the member; then it is
/// replaced.
pub(super) async fn wiped_leader(run: &Run) -> io::Result<()> {
    let (leader, others) = cast(run).await?;
    // The fault wipes a follower of the given leader. Passing another member as the leader allows
    // it to choose the real one.
    inject(run, Fault::WipedMember, others[0], Some(leader), 1.0).await?;
    recovered(run, "after the replacement").await?;
    Ok(())
}

/// Fills the leader's disk for longer than an election takes, then frees the space.
pub(super) async fn full_leader(run: &Run) -> io::Result<()> {
    let (leader, _) = cast(run).await?;
    inject(run, Fault::FullDisk, leader, None, 6.0).await?;
    recovered(run, "after room was made").await?;
    wait(2.0).await;
    Ok(())
}

/// Installs one fault from the table for some seconds. If `victim` is set, the fault affects that
/// member.
async fn inject(
    run: &Run,
    fault: Fault,
    leader: usize,
    victim: Option<usize>,
    seconds: f64,
) -> io::Result<()> {
    let from = run.clock.seconds();
    let members = run.load.members.read().clone();
    // Searches for a seed with which the fault chooses the victim.
    let draws = |draw: &u64| {
        let others: Vec<usize> = members.iter().copied().filter(|one| *one != leader).collect();
        let first = *Rng::fork(*draw, 0).pick(&others);
        victim.is_none_or(|victim| first == victim)
    };
    let draw = (0..1_000).find(draws).ok_or_else(|| io::Error::other("no draw for the victim"))?;
    let mut installed = fault.install(run, leader, &mut Rng::fork(draw, 0)).await?;
    wait(seconds).await;
    fault.undo(run, &mut installed).await?;
    note(run, &format!("{}: {}", fault.name(), installed.note), from, &installed.members);
    if installed.outcome != Became::Installed {
        run.gap(format!("{}: {:?}", fault.name(), installed.outcome));
    }
    Ok(())
}

/// Restarts the members gracefully, one after another.
pub(super) async fn rolling_restart(run: &Run) -> io::Result<()> {
    // A call in the loop header would hold the lock during the whole loop.
    let members = run.load.members.read().clone();
    for member in members {
        let from = run.clock.seconds();
        let start = run.clock.now();
        run.cluster.lock().terminate(member)?;
        let ended = run.ended(member, Duration::from_secs(15)).await;
        if ended.is_none() {
            run.finding(format!("member {member} does not end 15 s after SIGTERM"));
        }
        run.cluster.lock().kill(member)?;
        run.cluster.lock().restart(member)?;
        note(run, "a member restarts in order", from, &[member]);
        recovered(run, "after a restart in order").await?;
        if run.writes(start, run.clock.now()) == 0 {
            run.finding(format!("no write was acknowledged while member {member} restarted"));
        }
        wait(1.0).await;
    }
    Ok(())
}

/// Takes snapshots while all members defragment their databases.
pub(super) async fn snapshot_defrag(run: &Run) -> io::Result<()> {
    for round in 0..4 {
        let (leader, _) = cast(run).await?;
        let from = run.clock.seconds();
        let mut one = Rng::fork(round, 0);
        let mut other = Rng::fork(round, 1);
        let (snapshot, defrag) = tokio::join!(
            Fault::SnapshotSave.install(run, leader, &mut one),
            Fault::Defrag.install(run, leader, &mut other)
        );
        for installed in [snapshot?, defrag?] {
            run.say(&installed.note);
            if installed.outcome != Became::Installed {
                run.gap(format!("{:?}", installed.outcome));
            }
        }
        note(run, "a snapshot beside a rewrite", from, &[leader]);
        wait(2.0).await;
    }
    Ok(())
}

/// Kills all processes, or cuts the power of all disks, immediately after a write was acknowledged.
pub(super) async fn kill_after_ack(run: &Run) -> io::Result<()> {
    for round in 0..6 {
        let (leader, _) = cast(run).await?;
        let members = run.load.members.read().clone();
        let from = run.clock.seconds();
        let client = Client::new(leader, Duration::from_secs(5));
        let process = run.load.process();
        let value = format!("{process}.1");
        let call = Call::Put { key: format!("{PREFIX}acknowledged-{round}"), value };
        let op = run.load.perform(&client, process, leader, call).await;
        {
            let mut cluster = run.cluster.lock();
            for member in &members {
                if round % 2 == 0 { cluster.cut_power(*member)? } else { cluster.kill(*member)? }
            }
            for member in &members {
                if round % 2 == 0 { cluster.repower(*member)? } else { cluster.restart(*member)? }
            }
        }
        note(run, "all end right after an answer", from, &members);
        if op.outcome != Outcome::Ok {
            run.finding(format!("the write before the end had no answer: {:?}", op.error));
        }
        recovered(run, "after the end of all").await?;
        wait(0.5).await;
    }
    Ok(())
}

/// Kills random members that keep a short log, under load.
pub(super) async fn kills(run: &Run) -> io::Result<()> {
    let mut rng = Rng::fork(run.plan.seed, 31);
    for _ in 0..8 {
        let members = run.load.members.read().clone();
        let from = run.clock.seconds();
        let member = *rng.pick(&members);
        run.cluster.lock().kill(member)?;
        wait(0.1 + rng.below(2_000) as f64 / 1_000.0).await;
        run.cluster.lock().restart(member)?;
        note(run, "a member with little log is killed", from, &[member]);
        wait(0.5 + rng.below(1_000) as f64 / 1_000.0).await;
    }
    recovered(run, "after the kills").await?;
    Ok(())
}

/// Compacts several times a second while clients delete keys.
pub(super) async fn compaction(run: &Run) -> io::Result<()> {
    let from = run.clock.seconds();
    let mut done = 0;
    for round in 0..40 {
        let (leader, _) = cast(run).await?;
        let installed = Fault::Compact.install(run, leader, &mut Rng::fork(round, 0)).await?;
        done += u32::from(installed.outcome == Became::Installed);
        wait(0.3).await;
    }
    note(run, &format!("{done} compactions"), from, &[]);
    if done < 20 {
        run.gap(format!("only {done} of 40 compactions were made"));
    }
    Ok(())
}
