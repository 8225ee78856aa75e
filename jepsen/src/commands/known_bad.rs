//! `jepsen known-bad`: tests stores with known flaws. The checks must find these flaws; otherwise a
//! clean result for another store means little.

use std::path::PathBuf;

use super::episodes::episode;
use crate::cluster::Target;
use crate::plan::{Plan, PlanArgs};

/// Number of runs in which a flaw may stay hidden before it counts as missed, because each run
/// depends on chance.
const TRIES: u64 = 3;

/// A store with a known flaw, and the command that reveals it.
struct Bad {
    name: &'static str,
    flaw: &'static str,
    /// True if the flaw is in the binary given by `--old`.
    is_old: bool,
    words: &'static [&'static str],
}

const KNOWN: [Bad; 2] = [
    Bad {
        name: "no-fsync",
        flaw: "etcd with --unsafe-no-fsync acknowledges what no disk has",
        is_old: false,
        words: &["scenario", "forget", "--flag", "--unsafe-no-fsync"],
    },
    Bad {
        name: "watch-goes-back",
        flaw: "the watch of etcd 3.5.1 goes back in time after the transfer of a state \
               (etcd-io/etcd issue 15271)",
        is_old: true,
        words: &["scenario", "blackhole", "--old-etcd", "--rate", "1500"],
    },
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// An old Kelson with known flaws
    #[arg(long, value_name = "PATH")]
    old: Option<String>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { old, plan }: Args) -> Result<bool, String> {
    let old = old.unwrap_or_default();
    let mut plan = plan.plan("known-bad")?;
    if plan.bin == plan.target.default_bin() {
        plan.bin = Target::Etcd.default_bin();
    }
    plan.target = Target::Etcd;
    let dir = plan.into.clone().unwrap_or_else(|| plan.store.join(format!("bad-{}", plan.seed)));
    let mut missed = Vec::new();
    let mut untried = Vec::new();
    for bad in &KNOWN {
        if bad.is_old && old.is_empty() {
            println!("{}: needs --old, a binary of etcd 3.5.1", bad.name);
            untried.push(bad.name);
            continue;
        }
        let mut plan = plan.clone();
        if bad.is_old {
            plan.bin = PathBuf::from(&old);
        }
        match tries(&plan, bad, &dir)? {
            Some(number) => println!("{}: FOUND in run {number}: {}", bad.name, bad.flaw),
            None => {
                println!("{}: MISSED in {TRIES} runs: {}", bad.name, bad.flaw);
                missed.push(bad.name);
            }
        }
    }
    match untried.is_empty() {
        true => Ok(missed.is_empty()),
        false => Err(format!("not tried: {}", untried.join(", "))),
    }
}

/// Returns the number of the run that found the flaw.
fn tries(plan: &Plan, bad: &Bad, dir: &std::path::Path) -> Result<Option<u64>, String> {
    for number in 1..=TRIES {
        let mut words: Vec<String> = bad.words.iter().map(|word| (*word).to_owned()).collect();
        words.extend(["--seed".to_owned(), (plan.seed + number).to_string()]);
        let place = dir.join(format!("{}-{number}", bad.name));
        let summary = episode(plan, &words, &place)?;
        if summary.is_some_and(|summary| summary.verdict == "VIOLATED") {
            return Ok(Some(number));
        }
    }
    Ok(None)
}
