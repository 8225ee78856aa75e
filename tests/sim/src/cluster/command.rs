//! The commands `turmoil`, `walk`, `links` and `mixed`. Each seed runs in its own process, so that a process
//! that aborts or hangs counts as a violation like any other. The commands print the violations
//! with the line that reproduces them, and can shrink a failing schedule.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use parking_lot::Mutex;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::endings::Endings;
use super::walk::{self, table};
use super::{Flaw, Report, Run, Slow, TIME_FILE, links, panics, simulate};
use crate::args::{Workers, keep_dir};
use crate::crew::{child, exit_code, share_out};
use crate::image::fast_dir;

/// Longest real time without progress of the simulated time. On a busy machine a seed may take many
/// minutes in total.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Default log filter for the members.
const LOG: &str =
    "error,kelson_member=warn,kelson_migration=warn,kelson_raft=warn,kelson_storage=warn";
/// Default simulated time under faults. Unit: seconds.
const SECONDS: u64 = 20;
/// Most runs to spend on shrinking one schedule.
const SHRINK_RUNS: usize = 200;
/// Exit code of a child process that could not run the simulation. It says nothing about the
/// members.
const NOT_TESTED: i32 = 2;
/// Number of leading words of a violation that identify the broken rule.
const RULE_WORDS: usize = 4;

/// The options of the command.
struct Options {
    seeds: std::ops::Range<u64>,
    run: Run,
    workers: usize,
    keep: PathBuf,
    trace: Option<PathBuf>,
    log: String,
    is_to_shrink: bool,
}

/// The kind of simulation to run for each seed.
#[derive(clap::Subcommand)]
pub enum Simulation {
    /// Runs clusters of whole members on a simulated network, disk and clock under faults that the seed
    /// draws, heals them, and checks what clients and members showed
    Turmoil {
        /// Members, 3 or 5
        #[arg(long, default_value_t = 3)]
        members: usize,
        /// Simulated time under faults
        #[arg(long, default_value_t = SECONDS, value_parser = clap::value_parser!(u64).range(4..=3600))]
        seconds: u64,
        /// The options of all simulations.
        #[command(flatten)]
        args: Args,
    },
    /// Leads such clusters from one state to the next: members are added, promoted, removed, restarted,
    /// put back to older data and replaced, while the seed draws the faults of each step
    Walk {
        /// Take these transitions
        #[arg(long, value_name = "TRANSITION,...")]
        path: Option<String>,
        /// The options of all simulations.
        #[command(flatten)]
        args: Args,
    },
    /// Four Kelson members join members that follow the rules of etcd. The network splits during changes
    /// of members
    Mixed(Args),
    /// Takes every set of running members and of links between them in which one member reaches a
    /// majority, one for each seed: a write must succeed within three election timeouts of 500 ms, and
    /// leadership must rest then
    Links {
        /// Members, 3, 4 or 5
        #[arg(long, default_value_t = 3)]
        members: usize,
        /// Time of a round trip between two members
        #[arg(long, value_name = "MS", default_value_t = 0)]
        round_trip: u64,
        /// Time of a sync
        #[arg(long, value_name = "MS", default_value_t = 0)]
        sync: u64,
        /// The options of all simulations.
        #[command(flatten)]
        args: Args,
    },
}

/// The options of all simulations.
#[derive(clap::Args)]
pub struct Args {
    /// One seed; without it 1, or all for `links`
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// The seeds from A up to, and without, B
    #[arg(long, value_name = "A..B", value_parser = range)]
    seeds: Option<std::ops::Range<u64>>,
    /// Leave these steps of the schedule out
    #[arg(long, value_name = "STEP,...", value_delimiter = ',')]
    without: Vec<usize>,
    /// Look for the fewest steps that break the same rule
    #[arg(long)]
    shrink: bool,
    /// Plant an error
    #[arg(long, value_name = "NAME")]
    flaw: Option<Flaw>,
    /// Keep what was seen of one seed
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// What the members log
    #[arg(long, value_name = "FILTER", default_value = LOG)]
    log: String,
    #[command(flatten)]
    workers: Workers,
    /// Where the files of a violation are kept
    #[arg(long, value_name = "DIR", default_value_os_t = keep_dir())]
    keep: PathBuf,
}

