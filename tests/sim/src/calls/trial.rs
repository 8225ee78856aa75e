//! Tries one failure from beginning to end: copies a prepared directory, runs a phase in which one
//! call fails, sometimes runs a start in which another call fails, and checks the result.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use serde::{Deserialize, Serialize};

use super::check::{check, check_files};
use super::course::{BASES, Base, Home, Phase, pass, plan, prepare};
use super::inject::{self, Aim, Seen, Site};
use crate::crew::{child, share_out};
use crate::old_files::copy;
use crate::plan::Scale;
use crate::recover::Expected;
use crate::run::DIED;
use crate::sys::{self, Stop};
use crate::worker::{read_hashes, write_hashes};

/// Longest run time of a child process. It is longer than the timeouts of the member itself, which
/// are one minute. Unit: seconds.
const LIFE_MAX: u32 = 300;

/// Name of the folder that keeps the files as the failure left them.
const LEFT: &str = "left";

/// A call that fails, and optionally a second one that fails in the next start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The phase in which the call fails.
    pub phase: Phase,
    /// The call that fails.
    pub aim: Aim,
    /// The call that fails in the next start.
    pub then: Option<Aim>,
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.phase.name(), self.aim)?;
        self.then.as_ref().map_or(Ok(()), |then| write!(out, "+{then}"))
    }
}

impl Failure {
    /// Parses the text form of a failure, as printed in reports.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (first, then) = text.split_once('+').map_or((text, None), |(a, b)| (a, Some(b)));
        let (phase, aim) = first.split_once(':').ok_or("a failure begins with its phase")?;
        let then = then.map(Aim::parse).transpose()?;
        Ok(Self { phase: clap::ValueEnum::from_str(phase, false)?, aim: Aim::parse(aim)?, then })
    }
}

/// How a member reacted to a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// It did not make that call this time.
    Missed,
    /// It continued.
    WentOn,
    /// It refused to start, or stopped with an error.
    Refused,
    /// It aborted its process, as it does after a failed write.
    Ended,
}

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wrong {
    /// A promise was broken.
    Broken(String),
    /// No data was lost, but no line of the member's output names both a file and the system's
    /// error text.
    Unclear(String),
}

/// The result of one failure.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// How the phase with the failed call ended.
    pub outcome: Outcome,
    /// What went wrong, if anything.
    pub wrong: Option<Wrong>,
    /// The output of the member.
    pub said: String,
}

/// A failure that was tried, with its result.
#[derive(Clone, Copy, Debug)]
pub struct Tried<'a> {
    /// Its position in the list of failures, from 1.
    pub number: usize,
    /// The failure.
    pub failure: &'a Failure,
    /// The result.
    pub verdict: &'a Verdict,
    /// The files as the failure left them. They are removed after the callback.
    pub left: &'a Path,
}

/// What a child process does in its directory.
#[derive(Serialize, Deserialize)]
enum Job {
    /// Writes the expected hashes.
    Hash,
    Prepare(Base),
    Pass(Phase),
    Check(Phase),
}

/// The task of a child process.
#[derive(Serialize, Deserialize)]
pub struct Task {
    job: Job,
    dir: PathBuf,
    /// The file with the expected hashes.
    hashed: PathBuf,
    scale: Scale,
}

/// Runs in a child process.
pub fn failed_call(Task { job, dir, hashed, scale }: Task) -> Result<ExitCode, String> {
    let home = Home(&dir);
    let expected = || read_hashes(&hashed).map(|hashes| Expected { plan: plan(scale), hashes });
    let code = match job {
        Job::Hash => write_hashes(&hashed, &plan(scale)).map(|()| 0),
        Job::Prepare(base) => prepare(base, &home, scale, expected()?),
        Job::Pass(phase) => pass(phase, &home, scale, expected()?).map(|()| 0),
        Job::Check(phase) => check(phase, &home, &expected()?).map(|()| 0),
    };
    code.map(ExitCode::from)
}

/// Holds the prepared directories and runs child processes on copies of them.
pub struct Bench {
    binary: PathBuf,
    home: PathBuf,
    scale: Scale,
}

