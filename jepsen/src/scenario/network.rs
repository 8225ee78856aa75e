//! Scenarios with network faults and paused processes.

use std::io;
use std::time::Duration;

use kelson_fabric::{CONTROLLER, Rule};

use super::{cast, note, recovered, recovered_within, wait};
use crate::call::PREFIX;
use crate::client::Client;
use crate::cluster::Target;
use crate::history::{Call, Outcome};
use crate::nemesis::member::{join, remove};
use crate::run::Run;
use crate::wire::long_value;

/// How long a follower stays cut off until the others have deleted the log entries that it lacks.
/// The scenario tries these durations in turn, because a busy machine needs longer. Unit: seconds.
const FORGETS: [f64; 3] = [15.0, 30.0, 60.0];

/// Number of large values that `fill` writes.
const FILL: usize = 120;
/// Length of each value. Together they exceed the 10 MB or so that network buffers can hold. Unit:
/// bytes.
const FILL_BYTES: usize = 200_000;

/// Time in which a removed member must learn of its removal once the network works again.
const LEARNS: Duration = Duration::from_secs(20);

/// After a silence, TCP waits up to as long as the silence lasted, at most two minutes, before it
/// sends again. etcd's streams between members depend on that: after a cut of one minute, it can
/// take ninety seconds until they work again. Only etcd gets this much time.
const AFTER_SILENCE: Duration = Duration::from_secs(150);

fn cut_off(run: &Run, member: usize, others: &[usize]) {
    others
        .iter()
        .filter(|other| **other != member)
        .for_each(|other| run.fabric.cut(member, *other));
}

/// Writes so much data that network buffers cannot hold it. Otherwise a follower that is cut off
/// would catch up from the buffers instead of a snapshot.
pub(super) async fn fill(run: &Run, through: usize) -> io::Result<()> {
    let client = Client::new(through, Duration::from_secs(5));
    let process = run.load.process();
    for number in 0..FILL {
        let value = long_value(&format!("{process}.{number}"), FILL_BYTES);
        let call = Call::Put { key: format!("{PREFIX}fill/{}", number % 10), value };
        let op = run.load.perform(&client, process, through, call).await;
        if op.outcome != Outcome::Ok {
            return Err(io::Error::other(format!("the others do not write: {:?}", op.error)));
        }
    }
    Ok(())
}

/// Cuts a follower off until the other members have deleted the log entries that it lacks, so that
/// it needs a snapshot. Its watchers stay connected. Repeats this `times` times.
pub(super) async fn blackhole(run: &Run, times: usize) -> io::Result<()> {
    let (_, others) = cast(run).await?;
    let follower = others[0];
    let before = run.cluster.lock().transfers();
    for _ in 0..times {
        for forgets in FORGETS {
            if until_sent(run, follower, forgets).await? {
                break;
            }
        }
    }
    match run.plan.target {
        Target::Kelson => recovered(run, "after the transfers").await?,
        Target::Etcd => recovered_within(run, "after the transfers", AFTER_SILENCE).await?,
    }
    let sent = run.cluster.lock().transfers() - before;
    run.say(&format!("{sent} states were sent whole"));
    if sent < times {
        run.gap(format!("{sent} states were sent whole, not {times}"));
    }
    wait(3.0).await;
    Ok(())
}

/// Cuts a follower off for about `forgets` seconds. Returns whether it then received a snapshot.
pub(super) async fn until_sent(run: &Run, follower: usize, forgets: f64) -> io::Result<bool> {
    let members = run.load.members.read().clone();
    let from = run.clock.seconds();
    let sent = run.cluster.lock().transfers();
    cut_off(run, follower, &members);
    let (leader, _) = cast(run).await?;
    fill(run, leader).await?;
    wait(forgets).await;
    run.fabric.heal();
    note(run, "a follower is cut off from the members", from, &[follower]);
    // On a busy machine the transfer of a snapshot of some megabytes takes most of a minute.
    // Another cut would interrupt it.
    for _ in 0..600 {
        if run.cluster.lock().transfers() > sent {
            return Ok(true);
        }
        wait(0.1).await;
    }
    Ok(false)
}

