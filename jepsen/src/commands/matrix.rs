//! `jepsen run --matrix`: runs every workload against every class of faults, each combination in a
//! separate process, and writes a table of what was covered. Combinations that have already passed
//! with the same program and arguments are skipped, so an interrupted matrix continues where it
//! stopped.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::args::Args;
use crate::nemesis::{Class, Fault};
use crate::report::{Summary, build};
use crate::run::Plan;
use crate::scenario::Scenario;
use crate::sys;
use crate::workload::Workload;

/// One run of the matrix.
struct Cell {
    row: String,
    column: String,
    /// The arguments for `jepsen`.
    words: Vec<String>,
}

pub(crate) fn run(mut args: Args) -> Result<bool, String> {
    let (workloads, classes) = (args.many("workload"), args.many("class"));
    let seconds = args.number("seconds", 30)?.to_string();
    let (rate, disk) = (args.text("rate", "300")?, args.text("disk", "auto")?);
    let plan = Plan::from_args("matrix", &mut args)?;
    args.done()?;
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

/// Counts the results of several runs.
#[derive(Default)]
pub(super) struct Tally {
    runs: usize,
    pub(super) violated: usize,
    /// Runs that found no problem, but did not test everything or left no result.
    untested: usize,
}

impl Tally {
    pub(super) fn add(&mut self, summary: Option<&Summary>) {
        self.runs += 1;
        match summary {
            Some(summary) if summary.valid => {}
            Some(summary) if summary.violations > 0 => self.violated += 1,
            _ => self.untested += 1,
        }
    }

    /// The result of the command, by the same rules as for a single run.
    pub(super) fn end(&self) -> Result<bool, String> {
        match (self.violated, self.untested) {
            (0, 0) if self.runs == 0 => Err("nothing was tested".into()),
            (0, 0) => Ok(true),
            (0, untested) => Err(format!("not all was tested in {untested} of {} runs", self.runs)),
            _ => Ok(false),
        }
    }
}

fn chosen<T: Copy>(
    names: &[String],
    all: Vec<T>,
    named: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    if names.is_empty() { Ok(all) } else { names.iter().map(|name| named(name)).collect() }
}

/// Runs `jepsen` in a separate process and returns its summary, or none if it wrote none. If an
/// earlier run in `place` has passed with the same program and arguments, returns that summary
/// instead.
pub(super) fn episode(
    plan: &Plan,
    words: &[String],
    place: &Path,
) -> Result<Option<Summary>, String> {
    let arguments = arguments(plan, words, place);
    let passed = summary(place).filter(|summary| summary.valid);
    if let Some(summary) = passed.filter(|_| is_same(place, &arguments, &plan.bin)) {
        println!("passed before: {}", place.display());
        return Ok(Some(summary));
    }
    if place.exists() {
        std::fs::remove_dir_all(place).map_err(|error| error.to_string())?;
    }
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut child = Command::new(program);
    child.args(arguments);
    sys::tie(&mut child);
    let status = child.status().map_err(|error| error.to_string())?;
    let summary = summary(place);
    if summary.is_none() {
        println!("the run left no summary: {status}");
    }
    Ok(summary)
}

/// The arguments of a run in a separate process.
fn arguments(plan: &Plan, words: &[String], place: &Path) -> Vec<String> {
    let mut all = words.to_vec();
    let mut option = |name: &str, value: String| all.extend([name.to_owned(), value]);
    option("--into", place.display().to_string());
    option("--target", plan.target.name().to_owned());
    option("--members", plan.members.to_string());
    option("--bin", plan.bin.display().to_string());
    if plan.etcd_members > 0 {
        option("--etcd-members", plan.etcd_members.to_string());
        option("--etcd-bin", plan.etcd_bin.display().to_string());
    }
    for flag in &plan.extra {
        option("--flag", flag.clone());
    }
    if plan.keep {
        all.push("--keep-data".to_owned());
    }
    if plan.tls {
        all.push("--tls".to_owned());
    }
    if plan.local_reads {
        all.push("--sabotage-local-reads".to_owned());
    }
    all
}

/// True if the run in `place` had these arguments and tested the same build of the program.
fn is_same(place: &Path, arguments: &[String], bin: &Path) -> bool {
    let Ok(text) = std::fs::read(place.join("run.json")) else { return false };
    let Ok(about) = serde_json::from_slice::<Value>(&text) else { return false };
    let [bytes, built] = build(bin);
    about["arguments"] == json!(arguments)
        && about["program_bytes"] == json!(bytes)
        && about["program_built"] == json!(built)
}

fn summary(place: &Path) -> Option<Summary> {
    serde_json::from_slice(&std::fs::read(place.join("summary.json")).ok()?).ok()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::describe;

    /// Here `episode` starts this test program, which refuses the arguments and leaves no summary.
    #[test]
    fn only_the_same_run_is_not_repeated() {
        let dir = tempfile::tempdir().expect("a directory");
        let (bin, place) = (dir.path().join("kelson"), dir.path().join("run"));
        let words = ["--bin".to_owned(), bin.display().to_string()];
        let plan = Plan::from_args("matrix", &mut Args::new(words.into_iter())).expect("a plan");
        let words = |seconds: &str| ["run", "--seconds", seconds].map(str::to_owned);
        // Writes the files of a run that has passed.
        let pass = || {
            std::fs::write(&bin, "a program").expect("a program");
            std::fs::create_dir_all(&place).expect("a directory");
            describe(&plan, &place).expect("a description");
            let text = std::fs::read(place.join("run.json")).expect("a description");
            let mut about: Value = serde_json::from_slice(&text).expect("a description");
            about["arguments"] = json!(arguments(&plan, &words("30"), &place));
            std::fs::write(place.join("run.json"), about.to_string()).expect("a description");
            let summary = json!({
                "command": "run", "target": "kelson", "version": "3.7.3", "members": 3, "seed": 1,
                "valid": true, "violations": 0, "measured": [],
            });
            std::fs::write(place.join("summary.json"), summary.to_string()).expect("a summary");
        };
        let passes = |seconds: &str| {
            let summary = episode(&plan, &words(seconds), &place).expect("a process");
            summary.is_some()
        };
        pass();
        assert!(passes("30"));
        assert!(!passes("60"), "the duration differs");
        pass();
        std::fs::write(&bin, "another program").expect("a program");
        assert!(!passes("30"), "the program differs");
    }

    #[test]
    fn runs_that_tested_nothing_are_no_success() {
        let mut tally = Tally::default();
        assert!(tally.end().is_err());
        tally.add(None);
        assert!(tally.end().is_err());
    }
}