/// What a simulation runs, but for the options of all, which it returns too.
fn shape(simulation: Simulation) -> Result<(Run, Args), String> {
    let walk = None;
    let links = None;
    let without = Vec::new();
    let flaw = None;
    let usual =
        Run { seed: 0, members: 3, seconds: SECONDS, walk, links, is_mixed: false, without, flaw };
    match simulation {
        Simulation::Turmoil { members: members @ (3 | 5), seconds, args } => {
            Ok((Run { members, seconds, ..usual }, args))
        }
        Simulation::Turmoil { members, .. } => Err(format!("--members {members}: it is 3 or 5")),
        Simulation::Walk { path: text, args } => {
            Ok((Run { walk: Some(path(&text.unwrap_or_default())?), ..usual }, args))
        }
        Simulation::Mixed(args) => Ok((Run { seconds: 8, is_mixed: true, ..usual }, args)),
        Simulation::Links { members: members @ 3..=5, round_trip, sync, args } => {
            let far = links::ELECTION;
            let slow = 2 * links::ELECTION;
            if round_trip > far || sync > slow {
                return Err(format!("--round-trip is at most {far}, --sync {slow} milliseconds"));
            }
            Ok((Run { members, links: Some(Slow { round_trip, sync }), ..usual }, args))
        }
        Simulation::Links { members, .. } => Err(format!("--members {members}: it is 3, 4 or 5")),
    }
}

fn options(simulation: Simulation) -> Result<Options, String> {
    let (run, args) = shape(simulation)?;
    let seeds = match (args.seeds, args.seed) {
        (Some(seeds), _) => seeds,
        (None, None) if run.links.is_some() => 0..links::shapes(run.members).len() as u64,
        (None, seed) => {
            let seed = seed.unwrap_or(1);
            seed..seed.checked_add(1).ok_or("--seed: it is the largest number, take another")?
        }
    };
    if args.trace.is_some() && seeds.end - seeds.start > 1 {
        return Err("--trace keeps what was seen of one seed: choose it with --seed".into());
    }
    Ok(Options {
        run: Run { seed: seeds.start, without: args.without, flaw: args.flaw, ..run },
        seeds,
        workers: args.workers.count(),
        keep: args.keep,
        trace: args.trace,
        log: args.log,
        is_to_shrink: args.shrink,
    })
}

/// Parses a list of transition names.
fn path(text: &str) -> Result<walk::Path, String> {
    let named = |name: &str| {
        table::Transition::named(name).ok_or_else(|| {
            let known: Vec<&str> = table::TABLE.iter().map(|row| row.name).collect();
            format!("--path {name:?}: known are {}", known.join(", "))
        })
    };
    text.split(',').filter(|word| !word.is_empty()).map(named).collect()
}

fn range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let ends = text
        .split_once("..")
        .and_then(|(from, to)| Some(from.parse::<u64>().ok()?..to.parse().ok()?));
    let seeds = ends.ok_or_else(|| format!("--seeds {text:?}: it is A..B, without B"))?;
    if seeds.is_empty() {
        return Err(format!("--seeds {text:?}: no seed lies in it, since B itself does not"));
    }
    Ok(seeds)
}

/// Runs a simulation for each of its seeds.
///
/// # Errors
/// The options are invalid, or a simulation could not run.
pub fn run(simulation: Simulation) -> Result<ExitCode, String> {
    run_seeds(&options(simulation)?)
}

fn run_seeds(options: &Options) -> Result<ExitCode, String> {
    let binary = std::env::current_exe().map_err(|error| format!("find myself: {error}"))?;
    let begun = Instant::now();
    let total = Mutex::new(Total::default());
    let done = share_out(options.seeds.clone(), options.workers, &|_, seed| {
        let run = Run { seed, ..options.run.clone() };
        let report = in_a_process(&binary, &run, options.trace.as_deref(), &options.log)?;
        total.lock().add(&report);
        if report.violation.is_some() {
            print_violation(options, &run, &report)?;
            if options.is_to_shrink {
                shrink(&binary, &run, options, &report)?;
            }
        }
        Ok(())
    });
    let total = total.into_inner();
    let took = begun.elapsed().as_secs_f64();
    println!("{}", total.line(took));
    exit_code(done, total.violations > 0)
}

#[derive(Default)]
struct Total {
    seeds: u64,
    operations: u64,
    unknown: u64,
    reads: u64,
    simulated: u64,
    violations: u64,
    counts: BTreeMap<String, u64>,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.operations += report.operations;
        self.unknown += report.unknown;
        self.reads += report.reads;
        self.simulated += report.simulated;
        self.violations += u64::from(report.violation.is_some());
        for (kind, count) in &report.counts {
            *self.counts.entry(kind.clone()).or_default() += count;
        }
    }

    fn line(&self, took: f64) -> String {
        let faults: u64 = self.counts.values().sum();
        let kinds: Vec<String> =
            self.counts.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        format!(
            "seeds {}, operations {} ({} unknown, {} linearizable reads), simulated {} s, faults \
             {faults} ({}), violations {}, {took:.1} s",
            self.seeds,
            self.operations,
            self.unknown,
            self.reads,
            self.simulated / 1_000,
            kinds.join(", "),
            self.violations
        )
    }
}

