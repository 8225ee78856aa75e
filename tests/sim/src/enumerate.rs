//! Tries all crash points of a run: records the run, distributes the positions of its trace to
//! worker processes, and collects their results. If a worker dies or does not answer, the crash
//! point that it last announced counts as a violation, and a new worker continues after it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use parking_lot::Mutex;

use crate::crew::{child, share_out};
use crate::image::{check_complete, fast_dir};
use crate::plan::{Plan, Scale};
use crate::record::Recorder;
use crate::run::DIED;
use crate::trace::{self, Call};
use crate::worker::{Said, Task, disk_after, write_hashes};

/// Number of positions that a worker gets at a time.
const RANGE: usize = 24;
/// Longest time to wait for a worker while it tries one crash. A worker that takes longer is
/// killed.
const CUT_MAX: Duration = Duration::from_secs(150);
/// Number of violations after which the enumeration stops.
const VIOLATIONS_MAX: usize = 20;

/// A crash after which a member broke a promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Number of calls that took effect before the crash.
    pub place: usize,
    /// The name of the crash, as in [`crate::cuts::Choice`].
    pub cut: String,
    /// Which promise was broken.
    pub text: String,
}

/// The result of an enumeration.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of crashes that were tried, by name.
    pub cuts: BTreeMap<String, u64>,
    /// Number of different disk images that these crashes left. A member was started on each of
    /// them.
    pub images: u64,
    /// The violations, sorted by position and name.
    pub violations: Vec<Violation>,
    /// Whether the enumeration stopped early, because of too many violations or an error.
    pub gave_up: bool,
}

impl Report {
    /// Number of crashes that were tried.
    pub fn cut_count(&self) -> u64 {
        self.cuts.values().sum()
    }

    fn add(&mut self, tried: Report) {
        for (name, count) in tried.cuts {
            *self.cuts.entry(name).or_default() += count;
        }
        self.images += tried.images;
        self.violations.extend(tried.violations);
    }
}

/// Which part of a trace to try, and how.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    /// First and last position; a position is the number of calls before the crash.
    pub places: (usize, usize),
    /// Number of worker processes.
    pub workers: usize,
    /// Number of violations after which the enumeration stops.
    pub violations_max: usize,
}

impl Extent {
    /// All positions of a trace.
    pub fn all(calls: &[Call], workers: usize) -> Self {
        Self { places: (0, calls.len()), workers, violations_max: VIOLATIONS_MAX }
    }
}

/// Records the run of a plan and checks that the recording is complete. `binary` is the path of
/// this binary.
pub fn record(binary: &Path, scale: Scale) -> Result<Vec<Call>, String> {
    let home = tempfile::tempdir_in(fast_dir()).map_err(|error| error.to_string())?;
    let root = home.path().join("disk");
    let marks = home.path().join("marks");
    std::fs::create_dir(&root).map_err(|error| error.to_string())?;
    let mut recorder = Recorder::new(&root, &marks).map_err(|error| error.to_string())?;
    let mut step = 0;
    loop {
        let mut command = child(binary, "member", &(root.join("data"), &marks, step, scale));
        match recorder.run(&mut command)? {
            0 => break,
            code if code == i32::from(DIED) => step = last_step(&marks)?,
            code => return Err(format!("the run ended with code {code} behind step {step}")),
        }
    }
    let calls = recorder.into_calls();
    check_complete(&calls, &root)?;

    Ok(calls)
}

fn last_step(marks: &Path) -> Result<usize, String> {
    let text = std::fs::read_to_string(marks).map_err(|error| error.to_string())?;
    let step = text.lines().rev().find_map(|line| line.strip_prefix("step ")?.parse().ok());
    step.ok_or_else(|| "the run died before its first step".to_owned())
}

/// Writes the trace and the hashes into the task's directory, where the workers read them.
pub fn prepare(task: &Task, calls: &[Call]) -> Result<(), String> {
    trace::save(&task.home.join("trace"), calls).map_err(|error| format!("save: {error}"))?;
    write_hashes(&task.home.join("hashes"), &Plan::new(task.scale))
}