/// Replaces a follower while it is cut off. When the network works again, the old member must not
/// take part.
pub(super) async fn replaced_when_cut(run: &Run) -> io::Result<()> {
    let (_, others) = cast(run).await?;
    let old = others[0];
    let members = run.load.members.read().clone();
    let from = run.clock.seconds();
    cut_off(run, old, &members);
    wait(2.0).await;
    if let Err(error) = remove(run, old).await {
        run.finding(format!("member {old} cannot be removed while it is cut off: {error}"));
    }
    let new = run.fresh().ok_or_else(|| io::Error::other("no slot for another member"))?;
    if let Err(error) = join(run, new).await? {
        run.finding(format!("member {new} cannot join: {error}"));
    }
    note(run, "a follower is replaced while it is cut off", from, &[old, new]);
    let from = run.clock.seconds();
    run.fabric.heal();
    match run.ended(old, LEARNS).await {
        Some(status) => run.say(&format!("member {old} ended: {status}")),
        None => {
            run.finding(format!("member {old} runs on {LEARNS:?} after it could learn the news"))
        }
    }
    note(run, "the one that was replaced is back", from, &[old]);
    run.cluster.lock().kill(old)?;
    recovered(run, "after the replacement").await?;
    Ok(())
}

/// Cuts the leader off from the other members but not from its clients, and pauses a follower, so
/// that no majority exists. When the follower resumes, the others elect a new leader while the old
/// one still believes that it leads.
pub(super) async fn old_leader(run: &Run) -> io::Result<()> {
    for _ in 0..3 {
        let (leader, others) = cast(run).await?;
        let from = run.clock.seconds();
        cut_off(run, leader, &others);
        run.cluster.lock().pause(others[0])?;
        wait(2.0).await;
        run.cluster.lock().resume(others[0])?;
        wait(3.0).await;
        run.fabric.heal();
        note(
            run,
            "the leader keeps only its clients, a follower sleeps",
            from,
            &[leader, others[0]],
        );
        recovered(run, "after the old leader").await?;
        wait(1.0).await;
    }
    Ok(())
}

/// Repeatedly pauses the leader for longer than an election takes, while clients read.
pub(super) async fn paused_reads(run: &Run) -> io::Result<()> {
    for round in 0..6 {
        let (leader, _) = cast(run).await?;
        let from = run.clock.seconds();
        run.cluster.lock().pause(leader)?;
        wait(2.2 + 0.15 * f64::from(round)).await;
        run.cluster.lock().resume(leader)?;
        note(run, "the leader sleeps through an election", from, &[leader]);
        recovered(run, "after the pause").await?;
        wait(0.7).await;
    }
    Ok(())
}

/// Limits the bandwidth from one member to its clients and watcher. The watcher must receive all
/// events afterwards.
pub(super) async fn slow_watcher(run: &Run) -> io::Result<()> {
    let (leader, others) = cast(run).await?;
    for member in [others[0], leader] {
        let from = run.clock.seconds();
        let thin = Rule { rate: Some(3_000), ..Rule::default() };
        run.fabric.set(member, CONTROLLER, thin);
        wait(8.0).await;
        run.fabric.heal();
        note(run, "3 kB/s from a member to its clients", from, &[member]);
        recovered(run, "after the thin line").await?;
        wait(2.0).await;
    }
    Ok(())
}

/// Delays all messages to one follower at a time, so that watches start at revisions that this
/// follower does not have yet.
pub(super) async fn future_watch(run: &Run) -> io::Result<()> {
    let (_, followers) = cast(run).await?;
    for follower in followers {
        let (leader, others) = cast(run).await?;
        let from = run.clock.seconds();
        let late = Rule { delay: Duration::from_millis(400), ..Rule::default() };
        for other in others.iter().copied().chain([leader]).filter(|other| *other != follower) {
            run.fabric.set(other, follower, late);
        }
        wait(6.0).await;
        run.fabric.heal();
        note(run, "a member hears everything 400 ms late", from, &[follower]);
        recovered(run, "after the delay").await?;
        wait(1.0).await;
    }
    Ok(())
}

/// Slows the link from a follower to its clients, so that events queue up, and then pauses the
/// leader. Meanwhile watchers request progress notifications, which must not overtake events.
pub(super) async fn progress_race(run: &Run) -> io::Result<()> {
    for _ in 0..3 {
        let (leader, others) = cast(run).await?;
        let from = run.clock.seconds();
        let thin = Rule { rate: Some(60_000), ..Rule::default() };
        run.fabric.set(others[0], CONTROLLER, thin);
        wait(3.0).await;
        run.fabric.heal();
        note(run, "60 kB/s from a follower to its clients", from, &[others[0]]);
        let from = run.clock.seconds();
        run.cluster.lock().pause(leader)?;
        wait(2.0).await;
        run.cluster.lock().resume(leader)?;
        note(run, "the leader stands still", from, &[leader]);
        recovered(run, "after the pause").await?;
        wait(0.7).await;
    }
    Ok(())
}
