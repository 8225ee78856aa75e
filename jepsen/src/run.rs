//! A running cluster with its load and observers. `start` makes it and `finish` checks it; commands
//! decide what happens in between.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use kelson_fabric::{CONTROLLER, Fabric};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinHandle;

use crate::call::PREFIX;
use crate::check::Violation;
use crate::client::{Client, get};
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::fault::FaultRecord;
use crate::feature::Feature;
use crate::history::{Clock, History, Outcome, Recorder};
use crate::monitor::Monitor;
use crate::plan::Plan;
use crate::watcher::Watchers;
use crate::workload::{self, Load, Shape};
use crate::{sys, wait};

/// The packets of a run, in its directory. The file is kept if the run found a violation.
pub(crate) const CAPTURE: &str = "packets.pcap";

/// A fault or another step of a run, for the report.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Step {
    pub(crate) name: String,
    /// Time since the run began. Unit: seconds.
    pub(crate) from: f64,
    pub(crate) to: f64,
    /// Packets that the network dropped during the step.
    pub(crate) dropped: u64,
    /// Writes acknowledged during the step.
    pub(crate) writes: usize,
    /// Time from healing until every member served again. Unit: seconds.
    pub(crate) recovery: Option<f64>,
    /// Number of terms that gained a leader in the ten seconds after healing.
    pub(crate) changes: Option<usize>,
    pub(crate) note: String,
}

/// The beginning of a [`Step`].
#[derive(Clone, Copy)]
pub(crate) struct Begun {
    from: f64,
    start: u64,
    dropped: u64,
}

/// A running cluster with its load and observers.
pub(crate) struct Run {
    pub(crate) plan: Plan,
    pub(crate) dir: PathBuf,
    pub(crate) clock: Clock,
    pub(crate) fabric: Fabric,
    pub(crate) cluster: Mutex<Cluster>,
    pub(crate) load: Arc<Load>,
    pub(crate) watchers: Arc<Watchers>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) steps: Recorder<Step>,
    pub(crate) faults: Recorder<FaultRecord>,
    /// Problems that commands found in addition to violations of the history.
    pub(crate) findings: Mutex<Vec<String>>,
    /// Planned tests that did not happen.
    pub(crate) gaps: Mutex<Vec<String>>,
    /// The slot of the next member that joins.
    pub(crate) next: AtomicUsize,
    /// Revisions before this one may be compacted.
    pub(crate) compacted: AtomicI64,
    pub(crate) clients: Mutex<Vec<JoinHandle<()>>>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub(crate) violations: Vec<Violation>,
    pub(crate) findings: Vec<String>,
    /// Planned faults that did not take effect. A run with gaps has not passed, but may be repeated. A cluster
    /// that does not serve is never a gap, but a finding.
    pub(crate) gaps: Vec<String>,
}

impl Verdict {
    /// True if the run found no violation or other problem.
    pub(crate) fn found_nothing(&self) -> bool {
        self.violations.is_empty() && self.findings.is_empty()
    }

    pub(crate) fn valid(&self) -> bool {
        self.found_nothing() && self.gaps.is_empty()
    }

    /// The verdict as one word.
    pub(crate) fn word(&self) -> &'static str {
        match (self.found_nothing(), self.gaps.is_empty()) {
            (false, _) => "VIOLATED",
            (true, false) => "NOT COVERED",
            (true, true) => "valid",
        }
    }

    /// The result of the command: an error if the run found no problem but did not test everything.
    pub(crate) fn end(&self) -> Result<bool, Failure> {
        match self.gaps.first().filter(|_| self.found_nothing()) {
            Some(gap) => Err(Failure::NotCovered(format!("not all was tested: {gap}"))),
            None => Ok(self.found_nothing()),
        }
    }
}