/// Number of calls of each kind.
pub fn kinds(calls: &[Call]) -> BTreeMap<&'static str, usize> {
    let mut kinds = BTreeMap::new();
    calls.iter().for_each(|call| *kinds.entry(call.kind()).or_default() += 1);
    kinds
}

/// The remaining positions and the results so far.
struct Work {
    next: usize,
    last: usize,
    violations_max: usize,
    report: Report,
}

impl Work {
    fn take(&mut self) -> Option<(usize, usize)> {
        self.report.gave_up = self.report.violations.len() >= self.violations_max;
        if self.next > self.last || self.report.gave_up {
            return None;
        }
        let from = self.next;
        let to = (from + RANGE - 1).min(self.last);
        self.next = to + 1;
        Some((from, to))
    }

    fn left(&self) -> usize {
        self.last + 1 - self.next
    }
}

/// Tries all crashes of a prepared task. Calls `progress` after each range with the number of
/// positions that are left.
pub fn enumerate(
    binary: &Path,
    task: &Task,
    extent: Extent,
    progress: &(dyn Fn(usize) + Sync),
) -> Result<Report, String> {
    let (next, last) = extent.places;
    let violations_max = extent.violations_max;
    let work = Mutex::new(Work { next, last, violations_max, report: Report::default() });
    let done = share_out(0..extent.workers, extent.workers, &|_, number| {
        serve_ranges(binary, task, number, &work, progress).inspect_err(|_| {
            // The other workers finish their ranges and get no more.
            let mut work = work.lock();
            work.next = work.last + 1;
        })
    });
    let mut report = work.into_inner().report;
    report.violations.sort_by(|a, b| (a.place, &a.cut).cmp(&(b.place, &b.cut)));
    match done {
        Err(text) if report.violations.is_empty() => return Err(text),
        Err(text) => {
            eprintln!("kelson-sim: {text}");
            report.gave_up = true;
        }
        Ok(()) => {}
    }
    Ok(report)
}

/// Passes ranges to one worker process, and replaces the process if it dies.
fn serve_ranges(
    binary: &Path,
    task: &Task,
    number: usize,
    work: &Mutex<Work>,
    progress: &(dyn Fn(usize) + Sync),
) -> Result<(), String> {
    let mut worker = WorkerProcess::start(binary, task, number)?;
    loop {
        let Some((mut from, to)) = work.lock().take() else { return worker.stop() };
        while from <= to {
            let (tried, died_at) = worker.range(from, to)?;
            work.lock().report.add(tried);
            let Some(place) = died_at else { break };
            // The other crashes at this position are not tried.
            from = place + 1;
            worker = WorkerProcess::start(binary, task, number)?;
        }
        let left = work.lock().left();
        progress(left);
    }
}

struct WorkerProcess {
    child: Child,
    input: Option<ChildStdin>,
    lines: Receiver<Said>,
    log: PathBuf,
}

