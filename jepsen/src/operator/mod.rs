//! Long runs in which an operator works on a cluster under faults; docs/internals/TESTING.md describes
//! them. Restores take the cluster back to earlier revisions, which a history cannot tell, so the load
//! and its check are those of the test kit's ledger.
//!
//! - `journal`: prints and counts the steps.
//! - `site`: the machines of one cluster.
//! - `ask`: questions to the members.
//! - `checks`: what must hold once the faults have ended.
//! - `faults`: kills, splits and hung disks.
//! - `job`: one thing that the operator does.
//! - `members`: what the operator does to one member.
//! - `whole`: what the operator does to all at once.
//! - `randomized`: two actions at a time, under faults.
//! - `upgrade`: from the last release and back.

mod ask;
mod checks;
mod faults;
mod job;
mod journal;
mod members;
mod randomized;
mod site;
mod upgrade;
mod whole;

use std::time::Duration;

use kelson_fabric::Fabric;
use kelson_testkit::page;

use crate::cluster::Target;
use crate::plan::{Plan, PlanArgs};
use crate::run::inside;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(..100_000))]
    minutes: u64,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn randomized(Args { minutes, plan }: Args) -> Result<bool, String> {
    let mut plan = plan.plan("operator")?;
    plan.shim = page::can_load(&plan.bin).then(page::library).transpose()?;
    play(plan, |plan, fabric| randomized::run(plan, fabric, Duration::from_secs(60 * minutes)))
}

pub(crate) fn upgrade(plan: PlanArgs) -> Result<bool, String> {
    let plan = plan.plan("upgrade")?;
    if !plan.old_bin.is_file() {
        return Err(format!(
            "{} is missing: `cargo xtask upgrade` builds it",
            plan.old_bin.display()
        ));
    }
    play(plan, upgrade::run)
}

/// `work` returns the violations.
fn play(mut plan: Plan, work: impl FnOnce(&Plan, &Fabric) -> Vec<String>) -> Result<bool, String> {
    let has_other_load = plan.tls || plan.real_sizes || plan.local_reads;
    if has_other_load || plan.target == Target::Etcd || plan.etcd_members > 0 {
        return Err(format!("{} chooses its load and its binaries, and has no TLS", plan.name));
    }
    if ![3, 5].contains(&plan.members) {
        return Err("--members is 3 or 5".into());
    }
    if let Some(missing) = [&plan.bin, &plan.etcd_bin].into_iter().find(|path| !path.is_file()) {
        return Err(format!("no binary at {}", missing.display()));
    }
    plan.spare = site::MACHINES - plan.members;
    let work = async |fabric| Ok(tokio::task::block_in_place(|| work(&plan, &fabric)));
    let violations = inside(&plan, work).map_err(|error| error.to_string())?;
    journal::print_counts();
    println!("\n{} violations", violations.len());
    violations.iter().for_each(|violation| println!("{violation}"));
    Ok(violations.is_empty())
}
