//! The lab's main loop. It owns the members' processes, handles commands, reports and signals one
//! at a time, and updates the output. `actions` implements the commands; this module keeps the
//! state of the members and stops everything in order.
//!
//! Only this loop starts processes, on the thread that called [`run`], because a member is killed
//! when the thread that started it ends (see `process`).

mod overview;

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use kelson_client::{Address, Connector};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval};
use tonic::transport::Channel;

use super::certs::Certs;
use super::control;
use super::control::{CommandResult, ControlSocket, ShellRequest};
use super::dir::{LabDir, MemberAddresses, MemberRecord, name};
use super::fsync::FsyncTimes;
use super::links::{AdvertisedPort, Links};
use super::probe::{MemberProbe, MemberStatus, PERIOD, ProbeReport};
use super::process::MemberProcess;
use super::screen::{Input, UserInterface};
use super::view::LabView;

/// Longest time for all members to shut down; the server's own limit is half of it.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// If the user quits again after this time, the members are killed.
const KILL_AFTER: Duration = Duration::from_secs(1);
/// Most events that the live view keeps.
const EVENTS_MAX: usize = 200;
/// Length of the queues to the main loop. If one is full, its senders wait.
const QUEUE_LEN: usize = 64;

/// Where the reply to a command goes.
pub(crate) enum ReplyTo {
    /// To another shell.
    Shell(oneshot::Sender<CommandResult>),
    /// To the lab's own terminal or standard output.
    Terminal,
    /// Nowhere: the result is only logged as an event.
    Nobody,
}

/// The result of a task outside the main loop.
pub(crate) enum TaskResult {
    /// The cluster has accepted a new member, so it can be started.
    Added {
        /// Its settings.
        entry: MemberRecord,
        /// Whether to promote it once it has caught up.
        promote: bool,
        /// Where the reply goes.
        reply: ReplyTo,
    },
    /// The cluster has removed a member.
    Removed {
        /// Its number.
        number: u16,
        /// Where the reply goes.
        reply: ReplyTo,
    },
    /// A member could not be added or removed.
    Failed {
        /// The reason.
        result: CommandResult,
        /// Where the reply goes.
        reply: ReplyTo,
    },
    /// The promotion of a member has ended.
    Promoted {
        /// Whether it has a vote.
        result: CommandResult,
        /// Where the reply goes.
        reply: ReplyTo,
    },
}

/// One member of the lab.
pub(crate) struct LabMember {
    pub(crate) entry: MemberRecord,
    pub(crate) addresses: MemberAddresses,
    pub(crate) process: Option<MemberProcess>,
    /// How the last process ended.
    pub(crate) ended: String,
    /// SIGTERM was sent.
    pub(crate) stopping: bool,
    /// Start the member again once its process has ended.
    pub(crate) restart: bool,
    /// Replies that wait for the process to end.
    pub(crate) waiting: Vec<ReplyTo>,
    pub(crate) channel: Channel,
    status: Option<MemberStatus>,
    /// When the last answer arrived; `None` if the current process has not answered yet.
    last_answer: Option<Instant>,
    fsync: FsyncTimes,
    _link: AdvertisedPort,
    _probe: MemberProbe,
}

/// The state of a running lab.
pub(crate) struct RunningLab {
    pub(crate) lab_dir: LabDir,
    pub(crate) certs: Option<Certs>,
    connector: Connector,
    pub(crate) links: Links,
    pub(crate) members: BTreeMap<u16, LabMember>,
    /// Number of membership changes in progress. The command `wait` waits for them too.
    pub(crate) changes_in_progress: usize,
    /// How many of them add or remove a member. The members run until these results are recorded.
    pub(crate) unrecorded: usize,
    /// Replies to `wait`, each with its deadline.
    pub(crate) waiting: Vec<(Instant, ReplyTo)>,
    reports: mpsc::Sender<ProbeReport>,
    pub(crate) task_results: mpsc::Sender<TaskResult>,
    /// When the user first asked to quit.
    quitting: Option<Instant>,
    quit_replies: Vec<ReplyTo>,
    last_leader: (u64, u64),
    ui: UserInterface,
}

