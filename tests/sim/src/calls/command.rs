//! The command `failed-calls`, and `failed-call`, which runs in its child processes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use parking_lot::Mutex;

use super::check::check;
use super::choice::{Choice, Extent, failures};
use super::course::{BASES, Home, PHASES, Phase, pass, plan, prepare};
use super::names::without_numbers;
use super::trial::{Bench, Failure, Outcome, Tried, Wrong};
use crate::args::{Workers, keep_dir};
use crate::crew::exit_code;
use crate::image::fast_dir;
use crate::old_files::copy;
use crate::plan::Scale;
use crate::recover::{Expected, hashes};
use crate::worker::read_hashes;

/// The command line of `failed-calls`.
#[derive(clap::Args)]
pub struct Args {
    /// Operations in the prepared directories
    #[arg(long, default_value_t = 30)]
    operations: usize,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only these phases
    #[arg(long, value_name = "PHASE,...", value_delimiter = ',', value_parser = Phase::of)]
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
    #[arg(long, value_name = "NAME")]
    failure: Option<String>,
    #[command(flatten)]
    workers: Workers,
    /// Where the files of a violation are kept
    #[arg(long, value_name = "DIR", default_value_os_t = keep_dir())]
    keep: PathBuf,
}

/// The options of `failed-calls`.
struct Options {
    scale: Scale,
    phases: Vec<Phase>,
    choice: Choice,
    one: Option<Failure>,
    from: usize,
    to: usize,
    workers: usize,
    keep: PathBuf,
}

fn options(args: Args) -> Result<Options, String> {
    let extent = if args.all { Extent::All } else { Extent::Some };
    Ok(Options {
        scale: Scale { seed: args.seed, operations: args.operations },
        phases: if args.only.is_empty() { PHASES.to_vec() } else { args.only },
        choice: Choice { extent, call: args.call },
        one: args.failure.as_deref().map(Failure::parse).transpose()?,
        from: args.from,
        to: args.to.unwrap_or(usize::MAX),
        workers: args.workers.count(),
        keep: args.keep,
    })
}

/// Tries all chosen failures, one per run of a member, and prints what went wrong.
pub fn failed_calls(args: Args) -> Result<ExitCode, String> {
    let options = options(args)?;
    let binary = std::env::current_exe().map_err(|error| format!("find myself: {error}"))?;
    let home = tempfile::tempdir_in(fast_dir()).map_err(|error| error.to_string())?;
    let begun = Instant::now();
    let bench = Bench::new(&binary, &home.path().join("bases"), options.scale)?;
    let wanted = match &options.one {
        Some(one) => vec![one.clone()],
        None => failures(&bench.all_calls(&options.phases)?, &options.choice),
    };
    let wanted: Vec<(usize, Failure)> = (1..).zip(wanted).collect();
    let is_wanted = |(number, _): &(usize, Failure)| (options.from..=options.to).contains(number);
    let wanted: Vec<_> = wanted.into_iter().filter(is_wanted).collect();
    if wanted.is_empty() {
        return Err("no call was made to fail: there is none like that".to_owned());
    }
    println!("{} failures, prepared in {:.1} s", wanted.len(), begun.elapsed().as_secs_f64());
    let tally = Mutex::new(Tally::default());
    let done = bench.try_all(&wanted, options.workers, &|tried| {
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
    for phase in PHASES {
        let count = |outcome| tally.outcomes.get(&(phase, outcome)).copied().unwrap_or(0);
        let outcomes = [Outcome::WentOn, Outcome::Refused, Outcome::Ended, Outcome::Missed];
        let [went_on, refused, ended, missed] = outcomes.map(count);
        if went_on + refused + ended + missed > 0 {
            println!("{:>18} {went_on:>8} {refused:>8} {ended:>8} {missed:>8}", phase.name());
        }
    }
}

/// Saves the files that a failure left, and the output of the member.
fn keep(options: &Options, tried: Tried<'_>) -> Result<(), String> {
    let Tried { failure, verdict, left, .. } = tried;
    let io = |error: std::io::Error| format!("keep what was found: {error}");
    let dir = options.keep.join(failure.to_string().replace('/', "_"));
    if dir.exists() {
        std::fs::remove_dir_all(&dir).map_err(io)?;
    }
    copy(left, &dir).map_err(io)?;
    std::fs::write(dir.join("said"), &verdict.said).map_err(io)?;
    let Scale { seed, operations } = options.scale;
    println!(
        "  again: kelson-sim failed-calls --seed {seed} --operations {operations} --failure '{failure}'"
    );
    println!("  files and words: {}", dir.display());
    Ok(())
}

/// Runs in a child process. The arguments are the task, the name of a prepared directory or phase,
/// the directory, the file with the expected hashes, the seed and the number of operations.
pub fn failed_call(words: &[String]) -> Result<ExitCode, String> {
    let [what, name, dir, hashed, seed, operations] = words else {
        return Err("this is started by failed-calls only".to_owned());
    };
    let number = |text: &String| text.parse::<u64>().map_err(|_| format!("{text:?} is no number"));
    let scale = Scale { seed: number(seed)?, operations: number(operations)? as usize };
    let home = Home(Path::new(dir));
    let hashed = Path::new(hashed);
    let plan = plan(scale);
    if what == "hash" {
        let lines: String = hashes(&plan)?.iter().map(|hash| format!("{hash}\n")).collect();
        let written = std::fs::write(hashed, lines);
        return written.map(|()| ExitCode::SUCCESS).map_err(|error| format!("hash: {error}"));
    }
    let expected = Expected { plan, hashes: read_hashes(hashed)? };
    let code = match what.as_str() {
        "prepare" => {
            let base = BASES.into_iter().find(|base| format!("{base:?}") == *name);
            prepare(base.ok_or("there is no such base")?, &home, scale, expected)?
        }
        "pass" => pass(Phase::of(name)?, &home, scale, expected).map(|()| 0)?,
        "check" => check(Phase::of(name)?, &home, &expected).map(|()| 0)?,
        other => return Err(format!("there is no {other:?} to do")),
    };
    Ok(ExitCode::from(code))
}
