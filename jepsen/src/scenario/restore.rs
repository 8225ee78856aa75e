//! The scenario of an operator who restores a cluster from a snapshot while clients have open
//! watches. All members start from the snapshot, without their previous data.

use std::io;

use super::{cast, note, recovered, wait};
use crate::call::{PREFIX, Range};
use crate::client::{Client, get};
use crate::history::{Call, Detail, Op, Outcome, WatchWhat};
use crate::nemesis::admin::{TIMEOUT, fetch};
use crate::run::Run;
use crate::tool;

/// Value for `--bump-revision`. It exceeds any revision that a scenario reaches.
const BUMP: i64 = 100_000;

/// Restores the whole cluster twice. The first restore keeps the revisions, so every watcher must
/// continue where it stopped. The second raises the revision and marks all older ones as compacted,
/// so every watcher must receive that error.
pub(super) async fn restore(run: &Run) -> io::Result<()> {
    for bump in [0, BUMP] {
        let members = run.load.members.read().clone();
        let from = run.clock.seconds();
        cast(run).await?;
        // Prevent writes after the snapshot, because a restore would rightly lose them.
        apart(run, &members);
        wait(2.0).await;
        let (source, newest) = newest(&members).await?;
        let bytes = fetch(source).await.map_err(io::Error::other)?;
        let file = run.dir.join(format!("restore-{bump}.db"));
        std::fs::write(&file, bytes)?;
        for member in &members {
            run.cluster.lock().kill(*member)?;
        }
        run.fabric.heal();
        let asked = run.clock.now();
        for member in &members {
            let command = run.cluster.lock().restore(*member, &members, &file, bump)?;
            tool::output(command).await?;
        }
        if bump > 0 {
            // Recorded in the history, because it decides which reads and watches may fail.
            run.load.ops.add(compacted(run, asked, newest + bump));
            run.compacted.store(newest + bump, std::sync::atomic::Ordering::Relaxed);
        }
        for member in &members {
            run.cluster.lock().restart(*member)?;
        }
        std::fs::remove_file(&file)?;
        let what = format!("restored at revision {newest}, moved on by {bump}");
        note(run, &what, from, &members);
        recovered(run, "after the restore").await?;
        history(run, &members, newest, bump > 0).await;
        wait(4.0).await;
    }
    let told = run.watchers.records().with(|all| {
        all.iter().filter(|one| matches!(one.what, WatchWhat::Compacted { .. })).count()
    });
    run.say(&format!("{told} watches were told that history is gone"));
    if told < run.load.members.read().len() {
        run.gap(format!("only {told} watches were told that history is gone"));
    }
    Ok(())
}

fn apart(run: &Run, members: &[usize]) {
    for (at, one) in members.iter().enumerate() {
        members[at + 1..].iter().for_each(|other| run.fabric.cut(*one, *other));
    }
}

/// The member with the newest revision, and that revision.
async fn newest(members: &[usize]) -> io::Result<(usize, i64)> {
    let mut best = None;
    for member in members {
        let answer = Client::new(*member, TIMEOUT).range(get(PREFIX, true)).await;
        let answer = answer.map_err(|status| {
            io::Error::other(format!("member {member} does not read alone: {status}"))
        })?;
        best = best.max(Some((answer.revision, *member)));
    }
    let (revision, member) = best.ok_or_else(|| io::Error::other("no member"))?;
    Ok((member, revision))
}

/// Records `--mark-compacted` as if a client had requested the compaction.
fn compacted(run: &Run, start: u64, revision: i64) -> Op {
    Op {
        process: run.load.process(),
        member: 1,
        call: Call::Compact { revision },
        start,
        end: run.clock.now(),
        outcome: Outcome::Ok,
        error: None,
        revision,
        succeeded: true,
        rows: Vec::new(),
        detail: Detail::default(),
    }
}

/// Reads a revision from before the snapshot through every member. The read must fail exactly if
/// the history is gone.
async fn history(run: &Run, members: &[usize], newest: i64, gone: bool) {
    for member in members {
        let client = Client::new(*member, TIMEOUT);
        let process = run.load.process();
        let range = Range { revision: (newest - 5).max(1), ..Range::prefix(PREFIX) };
        let op = run.load.perform(&client, process, *member, Call::Range(range)).await;
        let refused = op.error.as_deref().is_some_and(|error| error.contains("compacted"));
        if gone != refused || (!gone && op.outcome != Outcome::Ok) {
            let answer = op.error.unwrap_or_else(|| "an answer".into());
            run.finding(format!(
                "member {member}, asked for revision {} behind a restore, gives: {answer}",
                newest - 5
            ));
        }
    }
}