/// Runs a lab until it is told to end, and then stops its members.
///
/// # Errors
/// A message for the user. Nothing is left running.
pub(crate) async fn run(lab_dir: LabDir, plain: bool) -> Result<(), String> {
    let (reports, mut reports_rx) = mpsc::channel(QUEUE_LEN);
    let (task_results, mut task_results_rx) = mpsc::channel(QUEUE_LEN);
    let (requests, mut requests_rx) = mpsc::channel(QUEUE_LEN);
    let failed = |error: std::io::Error| format!("cannot handle signals: {error}");
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    let mut child = signal(SignalKind::child()).map_err(failed)?;

    let socket = control::listen(&lab_dir.path, requests)?;
    let mut host = RunningLab::new(lab_dir, reports, task_results)?;
    host.start_all().await?;
    crate::output::print_text(&host.banner());
    let mut inputs = host.ui.open(plain)?;
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !host.finished() {
        // Signals that end the lab or a member have priority. Reports come last, because they
        // arrive all the time.
        tokio::select! {
            biased;
            _ = terminate.recv() => host.quit(None),
            _ = interrupt.recv() => host.quit(None),
            _ = hangup.recv() => host.quit(None),
            _ = child.recv() => host.reap(),
            Some(input) = inputs.recv() => host.input(input),
            Some(ShellRequest { command, reply }) = requests_rx.recv() => {
                host.run_command(command, ReplyTo::Shell(reply));
            }
            Some(result) = task_results_rx.recv() => host.handle_task_result(result).await,
            _ = ticks.tick() => host.tick(),
            Some(report) = reports_rx.recv() => host.take_report(report),
        }
    }
    host.end(socket).await;
    Ok(())
}

impl RunningLab {
    fn new(
        lab_dir: LabDir,
        reports: mpsc::Sender<ProbeReport>,
        task_results: mpsc::Sender<TaskResult>,
    ) -> Result<Self, String> {
        let certs = lab_dir.record.tls.then(|| Certs::ensure(lab_dir.tls_dir())).transpose()?;
        let connector = Connector::new(certs.as_ref().map(Certs::client_files).unwrap_or_default());
        let connector = connector.map_err(|error| {
            format!("cannot use the certificates in {}: {error}", lab_dir.tls_dir().display())
        })?;
        Ok(Self {
            lab_dir,
            certs,
            connector,
            links: Links::default(),
            members: BTreeMap::new(),
            changes_in_progress: 0,
            unrecorded: 0,
            waiting: Vec::new(),
            reports,
            task_results,
            quitting: None,
            quit_replies: Vec::new(),
            last_leader: (0, 0),
            ui: UserInterface::default(),
        })
    }

    async fn start_all(&mut self) -> Result<(), String> {
        for entry in self.lab_dir.record.members.clone() {
            self.connect_member(entry).await?;
        }
        let numbers: Vec<u16> = self.members.keys().copied().collect();
        numbers.into_iter().try_for_each(|number| self.start(number).map(drop))
    }

    /// Opens a member's link and starts to poll it. This does not start its process.
    pub(crate) async fn connect_member(&mut self, entry: MemberRecord) -> Result<(), String> {
        let number = entry.number;
        let addresses = self.lab_dir.record.addresses(number);
        let link = self.links.open(number, addresses.advertised, addresses.peer).await?;
        let address = Address::parse(&self.lab_dir.record.url(addresses.client));
        let probe =
            MemberProbe::start(number, addresses, &address, &self.connector, self.reports.clone())?;
        let member = LabMember {
            entry,
            addresses,
            process: None,
            ended: "not started".to_owned(),
            stopping: false,
            restart: false,
            waiting: Vec::new(),
            channel: self.connector.channel(&address)?,
            status: None,
            last_answer: None,
            fsync: FsyncTimes::default(),
            _link: link,
            _probe: probe,
        };
        self.members.insert(number, member);
        Ok(())
    }

