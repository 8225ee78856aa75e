//! `jepsen doctor`: each fault on a new cluster, each workload on a healthy one, and a table of what
//! `kelson doctor` has said.

use strum::VariantArray;

use super::episodes::{Tally, episode};
use crate::doctor::ROWS;
use crate::failure::Failure;
use crate::nemesis::Fault;
use crate::plan::PlanArgs;
use crate::workload::Workload;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only these faults, classes or workloads
    names: Vec<String>,
    /// Requested operations per second
    #[arg(long, default_value_t = 100)]
    rate: u64,
    /// Only print the names of the cases
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { names, rate, list, plan }: Args) -> Result<bool, Failure> {
    let plan = plan.plan("doctor")?;
    let dir = plan.into.clone().unwrap_or_else(|| plan.store.join(format!("doctor-{}", plan.seed)));
    let faults = Fault::all()
        .filter(|fault| !fault.needs_names())
        .map(|fault| (fault.name(), fault.class().name(), "--fault"));
    // The workload that changes the members has no healthy cluster: it leaves learners that never start.
    let workloads = Workload::VARIANTS.iter().filter(|workload| **workload != Workload::Members);
    let mut cases: Vec<_> =
        faults.chain(workloads.map(|it| (it.name(), "none", "--workload"))).collect();
    let is_named = |name: &String, case: &(&str, &str, &str)| name == case.0 || name == case.1;
    if let Some(name) = names.iter().find(|name| !cases.iter().any(|case| is_named(name, case))) {
        return Err(format!("{name} is no fault, class or workload").into());
    }
    cases.retain(|case| names.is_empty() || names.iter().any(|name| is_named(name, case)));
    if list {
        cases.iter().for_each(|(name, ..)| println!("{name}"));
        return Ok(true);
    }
    let mut table =
        "| class | fault | about | what the doctor said | verdict |\n|---|---|---|---|---|\n"
            .to_owned();
    let mut tally = Tally::default();
    for (name, class, flag) in cases {
        let rate = format!("--rate={rate}");
        let seed = format!("--seed={}", plan.seed);
        let mut words = vec!["run", "--doctor", flag, name, &rate, &seed, "--seconds=15"];
        words.extend((flag == "--workload").then_some("--calm"));
        // Small values would pass a thin link in time.
        words.extend((name == Fault::ThinFollower.name()).then_some("--real-sizes"));
        let words: Vec<String> = words.into_iter().map(str::to_owned).collect();
        let place = dir.join(format!("{class}-{name}"));
        let summary = episode(&plan, &words, &place)?;
        let row = std::fs::read_to_string(place.join(ROWS)).ok();
        tally.add(summary.as_ref().filter(|_| row.is_some()));
        table += &row.unwrap_or_else(|| format!("| {class} | {name} | | | NOT TESTED |\n"));
    }
    std::fs::write(dir.join(ROWS), &table)
        .map_err(|error| format!("{}: {error}", dir.display()))?;
    println!("\n{table}\ntable in {}", dir.join(ROWS).display());
    tally.end()
}
