//! The machines of one cluster. Each has a slot of the network, a data directory and a binary, which a
//! supervisor keeps running as systemd would. The supervisor also checks each end of a process.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kelson_fabric::{Fabric, address};
use kelson_testkit::ledger::{Ledger, Load};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rustix::process::Signal;
use tokio::runtime::Handle;

use super::journal::{count, last_line, say, take_steps};
use crate::cluster::Cluster;
use crate::dial::{PEER_PORT, client_url};
use crate::plan::Plan;

/// Time limit for anything that must happen, generous enough for a very busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Most machines of a cluster, with those that have left it.
pub(super) const MACHINES: usize = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Binary {
    #[default]
    Kelson,
    /// The last release of Kelson.
    Old,
    Etcd,
}

/// What the operator knows about a machine.
#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) binary: Binary,
    /// The supervisor keeps its member running.
    pub(super) is_wanted: bool,
    /// The supervisor waits until then.
    pub(super) down_until: Option<Instant>,
    /// The peer port that it advertises. It also listens on the next, to which `member update` moves it.
    pub(super) port: u16,
    /// Its flags describe a new cluster.
    pub(super) is_founder: bool,
    /// It was added, and has not been listed with its name yet.
    pub(super) is_joining: bool,
    /// Its removal was requested.
    pub(super) is_leaving: bool,
    /// Its files were damaged, and it has not healed yet.
    pub(super) is_damaged: bool,
    /// An action has chosen it.
    pub(super) is_claimed: bool,
    pub(super) starts: u32,
}

/// A row of the cluster's list of members.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    pub(super) id: u64,
    pub(super) machine: usize,
    pub(super) url: String,
    pub(super) is_learner: bool,
    pub(super) has_name: bool,
}

/// What stays the same for all members of a cluster.
pub(super) struct Setup {
    /// The release of its etcd members.
    pub(super) release: &'static str,
    pub(super) size: usize,
    /// Members keep so little of their log that they often send snapshots.
    pub(super) has_short_log: bool,
    pub(super) is_strict: bool,
}

impl Setup {
    pub(super) fn max_learners(&self) -> usize {
        if self.release == "3.5" { 1 } else { 2 }
    }

    fn flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--strict-reconfig-check={}", self.is_strict)];
        if self.max_learners() > 1 {
            flags.push(format!("--max-learners={}", self.max_learners()));
        }
        if self.has_short_log {
            let prefix = if self.release == "3.5" { "experimental-" } else { "" };
            flags.push(format!("--{prefix}snapshot-catchup-entries=10"));
            flags.push("--snapshot-count=50".to_owned());
        }
        flags
    }
}

pub(super) fn url_at(machine: usize, port: u16) -> String {
    format!("http://{}:{port}", address(machine))
}

pub(super) struct Site {
    pub(super) setup: Setup,
    pub(super) plan: Plan,
    pub(super) fabric: Fabric,
    pub(super) runtime: Handle,
    /// The list of members as it was last seen.
    pub(super) roster: Mutex<Vec<Row>>,
    /// The ids whose removal the cluster has confirmed.
    pub(super) removed: Mutex<Vec<u64>>,
    /// Each command of the operator shares it. Whoever needs a time without other commands takes it
    /// alone.
    pub(super) floor: RwLock<()>,
    /// Rises when a new cluster takes the place of the former one.
    pub(super) era: AtomicU32,
    /// Numbers the cluster token.
    pub(super) token: AtomicU32,
    /// The number of commands that have succeeded.
    pub(super) commands: AtomicU32,
    pub(super) cluster: Mutex<Cluster>,
    states: Vec<Mutex<State>>,
    /// Held by whoever starts or ends the process of a machine, or works on its files.
    hands: Vec<Mutex<()>>,
    used: AtomicUsize,
    writes: Mutex<(Ledger, Vec<Load>)>,
    violation: OnceLock<String>,
}