    /// Starts a member's process and returns its id.
    pub(crate) fn start(&mut self, number: u16) -> Result<u32, String> {
        let member = self.members.get_mut(&number).ok_or("no such member")?;
        let process = MemberProcess::start(&self.lab_dir, &member.entry, self.certs.as_ref())?;
        let pid = process.pid();
        member.process = Some(process);
        member.stopping = false;
        member.restart = false;
        member.last_answer = None;
        self.links.set_pid(number, Some(pid));
        Ok(pid)
    }

    /// Handles members whose process has ended.
    fn reap(&mut self) {
        let numbers: Vec<u16> = self.members.keys().copied().collect();
        for number in numbers {
            let Some(member) = self.members.get_mut(&number) else { continue };
            let Some(how) = member.process.as_mut().and_then(MemberProcess::ended) else {
                continue;
            };
            member.process = None;
            member.ended.clone_from(&how);
            member.stopping = false;
            member.last_answer = None;
            let restart = member.restart;
            let replies = std::mem::take(&mut member.waiting);
            self.links.set_pid(number, None);
            let name = name(number);
            let result = if restart && self.quitting.is_none() {
                self.start(number).map(|pid| format!("{name} restarted as process {pid}"))
            } else {
                Ok(format!("{name} {how}"))
            };
            if replies.is_empty() {
                self.event(&match &result {
                    Ok(text) | Err(text) => text.clone(),
                });
            }
            replies.into_iter().for_each(|reply| self.reply(reply, result.clone()));
        }
    }

    fn take_report(&mut self, report: ProbeReport) {
        let Some(member) = self.members.get_mut(&report.number) else { return };
        if let Some(times) = report.fsync {
            member.fsync = times;
        }
        if let (Some(status), true) = (report.status, member.process.is_some()) {
            // This may be an answer of the previous process. The next report then corrects it.
            member.status = Some(status);
            member.last_answer = Some(Instant::now());
        }
        let leader = self.leader().unwrap_or_default();
        if leader != self.last_leader && leader.0 >= self.last_leader.0 && leader.1 != 0 {
            self.last_leader = leader;
            if let Some(number) = self.leader_number() {
                self.event(&format!("{} leads in term {}", name(number), leader.0));
            }
        }
    }

    fn tick(&mut self) {
        self.reap();
        self.answer_waiting();
        if self.quitting.is_some_and(|since| since.elapsed() > STOP_TIMEOUT) {
            self.signal_all(Signal::KILL);
        }
        if self.ui.is_screen() {
            let view = self.view();
            self.draw(&view);
        }
    }

    fn answer_waiting(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let all_serving = self.all_serving();
        let now = Instant::now();
        for (deadline, reply) in std::mem::take(&mut self.waiting) {
            match &all_serving {
                Ok(true) => {
                    let summary = self.view().summary();
                    self.show(reply, summary);
                }
                Err(text) => self.reply(reply, Err(text.clone())),
                Ok(false) if now > deadline => {
                    let text = format!("not all members serve yet:\n{}", self.view().text());
                    self.reply(reply, Err(text));
                }
                Ok(false) => self.waiting.push((deadline, reply)),
            }
        }
    }

    fn input(&mut self, input: Input) {
        let view = self.view();
        if let Some(asked) = self.ui.take(input, &view) {
            match asked {
                Ok(command) => self.run_command(command, ReplyTo::Terminal),
                Err(text) => self.reply(ReplyTo::Terminal, Err(text)),
            }
        }
        self.draw(&view);
    }

    fn draw(&mut self, view: &LabView) {
        // A terminal can disappear without a signal. The lab then ends, because nobody can use it.
        if !self.ui.draw(view) && !self.is_quitting() {
            self.quit(None);
        }
    }

