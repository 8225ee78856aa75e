//! `jepsen run --matrix`: runs every workload against every class of faults, each combination in a
//! separate process, and writes a table of what was covered. Combinations that have already passed
//! with the same binary and arguments are skipped, so an interrupted matrix continues where it
//! stopped.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::episodes::{Tally, episode};
use crate::fault::Class;
use crate::nemesis::Fault;
use crate::plan::{Plan, PlanArgs};
use crate::report::Summary;
use crate::scenario::Scenario;
use crate::workload::Workload;

/// One run of the matrix.
struct Cell {
    row: String,
    column: String,
    /// The arguments for `jepsen`.
    words: Vec<String>,
}

/// The options that a single run has too.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// The load; without it `mixed`, or all in a matrix
    #[arg(long = "workload", value_name = "WORKLOAD")]
    pub(super) workloads: Vec<String>,
    /// Only the faults of this class; may be repeated
    #[arg(long = "class", value_name = "CLASS")]
    pub(super) classes: Vec<String>,
    #[arg(long, default_value_t = 30)]
    pub(super) seconds: u64,
    /// Requested operations per second; a slow machine may reach less
    #[arg(long, default_value_t = 300)]
    pub(super) rate: u64,
    /// The file system of each member: ext4, xfs, none or auto
    #[arg(long, default_value = "auto")]
    pub(super) disk: String,
    #[command(flatten)]
    pub(super) plan: PlanArgs,
}

pub(crate) fn run(
    Args { workloads, classes, seconds, rate, disk, plan }: Args,
) -> Result<bool, String> {
    let seconds = seconds.to_string();
    let rate = rate.to_string();
    let plan = plan.plan("matrix")?;
    // The scenarios run only if no rows or columns were selected. They need members of one kind.
    let whole = workloads.is_empty() && classes.is_empty() && plan.etcd_members == 0;
    let workloads = chosen(&workloads, Workload::ALL.to_vec(), Workload::named)?;
    let classes = chosen(&classes, Class::ALL.to_vec(), Class::named)?;
    let dir = plan
        .into
        .clone()
        .unwrap_or_else(|| plan.store.join(format!("matrix-{}-{}", plan.target.name(), plan.seed)));
    let mut cells = Vec::new();
    for workload in &workloads {
        for class in &classes {
            let words = ["run", "--workload", workload.name(), "--class", class.name()];
            let mut words: Vec<String> = words.map(str::to_owned).to_vec();
            words.extend(
                ["--seconds", &seconds, "--rate", &rate, "--disk", &disk].map(str::to_owned),
            );
            // Use a different seed for each cell, so that over all rows every fault of a class
            // occurs.
            let seed = plan.seed + cells.len() as u64;
            words.extend(["--seed".to_owned(), seed.to_string()]);
            cells.push(Cell { row: workload.name().into(), column: class.name().into(), words });
        }
    }
    let mut results = BTreeMap::new();
    for (number, cell) in cells.iter().enumerate() {
        let place = dir.join(format!("{}-{}", cell.row, cell.column));
        println!("cell {} of {}: {} against {}", number + 1, cells.len(), cell.row, cell.column);
        let summary = episode(&plan, &cell.words, &place)?;
        results.insert((cell.row.clone(), cell.column.clone()), summary);
        let table = table(&results);
        std::fs::create_dir_all(&dir).map_err(|error| error.to_string())?;
        std::fs::write(dir.join("matrix.md"), &table).map_err(|error| error.to_string())?;
    }
    let mut tally = match whole {
        true => {
            let plan = Plan { into: Some(dir.join("scenarios")), ..plan };
            super::scenario::several(&plan, &Scenario::all())?
        }
        false => Tally::default(),
    };
    println!("\n{}\ntable in {}", table(&results), dir.join("matrix.md").display());
    results.values().for_each(|summary| tally.add(summary.as_ref()));
    tally.end()
}

fn chosen<T: Copy>(
    names: &[String],
    all: Vec<T>,
    named: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    if names.is_empty() { Ok(all) } else { names.iter().map(|name| named(name)).collect() }
}

type Results = BTreeMap<(String, String), Option<Summary>>;

fn table(results: &Results) -> String {
    let mut out = String::from("# Workloads against classes of faults\n\n");
    let mut columns: Vec<&String> = results.keys().map(|(_, column)| column).collect();
    columns.sort();
    columns.dedup();
    let mut rows: Vec<&String> = results.keys().map(|(row, _)| row).collect();
    rows.dedup();
    let heads = columns.iter().map(|column| format!(" {column} |")).collect::<String>();
    writeln!(out, "| workload |{heads}").expect("a string takes all");
    writeln!(out, "|---|{}", "---|".repeat(columns.len())).expect("a string takes all");
    for row in rows {
        let cells = columns.iter().map(|column| {
            let found = results.get(&(row.clone(), (*column).clone()));
            found.map_or(" - |".into(), |summary| format!(" {} |", cell(summary.as_ref())))
        });
        writeln!(out, "| {row} |{}", cells.collect::<String>()).expect("a string takes all");
    }
    out + "\n" + &faults(results)
}

fn cell(summary: Option<&Summary>) -> String {
    let Some(summary) = summary else { return "no result".into() };
    let faults: usize = summary.faults.values().sum();
    if faults == 0 {
        return format!("{}: no fault possible", summary.verdict);
    }
    format!("{}: {faults} faults, {} operations", summary.verdict, summary.operations)
}

/// Lists how often each fault was in force. Faults that never were come first.
fn faults(results: &Results) -> String {
    let mut counts: BTreeMap<&str, usize> = Fault::all().map(|fault| (fault.name(), 0)).collect();
    for summary in results.values().flatten() {
        for (name, count) in &summary.faults {
            if let Some(sum) = counts.get_mut(name.as_str()) {
                *sum += count;
            }
        }
    }
    let never: Vec<&str> =
        counts.iter().filter(|(_, count)| **count == 0).map(|(name, _)| *name).collect();
    let had = counts.values().filter(|count| **count > 0).count();
    let sum: usize = counts.values().sum();
    let mut out = format!("{had} of {} kinds of faults were in force, {sum} times.", counts.len());
    if !never.is_empty() {
        write!(out, " Never: {}.", never.join(", ")).expect("a string takes all");
    }
    out.push_str("\n\n");
    for (name, count) in counts.iter().filter(|(_, count)| **count > 0) {
        writeln!(out, "- {name}: {count}").expect("a string takes all");
    }
    out
}
