//! The command `failed-calls`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use parking_lot::Mutex;

use super::choice::{Choice, Extent, failures};
use super::course::{PHASES, Phase};
use super::names::without_numbers;
use super::trial::{Bench, Failure, Outcome, Tried, Wrong};
use crate::args::{Workers, keep_dir};
use crate::crew::exit_code;
use crate::image::fast_dir;
use crate::old_files::copy;
use crate::plan::Scale;

/// The command line of `failed-calls`.
#[derive(clap::Args)]
pub struct Args {
    /// Operations in the prepared directories
    #[arg(long, default_value_t = 30)]
    operations: usize,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only these phases
    #[arg(long, value_name = "PHASE,...", value_delimiter = ',')]
    only: Vec<Phase>,
    /// Only this system call
    #[arg(long, value_name = "NAME")]
    call: Option<String>,
    /// Every call, instead of some of each kind
    #[arg(long)]
    all: bool,
    #[arg(long, default_value_t = 1)]
    from: usize,
    #[arg(long)]
    to: Option<usize>,
    /// Only this failure, as a violation names it
    #[arg(long, value_name = "NAME", value_parser = Failure::parse)]
    failure: Option<Failure>,
    #[command(flatten)]
    workers: Workers,
    /// Where the files of a violation are kept
    #[arg(long, value_name = "DIR", default_value_os_t = keep_dir())]
    keep: PathBuf,
}

/// Tries all chosen failures, one per run of a member, and prints what went wrong.
pub fn failed_calls(options: Args) -> Result<ExitCode, String> {
    let scale = Scale { seed: options.seed, operations: options.operations };
    let phases = if options.only.is_empty() { PHASES } else { &options.only };
    let extent = if options.all { Extent::All } else { Extent::Some };
    let choice = Choice { extent, call: options.call.clone() };
    let binary = std::env::current_exe().map_err(|error| format!("find myself: {error}"))?;
    let home = tempfile::tempdir_in(fast_dir()).map_err(|error| error.to_string())?;
    let begun = Instant::now();
    let bench = Bench::new(&binary, &home.path().join("bases"), scale)?;
    let wanted = match &options.failure {
        Some(one) => vec![one.clone()],
        None => failures(&bench.all_calls(phases)?, &choice),
    };
    let numbers = options.from..=options.to.unwrap_or(usize::MAX);
    let wanted = Vec::from_iter((1..).zip(wanted).filter(|(number, _)| numbers.contains(number)));
    if wanted.is_empty() {
        return Err("no call was made to fail: there is none like that".to_owned());
    }
    println!("{} failures, prepared in {:.1} s", wanted.len(), begun.elapsed().as_secs_f64());
    let tally = Mutex::new(Tally::default());
    let done = bench.try_all(&wanted, options.workers.count(), &|tried| {
        let Tried { number, failure, verdict, .. } = tried;
        let mut tally = tally.lock();
        *tally.outcomes.entry((failure.phase, verdict.outcome)).or_default() += 1;
        match &verdict.wrong {
            None => Ok(()),
            Some(Wrong::Unclear(text)) => {
                tally.unclear.entry(without_numbers(text)).or_default().push(failure.to_string());
                Ok(())
            }
            Some(Wrong::Broken(text)) => {
                println!("VIOLATION {number} {failure}: {text}");
                let known = tally.broken.entry(without_numbers(text)).or_default();
                *known += 1;
                // Keep the files of only the first violation with this text.
                if *known == 1 { keep(&options, tried) } else { Ok(()) }
            }
        }
    });
    let tally = tally.into_inner();
    print_tally(&tally);
    let broken = tally.broken.values().sum::<usize>();
    let unclear = tally.unclear.values().map(Vec::len).sum::<usize>();
    let took = begun.elapsed().as_secs_f64();
    println!("{broken} broken promises, {unclear} unclear messages, {took:.1} s");
    exit_code(done, broken + unclear > 0)
}

/// The results so far.
#[derive(Default)]
struct Tally {
    outcomes: BTreeMap<(Phase, Outcome), usize>,
    /// Number of violations by text.
    broken: BTreeMap<String, usize>,
    /// Failures with an unclear error message, by message.
    unclear: BTreeMap<String, Vec<String>>,
}

fn print_tally(tally: &Tally) {
    for (text, failures) in &tally.unclear {
        let count = failures.len();
        let first = &failures[0];
        println!("UNCLEAR {count} times, as at {first}: no file or no reason in: {text}");
    }
    println!("{:>18} {:>8} {:>8} {:>8} {:>8}", "", "went on", "refused", "ended", "missed");
    for &phase in PHASES {
        let count = |outcome| tally.outcomes.get(&(phase, outcome)).copied().unwrap_or(0);
        let outcomes = [Outcome::WentOn, Outcome::Refused, Outcome::Ended, Outcome::Missed];
        let [went_on, refused, ended, missed] = outcomes.map(count);
        if went_on + refused + ended + missed > 0 {
            println!("{:>18} {went_on:>8} {refused:>8} {ended:>8} {missed:>8}", phase.name());
        }
    }
}

/// Saves the files that a failure left, and the output of the member.
fn keep(options: &Args, tried: Tried<'_>) -> Result<(), String> {
    let Tried { failure, verdict, left, .. } = tried;
    let io = |error: std::io::Error| format!("keep what was found: {error}");
    let dir = options.keep.join(failure.to_string().replace('/', "_"));
    if dir.exists() {
        std::fs::remove_dir_all(&dir).map_err(io)?;
    }
    copy(left, &dir).map_err(io)?;
    std::fs::write(dir.join("said"), &verdict.said).map_err(io)?;
    let Args { seed, operations, .. } = options;
    println!(
        "  again: kelson-sim failed-calls --seed {seed} --operations {operations} --failure '{failure}'"
    );
    println!("  files and words: {}", dir.display());
    Ok(())
}
