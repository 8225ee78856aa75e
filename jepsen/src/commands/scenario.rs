//! `jepsen scenario`: runs one directed scenario, or several in separate processes.

use std::io;

use clap::ValueEnum;
use kelson_fabric::Capture;
use kelson_image::Kind;
use kelson_testkit::page;

use super::episodes::{Tally, episode};
use crate::cluster::Target;
use crate::failure::Failure;
use crate::finish::drive;
use crate::history::SPARSE;
use crate::plan::{Plan, PlanArgs};
use crate::report::Extra;
use crate::run::CAPTURE;
use crate::run::Run;
use crate::scenario::Scenario;
use crate::workload::Shape;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Without a name, all
    names: Vec<Scenario>,
    /// Requested operations per second
    #[arg(long, default_value_t = Shape::default().rate)]
    rate: u64,
    /// The etcd under test is an old one
    #[arg(long = "old-etcd")]
    is_old: bool,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { names, rate, is_old, plan }: Args) -> Result<bool, Failure> {
    let plan = plan.plan("scenario")?;
    match names.as_slice() {
        [one] => play(plan, *one, rate, is_old),
        _ if is_old || rate != Shape::default().rate => {
            Err("--rate and --old-etcd are for one scenario".into())
        }
        [] => several(&plan, Scenario::value_variants()),
        some => several(&plan, some),
    }
}

/// Runs one scenario. `is_old` omits the flag that etcd before 3.6 refuses. Such an etcd always
/// keeps 5,000 log entries, so scenarios that need a short log also need more load.
fn play(mut plan: Plan, scenario: Scenario, rate: u64, is_old: bool) -> Result<bool, Failure> {
    plan.name = format!("scenario-{}", scenario.name());
    if let Some(reason) = scenario.impossible(&plan) {
        return Err(format!("{}: {reason}", scenario.name()).into());
    }
    plan.members = scenario.initial_members(&plan);
    plan.spare = scenario.spares();
    let workload = scenario.workload();
    let little_log = scenario.flags().iter().filter(|flag| !(is_old && flag.contains("catchup")));
    let flags = little_log.chain(workload.flags());
    plan.extra.extend(flags.map(|flag| (*flag).to_owned()));
    if scenario.needs_image() {
        plan.disk = Some(if plan.seed.is_multiple_of(2) { Kind::Ext4 } else { Kind::Xfs });
    }
    if scenario.needs_page() && plan.target == Target::Kelson {
        plan.shim = Some(page::library()?);
    }
    let verdict = drive(plan, async |run| {
        run.fabric.capture(Capture::create(&run.dir.join(CAPTURE))?);
        if scenario.sparse() {
            std::fs::write(run.dir.join(SPARSE), "")?;
        }
        run.begin(Shape { workload, rate, ..Shape::default() });
        staged(run, scenario).await
    });
    verdict?.end()
}

async fn staged(run: &Run, scenario: Scenario) -> io::Result<Extra> {
    run.say(&format!("{}: {}", scenario.name(), scenario.claim()));
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    if let Err(error) = scenario.play(run).await {
        run.finding(format!("{}: {error}", scenario.name()));
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    Ok(Vec::new())
}

/// Runs each scenario in a separate process and prints a table.
fn several(plan: &Plan, scenarios: &[Scenario]) -> Result<bool, Failure> {
    let named = format!("scenarios-{}-{}", plan.target.name(), plan.seed);
    let dir = plan.into.clone().unwrap_or_else(|| plan.store.join(named));
    let mut table = String::from("| scenario | claim | verdict |\n|---|---|---|\n");
    let mut tally = Tally::default();
    for scenario in scenarios {
        let verdict = match scenario.impossible(plan) {
            Some(reason) => format!("left out: {reason}"),
            None => {
                let seed = plan.seed.to_string();
                let words = ["scenario", scenario.name(), "--seed", &seed].map(str::to_owned);
                let summary = episode(plan, &words, &dir.join(scenario.name()))?;
                tally.add(summary.as_ref());
                summary.map_or("no result".into(), |summary| summary.verdict)
            }
        };
        table += &format!("| {} | {} | {verdict} |\n", scenario.name(), scenario.claim());
    }
    println!("\n{table}");
    std::fs::create_dir_all(&dir).map_err(|error| error.to_string())?;
    std::fs::write(dir.join("scenarios.md"), table).map_err(|error| error.to_string())?;
    tally.end()
}