impl Bench {
    /// Prepares all directories below `home`. `binary` is the path of this binary.
    pub fn new(binary: &Path, home: &Path, scale: Scale) -> Result<Self, String> {
        fs::create_dir_all(home).map_err(|error| format!("{}: {error}", home.display()))?;
        let bench = Self { binary: binary.to_owned(), home: home.to_owned(), scale };
        let hashed = bench.child(Job::Hash, home).output();
        let hashed = hashed.map_err(|error| error.to_string())?;
        if !hashed.status.success() {
            return Err(format!("hash: {}", String::from_utf8_lossy(&hashed.stderr)));
        }
        let mut before = None;
        for base in BASES {
            let dir = bench.base_dir(base);
            match before {
                Some(Base::Killed) => copy(&bench.base_dir(Base::Purged), &dir),
                Some(before) => copy(&bench.base_dir(before), &dir),
                None => fs::create_dir_all(Home(&dir).disk()),
            }
            .map_err(|error| format!("copy a directory: {error}"))?;
            bench.prepare(base, &dir)?;
            before = Some(base);
        }
        Ok(bench)
    }

    fn base_dir(&self, base: Base) -> PathBuf {
        self.home.join(format!("{base:?}"))
    }

    fn prepare(&self, base: Base, dir: &Path) -> Result<(), String> {
        let output = self.child(Job::Prepare(base), dir).output();
        let output = output.map_err(|error| error.to_string())?;
        let code = output.status.code();
        if code != Some(0) && code != Some(i32::from(DIED)) {
            let said = String::from_utf8_lossy(&output.stderr);
            return Err(format!("prepare {base:?}: {}: {said}", output.status));
        }
        if base == Base::Snapshot {
            let removed = fs::remove_dir_all(Home(dir).data());
            removed.map_err(|error| format!("prepare {base:?}: {error}"))?;
        }
        Ok(())
    }

    fn child(&self, job: Job, dir: &Path) -> Command {
        let task =
            Task { job, dir: dir.into(), hashed: self.home.join("hashes"), scale: self.scale };
        let mut command = child(&self.binary, "failed-call", &task);
        sys::end_after(&mut command, LIFE_MAX);
        command
    }

    /// Counts the calls that each phase makes when nothing fails.
    pub fn all_calls(
        &self,
        phases: &[Phase],
    ) -> Result<BTreeMap<Phase, BTreeMap<Site, u32>>, String> {
        let all = phases.iter().map(|phase| Ok((*phase, self.calls(*phase)?)));
        all.collect()
    }

    fn calls(&self, phase: Phase) -> Result<BTreeMap<Site, u32>, String> {
        let io = |error: io::Error| format!("copy a directory: {error}");
        let scratch = self.home.join(phase.name());
        copy(&self.base_dir(phase.base()), &scratch).map_err(io)?;
        let (seen, said) = self.pass(phase, &scratch, None)?;
        if seen.end != Stop::Exited(0) {
            return Err(format!("{} without a failure: {:?}: {said}", phase.name(), seen.end));
        }
        let checked = self.check(phase, &scratch);
        checked.map_err(|text| format!("{} without a failure: {text}", phase.name()))?;
        fs::remove_dir_all(&scratch).map_err(io)?;
        Ok(seen.calls)
    }