fn names(path: &walk::Path) -> String {
    path.iter().map(|row| row.name).collect::<Vec<_>>().join(",")
}

fn again(run: &Run) -> String {
    let Run { seed, members, seconds, .. } = run;
    let mut text = match &run.walk {
        None if let Some(Slow { round_trip, sync }) = run.links => format!(
            "kelson-sim links --seed {seed} --members {members} --round-trip {round_trip} --sync {sync}"
        ),
        None if run.is_mixed => format!("kelson-sim mixed --seed {seed}"),
        None => format!("kelson-sim turmoil --seed {seed} --members {members} --seconds {seconds}"),
        Some(path) if path.is_empty() => format!("kelson-sim walk --seed {seed}"),
        Some(path) => format!("kelson-sim walk --seed {seed} --path {}", names(path)),
    };
    if !run.without.is_empty() {
        let steps = Vec::from_iter(run.without.iter().map(usize::to_string));
        text += &format!(" --without {}", steps.join(","));
    }
    if let Some(flaw) = run.flaw.and_then(|flaw| flaw.to_possible_value()) {
        text += &format!(" --flaw {}", flaw.get_name());
    }
    text
}

fn print_violation(options: &Options, run: &Run, report: &Report) -> Result<(), String> {
    let mut text = String::new();
    let violation = report.violation.as_deref().unwrap_or_default();
    // Writing to a string does not fail.
    let _ = writeln!(text, "VIOLATION seed {}: {violation}", run.seed);
    for line in &report.lines {
        let _ = writeln!(text, "    {line}");
    }
    let _ = write!(text, "  again: {}", again(run));
    println!("{text}");
    let io = |error: std::io::Error| format!("keep what was found: {error}");
    fs::create_dir_all(&options.keep).map_err(io)?;
    let path = options.keep.join(format!("seed-{}", run.seed));
    let steps: String = run.steps().iter().map(|step| format!("{step}\n")).collect();
    fs::write(&path, format!("{text}\n\n{steps}\n{}", report.trace)).map_err(io)?;
    println!("  trace: {}", path.display());
    Ok(())
}

/// Identifies the broken rule by the first words of the violation. Words with digits are left out,
/// because they name members, keys or numbers, which differ between schedules.
fn rule(report: &Report) -> Vec<&str> {
    let words = report.violation.as_deref().unwrap_or_default().split_whitespace();
    let words = words.filter(|word| !word.contains(|it: char| it.is_ascii_digit()));
    words.take(RULE_WORDS).collect()
}

/// Removes faults from the schedule as long as the rest still breaks the same rule: first halves of
/// it, then smaller parts.
fn shrink(binary: &Path, run: &Run, options: &Options, found: &Report) -> Result<(), String> {
    let count = Run { without: Vec::new(), ..run.clone() }.steps().len();
    let mut kept: Vec<usize> = (0..count).filter(|at| !run.without.contains(at)).collect();
    let mut parts = 2;
    let mut runs = 0;
    let without = |kept: &[usize]| (0..count).filter(|at| !kept.contains(at)).collect();
    while kept.len() > 1 && runs < SHRINK_RUNS {
        let size = kept.len().div_ceil(parts);
        let mut smaller = None;
        for at in (0..kept.len()).step_by(size) {
            let rest: Vec<usize> =
                kept[..at].iter().chain(&kept[(at + size).min(kept.len())..]).copied().collect();
            let tried = Run { without: without(&rest), ..run.clone() };
            runs += 1;
            if rule(&in_a_process(binary, &tried, None, &options.log)?) == rule(found) {
                smaller = Some(rest);
                break;
            }
        }
        match smaller {
            Some(rest) => (kept, parts) = (rest, 2.max(parts - 1)),
            None if size == 1 => break,
            None => parts = (parts * 2).min(kept.len()),
        }
    }
    let small = Run { without: without(&kept), ..run.clone() };
    println!("  smallest schedule that still fails, of {count} faults, in {runs} runs:");
    for step in small.steps() {
        println!("    {step}");
    }
    println!("  again: {}", again(&small));
    Ok(())
}

