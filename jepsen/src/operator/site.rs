//! The machines of one cluster. Each has a loopback address, a data directory and a binary, which a
//! supervisor keeps running as systemd would. The supervisor also checks each end of a process.

use std::io::{Read, Seek, SeekFrom};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock};
use std::time::{Duration, Instant};

use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_testkit::ledger::{Ledger, Load};
use kelson_testkit::page::Page;
use kelson_tests::binaries::{kelson_binary, shim};
use kelson_tests::tools::peer;
use rustix::process::Signal;

use crate::journal::{count, last_line, say, take_steps};
use crate::links::Links;
use crate::locks::lock;

/// Time limit for anything that must happen, generous enough for a very busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Most machines of a cluster, with those that have left it.
const MACHINES: usize = 100;

/// These ports lie below those of all other tests.
const CLIENT_PORT: u16 = 11_379;
const LISTEN_PORT: u16 = 11_380;
const FIRST_PEER_PORT: u16 = 11_400;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Binary {
    #[default]
    Kelson,
    /// The earlier version of Kelson.
    Old,
    Etcd,
}

/// What the operator knows about a machine.
#[derive(Clone, Default)]
pub(crate) struct State {
    pub(crate) binary: Binary,
    /// The supervisor keeps its member running.
    pub(crate) is_wanted: bool,
    /// The supervisor waits until then.
    pub(crate) down_until: Option<Instant>,
    /// The ports at which peers reach it. It advertises the last one.
    pub(crate) ports: Vec<u16>,
    /// Its flags describe a new cluster.
    pub(crate) is_founder: bool,
    /// It was added, and has not been listed with its name yet.
    pub(crate) is_joining: bool,
    /// Its removal was requested.
    pub(crate) is_leaving: bool,
    /// Its files were damaged, and it has not healed yet.
    pub(crate) is_damaged: bool,
    /// An action has chosen it.
    pub(crate) is_claimed: bool,
    pub(crate) starts: u32,
    /// Length of its log before its last start.
    log_from: u64,
}

/// A row of the cluster's list of members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    pub(crate) id: u64,
    pub(crate) machine: usize,
    pub(crate) url: String,
    pub(crate) is_learner: bool,
    pub(crate) has_name: bool,
}

/// What stays the same for all members of a cluster.
pub(crate) struct Setup {
    /// The release of its etcd members.
    pub(crate) release: &'static str,
    pub(crate) size: usize,
    /// Members keep so little of their log that they often send snapshots.
    pub(crate) has_short_log: bool,
    pub(crate) is_strict: bool,
    pub(crate) old: Option<PathBuf>,
}

impl Setup {
    pub(crate) fn max_learners(&self) -> usize {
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

pub(crate) struct Site {
    pub(crate) setup: Setup,
    pub(crate) dir: PathBuf,
    pub(crate) links: Arc<Links>,
    pub(crate) runtime: tokio::runtime::Runtime,
    /// The list of members as it was last seen.
    pub(crate) roster: Mutex<Vec<Row>>,
    /// The ids whose removal the cluster has confirmed.
    pub(crate) removed: Mutex<Vec<u64>>,
    /// Each command of the operator shares it. Whoever needs a time without other commands takes it
    /// alone.
    pub(crate) floor: RwLock<()>,
    /// Rises when a new cluster takes the place of the former one.
    pub(crate) era: AtomicU32,
    /// Numbers the cluster token.
    pub(crate) token: AtomicU32,
    /// The number of commands that have succeeded.
    pub(crate) commands: AtomicU32,
    cluster: Mutex<Cluster>,
    states: Vec<Mutex<State>>,
    /// Held by whoever starts or ends the process of a machine, or works on its files.
    hands: Vec<Mutex<()>>,
    used: AtomicUsize,
    writes: Mutex<(Ledger, Vec<Load>)>,
    violation: OnceLock<String>,
}

impl Site {
    /// Plays on a new site. After a violation, its directory stays and the error names it.
    pub(crate) fn run(setup: Setup, play: impl FnOnce(&Site)) -> Result<(), String> {
        let site = Site::new(setup);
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
        let steps = take_steps();
        let Some(violation) = site.violation.get() else { return Ok(()) };
        lock(&site.cluster).keep_dir();
        std::fs::write(site.dir.join("steps"), steps).expect("write the steps");
        Err(format!("{violation}\n  logs and data: {}", site.dir.display()))
    }

    fn new(setup: Setup) -> Site {
        let cluster = Cluster::reserved(&kelson_binary(), MACHINES);
        Site {
            setup,
            dir: cluster.dir().to_owned(),
            links: Arc::default(),
            runtime: kelson_tests::runtime(),
            roster: Mutex::default(),
            removed: Mutex::default(),
            floor: RwLock::default(),
            era: AtomicU32::new(0),
            token: AtomicU32::new(0),
            commands: AtomicU32::new(0),
            cluster: Mutex::new(cluster),
            states: (0..MACHINES).map(|_| Mutex::default()).collect(),
            hands: (0..MACHINES).map(|_| Mutex::default()).collect(),
            used: AtomicUsize::new(0),
            writes: Mutex::default(),
            violation: OnceLock::new(),
        }
    }

    /// Records a broken promise. The first one ends the play.
    pub(crate) fn violate(&self, text: impl Into<String>) {
        let text = text.into();
        if self.violation.set(text.clone()).is_ok() {
            say(format!("VIOLATION: {text}"));
        }
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.violation.get().is_some()
    }

    /// Every machine that has been used.
    pub(crate) fn machines(&self) -> std::ops::Range<usize> {
        0..self.used.load(Ordering::SeqCst)
    }

    pub(crate) fn wanted(&self) -> Vec<usize> {
        self.machines().filter(|machine| self.state(*machine).is_wanted).collect()
    }

    pub(crate) fn new_machine(&self, binary: Binary) -> usize {
        let machine = self.used.fetch_add(1, Ordering::SeqCst);
        self.set(machine, |it| (it.binary, it.ports) = (binary, vec![FIRST_PEER_PORT]));
        Page::create(&self.page(machine)).expect("make the page");
        let env = vec![("LD_PRELOAD", shim()), ("KELSON_FAULT_PAGE", self.page(machine))];
        lock(&self.cluster).set_setup(machine, MemberSetup { data_dir: None, env });
        machine
    }

    pub(crate) fn state(&self, machine: usize) -> State {
        lock(&self.states[machine]).clone()
    }

    pub(crate) fn set<T>(&self, machine: usize, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut lock(&self.states[machine]))
    }

    pub(crate) fn hand(&self, machine: usize) -> MutexGuard<'_, ()> {
        lock(&self.hands[machine])
    }

