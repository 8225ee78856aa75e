//! Runs a benchmark plan: starts the threads with their connections, measures the time, and stops
//! the threads at the end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use kelson_commands::common::progress::{Progress, Unit};
use kelson_commands::common::signals::StopSignals;
use procfs::process::Process;
use tokio::sync::watch;

use super::connection::{Connection, Endpoints, Phase, Shared};
use super::run::{Plan, Run, Tally};

/// How often the main thread looks after the others.
const TICK: Duration = Duration::from_millis(10);

/// Longest wait for responses after the last call has begun, and for events that do not come.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Where and how to run plans.
pub(super) struct Engine {
    pub(super) endpoints: Endpoints,
    pub(super) connections: usize,
    pub(super) threads: usize,
    /// The servers, if their processor time is wanted.
    pub(super) pids: Vec<i32>,
    /// How long their processor time counts after the last call.
    pub(super) settle: Duration,
    pub(super) signals: StopSignals,
}

/// The result of a run.
pub(super) struct Outcome {
    pub(super) run: Arc<Run>,
    pub(super) tally: Tally,
    pub(super) seconds: f64,
    /// Calls per second, for each second.
    pub(super) rates: Vec<u64>,
    /// Processor time of this process and of the servers. Unit: seconds.
    pub(super) client_cpu: f64,
    pub(super) server_cpu: Option<f64>,
    pub(super) is_interrupted: bool,
}

/// The clock and the counters of a run that makes calls.
struct Running {
    start: Instant,
    client_cpu: f64,
    server_cpu: f64,
    rates: Vec<u64>,
    /// Counted until the last full second.
    counted: u64,
    /// The number of events, and when it last grew.
    events: (u64, Instant),
}

impl Engine {
    /// Runs a plan to its end, or until a signal comes.
    ///
    /// # Errors
    /// A connection cannot be opened, or a process to measure is not there.
    pub(super) async fn run(&mut self, title: &str, plan: Plan) -> Result<Outcome, String> {
        let run = Arc::new(Run::new(plan));
        let (phase, _) = watch::channel(Phase::Preparing);
        let threads = self.start_threads(&run, &phase)?;
        let mut progress = Progress::new(format!("{title}, connecting"), Unit::Calls);
        let mut ticks = tokio::time::interval(TICK);
        let mut running: Option<Running> = None;
        let mut is_interrupted = false;
        while !is_interrupted && !threads.iter().any(JoinHandle::is_finished) {
            tokio::select! {
                () = self.signals.received() => is_interrupted = true,
                _ = ticks.tick() => {}
            }
            if let Some(running) = &mut running {
                running.follow(&run, title, &mut progress);
                if running.is_over(&run) {
                    break;
                }
            } else if run.ready.load(Ordering::Relaxed) == self.connections {
                let client_cpu = own_cpu();
                let server_cpu = cpu_of_all(&self.pids)?;
                running = Some(Running::new(run.start(), client_cpu, server_cpu));
                progress.restart();
                phase.send_replace(Phase::Running);
            }
        }
        drop(progress);
        phase.send_replace(Phase::Stopped);
        let mut tally = Tally::new(&run.plan);
        let mut unanswered = 0;
        for thread in threads {
            let ended = thread.join().map_err(|_| "a thread has failed".to_owned())?;
            let (part, left) = ended?;
            tally.merge(part);
            unanswered += left;
        }
        let Some(running) = running else { return Err("interrupted".to_owned()) };
        if !is_interrupted {
            tally.add_errors("no response", unanswered);
            tally.add_errors("an event has not come", run.missing_events());
        }
        let last = tally.last.unwrap_or(running.start);
        let client_cpu = own_cpu() - running.client_cpu;
        if !is_interrupted {
            tokio::time::sleep(self.settle).await;
        }
        // A server that has ended meanwhile leaves the other figures valid.
        let server_cpu = cpu_of_all(&self.pids).ok().filter(|_| !self.pids.is_empty());
        Ok(Outcome {
            run,
            tally,
            seconds: last.saturating_duration_since(running.start).as_secs_f64(),
            rates: running.rates,
            client_cpu,
            server_cpu: server_cpu.map(|cpu| cpu - running.server_cpu),
            is_interrupted,
        })
    }

