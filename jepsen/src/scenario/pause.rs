//! The scenario of a machine that is suspended, for example for a migration or backup: its
//! processes do not notice the pause, but then find that the clock has jumped ahead.

use std::io;

use kelson_testkit::page::Order;

use super::{cast, note, recovered_within, wait};
use crate::run::Run;

/// Minimum pause of each member. Unit: seconds.
const STILL: f64 = 70.0;
/// How long the other members continue after the first one is paused. Unit: seconds.
const AHEAD: f64 = 15.0;
/// Time in which a member under load starts a sync of its state. Unit: seconds.
const SYNCS: f64 = 2.0;

/// Pauses one follower under load and later all other members, each during a sync. All must
/// continue afterwards.
pub(super) async fn long(run: &Run) -> io::Result<()> {
    let (leader, others) = cast(run).await?;
    let first = others[0];
    let rest = [&others[1..], &[leader]].concat();
    let from = run.clock.seconds();
    stop(run, &[first]).await?;
    wait(AHEAD).await;
    stop(run, &rest).await?;
    wait(STILL).await;
    let members = run.load.members.read().clone();
    members.iter().try_for_each(|member| run.cluster.lock().resume(*member))?;
    // The syncs complete a moment after the processes resume.
    wait(0.5).await;
    hold(run, &members, 0)?;
    note(run, "all stand still for more than a minute", from, &members);
    for member in members {
        if let Some(status) = run.ended(member, std::time::Duration::from_secs(2)).await {
            run.finding(format!("member {member} stood still and then ended: {status}"));
            run.cluster.lock().kill(member)?;
            run.cluster.lock().restart(member)?;
        }
    }
    recovered_within(run, "after the pause", std::time::Duration::from_secs(120)).await
}

/// Pauses members during a sync. Without blocked syncs, this would depend on chance.
async fn stop(run: &Run, members: &[usize]) -> io::Result<()> {
    hold(run, members, 1)?;
    wait(SYNCS).await;
    members.iter().try_for_each(|member| run.cluster.lock().pause(*member))
}

fn hold(run: &Run, members: &[usize], value: i64) -> io::Result<()> {
    let cluster = run.cluster.lock();
    let pages = members.iter().filter_map(|member| cluster.page(*member));
    pages.into_iter().try_for_each(|page| page.set(Order::HoldSyncs, value))
}
