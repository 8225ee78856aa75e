//! `jepsen replace`: replaces members under write load, the leader included. The new member joins
//! as a learner and becomes a voter, then the old member is removed. Afterwards the command fills a
//! large database and measures put latency and memory while a new member catches up.

use std::io;
use std::time::Duration;

use crate::bulk;
use crate::finish::drive;
use crate::nemesis::member::{join, leave};
use crate::plan::PlanArgs;

use crate::run::{Run, Step};
use crate::workload::Shape;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Size of the database
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Requested operations per second
    #[arg(long, default_value_t = 200)]
    rate: u64,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { rounds, mib, rate, plan }: Args) -> Result<bool, String> {
    let mut plan = plan.plan("replace")?;
    if plan.members + rounds > 60 {
        return Err("--rounds: the network has 60 slots".into());
    }
    // One new member per round, and one that catches up at the end.
    plan.spare = rounds + 1;
    plan.extra.push(format!("--quota-backend-bytes={}", 8u64 << 30));
    let verdict = drive(plan, async |run| {
        run.begin(Shape { rate, ..Shape::default() });
        tokio::time::sleep(Duration::from_secs(3)).await;
        exchange(run, rounds).await?;
        let is_measured = mib > 0 && run.findings.lock().is_empty();
        if is_measured { bulk::catch_up(run, mib).await } else { Ok(Vec::new()) }
    });
    Ok(verdict?.valid())
}

/// Replaces one member per round: the leader in every second round and in the last one, else a
/// follower.
async fn exchange(run: &Run, rounds: usize) -> io::Result<()> {
    for round in 1..=rounds {
        let Some(leader) = run.monitor.settled(Duration::from_secs(30)).await else {
            run.finding(format!("replacement {round}: no leader for 30 s"));
            return Ok(());
        };
        let members = run.load.members.read().clone();
        let lead = round % 2 == 0 || round == rounds;
        let follower = members.iter().copied().find(|member| *member != leader);
        let old = if lead { leader } else { follower.unwrap_or(leader) };
        let begun = run.begin_step();
        let new = run.plan.members + round;
        let joined = join(run, new).await?;
        let done = match joined {
            Ok(()) => leave(run, old).await,
            Err(error) => Err(error),
        };
        if let Err(error) = done {
            run.finding(format!("replacing member {old} by {new}: {error}"));
            return Ok(());
        }
        let recovery = run.converge(Duration::from_secs(60)).await;

        let role = if lead { "leader" } else { "follower" };
        let step = run.step(format!("replace {role} {old} by {new}"), begun);
        let writes = step.writes;
        run.say(&format!("replaced {role} {old} by {new}, {writes} writes meanwhile"));
        run.steps.add(Step { recovery, ..step });
        if recovery.is_none() || writes == 0 {
            run.finding(format!("after replacing {old} by {new}: not all serve, or no writes"));
        }
        // Let the load run on the new configuration for a while.
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    Ok(())
}
