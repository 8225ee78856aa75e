//! `jepsen wiped`: a follower loses its data and restarts under its old name. It has lost its votes
//! and acknowledged entries, so the cluster must refuse it and continue without it. At the end the
//! command replaces the member, which is the documented repair.

use std::io;
use std::time::Duration;

use crate::failure::Failure;
use crate::finish::drive;
use crate::nemesis::member::replace_dead;
use crate::plan::PlanArgs;
use crate::report::Extra;
use crate::run::{Run, Step};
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

pub(crate) fn run(Args { existing, plan }: Args) -> Result<bool, Failure> {
    let mut plan = plan.plan("wiped")?;
    if plan.members < 3 {
        return Err("a cluster of fewer than 3 members does not survive this".into());
    }
    plan.spare = 1;
    let verdict = drive(plan, async |run| {
        run.begin(Shape::default());
        tokio::time::sleep(Duration::from_secs(6)).await;
        forget(run, existing).await
    });
    Ok(verdict?.valid())
}

async fn forget(run: &Run, existing: bool) -> io::Result<Extra> {
    let leader = run.monitor.settled(Duration::from_secs(30)).await;
    let members = run.load.members.read().clone();
    let victim = members.iter().copied().find(|member| Some(*member) != leader);
    let (Some(_), Some(victim)) = (leader, victim) else {
        run.finding("no leader for 30 s".into());
        return Ok(Vec::new());
    };
    let begun = run.begin_step();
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
    run.steps.add(Step { note, ..run.step("wiped", begun) });
    replace_dead(run, victim, run.plan.members + 1).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(Vec::new())
}