impl WorkerProcess {
    fn start(binary: &Path, task: &Task, number: usize) -> Result<Self, String> {
        let log = task.home.join(format!("worker-{number}.log"));
        let errors = File::options().create(true).append(true).open(&log);
        let errors = errors.map_err(|error| format!("{}: {error}", log.display()))?;
        let mut command = child(binary, "worker", task);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors);
        let mut child = command.spawn().map_err(|error| format!("start a worker: {error}"))?;
        let (sender, lines) = channel();
        let output = child.stdout.take().expect("it was asked for");
        // This thread ends when the worker closes its output.
        std::thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            let mut words = lines.filter_map(|line| serde_json::from_str(&line).ok());
            while words.next().is_some_and(|words| sender.send(words).is_ok()) {}
        });
        Ok(Self { input: child.stdin.take(), child, lines, log })
    }

    /// Lets the worker try all crashes of a range. If the worker dies, the report covers the
    /// crashes up to that point, and the position of the last one is returned too.
    fn range(&mut self, from: usize, to: usize) -> Result<(Report, Option<usize>), String> {
        let input = self.input.as_mut().expect("only stopping takes it");
        let asked = writeln!(input, "{from} {to}").and_then(|()| input.flush());
        asked.map_err(|error| format!("ask a worker: {error}; see {}", self.log.display()))?;
        let mut at = None;
        let mut report = Report::default();
        loop {
            match self.lines.recv_timeout(CUT_MAX) {
                Ok(Said::At(place, cut)) => {
                    *report.cuts.entry(cut.clone()).or_default() += 1;
                    report.images += 1;
                    at = Some((place, cut));
                }
                Ok(Said::Same(cut)) => *report.cuts.entry(cut).or_default() += 1,
                Ok(Said::Bad(place, cut, text)) => {
                    report.violations.push(Violation { place, cut, text })
                }
                Ok(Said::Done) => return Ok((report, None)),
                Err(error) => {
                    let violation = self.death(at, error)?;
                    let place = violation.place;
                    report.violations.push(violation);
                    return Ok((report, Some(place)));
                }
            }
        }
    }

    /// Kills a worker that has ended or does not answer, and returns the violation at the crash
    /// that it last announced.
    fn death(
        &mut self,
        at: Option<(usize, String)>,
        error: RecvTimeoutError,
    ) -> Result<Violation, String> {
        // The process may have ended already, so an error is ignored.
        let _ = self.child.kill();
        let status = self.child.wait().map_err(|error| error.to_string())?;
        let text = match error {
            RecvTimeoutError::Timeout => format!("the member did not come back in {CUT_MAX:?}"),
            RecvTimeoutError::Disconnected => format!("the member ended its process: {status}"),
        };
        let last = std::fs::read_to_string(&self.log).unwrap_or_default();
        let last = last.lines().last().unwrap_or_default().to_owned();
        let Some((place, cut)) = at else {
            return Err(format!("a worker ended before its first cut: {status}: {last}"));
        };
        Ok(Violation { place, cut, text: format!("{text}; its last words: {last}") })
    }

    fn stop(mut self) -> Result<(), String> {
        drop(self.input.take());
        let status = self.child.wait().map_err(|error| error.to_string())?;
        let text = || format!("a worker ended with {status}; see {}", self.log.display());
        if status.success() { Ok(()) } else { Err(text()) }
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        // Both fail if the process has ended already, which is fine.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes the files that the crash of a violation left into the directory `to`, for debugging. No
/// member has run on them.
pub fn keep(task: &Task, calls: &[Call], violation: &Violation, to: &Path) -> Result<(), String> {
    let cuts = task.choice.at(task.scale.seed, violation.place);
    let cut = cuts.into_iter().find(|(name, _)| *name == violation.cut);
    let disk = disk_after(calls, violation.place)?;
    let image = cut.and_then(|(_, cut)| disk.image(cut, calls.get(violation.place)));
    let image = image.ok_or_else(|| format!("there is no cut {}", violation.cut))?;
    image.write(to).map_err(|error| format!("write {}: {error}", to.display()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn crashes_before_the_death_of_a_worker_count() {
        // The process only has to run; the lines come from this test.
        let mut command = Command::new("cat");
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = command.spawn().expect("cat runs");
        let input = child.stdin.take();
        let (sender, lines) = channel();
        for said in
            [Said::At(3, "kill".into()), Said::Same("power-all".into()), Said::At(4, "kill".into())]
        {
            sender.send(said).expect("the receiver exists");
        }
        drop(sender);
        let mut worker = WorkerProcess { child, input, lines, log: PathBuf::new() };
        let (tried, died_at) = worker.range(3, 9).expect("it died during a crash");
        let cuts = [("kill".to_owned(), 2), ("power-all".to_owned(), 1)];
        assert_eq!(tried.cuts, BTreeMap::from(cuts));
        assert_eq!((tried.images, died_at), (2, Some(4)));
        assert_eq!(tried.violations.len(), 1, "{tried:?}");
    }
}
