//! The scenario of small files that once cannot be opened or read, because the process has too many
//! open files or the disk has a transient error. Such an error says nothing about the data to which
//! the files refer, so no data may be lost.

use std::io;
use std::time::Duration;

use kelson_random::Rng;
use kelson_testkit::page::{Count, Opening};
use rustix::io::Errno;

use super::network::fill;
use super::{cast, note, recovered};
use crate::client::Client;
use crate::nemesis::Fault;
use crate::run::Run;

/// The file that names the current state.
const CURRENT: &str = "state/CURRENT";
/// Other files and directories that a member opens at its start.
const OTHERS: [&str; 3] = ["/identity", "/wal", "/state"];
/// Exceeds the number of times that a member opens one file at a start or during a defragmentation.
const TURNS_MAX: u64 = 20;

/// Makes each `open` of these files fail once during a start, and those of the most important file
/// also during a defragmentation.
pub(super) async fn failed_open(run: &Run) -> io::Result<()> {
    let (_, others) = cast(run).await?;
    let victim = others[0];
    // A member with its complete log could rebuild its state. Write twice, because the last 16 MiB
    // of the log are always kept.
    for _ in 0..2 {
        write_and_compact(run).await?;
    }
    let kinds = [(Errno::IO, false), (Errno::MFILE, false), (Errno::IO, true)];
    for (errno, reads) in kinds {
        at_starts(run, victim, CURRENT, errno, reads).await?;
    }
    for (part, (errno, reads)) in OTHERS.into_iter().zip(kinds) {
        at_starts(run, victim, part, errno, reads).await?;
    }
    for (turn, (errno, _)) in (1..=TURNS_MAX).zip(kinds.into_iter().cycle()) {
        write_and_compact(run).await?;
        let opening = Opening { part: CURRENT, turn, reads: false, errno: errno.raw_os_error() };
        if !in_rewrite(run, victim, opening).await? {
            break;
        }
    }
    Ok(())
}

/// Writes much data and compacts it, so that logs are truncated and a defragmentation has work to
/// do.
async fn write_and_compact(run: &Run) -> io::Result<()> {
    let (leader, _) = cast(run).await?;
    fill(run, leader).await?;
    let compacted = Fault::Compact.install(run, leader, &mut Rng::fork(0, 0)).await?;
    run.say(&format!("compacted {}", compacted.note));
    Ok(())
}

/// Restarts a member repeatedly. In each start another `open` of the file fails, until none is
/// left.
async fn at_starts(
    run: &Run,
    member: usize,
    part: &'static str,
    errno: Errno,
    reads: bool,
) -> io::Result<()> {
    for turn in 1..=TURNS_MAX {
        let from = run.clock.seconds();
        let before = failures(run, member)?;
        let opening = Opening { part, turn, reads, errno: errno.raw_os_error() };
        {
            let mut cluster = run.cluster.lock();
            cluster.kill(member)?;
            order(&cluster, member, opening)?;
            cluster.excuse(member);
            cluster.restart(member)?;
        }
        serves_or_ends(run, member).await?;
        let is_injected = failures(run, member)? > before;
        comes_back(run, member, opening).await?;
        if !is_injected {
            if turn == 1 {
                run.gap(format!("no opening of {part} failed at a start"));
            }
            return Ok(());
        }
        note(run, &format!("opening {turn} of {part} fails at a start: {errno}"), from, &[member]);
    }
    Ok(())
}

/// Makes one `open` fail while a member defragments its database. Returns false if the member
/// opened the file fewer times.
async fn in_rewrite(run: &Run, member: usize, opening: Opening) -> io::Result<bool> {
    let from = run.clock.seconds();
    let before = failures(run, member)?;
    run.cluster.lock().excuse(member);
    order(&run.cluster.lock(), member, opening)?;
    let done = Client::new(member, Duration::from_secs(60)).defragment().await;
    let is_injected = failures(run, member)? > before;
    let text = done.map_or_else(|status| status.to_string(), |()| "done".into());
    if is_injected {
        let Opening { part, turn, .. } = opening;
        let what = format!("opening {turn} of {part} fails in a rewrite: {text}");
        note(run, &what, from, &[member]);
    } else if opening.turn == 1 {
        run.gap(format!("no opening of {CURRENT} failed in a rewrite: {text}"));
    }
    comes_back(run, member, opening).await?;
    Ok(is_injected)
}

fn order(cluster: &crate::cluster::Cluster, member: usize, opening: Opening) -> io::Result<()> {
    let page = cluster.page(member).ok_or_else(|| io::Error::other("no page"))?;
    page.fail_opening(opening)
}

fn failures(run: &Run, member: usize) -> io::Result<u64> {
    let cluster = run.cluster.lock();
    let page = cluster.page(member).ok_or_else(|| io::Error::other("no page"))?;
    if !page.alive()? {
        return Err(io::Error::other("a member runs without the preloaded library"));
    }
    page.count(Count::OpensFailed)
}

async fn serves_or_ends(run: &Run, member: usize) -> io::Result<()> {
    let within = Duration::from_secs(30);
    tokio::select! {
        serves = run.serves(member, within) => match serves {
            Some(()) => Ok(()),
            None => Err(io::Error::other(format!("member {member} neither serves nor ends"))),
        },
        _ = run.ended(member, within * 2) => Ok(()),
    }
}

/// Without the fault, the member must start again with all its data.
async fn comes_back(run: &Run, member: usize, opening: Opening) -> io::Result<()> {
    {
        let mut cluster = run.cluster.lock();
        if let Some(page) = cluster.page(member) {
            page.clear()?;
        }
        cluster.kill(member)?;
        cluster.restart(member)?;
    }
    let within = Duration::from_secs(30);
    let serves = tokio::select! {
        serves = run.serves(member, within) => serves,
        _ = run.ended(member, within * 2) => None,
    };
    if serves.is_none() {
        let Opening { part, turn, .. } = opening;
        let text =
            format!("opening {turn} of {part} failed once: member {member} does not come back");
        run.finding(text.clone());
        return Err(io::Error::other(text));
    }
    recovered(run, "after an opening that failed").await
}