    fn start_threads(
        &self,
        run: &Arc<Run>,
        phase: &watch::Sender<Phase>,
    ) -> Result<Vec<JoinHandle<Ended>>, String> {
        let start = |thread| {
            let run = Arc::clone(run);
            let endpoints = self.endpoints.clone();
            let phase = phase.subscribe();
            let count = self.connections;
            let numbers = (thread..count).step_by(self.threads).collect();
            let work = move || drive(&run, &endpoints, phase, numbers, count);
            std::thread::Builder::new().name(format!("bench-{thread}")).spawn(work)
        };
        let threads: Result<_, _> = (0..self.threads).map(start).collect();
        threads.map_err(|error| format!("cannot start a thread: {error}"))
    }
}

impl Running {
    fn new(start: Instant, client_cpu: f64, server_cpu: f64) -> Running {
        let events = (0, start);
        Running { start, client_cpu, server_cpu, rates: Vec::new(), counted: 0, events }
    }

    /// Shows the progress, and notes the rate of each second.
    fn follow(&mut self, run: &Run, title: &str, progress: &mut Progress) {
        let calls = run.calls.load(Ordering::Relaxed);
        let events = run.events.load(Ordering::Relaxed);
        let seconds = self.start.elapsed().as_secs();
        if seconds > self.rates.len() as u64 {
            self.rates.push(calls - self.counted);
            self.counted = calls;
        }
        if events != self.events.0 {
            self.events = (events, Instant::now());
        }
        progress.set_title(match run.plan.duration {
            Some(duration) => format!("{title}, {seconds} of {} s", duration.as_secs()),
            None => title.to_owned(),
        });
        progress.set(calls, run.total().unwrap_or(0));
    }

    fn is_over(&self, run: &Run) -> bool {
        let is_late = run.end().is_some_and(|end| Instant::now() > end + TIMEOUT);
        let is_silent = self.events.1.elapsed() > TIMEOUT;
        run.is_done() || is_silent && (run.is_resting() || is_late)
    }
}

/// What the connections of a thread have counted, and how many calls have no response.
type Ended = Result<(Tally, u64), String>;

/// The work of a thread.
fn drive(
    run: &Run,
    endpoints: &Endpoints,
    mut phase: watch::Receiver<Phase>,
    numbers: Vec<usize>,
    count: usize,
) -> Ended {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
    let shared = Shared::new(Tally::new(&run.plan));
    let unanswered = runtime.block_on(async {
        let connection = |number| Connection::new(number, count, run, endpoints, &shared);
        let mut connections: Vec<_> = numbers.into_iter().map(connection).collect();
        let running = try_join_all(connections.iter_mut().map(|one| one.run(phase.clone())));
        tokio::select! {
            ended = running => {
                ended?;
            }
            _ = phase.wait_for(|phase| *phase == Phase::Stopped) => {}
        }
        Ok::<_, String>(connections.iter().map(Connection::unanswered).sum())
    })?;
    Ok((shared.tally.into_inner(), unanswered))
}

/// CPU time of these processes so far. Unit: seconds.
pub(super) fn cpu_of_all(pids: &[i32]) -> Result<f64, String> {
    let cpu = |pid: &i32| {
        let process = Process::new(*pid).and_then(|process| cpu_of(&process));
        process.map_err(|error| format!("cannot measure the process {pid}: {error}"))
    };
    pids.iter().map(cpu).sum()
}

fn cpu_of(process: &Process) -> procfs::ProcResult<f64> {
    let stat = process.stat()?;
    Ok((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
}

pub(super) fn own_cpu() -> f64 {
    Process::myself().and_then(|process| cpu_of(&process)).unwrap_or(0.0)
}
