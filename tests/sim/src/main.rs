//! `kelson-sim`, the command line of all simulations. It runs the commands `member`, `worker`,
//! `failed-call`, `old-file` and `cluster` itself, in child processes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use clap::Parser;
use kelson_sim::args::{Workers, keep_dir};
use kelson_sim::calls::command as calls;
use kelson_sim::calls::failed_call;
use kelson_sim::cluster::command;
use kelson_sim::cuts::{Choice, Only};
use kelson_sim::enumerate::{self, Extent, Report, Violation};
use kelson_sim::old_files::{old_file, old_files};
use kelson_sim::plan::Scale;
use kelson_sim::recover::RecoveryFlaw;
use kelson_sim::trace::{self, Call};
use kelson_sim::worker::{self, Task};
use kelson_sim::{image, run};

/// Simulates crashes and clusters. Exit code 0: nothing was found; 1: violations; 2: nothing could be
/// tested.
#[derive(Parser)]
#[command(name = "kelson-sim")]
enum Command {
    /// Records a run of one member, cuts it after every storage call, starts a member on what is left,
    /// and checks it
    CrashPoints(CrashPoints),
    /// Lets one system call that concerns files fail in each run of a member, starts it again, and
    /// checks it
    FailedCalls(calls::Args),
    /// Starts a member whose files are not all of one moment: each of them is missing once, or is an
    /// older one
    OldFiles {
        /// Only this change
        #[arg(long, value_name = "NAME")]
        change: Option<String>,
        #[command(flatten)]
        workers: Workers,
    },
    #[command(flatten)]
    Simulation(command::Simulation),
    /// The commands of child processes.
    #[command(external_subcommand)]
    Child(Vec<String>),
}

#[derive(clap::Args)]
struct CrashPoints {
    #[arg(long, default_value_t = 1000)]
    operations: usize,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Power cuts at each call that keep some of the unsynced writes
    #[arg(long, default_value_t = 1)]
    subsets: u64,
    #[arg(long, default_value = "all")]
    only: Only,
    #[arg(long, value_name = "CALL", default_value_t = 0)]
    from: usize,
    #[arg(long, value_name = "CALL")]
    to: Option<usize>,
    /// Only this cut, as a violation names it
    #[arg(long, value_name = "NAME")]
    cut: Option<String>,
    /// Cut a trace that an earlier enumeration kept, with the seed and the operations of that one
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    #[command(flatten)]
    workers: Workers,
    /// Where the files of a violation are kept
    #[arg(long, value_name = "DIR", default_value_os_t = keep_dir())]
    keep: PathBuf,
}

#[allow(unsafe_code, reason = "the variable of this process has no safe form")]
fn main() -> ExitCode {
    // Keeps sled from running the binary `sync`. That would hide missing syncs in Kelson, and also
    // sync the files of other tests on this machine, which rely on unsynced data.
    // SAFETY: no other thread exists yet that could read the environment.
    unsafe { std::env::set_var("PATH", "/dev/null") };
    let command = Command::parse();
    run_command(command).unwrap_or_else(|text| {
        eprintln!("kelson-sim: {text}");
        ExitCode::from(2)
    })
}

fn run_command(command: Command) -> Result<ExitCode, String> {
    match command {
        Command::CrashPoints(args) => crash_points(args),
        Command::FailedCalls(args) => calls::failed_calls(args),
        Command::OldFiles { change, workers } => old_files(change, workers.count()),
        Command::Simulation(simulation) => command::run(simulation),
        Command::Child(words) => match (words[0].as_str(), &words[1..]) {
            ("failed-call", [json]) => {
                log_to_stderr();
                failed_call(task(json)?)
            }
            ("old-file", [json]) => old_file(task(json)?),
            ("member", [json]) => member(task(json)?),
            ("cluster", [json]) => command::cluster(task(json)?),
            ("worker", [json]) => {
                log_to_stderr();
                worker::serve(task(json)?).map(|()| ExitCode::SUCCESS)
            }
            (other, _) => Err(format!("there is no command {other:?}; --help lists them")),
        },
    }
}

fn task<T: serde::de::DeserializeOwned>(json: &str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|error| format!("{json} is no task: {error}"))
}

/// Runs in the recorded process, from the step `from` on.
fn member((dir, marks, from, scale): (PathBuf, PathBuf, usize, Scale)) -> Result<ExitCode, String> {
    let code = run::run(&dir, &marks, scale, from)?;
    // Exits without running destructors, so nothing is shut down cleanly after this point.
    std::process::exit(i32::from(code))
}

fn log_to_stderr() {
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false);
    log.with_max_level(tracing::Level::WARN).init();
}

