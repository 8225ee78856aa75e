//! A worker process, which tries crashes and checks the results. It reads ranges of positions from
//! standard input and reports on standard output. It announces each crash first: a member may end
//! the whole process, as some members are designed to do, and the parent must know where that
//! happened.

use std::collections::VecDeque;
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cuts::Choice;
use crate::disk::{Disk, Image, ImageKey};
use crate::plan::{Plan, Scale};
use crate::promise::{Found, Promise};
use crate::recover::{Expected, RecoveryFlaw, hashes, recover};
use crate::trace::{self, Call};

/// Number of recent results to keep. Different crashes often leave the same image, which then needs
/// no second check.
const KEPT_RESULTS: usize = 16;

/// What a worker reports, each as a line of JSON. Other lines are those of sled, for example about a
/// file that is too short. The numbers are positions, and the first text names a crash.
#[derive(Serialize, Deserialize)]
pub(crate) enum Said {
    /// A member starts after this crash.
    At(usize, String),
    /// This crash leaves the same image as an earlier one, so no member starts.
    Same(String),
    /// This crash has broken this promise.
    Bad(usize, String, String),
    /// The range is complete.
    Done,
}

/// The arguments of a worker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Task {
    /// The directory that contains the files `trace` and `hashes`.
    pub home: PathBuf,
    /// The seed and size of the recorded run.
    pub scale: Scale,
    /// The crashes to try at each position.
    pub choice: Choice,
    /// How to break the recovery on purpose.
    pub flaw: RecoveryFlaw,
}

/// Computes the hashes of a plan once, for all child processes.
pub(crate) fn write_hashes(path: &Path, plan: &Plan) -> Result<(), String> {
    let lines: String = hashes(plan)?.iter().map(|hash| format!("{hash}\n")).collect();
    std::fs::write(path, lines).map_err(|error| format!("{}: {error}", path.display()))
}

/// Reads the hashes that the parent process has computed.
pub(crate) fn read_hashes(path: &Path) -> Result<Vec<u32>, String> {
    let text = std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let hashes: Result<_, _> = text.lines().map(str::parse).collect();
    hashes.map_err(|_| format!("{} holds something else than hashes", path.display()))
}

/// The disk and the promises after the first `calls` calls.
struct CrashPoint {
    disk: Disk,
    promise: Promise,
    calls: usize,
}

impl CrashPoint {
    fn start() -> Self {
        Self { disk: Disk::default(), promise: Promise::default(), calls: 0 }
    }

    fn advance(&mut self, calls: &[Call], upto: usize) -> Result<(), String> {
        if upto < self.calls {
            *self = Self::start();
        }
        for call in &calls[self.calls..upto] {
            self.disk.apply(call)?;
            self.promise.see(call)?;
        }
        self.calls = upto;
        Ok(())
    }
}

/// The disk after the first `upto` calls.
pub fn disk_after(calls: &[Call], upto: usize) -> Result<Disk, String> {
    let mut place = CrashPoint::start();
    place.advance(calls, upto)?;
    Ok(place.disk)
}

/// What a member found, or what was wrong with its log or state.
type Verdict = Result<Found, String>;

struct Worker {
    task: Task,
    calls: Vec<Call>,
    expected: Expected,
    place: CrashPoint,
    /// Directory for the disk images, removed when the worker ends.
    scratch: tempfile::TempDir,
    images: u64,
    results: VecDeque<(ImageKey, Verdict)>,
}

/// Handles ranges until standard input ends.
pub fn serve(task: Task) -> Result<(), String> {
    let expected =
        Expected { plan: Plan::new(task.scale), hashes: read_hashes(&task.home.join("hashes"))? };
    let scratch = tempfile::tempdir_in(&task.home).map_err(|error| error.to_string())?;
    let calls = trace::load(&task.home.join("trace"))?;
    let place = CrashPoint::start();
    let results = VecDeque::new();
    let mut worker = Worker { task, calls, expected, place, scratch, images: 0, results };
    for line in std::io::stdin().lock().lines() {
        let line = line.map_err(|error| error.to_string())?;
        let (from, to) = line.split_once(' ').ok_or("a range is two numbers")?;
        let number = |text: &str| text.parse::<usize>().map_err(|_| format!("{text:?}: no number"));
        worker.range(number(from)?, number(to)?)?;
    }
    Ok(())
}

/// Reports a line to the parent process.
fn say(said: &Said) -> Result<(), String> {
    let text = serde_json::to_string(said).expect("plain data");
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(|error| error.to_string())
}

impl Worker {
    /// Tries all crashes at the positions `from` to `to`, both included.
    fn range(&mut self, from: usize, to: usize) -> Result<(), String> {
        for place in from..=to {
            self.place.advance(&self.calls, place)?;
            for (name, cut) in self.task.choice.at(self.task.scale.seed, place) {
                let Some(image) = self.place.disk.image(cut, self.calls.get(place)) else {
                    continue;
                };
                let found = self.found(place, &name, &image)?;
                let verdict = found.and_then(|found| self.place.promise.check(&found));
                if let Err(text) = verdict {
                    say(&Said::Bad(place, name, text.replace('\n', " ")))?;
                }
            }
        }
        say(&Said::Done)
    }

    /// Starts a member on an image and returns what it found. For a recently seen image it returns
    /// the earlier result.
    fn found(&mut self, place: usize, name: &str, image: &Image) -> Result<Verdict, String> {
        let known = self.results.iter().find(|(key, _)| image.key.as_ref() == Some(key));
        if let Some((_, found)) = known {
            say(&Said::Same(name.to_owned()))?;
            return Ok(found.clone());
        }
        say(&Said::At(place, name.to_owned()))?;
        self.images += 1;
        let root = self.scratch.path().join(self.images.to_string());
        image.write(&root).map_err(|error| format!("make an image: {error}"))?;
        let found = recover(&root.join("data"), &self.expected, self.task.flaw);
        // Threads of the member may still have files open; they are closed when the process ends.
        std::fs::remove_dir_all(&root).map_err(|error| format!("remove an image: {error}"))?;
        if let Some(key) = &image.key {
            self.results.push_front((key.clone(), found.clone()));
            self.results.truncate(KEPT_RESULTS);
        }
        Ok(found)
    }
}