    /// Tries all given failures on several threads, and calls `tell` with each result.
    pub fn try_all(
        &self,
        failures: &[(usize, Failure)],
        workers: usize,
        tell: &(dyn Fn(Tried<'_>) -> Result<(), String> + Sync),
    ) -> Result<(), String> {
        share_out(failures.iter(), workers, &|worker, (number, failure)| {
            let scratch = self.home.join(format!("worker-{worker}"));
            let verdict = self.try_out(failure, &scratch)?;
            let left = &scratch.join(LEFT);
            tell(Tried { number: *number, failure, verdict: &verdict, left })?;
            fs::remove_dir_all(&scratch).map_err(|error| format!("remove files: {error}"))
        })
    }

    fn pass(&self, phase: Phase, dir: &Path, aim: Option<&Aim>) -> Result<(Seen, String), String> {
        let log = dir.join(format!("{}.log", phase.name()));
        let errors = File::create(&log).map_err(|error| error.to_string())?;
        let mut command = self.child(Job::Pass(phase), dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        let home = Home(dir);
        let seen = inject::run(&mut command, &home.disk(), &home.marks(), aim)?;
        let said = fs::read(&log).map_err(|error| format!("{}: {error}", log.display()))?;
        Ok((seen, String::from_utf8_lossy(&said).into_owned()))
    }

    /// Makes a call fail and checks the result.
    fn try_out(&self, failure: &Failure, scratch: &Path) -> Result<Verdict, String> {
        let failed = |error: io::Error| format!("copy a directory: {error}");
        let left = scratch.join(LEFT);
        copy(&self.base_dir(failure.phase.base()), &left).map_err(failed)?;
        let (seen, said) = self.pass(failure.phase, &left, Some(&failure.aim))?;
        let outcome = match seen.end {
            _ if !seen.has_failed => Outcome::Missed,
            Stop::Exited(0) => Outcome::WentOn,
            Stop::Exited(_) => Outcome::Refused,
            _ => Outcome::Ended,
        };
        let mut end = check_end(seen.end, &said);
        let mut words = check_words(seen.end, &said, &failure.aim);
        let mut all_said = said;
        if let (Ok(()), Some(then)) = (&end, &failure.then) {
            let (seen, said) = self.pass(Phase::Start, &left, Some(then))?;
            end = check_end(seen.end, &said).map_err(|text| format!("the start after it: {text}"));
            words = words.and_then(|()| check_words(seen.end, &said, then));
            all_said += &said;
        }
        // These phases begin without a state, so it may be missing afterwards.
        let has_state = match failure.phase {
            Phase::Restore => false,
            Phase::FirstStart => outcome == Outcome::WentOn,
            _ => true,
        };
        let files = if has_state { check_files(&Home(&left).data()) } else { Ok(()) };
        let checked = scratch.join("checked");
        copy(&left, &checked).map_err(failed)?;
        let checked = self.check(failure.phase, &checked);
        // In this order, because a member that no longer starts is worse than the way the phase
        // ended.
        let broken = checked.and(files).and(end).map_err(Wrong::Broken);
        let wrong = broken.and(words.map_err(Wrong::Unclear)).err();
        Ok(Verdict { outcome, wrong, said: all_said })
    }

    fn check(&self, phase: Phase, dir: &Path) -> Result<(), String> {
        let output = self.child(Job::Check(phase), dir).output();
        let output = output.map_err(|error| format!("start the check: {error}"))?;
        let said = String::from_utf8_lossy(&output.stderr);
        let last = said.lines().last().unwrap_or_default();
        match (output.status.code(), output.status.signal()) {
            (Some(0), _) => Ok(()),
            (Some(_), _) => Err(format!("afterwards: {last}")),
            (None, signal) => Err(format!("the next start was ended by signal {signal:?}: {last}")),
        }
    }
}

/// A process may exit normally, exit with an error, or abort.
fn check_end(end: Stop, said: &str) -> Result<(), String> {
    if let Some(text) = said.lines().find_map(|line| line.split_once("WRONG: ")) {
        return Err(text.1.to_owned());
    }
    match end {
        Stop::Killed(libc::SIGALRM) => Err(format!("it did not end within {LIFE_MAX} s")),
        Stop::Exited(0 | 2) | Stop::Killed(libc::SIGABRT) => Ok(()),
        other => Err(format!("it ended with {other:?}")),
    }
}

/// Checks the error message: one line of it must name a file and the system's error text, so that
/// an operator understands why the member ended.
fn check_words(end: Stop, said: &str, aim: &Aim) -> Result<(), String> {
    let reason = io::Error::from_raw_os_error(aim.errno).to_string();
    let reason = reason.split(" (os error").next().unwrap_or_default();
    let is_clear = |line: &str| line.contains(reason) && line.contains("/disk");
    if end == Stop::Exited(0) || said.lines().any(is_clear) {
        return Ok(());
    }
    let last = said.lines().rfind(|line| line.contains("ERROR") || line.contains("kelson-sim: "));
    let last = last.or(said.lines().last()).unwrap_or("nothing");
    // Without the timestamp and the error text, so that equal messages are counted together.
    let last = last.split_once("ERROR ").map_or(last, |(_, text)| text);
    Err(last.replace(reason, "(the system's reason)"))
}