fn crash_points(options: CrashPoints) -> Result<ExitCode, String> {
    let scale = Scale { seed: options.seed, operations: options.operations };
    let choice = Choice { only: options.only, subsets: options.subsets, one: options.cut.clone() };
    if choice.at(0, 0).is_empty() {
        let known = "kill, kill-within, power-none, power-all, power-some-0 and so on";
        return Err(format!("--cut: there is no such cut; known are {known}"));
    }
    let binary = std::env::current_exe().map_err(|error| format!("find myself: {error}"))?;
    let begun = Instant::now();
    let calls = match &options.trace {
        Some(path) => trace::load(path)?,
        None => enumerate::record(&binary, scale)?,
    };
    let recorded = begun.elapsed().as_secs_f64();
    let home = tempfile::tempdir_in(image::fast_dir()).map_err(|error| error.to_string())?;
    let task = Task { home: home.path().to_owned(), scale, choice, flaw: RecoveryFlaw::default() };
    enumerate::prepare(&task, &calls)?;
    let extent = extent(&options, &calls)?;
    let told = AtomicUsize::new(usize::MAX);
    let progress = |left: usize| {
        // `left` falls by a whole range at a time, so it may skip any given number.
        let part = left / 960;
        if part < told.fetch_min(part, Ordering::Relaxed) {
            eprintln!("{left} calls left, {} s", begun.elapsed().as_secs());
        }
    };
    let begun_cuts = Instant::now();
    let report = enumerate::enumerate(&binary, &task, extent, &progress)?;
    if report.cuts.is_empty() {
        return Err("no cut was made: nothing of this kind can be cut off at these places".into());
    }
    print_calls(&options, &calls, recorded);
    let took = begun_cuts.elapsed().as_secs_f64();
    let cuts: Vec<String> =
        report.cuts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    let count = report.cut_count();
    let images = report.images;
    println!("cuts {count} ({}), different images {images}, {took:.1} s", cuts.join(", "));
    keep_violations(&options, &task, &calls, &report)?;
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn extent(options: &CrashPoints, calls: &[Call]) -> Result<Extent, String> {
    let all = Extent::all(calls, options.workers.count());
    let from = options.from;
    let to = options.to.unwrap_or(all.places.1);
    if from > to || to > all.places.1 {
        return Err(format!("--from {from} --to {to}: the run has {} calls", all.places.1));
    }
    Ok(Extent { places: (from, to), ..all })
}

fn print_calls(options: &CrashPoints, calls: &[Call], recorded: f64) {
    let CrashPoints { seed, operations, .. } = options;
    println!("seed {seed}, {operations} operations, recorded in {recorded:.1} s");
    for (kind, count) in enumerate::kinds(calls) {
        println!("{count:>8}  {kind}");
    }
    println!("{:>8}  calls", calls.len());
}

/// Prints all violations, and saves what is needed to reproduce them.
fn keep_violations(
    options: &CrashPoints,
    task: &Task,
    calls: &[Call],
    report: &Report,
) -> Result<(), String> {
    if report.violations.is_empty() {
        println!("no violation");
        return Ok(());
    }
    let io = |error: std::io::Error| format!("keep what was found: {error}");
    std::fs::create_dir_all(&options.keep).map_err(io)?;
    let home =
        tempfile::Builder::new().prefix("run-").tempdir_in(&options.keep).map_err(io)?.keep();
    let kept_trace = home.join("trace");
    trace::save(&kept_trace, calls).map_err(io)?;
    for violation in &report.violations {
        print_violation(options, calls, violation, &kept_trace);
        let dir = home.join(format!("{}-{}", violation.place, violation.cut));
        enumerate::keep(task, calls, violation, &dir)?;
        println!("  files as the cut left them: {}", dir.display());
    }
    let more = if report.gave_up { ", and then it gave up" } else { "" };
    println!("{} violations{more}", report.violations.len());
    Ok(())
}

fn print_violation(options: &CrashPoints, calls: &[Call], violation: &Violation, trace: &Path) {
    let Violation { place, cut, text } = violation;
    let CrashPoints { seed, operations, .. } = options;
    let call = |place: usize| calls.get(place).map_or("the end".to_owned(), Call::summary);
    println!("VIOLATION seed {seed} call {place} {cut}: {text}");
    let before = place.checked_sub(1).map_or("the beginning".to_owned(), call);
    println!("  between {before} and {}", call(*place));
    let subsets = options.subsets;
    println!(
        "  again: kelson-sim crash-points --trace {} --seed {seed} --operations {operations} \
         --subsets {subsets} --from {place} --to {place} --cut {cut}",
        trace.display()
    );
}