/// Creates the network, moves this thread into the harness's slot and runs `work` there. The
/// threads of the runtime inherit the slot.
pub(crate) fn inside<T>(
    plan: &Plan,
    work: impl AsyncFnOnce(Fabric) -> io::Result<T>,
) -> io::Result<T> {
    let fabric = if plan.rootless {
        Fabric::loopback()
    } else {
        let fabric = Fabric::new(plan.members + plan.spare, plan.seed)
            .map_err(|error| io::Error::other(format!("network namespaces need root: {error}")))?;
        fabric.enter(CONTROLLER)?;
        fabric
    };
    if plan.disk.is_some() || plan.has(Feature::Names) {
        sys::own_mounts()
            .map_err(|error| io::Error::other(format!("mounting images needs root: {error}")))?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(work(fabric));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

impl Run {
    /// Starts watchers on all members.
    pub(crate) fn watch(&self) {
        for member in self.load.members.read().iter() {
            self.watchers.watch(*member);
        }
    }

    /// Starts watchers on all members and the load.
    pub(crate) fn begin(&self, shape: Shape) {
        self.watch();
        *self.clients.lock() = workload::start(&self.load, &self.watchers, shape);
    }

    /// Prints a message with the time since the run began.
    pub(crate) fn say(&self, text: &str) {
        println!("{:8.1} s  {text}", self.clock.seconds());
        io::stdout().flush().ok();
    }

    pub(crate) fn finding(&self, text: String) {
        self.say(&format!("FOUND: {text}"));
        self.findings.lock().push(text);
    }

    /// Records that a planned test did not happen.
    pub(crate) fn gap(&self, text: String) {
        self.say(&format!("NOT COVERED: {text}"));
        self.gaps.lock().push(text);
    }

    /// Returns an unused slot for a new member, if the plan has one left.
    pub(crate) fn fresh(&self) -> Option<usize> {
        let slot = self.next.fetch_add(1, Ordering::Relaxed);
        (slot <= self.plan.members + self.plan.spare).then_some(slot)
    }

    /// Waits until a member exits by itself, and returns its exit status.
    pub(crate) async fn ended(&self, member: usize, within: Duration) -> Option<ExitStatus> {
        wait::within(within, || async { self.cluster.lock().ended(member) }).await
    }

    /// Waits until a member answers a linearizable read.
    pub(crate) async fn serves(&self, member: usize, within: Duration) -> Option<()> {
        let read = || async {
            let client = Client::new(member, Duration::from_secs(1));
            client.range(get(PREFIX, false)).await.ok().map(drop)
        };
        wait::within(within, read).await
    }

    pub(crate) fn begin_step(&self) -> Begun {
        Begun {
            from: self.clock.seconds(),
            start: self.clock.now(),
            dropped: self.fabric.counts().1,
        }
    }

    /// The step from `begun` until now.
    pub(crate) fn step(&self, name: impl Into<String>, begun: Begun) -> Step {
        Step {
            name: name.into(),
            from: begun.from,
            to: self.clock.seconds(),
            dropped: self.fabric.counts().1 - begun.dropped,
            writes: self.writes(begun.start, self.clock.now()),
            ..Step::default()
        }
    }

    /// The number of writes acknowledged between two times.
    pub(crate) fn writes(&self, from: u64, to: u64) -> usize {
        self.load
            .ops
            .with(|ops| ops.iter().filter(|op| op.wrote() && op.end >= from && op.end < to).count())
    }

    /// Waits until every member runs and answers a linearizable read and then a serializable read
    /// that is not older. Returns how many seconds that took, or none after `within`.
    pub(crate) async fn converge(&self, within: Duration) -> Option<f64> {
        let start = self.clock.seconds();
        wait::within(within, || async {
            self.converged().await.then(|| self.clock.seconds() - start)
        })
        .await
    }

    async fn converged(&self) -> bool {
        let running = self.cluster.lock().running();
        let members = self.load.members.read().clone();
        let mut newest = 0;
        for local in [false, true] {
            for member in members.iter().filter(|member| running.contains(member)) {
                let client = Client::new(*member, Duration::from_secs(1));
                let Ok(answer) = client.range(get(PREFIX, local)).await else { return false };
                if local && answer.revision < newest {
                    return false;
                }
                newest = newest.max(answer.revision);
            }
        }
        members.iter().all(|member| running.contains(member))
    }
}

/// Counts operations by kind and outcome: ok, fail, unknown.
pub(crate) fn tally(history: &History) -> std::collections::BTreeMap<&'static str, [usize; 3]> {
    let mut table: std::collections::BTreeMap<&'static str, [usize; 3]> = Default::default();
    for op in &history.ops {
        let column = match op.outcome {
            Outcome::Ok => 0,
            Outcome::Fail => 1,
            Outcome::Unknown => 2,
        };
        table.entry(op.call.kind()).or_default()[column] += 1;
    }
    table
}

/// Returns the path of a run directory given on the command line, if it exists.
pub(crate) fn existing(path: &str) -> Result<&Path, String> {
    let path = Path::new(path);
    if path.is_dir() { Ok(path) } else { Err(format!("no run directory at {}", path.display())) }
}