    /// Sends the reply to a command, and logs a success as an event.
    pub(crate) fn reply(&mut self, reply: ReplyTo, result: CommandResult) {
        match reply {
            ReplyTo::Terminal => {
                if let Ok(text) = &result {
                    self.ui.log_reply(stamped(text), EVENTS_MAX);
                }
                self.ui.tell(result);
            }
            ReplyTo::Nobody => match &result {
                Ok(text) | Err(text) => self.event(text),
            },
            ReplyTo::Shell(shell) => {
                if let Ok(text) = &result {
                    self.event(text.lines().next().unwrap_or_default());
                }
                // The other shell may have been interrupted.
                let _gone = shell.send(result);
            }
        }
    }

    /// Replies to a query. Nothing has changed, so no event is logged.
    pub(crate) fn show(&mut self, reply: ReplyTo, text: String) {
        match reply {
            ReplyTo::Terminal => self.ui.show(text),
            ReplyTo::Nobody => {}
            ReplyTo::Shell(shell) => {
                let _gone = shell.send(Ok(text));
            }
        }
    }

    /// Logs an event.
    pub(crate) fn event(&mut self, text: &str) {
        self.ui.event(stamped(text), EVENTS_MAX);
    }

    /// Stops all members in order, after any addition or removal in progress. If called again after
    /// [`KILL_AFTER`], kills them.
    pub(crate) fn quit(&mut self, reply: Option<ReplyTo>) {
        self.quit_replies.extend(reply);
        if let Some(since) = self.quitting {
            // Closing a terminal can send two signals at once.
            if since.elapsed() > KILL_AFTER {
                self.signal_all(Signal::KILL);
            }
            return;
        }
        self.quitting = Some(Instant::now());
        if self.unrecorded == 0 {
            self.stop_all();
        } else {
            self.event("the lab ends once the cluster has changed its members");
        }
    }

    /// Sends SIGTERM to all members. From now on they have [`STOP_TIMEOUT`].
    pub(crate) fn stop_all(&mut self) {
        self.quitting = Some(Instant::now());
        self.event("stopping all members");
        self.signal_all(Signal::TERM);
        // A paused member cannot handle SIGTERM before it continues.
        self.signal_all(Signal::CONT);
        for member in self.members.values_mut() {
            member.stopping = member.process.is_some();
            member.restart = false;
        }
    }

    /// Whether the lab is ending.
    pub(crate) fn is_quitting(&self) -> bool {
        self.quitting.is_some()
    }

    fn signal_all(&self, signal: Signal) {
        let processes = self.members.values().filter_map(|member| member.process.as_ref());
        processes.for_each(|process| process.signal(signal));
    }

    fn finished(&self) -> bool {
        // Once all members have ended, the tasks that change the membership return at once. The
        // limit is for a task that has panicked.
        let is_due = |since: Instant| self.unrecorded == 0 || since.elapsed() > 2 * STOP_TIMEOUT;
        self.quitting.is_some_and(is_due)
            && self.members.values().all(|member| member.process.is_none())
    }

    async fn end(mut self, socket: ControlSocket) {
        self.ui.close();
        let dir = self.lab_dir.path.display().to_string();
        let text = format!("all members have stopped; 'kelson lab --dir {dir}' brings them back");
        crate::output::print_text(&text);
        let replies = std::mem::take(&mut self.quit_replies);
        // Unlock the directory before the reply, so that the other shell can start the next lab at
        // once.
        drop(self);
        for reply in replies {
            if let ReplyTo::Shell(shell) = reply {
                let _gone = shell.send(Ok(text.clone()));
            }
        }
        socket.drain().await;
    }
}

/// Adds the time of day in UTC, as in the members' logs.
fn stamped(text: &str) -> String {
    format!("{} {text}", &kelson_report::text::timestamp(SystemTime::now())[11..19])
}
