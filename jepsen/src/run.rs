//! One run from start to end: starts the network, the members, the load, the watchers and the
//! monitor; later heals the cluster, compares the members, runs the checks and writes the report.
//! Commands decide what happens in between.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinHandle;

use kelson_image::Kind;

use crate::args::Args;
use crate::attack::FaultRecord;
use crate::capture::CAPTURE;
use crate::check::{self, Violation};
use crate::client::{Client, PREFIX, get, list};
use crate::cluster::{Cluster, Setup, Target};
use crate::dial;
use crate::fabric::{CONTROLLER, Fabric};
use crate::history::{Call, Clock, Final, History, Outcome, Recorder, SPARSE};
use crate::monitor::Monitor;
use crate::watcher::Watchers;
use crate::workload::{self, Load, Shape};
use crate::{report, swap, sys};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Name of the command; part of the run directory's name.
    pub(crate) name: String,
    pub(crate) target: Target,
    pub(crate) bin: PathBuf,
    /// Number of members at the start.
    pub(crate) members: usize,
    /// How many of them run etcd beside Kelson, and with which program.
    pub(crate) etcd_members: usize,
    pub(crate) etcd_bin: PathBuf,
    /// Number of places in the network for members that join later.
    pub(crate) spare: usize,
    /// Additional flags for the members.
    pub(crate) extra: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) store: PathBuf,
    /// Keep the data directories even if the run finds no violation.
    pub(crate) keep: bool,
    /// Send linearizable reads as serializable ones, to prove that the checks find stale answers.
    pub(crate) local_reads: bool,
    /// The run directory, if it is not named after the command and the seed.
    pub(crate) into: Option<PathBuf>,
    /// File system for each member's own disk image; none for data in the run directory.
    pub(crate) disk: Option<Kind>,
    /// The fault library to preload into members.
    pub(crate) shim: Option<PathBuf>,
    /// Use the loopback device instead of network namespaces.
    pub(crate) rootless: bool,
    /// Clients and members use TLS.
    pub(crate) tls: bool,
}

impl Plan {
    /// Parses the options that all commands share.
    pub(crate) fn from_args(name: &str, args: &mut Args) -> Result<Self, String> {
        let target = match args.text("target", "kelson")?.as_str() {
            "kelson" => Target::Kelson,
            "etcd" => Target::Etcd,
            other => return Err(format!("--target is kelson or etcd, not {other:?}")),
        };
        let default = target.default_bin().display().to_string();
        let members = args.number("members", 3)? as usize;
        if !(1..=7).contains(&members) {
            return Err("--members is 1 to 7".into());
        }
        let etcd_members = args.number("etcd-members", 0)? as usize;
        if etcd_members >= members || (etcd_members > 0 && target == Target::Etcd) {
            return Err(
                "--etcd-members needs the target kelson, and leaves one member to it".into()
            );
        }
        let etcd_bin = args.text("etcd-bin", &Target::Etcd.default_bin().display().to_string())?;
        let time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let time = time.map_or(1, |since| since.as_millis() as u64);
        let store = std::env::temp_dir().join("kelson-jepsen").display().to_string();
        let into = args.text("into", "")?;
        Ok(Self {
            name: name.to_owned(),
            target,
            bin: PathBuf::from(args.text("bin", &default)?),
            members,
            etcd_members,
            etcd_bin: PathBuf::from(etcd_bin),
            spare: 0,
            extra: args.many("flag"),
            seed: args.number("seed", time)?,
            store: PathBuf::from(args.text("store", &store)?),
            keep: args.switch("keep-data"),
            local_reads: args.switch("sabotage-local-reads"),
            into: (!into.is_empty()).then(|| PathBuf::from(into)),
            disk: None,
            shim: None,
            rootless: false,
            tls: args.switch("tls"),
        })
    }
}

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
    gaps: Mutex<Vec<String>>,
    /// The place of the next member that joins.
    next: AtomicUsize,
    /// Revisions before this one may be compacted.
    pub(crate) compacted: AtomicI64,
    clients: Mutex<Vec<JoinHandle<()>>>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub(crate) violations: Vec<Violation>,
    pub(crate) findings: Vec<String>,
    /// Planned tests that did not happen. A run with gaps has not passed.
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
    pub(crate) fn end(&self) -> Result<bool, String> {
        match self.gaps.first().filter(|_| self.found_nothing()) {
            Some(gap) => Err(format!("not all was tested: {gap}")),
            None => Ok(self.found_nothing()),
        }
    }
}

