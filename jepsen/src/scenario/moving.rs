//! Scenarios in which leadership moves during a membership change. The client must receive the
//! final result of the change, as the member list shows it. Changing the voters takes two steps;
//! the scenario pauses members so that leadership moves between the steps.

use std::io;
use std::time::Duration;

use super::{cast, note, recovered, wait};
use crate::client::Client;
use crate::history::{Call, MemberRow, Op, Outcome};
use crate::nemesis::member::{add_and_start, admit, join, leave};
use crate::run::Run;

pub(super) const ROUNDS: usize = 3;

/// Time in which the leader starts the change. Unit: seconds.
const BEGINS: f64 = 0.3;
/// Time in which it starts the leadership transfer. Together they are shorter than an election
/// timeout. Unit: seconds.
const MOVES: f64 = 0.1;
/// Time in which a learner of a small store catches up.
const IN_STEP: Duration = Duration::from_secs(30);

/// Removes a voter. The new configuration has no quorum without the paused member.
pub(super) async fn remove(run: &Run) -> io::Result<()> {
    for _ in 0..ROUNDS {
        let (leader, others) = cast(run).await?;
        let next = others[0];
        let victim = others[1];
        let id = run.monitor.id(victim).ok_or_else(|| io::Error::other("an unknown member"))?;
        let from = run.clock.seconds();
        run.load.members.write().retain(|member| *member != victim);
        run.watchers.leave(victim);
        run.cluster.lock().excuse(victim);
        let op = change(run, Call::MemberRemove { id }, leader, next, &[next]).await?;
        let is_gone = !list(run).await?.iter().any(|row| row.id == id);
        note(run, "a voter is removed while the lead moves", from, &[leader, next, victim]);
        check(run, &op, is_gone);
        // If the removal was refused, it is repeated here.
        if let Err(error) = leave(run, victim).await {
            run.finding(format!("member {victim} cannot leave: {error}"));
        }
        let new = run.fresh().ok_or_else(|| io::Error::other("no slot for another member"))?;
        if let Err(error) = join(run, new).await? {
            run.finding(format!("member {new} cannot join: {error}"));
        }
        recovered(run, "after the removal").await?;
    }
    Ok(())
}

/// Promotes a learner. The four voters have no quorum without one of the two paused members.
pub(super) async fn promote(run: &Run) -> io::Result<()> {
    for _ in 0..ROUNDS {
        let new = run.fresh().ok_or_else(|| io::Error::other("no slot for another member"))?;
        let id = add_and_start(run, new, true).await?.map_err(io::Error::other)?;
        in_step(run, new).await?;
        let (leader, others) = cast(run).await?;
        let from = run.clock.seconds();
        let call = Call::MemberPromote { id };
        let op = change(run, call, leader, others[0], &[others[0], new]).await?;
        let is_voter = list(run).await?.iter().any(|row| row.id == id && !row.learner);
        note(run, "a learner is promoted while the lead moves", from, &[leader, others[0], new]);
        check(run, &op, is_voter);
        if is_voter {
            admit(run, new);
            recovered(run, "after the promotion").await?;
        }
        if let Err(error) = leave(run, new).await {
            run.finding(format!("member {new} cannot leave: {error}"));
        }
        recovered(run, "after it left").await?;
    }
    Ok(())
}

/// Requests a change from the leader while the members in `still` are paused, and then a leadership
/// transfer to `next`.
async fn change(
    run: &Run,
    call: Call,
    leader: usize,
    next: usize,
    still: &[usize],
) -> io::Result<Op> {
    let target = run.monitor.id(next).ok_or_else(|| io::Error::other("an unknown member"))?;
    still.iter().try_for_each(|member| run.cluster.lock().pause(*member))?;
    let load = run.load.clone();
    let process = run.load.process();
    let asked = tokio::spawn(async move {
        load.perform(&Client::new(leader, Duration::from_secs(20)), process, leader, call).await
    });
    wait(BEGINS).await;
    let moved = tokio::spawn(async move {
        Client::new(leader, Duration::from_secs(10)).move_leader(target).await
    });
    wait(MOVES).await;
    still.iter().try_for_each(|member| run.cluster.lock().resume(*member))?;
    let op = asked.await?;
    let moved = moved.await?;
    if let Err(status) = moved {
        run.say(&format!("the lead does not move: {status}"));
    }
    Ok(op)
}

fn check(run: &Run, op: &Op, is_done: bool) {
    let text = op.error.as_deref().unwrap_or("done");
    run.say(&format!("{}: {text}; it {}", op.call.kind(), told(is_done)));
    let is_false = match op.outcome {
        Outcome::Ok => !is_done,
        Outcome::Fail => is_done,
        Outcome::Unknown => false,
    };
    if is_false {
        let kind = op.call.kind();
        run.finding(format!("{kind} was answered with {text:?}, and {}", told(is_done)));
    }
}

fn told(is_done: bool) -> &'static str {
    if is_done { "was made" } else { "was not made" }
}

/// The current member list.
async fn list(run: &Run) -> io::Result<Vec<MemberRow>> {
    for _ in 0..60 {
        let member = run.load.members.read()[0];
        let process = run.load.process();
        let client = Client::new(member, Duration::from_secs(2));
        let op = run.load.perform(&client, process, member, Call::Members).await;
        if op.outcome == Outcome::Ok {
            return Ok(op.detail.members);
        }
        wait(0.5).await;
    }
    Err(io::Error::other("no list of members for half a minute"))
}

/// Waits until a learner has applied as much as the leader.
async fn in_step(run: &Run, learner: usize) -> io::Result<()> {
    let deadline = tokio::time::Instant::now() + IN_STEP;
    while tokio::time::Instant::now() < deadline {
        let (leader, _) = cast(run).await?;
        let applied = async |member| {
            let status = Client::new(member, Duration::from_secs(1)).status().await;
            status.map_or(0, |status| status.raft_applied_index)
        };
        let newest = applied(leader).await;
        let own = applied(learner).await;
        if newest > 0 && own >= newest {
            return Ok(());
        }
        wait(0.1).await;
    }
    Err(io::Error::other(format!("member {learner} is not in step after {IN_STEP:?}")))
}