    pub(crate) fn try_hand(&self, machine: usize) -> Option<MutexGuard<'_, ()>> {
        self.hands[machine].try_lock().ok()
    }

    pub(crate) fn all_hands(&self) -> Vec<MutexGuard<'_, ()>> {
        self.hands.iter().map(lock).collect()
    }

    /// The addresses depend on the process, so that no other run takes the port of a stopped member.
    pub(crate) fn address(&self, machine: usize, port: u16) -> SocketAddr {
        let pid = std::process::id();
        (Ipv4Addr::new(127, (pid / 256 % 250 + 1) as u8, pid as u8, machine as u8 + 1), port).into()
    }

    pub(crate) fn client_address(&self, machine: usize) -> SocketAddr {
        self.address(machine, CLIENT_PORT)
    }

    pub(crate) fn endpoint(&self, machine: usize) -> String {
        format!("http://{}", self.client_address(machine))
    }

    pub(crate) fn url_at(&self, machine: usize, port: u16) -> String {
        format!("http://{}", self.address(machine, port))
    }

    pub(crate) fn port(&self, machine: usize) -> u16 {
        *self.state(machine).ports.last().expect("it has a port")
    }

    pub(crate) fn peer_url(&self, machine: usize) -> String {
        self.url_at(machine, self.port(machine))
    }

    pub(crate) fn data_dir(&self, machine: usize) -> PathBuf {
        lock(&self.cluster).data_dir(machine)
    }

    pub(crate) fn data_flag(&self, machine: usize) -> String {
        format!("--data-dir={}", self.data_dir(machine).display())
    }

    /// The file through which the preloaded library takes its orders.
    pub(crate) fn page(&self, machine: usize) -> PathBuf {
        self.dir.join(format!("page{machine}"))
    }

    pub(crate) fn token(&self) -> String {
        format!("--initial-cluster-token=era{}", self.token.load(Ordering::SeqCst))
    }

    pub(crate) fn runs(&self, machine: usize) -> bool {
        lock(&self.cluster).pid(machine).is_some()
    }

    /// Returns false if the member does not run.
    pub(crate) fn signal(&self, machine: usize, signal: Signal) -> bool {
        let cluster = lock(&self.cluster);
        cluster.pid(machine).map(|_| cluster.signal(machine, signal)).is_some()
    }

    pub(crate) fn log_path(&self, machine: usize) -> PathBuf {
        lock(&self.cluster).log_path(machine)
    }

    /// What a member has logged since its last start.
    pub(crate) fn log(&self, machine: usize) -> String {
        let mut bytes = Vec::new();
        if let Ok(mut file) = std::fs::File::open(self.log_path(machine)) {
            file.seek(SeekFrom::Start(self.state(machine).log_from)).expect("seek in the log");
            file.read_to_end(&mut bytes).expect("read the log");
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Starts a member. The caller holds its hand, as for [`Site::kill`] and [`Site::stop`].
    pub(crate) fn start(&self, machine: usize) {
        let State { binary, is_founder, is_wanted, .. } = self.state(machine);
        let client = self.endpoint(machine);
        let url = self.peer_url(machine);
        let roster = lock(&self.roster).clone();
        let others = roster.iter().filter(|row| row.machine != machine);
        let others: String = others.map(|row| format!("m{}={},", row.machine, row.url)).collect();
        // These come after the flags of `Cluster`, and replace them.
        let mut flags = vec![
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={}", self.url_at(machine, LISTEN_PORT)),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={others}m{machine}={url}"),
            format!("--initial-cluster-state={}", if is_founder { "new" } else { "existing" }),
            self.token(),
        ];
        flags.extend(self.setup.flags());
        if binary != Binary::Etcd {
            flags.push("--auto-heal".to_owned());
        }
        let path = match (binary, self.setup.release) {
            (Binary::Kelson, _) => kelson_binary(),
            (Binary::Old, _) => self.setup.old.clone().expect("the old binary"),
            (Binary::Etcd, "3.7") => peer("etcd"),
            (Binary::Etcd, release) => peer(&format!("etcd-{release}")),
        };
        let mut cluster = lock(&self.cluster);
        assert!(cluster.pid(machine).is_none(), "m{machine} runs already");
        let log_from = std::fs::metadata(cluster.log_path(machine)).map_or(0, |log| log.len());
        cluster.become_of(&path);
        cluster.spawn_with(machine, &flags);
        drop(cluster);
        self.set(machine, |it| {
            it.is_wanted = true;
            it.down_until = None;
            it.log_from = log_from;
            it.starts += 1;
        });
        self.open_ports(machine);
        say(format!("    m{machine} starts {binary:?}"));
        if !is_wanted {
            let _entered = self.runtime.enter();
            let mut writes = lock(&self.writes);
            let load = writes.0.start_steady(&client, machine);
            writes.1.push(load);
        }
    }

    /// Lets peers reach a running member at all its ports.
    pub(crate) fn open_ports(&self, machine: usize) {
        let Some(pid) = lock(&self.cluster).pid(machine) else { return };
        let ports = self.state(machine).ports;
        let advertised: Vec<_> = ports.iter().map(|port| self.address(machine, *port)).collect();
        let target = self.address(machine, LISTEN_PORT);
        self.runtime.block_on(self.links.open(machine, pid, &advertised, target));
    }

    /// Returns false if the member did not run.
    pub(crate) fn kill(&self, machine: usize) -> bool {
        let runs = self.signal(machine, Signal::KILL);
        self.wait_end(machine, Signal::KILL);
        runs
    }

    /// Stops members with SIGTERM, all at once.
    pub(crate) fn stop(&self, machines: &[usize]) {
        for &machine in machines {
            if self.signal(machine, Signal::TERM) {
                say(format!("    m{machine} is stopped"));
            }
        }
        machines.iter().for_each(|machine| self.wait_end(*machine, Signal::TERM));
    }

    /// Switches a machine off for good.
    pub(crate) fn retire(&self, machine: usize) {
        self.set(machine, |it| it.is_wanted = false);
        self.kill(machine);
    }

    fn wait_end(&self, machine: usize, sent: Signal) {
        let deadline = Instant::now() + TIMEOUT;
        while self.runs(machine) {
            self.notice_end(machine, Some(sent));
            if Instant::now() > deadline {
                self.violate(format!("m{machine} does not end after {sent:?}"));
                lock(&self.cluster).kill(machine);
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
        let Some(status) = lock(&self.cluster).ended(machine) else { return };
        self.runtime.block_on(self.links.close(machine));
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
    pub(crate) fn with_ledger<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut writes = lock(&self.writes);
        let (ledger, loads) = &mut *writes;
        loads.iter().for_each(Load::halt);
        loads.drain(..).for_each(|load| self.runtime.block_on(ledger.finish(load)));
        let done = work(ledger);
        let _entered = self.runtime.enter();
        loads.extend(
            self.wanted().into_iter().map(|at| ledger.start_steady(&self.endpoint(at), at)),
        );
        done
    }

    /// Whether a member acknowledges a write.
    pub(crate) fn takes_write(&self, machine: usize) -> bool {
        let endpoint = self.endpoint(machine);
        let mut writes = lock(&self.writes);
        self.runtime.block_on(writes.0.write_once(&endpoint)).is_some()
    }
}