/// Creates the network, moves this thread into the harness's place and runs `work` there. The
/// threads of the runtime inherit the place.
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
    if plan.disk.is_some() {
        sys::own_mounts()
            .map_err(|error| io::Error::other(format!("mounting images needs root: {error}")))?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(work(fabric));
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

impl Run {
    /// Starts the members and waits until each answers requests.
    pub(crate) async fn start(plan: Plan, fabric: Fabric) -> io::Result<Self> {
        let named = format!("{}-{}-{}", plan.name, plan.target.name(), plan.seed);
        let dir = plan.into.clone().unwrap_or_else(|| plan.store.join(named));
        std::fs::create_dir_all(&dir)?;
        println!("run directory {}", dir.display());
        let mut extra = plan.extra.clone();
        if plan.tls {
            extra.extend(dial::use_tls(&dir)?);
        }
        report::describe(&plan, &dir)?;
        let setup = Setup {
            target: plan.target,
            bin: plan.bin.clone(),
            etcd_bin: plan.etcd_bin.clone(),
            extra,
            dir: dir.clone(),
            disk: plan.disk,
            shim: plan.shim.clone(),
        };
        let mut cluster = Cluster::new(setup, fabric.clone())?;
        let members: Vec<usize> = (1..=plan.members).collect();
        if plan.etcd_members > 0 {
            // Only etcd founds a cluster that both kinds can share.
            cluster.etcds.extend(&members);
        }
        for member in &members {
            cluster.start(*member, &members, false)?;
        }
        let clock = Clock::start();
        let file = |name: &str| dir.join(name);
        let ops = Recorder::create(&file("history.jsonl"))?;
        let notes = Recorder::create(&file("notes.jsonl"))?;
        let load = Arc::new(Load::new(clock, ops, notes, members.clone(), &plan));
        let watchers = Watchers::new(clock, Recorder::create(&file("watch.jsonl"))?);
        let monitor = Monitor::new(clock, Recorder::create(&file("leaders.jsonl"))?);
        let steps = Recorder::create(&file("steps.jsonl"))?;
        let faults = Recorder::create(&file("faults.jsonl"))?;
        let run = Self {
            next: AtomicUsize::new(plan.members + 1),
            compacted: AtomicI64::new(0),
            plan,
            dir,
            clock,
            fabric,
            cluster: Mutex::new(cluster),
            load,
            watchers,
            monitor,
            steps,
            faults,
            findings: Mutex::default(),
            gaps: Mutex::default(),
            clients: Mutex::default(),
        };
        for member in &members {
            run.monitor.watch(*member);
        }
        let ready = tokio::select! {
            ready = run.converge(Duration::from_secs(30)) => ready,
            never = run.until_exit() => never,
        };
        let leader = match ready {
            Some(_) => run.monitor.settled(Duration::from_secs(10)).await,
            None => None,
        };
        if leader.is_none() {
            run.cluster.lock().stop(true)?;
            let logs = run.dir.display();
            return Err(io::Error::other(format!("the members never served; logs in {logs}")));
        }
        if run.plan.etcd_members > 0 {
            for member in &members[run.plan.etcd_members..] {
                swap::to_kelson(&run, *member).await?;
                swap::until_healthy(&run, *member).await?;
            }
        }
        Ok(run)
    }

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

    /// Returns none once a member has exited by itself.
    async fn until_exit(&self) -> Option<f64> {
        while self.cluster.lock().deaths().is_empty() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        None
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

    /// Returns an unused place for a new member, if the plan has one left.
    pub(crate) fn fresh(&self) -> Option<usize> {
        let place = self.next.fetch_add(1, Ordering::Relaxed);
        (place <= self.plan.members + self.plan.spare).then_some(place)
    }

    /// Waits until a member exits by itself, and returns its exit status.
    pub(crate) async fn ended(&self, member: usize, within: Duration) -> Option<ExitStatus> {
        let deadline = tokio::time::Instant::now() + within;
        loop {
            let status = self.cluster.lock().ended(member);
            if status.is_some() || tokio::time::Instant::now() > deadline {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until a member answers a linearizable read.
    pub(crate) async fn serves(&self, member: usize, within: Duration) -> Option<()> {
        let deadline = tokio::time::Instant::now() + within;
        loop {
            let client = Client::new(member, Duration::from_secs(1));
            if client.range(get(PREFIX, false)).await.is_ok() {
                return Some(());
            }
            if tokio::time::Instant::now() > deadline {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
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
        let deadline = tokio::time::Instant::now() + within;
        loop {
            if self.converged().await {
                return Some(self.clock.seconds() - start);
            }
            if tokio::time::Instant::now() > deadline {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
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

    /// Stops the load, heals the network, waits until the members agree, runs the checks and writes
    /// the report.
    pub(crate) async fn finish(&self, summary: report::Extra) -> io::Result<Verdict> {
        self.fabric.heal();
        self.load.stop();
        let clients = std::mem::take(&mut *self.clients.lock());
        futures::future::join_all(clients).await;
        if self.converge(Duration::from_secs(60)).await.is_none() {
            self.finding("not all members serve a minute after the last fault".into());
        }
        self.mark_end().await;
        let finals = self.finals().await;
        self.watchers.stop();
        let lines = Recorder::create(&self.dir.join("finals.jsonl"))?;
        finals.iter().for_each(|last| lines.add(last.clone()));
        let history = History {
            ops: self.load.ops.all()?,
            watches: self.watchers.records().all()?,
            finals: lines.all()?,
            notes: self.load.notes.all()?,
            leaders: self.monitor.sightings().all()?,
            sparse: self.dir.join(SPARSE).exists(),
        };
        for (member, status) in self.cluster.lock().deaths() {
            self.finding(format!("member {member} ended by itself: {status}"));
        }
        for alarm in self.cluster.lock().alarms().into_iter().take(10) {
            self.finding(format!("log of {alarm}"));
        }
        let violations = check::judge(&history);
        if !self.faults.all()?.is_empty() {
            self.report_unused_calls(&history);
        }
        let (findings, gaps) = (self.findings.lock().clone(), self.gaps.lock().clone());
        let verdict = Verdict { violations, findings, gaps };
        self.steps.all()?;
        self.monitor.flush()?;
        let keep = self.plan.keep || !verdict.found_nothing();
        self.cluster.lock().stop(keep)?;
        if !keep {
            std::fs::remove_file(self.dir.join(CAPTURE)).ok();
        }
        report::write(self, &history, &verdict, summary)?;
        Ok(verdict)
    }

    /// Reports kinds of operations that never succeeded. Promotions are exempt, because the
    /// learners of the members workload never start.
    fn report_unused_calls(&self, history: &History) {
        for (kind, [ok, fail, unknown]) in tally(history) {
            if ok == 0 && kind != "member-promote" {
                self.gap(format!("no {kind} succeeded: {fail} failed, {unknown} unknown"));
            }
        }
    }

    /// Writes a last value, so that the newest revision is one that the watchers receive.
    async fn mark_end(&self) {
        for _ in 0..10 {
            let member = self.load.members.read()[0];
            let client = Client::new(member, Duration::from_secs(5));
            let process = self.load.process();
            // Use a new value for each attempt, because an attempt without an answer may still take
            // effect.
            let call = Call::Put { key: format!("{PREFIX}end"), value: format!("{process}.end") };
            if self.load.perform(&client, process, member, call).await.outcome == Outcome::Ok {
                return;
            }
        }
        self.finding("ten writes at the end were not answered".into());
    }

    /// Reads the state of every member at one revision.
    async fn finals(&self) -> Vec<Final> {
        let mut finals = Vec::new();
        let members = self.load.members.read().clone();
        let mut revision = 0;
        for member in &members {
            let client = Client::new(*member, Duration::from_secs(5));
            if let Ok(answer) = client.range(get(PREFIX, false)).await {
                revision = answer.revision.max(revision);
            }
        }
        self.watched(&members, revision).await;
        for member in members {
            let mut last = self.final_state(member, revision).await;
            // On a busy machine an election may still interrupt the questions.
            for _ in 0..10 {
                if last.is_ok() {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                last = self.final_state(member, revision).await;
            }
            match last {
                Ok(last) => finals.push(last),
                Err(status) => self.finding(format!("member {member}, last questions: {status}")),
            }
        }
        finals
    }

    /// Waits up to a minute until all watchers have received the revision.
    async fn watched(&self, members: &[usize], revision: i64) {
        for _ in 0..600 {
            if members.iter().all(|member| self.watchers.reached(*member) >= revision) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn final_state(&self, member: usize, revision: i64) -> Result<Final, tonic::Status> {
        // The timeout is long because computing the hash reads the whole store.
        let client = Client::new(member, Duration::from_secs(120));
        let hash = client.hash_kv(revision).await?;
        let mut all = list(PREFIX, true);
        all.revision = revision;
        let rows = client.range(all).await?.rows;
        Ok(Final {
            member,
            revision,
            hash: hash.hash,
            compacted: hash.compact_revision,
            rows,
            watched: self.watchers.reached(member),
        })
    }
}

/// Percentiles by the nearest-rank method.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Spread {
    pub(crate) count: usize,
    pub(crate) median: f64,
    pub(crate) p99: f64,
    pub(crate) max: f64,
}

impl Spread {
    pub(crate) fn of(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let Some(last) = values.last() else { return Self::default() };
        let rank = |share: f64| {
            let index = (share * values.len() as f64).ceil() as usize;
            values[index.clamp(1, values.len()) - 1]
        };
        Self { count: values.len(), median: rank(0.5), p99: rank(0.99), max: *last }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_values_that_were_measured() {
        let spread = Spread::of((1..=50).map(f64::from).collect());
        assert_eq!((spread.median, spread.p99, spread.max), (25.0, 50.0, 50.0));
        let two = Spread::of(vec![2.0, 1.0]);
        assert_eq!((two.count, two.median, two.p99), (2, 1.0, 2.0));
    }
}
