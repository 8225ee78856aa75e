//! Changes the binaries of the members between the faults.

use std::io;

use kelson_random::Rng;

use crate::attack::attack;
use crate::feature::Feature;
use crate::migration::{to_etcd, to_kelson, until_healthy};
use crate::nemesis::Fault;
use crate::run::{Run, Step};
use crate::schedule::Entry;

/// Number of attacks between two migrations.
const MIGRATE_EVERY: usize = 6;

/// Upgrades one member after the other, with a fault after each. It comes before the schedule, whose
/// other faults would find errors of the earlier version.
pub(super) async fn upgrade(run: &Run) -> io::Result<()> {
    let mut rng = Rng::fork(run.plan.seed, 90);
    let olds = run.cluster.lock().olds.clone();
    for member in olds {
        migration(run, member, "the new Kelson", to_kelson(run, member)).await?;
        let fault = rng.pick(&[Fault::KillLeader, Fault::KillFollower, Fault::IsolateLeader]);
        let faults = vec![fault.name().to_owned()];
        let entry = Entry { faults, calm_ms: 1000, hold_ms: 2000, draw: rng.draw() };
        attack(run, 0, &entry).await?;
    }
    Ok(())
}

/// Migrates a member before some of the attacks. One member stays Kelson, for the faults that need one.
pub(super) async fn change(run: &Run, attack: usize, rng: &mut Rng) -> io::Result<()> {
    if !run.plan.has(Feature::Migrations) || attack % MIGRATE_EVERY != 1 {
        return Ok(());
    }
    let members = run.load.members.read().clone();
    let etcds = run.cluster.lock().etcds.clone();
    let kelsons = members.iter().filter(|member| !etcds.contains(member)).count();
    let free: Vec<usize> =
        members.into_iter().filter(|member| kelsons > 1 || etcds.contains(member)).collect();
    let member = *rng.pick(&free);
    match etcds.contains(&member) {
        true => migration(run, member, "Kelson", to_kelson(run, member)).await,
        false => migration(run, member, "etcd", to_etcd(run, member)).await,
    }
}

async fn migration(
    run: &Run,
    member: usize,
    binary: &str,
    change: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let from = run.clock.seconds();
    change.await?;
    until_healthy(run, member).await?;
    let name = format!("member {member} serves as {binary}");
    run.say(&name);
    run.steps.add(Step { name, from, to: run.clock.seconds(), ..Step::default() });
    Ok(())
}
