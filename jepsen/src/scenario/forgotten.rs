//! The scenario of a member that restarts without its log. It has lost acknowledged entries and its
//! votes, so it must not help to form a quorum.

use std::io;
use std::time::Duration;

use super::network::until_sent;
use super::{cast, note, recovered, wait};
use crate::call::PREFIX;
use crate::client::Client;
use crate::history::{Call, Outcome};
use crate::nemesis::member::replace_dead;
use crate::run::Run;

/// Time after which the other members have deleted the log entries that a member lacks, so that
/// they send it a snapshot. Unit: seconds.
const FORGETS: f64 = 15.0;
/// How long the member without its log and the one that missed the last write run without the
/// leader. Unit: seconds.
const TOGETHER: f64 = 6.0;
/// Time in which a member that must not take part must exit once all others run.
const ENDS: Duration = Duration::from_secs(30);

/// The leader and one follower acknowledge a last write. Then the follower loses its log and meets
/// the third member, which missed the write. The first time the follower also loses its state. The
/// second time it loses only the log, right after it received a snapshot, when a short log can also
/// be the result of a crash.
pub(super) async fn lost_log(run: &Run) -> io::Result<()> {
    lose(run, &["wal", "state"], "log and state").await?;
    lose(run, &["wal"], "log right after it received a state").await
}

async fn lose(run: &Run, lost: &[&str], what: &str) -> io::Result<()> {
    let (leader, others) = cast(run).await?;
    let victim = others[0];
    let blind = others[1];
    if lost.len() == 1 && !until_sent(run, victim, FORGETS).await? {
        run.gap(format!("{what}: no state was sent"));
        return Ok(());
    }
    let from = run.clock.seconds();
    run.cluster.lock().kill(blind)?;
    let client = Client::new(leader, Duration::from_secs(5));
    let process = run.load.process();
    let call = Call::Put { key: format!("{PREFIX}last"), value: format!("{process}.1") };
    let last = run.load.perform(&client, process, leader, call).await;
    {
        let mut cluster = run.cluster.lock();
        cluster.kill(leader)?;
        cluster.kill(victim)?;
        cluster.lose(victim, lost)?;
        cluster.restart(blind)?;
    }
    if last.outcome != Outcome::Ok {
        run.finding(format!("{what}: the last write had no answer: {:?}", last.error));
    }
    // The other member must already answer requests, because some members start over only if no
    // other member contradicts them.
    wait(1.0).await;
    {
        let mut cluster = run.cluster.lock();
        cluster.excuse(victim);
        cluster.restart(victim)?;
    }
    wait(TOGETHER).await;
    let since = run.clock.now();
    run.cluster.lock().restart(leader)?;
    note(run, &format!("a member has lost its {what}"), from, &[leader, victim, blind]);
    match run.ended(victim, ENDS).await {
        Some(status) => run.say(&format!("member {victim} ended: {status}")),
        None => run.finding(format!("member {victim} runs on without its {what}")),
    }
    if run.cluster.lock().last_log(victim).contains("panicked") {
        run.finding(format!("member {victim} ended with a panic instead of advice"));
    }
    let new = run.fresh().ok_or_else(|| io::Error::other("no slot for another member"))?;
    replace_dead(run, victim, new).await?;
    recovered(run, "after the replacement").await?;
    if run.writes(since, run.clock.now()) == 0 {
        run.finding(format!("{what}: nothing was written afterwards"));
    }
    Ok(())
}