/// Runs a seed in a child process.
fn in_a_process(
    binary: &Path,
    run: &Run,
    trace: Option<&Path>,
    log: &str,
) -> Result<Report, String> {
    let io = |error: std::io::Error| format!("run seed {}: {error}", run.seed);
    let home = tempfile::tempdir_in(fast_dir()).map_err(io)?;
    let errors = home.path().join("errors");
    let mut child = child(binary, "cluster", &(run, home.path(), log))
        .env("RUST_BACKTRACE", "1")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&errors).map_err(io)?)
        .spawn()
        .map_err(io)?;
    let mut moved = Instant::now();
    let mut stands = String::new();
    let ended = loop {
        if let Some(status) = child.try_wait().map_err(io)? {
            break Some(status);
        }
        if moved.elapsed() > TIMEOUT {
            // The file may not exist yet.
            let now = fs::read_to_string(home.path().join(TIME_FILE)).unwrap_or_default();
            if now == stands {
                child.kill().and_then(|()| child.wait()).map_err(io)?;
                break None;
            }
            moved = Instant::now();
            stands = now;
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let reported = fs::read(home.path().join("report")).unwrap_or_default();
    let reported = serde_json::from_slice::<Report>(&reported);
    let has_reported = reported.is_ok();
    let mut report = reported.unwrap_or_default();
    let said = fs::read_to_string(&errors).unwrap_or_default();
    if ended.and_then(|status| status.code()) == Some(NOT_TESTED) {
        let last = said.lines().last().unwrap_or_default();
        return Err(format!("seed {} could not be run: {last}", run.seed));
    }
    let broken = match ended {
        None => Some(format!("it stood still for {} s", TIMEOUT.as_secs())),
        Some(status) if !status.success() => Some(format!("the process ended: {status}")),
        Some(_) if !has_reported => Some("the process ended without a report".to_owned()),
        Some(_) => None,
    };
    if let Some(text) = broken {
        report.violation = Some(text);
        let lines = said.lines().rev().take(30).map(ToOwned::to_owned);
        report.lines = lines.collect::<Vec<_>>().into_iter().rev().collect();
    }
    if report.violation.is_some() {
        report.trace += &said;
    }
    if let Some(path) = trace {
        fs::write(path, &report.trace).map_err(io)?;
        if log != LOG {
            eprint!("{said}");
        }
    }
    Ok(report)
}

/// Runs one seed in the child process, and exits.
///
/// # Errors
/// The filter for the log is invalid, or the report could not be written.
pub fn cluster((run, home, log): (Run, PathBuf, String)) -> Result<ExitCode, String> {
    let shown = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .with_filter(log.parse::<Targets>().map_err(|error| format!("--log {log}: {error}"))?);
    let endings = run.walk.is_some().then(|| Endings.with_filter(LevelFilter::ERROR));
    tracing_subscriber::registry().with(shown).with(endings).init();
    panics::watch();
    let mut report = simulate(&run, &home).unwrap_or_else(|text| Report {
        violation: Some(panics::first().unwrap_or(text)),
        ..Report::default()
    });
    // A panic after the last check of the driver.
    report.violation = report.violation.or_else(panics::first);
    let json = serde_json::to_vec(&report).expect("a report is plain data");
    fs::write(home.join("report"), json).map_err(|error| format!("write the report: {error}"))?;
    // Members may still be running; their threads end with the process.
    std::process::exit(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(violation: &str) -> Report {
        Report { violation: Some(violation.to_owned()), ..Report::default() }
    }

    #[test]
    fn a_rule_is_known_by_its_words() {
        let found = report("member 2 does not start: the log ends at 7");
        assert_eq!(rule(&found), ["member", "does", "not", "start:"]);
        assert_eq!(rule(&found), rule(&report("member 0 does not start: segment 3 is torn")));
        assert_ne!(rule(&found), rule(&report("member 2 went back: 7, then 6")));
        assert_ne!(rule(&found), rule(&Report::default()));
        let lost = report("revision 9 was k1=4:xxx, k2=4:xxx and is k1=4:xxx on m1");
        assert_eq!(rule(&lost), ["revision", "was", "and", "is"]);
    }

    #[test]
    fn a_child_that_could_not_do_its_work_says_nothing_of_members() {
        let run = Run {
            seed: 1,
            members: 3,
            seconds: 4,
            walk: None,
            links: None,
            is_mixed: false,
            without: Vec::new(),
            flaw: None,
        };
        let run = |binary: &str| in_a_process(Path::new(binary), &run, None, LOG);
        // The binary `test` exits with 2 on these arguments, as a child does that could not run.
        let refused = run("test").expect_err("it tested nothing");
        assert!(refused.contains("seed 1 could not be run: "), "{refused}");
        for (binary, text) in [("false", "ended: exit status: 1"), ("true", "without a report")] {
            let ended = run(binary).expect("it ran").violation.expect("it reported nothing");
            assert!(ended.contains(text), "{binary}: {ended}");
        }
    }
}
