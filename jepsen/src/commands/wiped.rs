//! `jepsen wiped`: a follower loses its data and restarts under its old name. It has lost its votes
//! and acknowledged entries, so the cluster must refuse it and continue without it. At the end the
//! command replaces the member, which is the documented repair.

use std::io;
use std::time::Duration;

use crate::nemesis::member::{join, leave};
use crate::plan::PlanArgs;
use crate::run::{Run, Step, Verdict, inside};
use crate::workload::Shape;

/// Time in which a refused member must exit.
const REFUSED: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Start it with --initial-cluster-state=existing
    #[arg(long)]
    existing: bool,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { existing, plan }: Args) -> Result<bool, String> {
    let mut plan = plan.plan("wiped")?;
    if plan.members < 3 {
        return Err("a cluster of fewer than 3 members does not survive this".into());
    }
    plan.spare = 1;
    let verdict = inside(&plan.clone(), async |fabric| {
        let run = Run::start(plan, fabric).await?;
        run.begin(Shape::default());
        tokio::time::sleep(Duration::from_secs(6)).await;
        forget(&run, existing).await
    });
    verdict.map(|verdict| verdict.valid()).map_err(|error| error.to_string())
}

async fn forget(run: &Run, existing: bool) -> io::Result<Verdict> {
    let leader = run.monitor.settled(Duration::from_secs(30)).await;
    let members = run.load.members.read().clone();
    let victim = members.iter().copied().find(|member| Some(*member) != leader);
    let (Some(_), Some(victim)) = (leader, victim) else {
        run.finding("no leader for 30 s".into());
        return run.finish(Vec::new()).await;
    };
    let (from, start) = (run.clock.seconds(), run.clock.now());
    {
        let mut cluster = run.cluster.lock();
        cluster.kill(victim)?;
        cluster.wipe(victim)?;
        cluster.excuse(victim);
        // The member must be refused even if the operator sets `--initial-cluster-state=existing`.
        cluster.start(victim, &members, existing)?;
    }
    let refused = run.ended(victim, REFUSED).await;
    let note = match &refused {
        Some(status) => format!("the member ended: {status}"),
        None => "the member ran on".into(),
    };
    run.say(&format!("member {victim} came back with an empty disk: {note}"));
    if refused.is_none() {
        run.finding(format!("member {victim} came back with an empty disk and was not refused"));
    }
    let writes = run.writes(start, run.clock.now());
    let to = run.clock.seconds();
    run.steps.add(Step { name: "wiped".into(), from, to, writes, note, ..Default::default() });
    let new = run.plan.members + 1;
    // Remove the refused member first, because adding a member next to a dead one would make a
    // quorum harder to reach.
    let replaced = match leave(run, victim).await {
        Ok(()) => join(run, new).await?,
        Err(error) => Err(error),
    };
    if let Err(error) = replaced {
        run.finding(format!("replacing member {victim} by {new}: {error}"));
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    run.finish(Vec::new()).await
}