impl Site {
    /// Plays on a new site. After a violation, its directory stays and the error names it.
    pub(super) fn run(
        plan: &Plan,
        fabric: &Fabric,
        name: &str,
        setup: Setup,
        play: impl FnOnce(&Site),
    ) -> Result<(), String> {
        let plan = Plan { into: Some(plan.dir().join(name)), ..plan.clone() };
        let dir = plan.dir();
        say(format!("logs and data: {}", dir.display()));
        // An earlier run with this seed may have left members.
        std::fs::remove_dir_all(&dir).ok();
        let site = Site::new(plan, fabric, setup);
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let supervisor = scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) && !site.is_broken() {
                    site.machines().for_each(|machine| site.supervise(machine));
                    std::thread::sleep(Duration::from_millis(100));
                }
            });
            let played = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| play(&site)));
            is_over.store(true, Ordering::Relaxed);
            if played.is_err() || supervisor.join().is_err() {
                site.violate("the test itself has panicked");
            }
        });
        count("in all", "acknowledged writes", site.with_ledger(|it| it.acknowledged()));
        site.writes.lock().1.iter().for_each(Load::halt);
        site.cluster.lock().stop(true).expect("end the members");
        std::fs::write(dir.join("steps"), take_steps()).expect("write the steps");
        if let Some(violation) = site.violation.get() {
            return Err(format!("{violation}\n  logs and data: {}", dir.display()));
        }
        if !site.plan.keep {
            std::fs::remove_dir_all(dir).expect("remove the data");
        }
        Ok(())
    }

    fn new(mut plan: Plan, fabric: &Fabric, setup: Setup) -> Site {
        if setup.release != "3.7" {
            plan.etcd_bin.set_file_name(format!("etcd-{}", setup.release));
        }
        plan.extra.splice(..0, setup.flags());
        let cluster = Cluster::new(plan.setup(), fabric.clone()).expect("the binary is there");
        Site {
            setup,
            plan,
            fabric: fabric.clone(),
            runtime: Handle::current(),
            roster: Mutex::default(),
            removed: Mutex::default(),
            floor: RwLock::default(),
            era: AtomicU32::new(0),
            token: AtomicU32::new(0),
            commands: AtomicU32::new(0),
            cluster: Mutex::new(cluster),
            states: (0..=MACHINES).map(|_| Mutex::default()).collect(),
            hands: (0..=MACHINES).map(|_| Mutex::default()).collect(),
            used: AtomicUsize::new(0),
            writes: Mutex::default(),
            violation: OnceLock::new(),
        }
    }

    /// Records a broken promise. The first one ends the play.
    pub(super) fn violate(&self, text: impl Into<String>) {
        let text = text.into();
        if self.violation.set(text.clone()).is_ok() {
            say(format!("VIOLATION: {text}"));
        }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.violation.get().is_some()
    }

    /// Every machine that has been used.
    pub(super) fn machines(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.used.load(Ordering::SeqCst)
    }

    pub(super) fn wanted(&self) -> Vec<usize> {
        self.machines().filter(|machine| self.state(*machine).is_wanted).collect()
    }

    pub(super) fn new_machine(&self, binary: Binary) -> usize {
        let machine = self.used.fetch_add(1, Ordering::SeqCst) + 1;
        self.set(machine, |it| (it.binary, it.port) = (binary, PEER_PORT));
        self.cluster.lock().equip(machine, &[], false).expect("a folder for the machine");
        machine
    }

    pub(super) fn state(&self, machine: usize) -> State {
        self.states[machine].lock().clone()
    }

    pub(super) fn set<T>(&self, machine: usize, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.states[machine].lock())
    }

    pub(super) fn hand(&self, machine: usize) -> MutexGuard<'_, ()> {
        self.hands[machine].lock()
    }

    pub(super) fn try_hand(&self, machine: usize) -> Option<MutexGuard<'_, ()>> {
        self.hands[machine].try_lock()
    }

    pub(super) fn all_hands(&self) -> Vec<MutexGuard<'_, ()>> {
        self.hands.iter().map(Mutex::lock).collect()
    }

    pub(super) fn peer_url(&self, machine: usize) -> String {
        url_at(machine, self.state(machine).port)
    }

    /// The URLs at which peers reach a machine.
    pub(super) fn peer_urls(&self, machine: usize) -> [String; 2] {
        let port = self.state(machine).port;
        [url_at(machine, port), url_at(machine, port + 1)]
    }

    pub(super) fn data_dir(&self, machine: usize) -> PathBuf {
        self.cluster.lock().data(machine)
    }

    pub(super) fn data_flag(&self, machine: usize) -> String {
        format!("--data-dir={}", self.data_dir(machine).display())
    }

    pub(super) fn token(&self) -> String {
        format!("--initial-cluster-token=era{}", self.token.load(Ordering::SeqCst))
    }

    pub(super) fn runs(&self, machine: usize) -> bool {
        self.cluster.lock().pid(machine).is_some()
    }

    /// Returns false if the member does not run.
    pub(super) fn signal(&self, machine: usize, signal: Signal) -> bool {
        self.cluster.lock().signal(machine, signal).is_ok()
    }

    /// What a member has logged since its last start.
    pub(super) fn log(&self, machine: usize) -> String {
        self.cluster.lock().last_log(machine)
    }

    /// Starts a member. The caller holds its hand, as for [`Site::kill`] and [`Site::stop`].
    pub(super) fn start(&self, machine: usize) {
        let State { binary, is_founder, is_wanted, .. } = self.state(machine);
        let client = client_url(machine);
        let url = self.peer_url(machine);
        let roster = self.roster.lock().clone();
        let others = roster.iter().filter(|row| row.machine != machine);
        let others: String = others.map(|row| format!("m{}={},", row.machine, row.url)).collect();
        // These come after the flags of `Cluster`, and replace them.
        let mut flags = vec![
            format!("--listen-peer-urls={}", self.peer_urls(machine).join(",")),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={others}m{machine}={url}"),
            format!("--initial-cluster-state={}", if is_founder { "new" } else { "existing" }),
            self.token(),
        ];
        if binary != Binary::Etcd {
            flags.push("--auto-heal".to_owned());
        }
        let mut cluster = self.cluster.lock();
        assert!(cluster.pid(machine).is_none(), "m{machine} runs already");
        cluster.etcds.remove(&machine);
        cluster.olds.remove(&machine);
        cluster.etcds.extend((binary == Binary::Etcd).then_some(machine));
        cluster.olds.extend((binary == Binary::Old).then_some(machine));
        cluster.restart_with(machine, &flags).expect("start a member");
        drop(cluster);
        self.set(machine, |it| {
            it.is_wanted = true;
            it.down_until = None;
            it.starts += 1;
        });
        say(format!("    m{machine} starts {binary:?}"));
        if !is_wanted {
            let _entered = self.runtime.enter();
            let mut writes = self.writes.lock();
            let load = writes.0.start_steady(&client, machine);
            writes.1.push(load);
        }
    }

    /// Returns false if the member did not run.
    pub(super) fn kill(&self, machine: usize) -> bool {
        let runs = self.signal(machine, Signal::KILL);
        self.wait_end(machine, Signal::KILL);
        runs
    }

    /// Stops members with SIGTERM, all at once.
    pub(super) fn stop(&self, machines: &[usize]) {
        for &machine in machines {
            if self.signal(machine, Signal::TERM) {
                say(format!("    m{machine} is stopped"));
            }
        }
        machines.iter().for_each(|machine| self.wait_end(*machine, Signal::TERM));
    }

    /// Switches a machine off for good.
    pub(super) fn retire(&self, machine: usize) {
        self.set(machine, |it| it.is_wanted = false);
        self.kill(machine);
    }

    fn wait_end(&self, machine: usize, sent: Signal) {
        let deadline = Instant::now() + TIMEOUT;
        while self.runs(machine) {
            self.notice_end(machine, Some(sent));
            if Instant::now() > deadline {
                self.violate(format!("m{machine} does not end after {sent:?}"));
                self.cluster.lock().kill(machine).expect("a known machine");
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn supervise(&self, machine: usize) {
        let Some(_hand) = self.try_hand(machine) else { return };
        self.notice_end(machine, None);
        let state = self.state(machine);
        let is_due = state.down_until.is_none_or(|until| until <= Instant::now());
        if state.is_wanted && is_due && !self.runs(machine) && !self.is_broken() {
            self.start(machine);
        }
    }

    fn notice_end(&self, machine: usize, sent: Option<Signal>) {
        let mut cluster = self.cluster.lock();
        let Some(status) = cluster.ended(machine) else { return };
        cluster.kill(machine).expect("a known machine");
        drop(cluster);
        let log = self.log(machine);
        if let Some(panic) = log.lines().find(|line| line.contains("panicked at")) {
            return self.violate(format!("m{machine} has panicked: {panic:.400}"));
        }
        if sent.is_some_and(|sent| status.signal() == Some(sent.as_raw()) || status.success()) {
            return;
        }
        let binary = self.state(machine).binary;
        let last = last_line(&log);
        match self.excuse(machine, status, &log) {
            Some(reason) => {
                say(format!("    m{machine} ends, {reason}: {last}"));
                count("members that ended for a documented reason", reason, 1);
                self.set(machine, |it| {
                    it.down_until = Some(Instant::now() + Duration::from_secs(1))
                });
            }
            None => self.violate(format!("m{machine} ({binary:?}) ends with {status}: {last}")),
        }
    }

    /// The documented reason for which a member has ended. Does what the docs say for it.
    fn excuse(&self, machine: usize, status: ExitStatus, log: &str) -> Option<&'static str> {
        let state = self.state(machine);
        // etcd 3.5 panics if a status request arrives right after it has applied its own removal.
        let is_gone = state.binary == Binary::Etcd && log.contains("failed to find local ID");
        if state.is_leaving && is_gone {
            self.set(machine, |it| it.is_wanted = false);
            return Some("removed, with a panic of etcd");
        }
        if state.is_damaged && log.contains("is an older copy") {
            return Some("reverted");
        }
        let code = status.code().filter(|code| *code <= 1)?;
        let end: String = log.lines().rev().take(3).collect();
        if state.is_damaged {
            return Some("damaged");
        }
        if state.is_leaving && log.contains("permanently removed") {
            self.set(machine, |it| it.is_wanted = false);
            return Some("removed");
        }
        let is_early = ["cannot fetch cluster info", "error validating peerURLs"];
        if state.is_joining && is_early.iter().any(|text| end.contains(text)) {
            return Some("cannot join yet");
        }
        let member = self.data_dir(machine).join("member");
        let is_untouched = member.join("snap/db").exists() && !member.join("identity").exists();
        let is_refused = code == 1 && is_untouched && end.contains("changes the members");
        if state.binary != Binary::Etcd && is_refused {
            self.set(machine, |it| it.binary = Binary::Etcd);
            return Some("takeover refused");
        }
        None
    }

    /// Lets the writers finish, and gives the complete ledger to `work`. Then they go on.
    pub(super) fn with_ledger<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut writes = self.writes.lock();
        let (ledger, loads) = &mut *writes;
        loads.iter().for_each(Load::halt);
        loads.drain(..).for_each(|load| self.runtime.block_on(ledger.finish(load)));
        let done = work(ledger);
        let _entered = self.runtime.enter();
        loads.extend(self.wanted().into_iter().map(|at| ledger.start_steady(&client_url(at), at)));
        done
    }

    /// Whether a member acknowledges a write.
    pub(super) fn takes_write(&self, machine: usize) -> bool {
        let endpoint = client_url(machine);
        let mut writes = self.writes.lock();
        self.runtime.block_on(writes.0.write_once(&endpoint)).is_some()
    }
}
