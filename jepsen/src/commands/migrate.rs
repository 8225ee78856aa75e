//! `jepsen migrate`: migrates the members of an etcd cluster to Kelson and back under load, one at a time.
//! On each way, a kill, a partition or a power cut follows the start of one member.

use std::io;
use std::time::Duration;

use kelson_image::Kind;
use kelson_random::Rng;

use crate::attack::attack;
use crate::failure::Failure;
use crate::finish::drive;
use crate::migration::{to_etcd, to_kelson, until_healthy};
use crate::nemesis::Fault;
use crate::plan::PlanArgs;
use crate::run::Run;
use crate::schedule::Entry;
use crate::workload::{Shape, Workload};

const FAULTS: [Fault; 9] = [
    Fault::KillLeader,
    Fault::KillFollower,
    Fault::KillAll,
    Fault::IsolateLeader,
    Fault::IsolateFollower,
    Fault::AllApart,
    Fault::PowerOne,
    Fault::PowerMajority,
    Fault::PowerAll,
];

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 20)]
    rounds: u64,
    #[arg(long, default_value = Workload::Kube.name())]
    workload: Workload,
    /// Requested operations per second
    #[arg(long, default_value_t = 300)]
    rate: u64,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { rounds, workload, rate, plan }: Args) -> Result<bool, Failure> {
    let mut plan = plan.plan("migrate")?;
    if plan.members < 3 || plan.etcd_members > 0 {
        return Err(
            "migrate needs 3 members, and takes no --etcd-members: all begin as etcd".into()
        );
    }
    plan.etcd_members = plan.members;
    plan.disk = Some(if plan.seed.is_multiple_of(2) { Kind::Ext4 } else { Kind::Xfs });
    plan.extra.extend(workload.flags().iter().map(|flag| (*flag).to_owned()));
    let verdict = drive(plan, async |run| {
        run.begin(Shape { workload, rate, ..Shape::default() });
        let mut rng = Rng::fork(run.plan.seed, 0);
        for way in 0..2 * rounds as usize {
            if let Err(error) = migrate_all(run, way, &mut rng).await {
                run.finding(error.to_string());
                break;
            }
        }
        Ok(Vec::new())
    });
    verdict?.end()
}

/// Migrates all members in a random order: to Kelson on even ways, to etcd on odd ones.
async fn migrate_all(run: &Run, way: usize, rng: &mut Rng) -> io::Result<()> {
    let mut left: Vec<usize> = (1..=run.plan.members).collect();
    let unlucky = *rng.pick(&left);
    while !left.is_empty() {
        let member = left.swap_remove(rng.below(left.len() as u64) as usize);
        let binary = if way.is_multiple_of(2) {
            to_kelson(run, member).await.map(|()| "Kelson")?
        } else {
            to_etcd(run, member).await.map(|()| "etcd")?
        };
        if member == unlucky {
            let faults = vec![rng.pick(&FAULTS).name().to_owned()];
            let entry = Entry { faults, calm_ms: rng.below(500), hold_ms: 2000, draw: rng.draw() };
            attack(run, way, &entry)
                .await?
                .ok_or_else(|| io::Error::other("the migration ends"))?;
            continue;
        }
        until_healthy(run, member).await?;
        run.say(&format!("member {member} serves as {binary}"));
        // Both kinds write to the log before the next member changes.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}
