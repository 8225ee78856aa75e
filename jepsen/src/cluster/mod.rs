//! The member processes of a cluster: starting, killing and pausing them, their logs and their
//! data. This module never sends requests to a member.
//!
//! Each is a member of the test kit, in a slot of the network and perhaps on a disk of its own.

mod disks;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Instant;

use kelson_fabric::Fabric;
use kelson_image::{Image, Kind};
use kelson_testkit::member::Member as Process;
use kelson_testkit::page::Page;
use rustix::process::{Pid, Signal, kill_process};

use crate::dial::{client_url, listen_peer_url, peer_url};
use crate::feature::built;
use disks::put_away;

/// The harness writes this line into a member's log at each start.
const STARTED: &str = "--- started by the harness";

/// The harness writes this line into a member's log when it excuses the member. Alarms between this
/// line and the next start are not reported.
const EXCUSED: &str = "--- excused by the harness";

/// The server under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Target {
    Kelson,
    Etcd,
}

impl Target {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kelson => "kelson",
            Self::Etcd => "etcd",
        }
    }

    /// Where this repository builds or downloads the binary.
    pub(crate) fn default_bin(self) -> PathBuf {
        match self {
            Self::Etcd => built("peers/bin/etcd"),
            Self::Kelson => {
                let release = built("release/kelson");
                if release.exists() { release } else { built("debug/kelson") }
            }
        }
    }
}

/// How to start members.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) target: Target,
    pub(crate) bin: PathBuf,
    /// The binary of the members that run etcd beside Kelson.
    pub(crate) etcd_bin: PathBuf,
    /// The binary of the members that are not upgraded yet.
    pub(crate) old_bin: PathBuf,
    /// See `Plan::environment`.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Flags in addition to those for the member's name, addresses and cluster.
    pub(crate) extra: Vec<String>,
    /// The run directory; it has a folder for each member.
    pub(crate) dir: PathBuf,
    /// File system for each member's own disk image, whose power can be cut. `None`: no images.
    pub(crate) disk: Option<Kind>,
    pub(crate) disk_mib: u64,
    /// The fault library to preload into each member.
    pub(crate) shim: Option<PathBuf>,
}

/// The processes of one cluster.
pub(crate) struct Cluster {
    pub(crate) setup: Setup,
    fabric: Fabric,
    members: BTreeMap<usize, Member>,
    /// The members that run etcd although the target is Kelson.
    pub(crate) etcds: BTreeSet<usize>,
    /// The members that run the earlier Kelson.
    pub(crate) olds: BTreeSet<usize>,
    /// Each start: of which member, whether it ran etcd, and when.
    pub(crate) starts: Vec<(usize, bool, Instant)>,
}

struct Member {
    /// The process comes first, so that it is killed before its disk is unmounted.
    process: Process,
    image: Option<Image>,
    page: Option<Page>,
    paused: bool,
    /// The member may exit by itself: its exit is not reported.
    excused: bool,
    /// The harness asked the process to shut down: a graceful exit is not reported.
    terminated: bool,
    /// Exit statuses of processes that exited by themselves before the harness killed or excused
    /// them. They are still reported.
    fallen: Vec<ExitStatus>,
}

impl Member {
    /// The exit status of the process, if it exited and that is to be reported.
    fn death(&mut self) -> Option<ExitStatus> {
        let status = self.process.exit_status().filter(|_| !self.excused)?;
        let has_stopped =
            || is_graceful(status) || late_read(&last_log(&self.process.log_path)).is_some();
        (!(self.terminated && has_stopped())).then_some(status)
    }
}

/// The part of a log since the last start.
fn last_log(path: &Path) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.rsplit(STARTED).next().unwrap_or_default().to_owned()
}

/// Where the log of one start has the panic of an etcd that stops, and reads a key for a watch after it has
/// closed its database. That is a known error of etcd, and no peer has a part in it.
fn late_read(log: &str) -> Option<usize> {
    let signal = log.find("received signal; shutting down")?;
    let panic = signal + log[signal..].find("\npanic: runtime error: invalid memory address")?;
    let (_, stack) = log[panic..].split_once("[running]:\n")?;
    let is_of_watch = stack.split("\n\n").next()?.contains("(*serverWatchStream).sendLoop(");
    (is_of_watch && stack.starts_with("go.etcd.io/bbolt.(*Tx).Bucket(")).then_some(panic)
}

/// True for the exit statuses of a server that shut down after SIGTERM.
fn is_graceful(status: ExitStatus) -> bool {
    status.success() || status.signal() == Some(Signal::TERM.as_raw())
}

/// Members in the format of `--initial-cluster`.
fn initial(peers: &[usize]) -> String {
    let each = peers.iter().map(|peer| format!("{}={}", name(*peer), peer_url(*peer)));
    each.collect::<Vec<_>>().join(",")
}

fn name(member: usize) -> String {
    format!("m{member}")
}

impl Cluster {
    pub(crate) fn new(setup: Setup, fabric: Fabric) -> io::Result<Self> {
        if !setup.bin.exists() {
            return Err(io::Error::other(format!("no binary at {}", setup.bin.display())));
        }

        Ok(Self {
            setup,
            fabric,
            members: Default::default(),
            etcds: Default::default(),
            olds: Default::default(),
            starts: Default::default(),
        })
    }

    /// Starts a member. `peers` are all members listed in its `--initial-cluster`, itself included.
    /// With `existing` it joins a running cluster instead of bootstrapping a new one.
    pub(crate) fn start(
        &mut self,
        member: usize,
        peers: &[usize],
        existing: bool,
    ) -> io::Result<()> {
        self.equip(member, peers, existing)?;
        self.restart(member)
    }

    /// Gives a member its disk and its flags.
    pub(crate) fn equip(
        &mut self,
        member: usize,
        peers: &[usize],
        existing: bool,
    ) -> io::Result<()> {
        if !self.members.contains_key(&member) {
            let state = self.new_member(member)?;
            self.members.insert(member, state);
        }
        let flags = [
            format!("--listen-client-urls={}", client_url(member)),
            format!("--advertise-client-urls={}", client_url(member)),
            format!("--listen-peer-urls={}", listen_peer_url(member)),
            format!("--initial-advertise-peer-urls={}", peer_url(member)),
            format!("--initial-cluster={}", initial(peers)),
            "--initial-cluster-token=jepsen".to_owned(),
            format!("--initial-cluster-state={}", if existing { "existing" } else { "new" }),
        ];
        self.member(member)?.process.flags = [&flags[..], &self.setup.extra].concat();
        Ok(())
    }

    fn new_member(&self, member: usize) -> io::Result<Member> {
        let folder = self.folder(member);
        std::fs::create_dir_all(&folder)?;
        let mut process = Process::in_dir(&self.setup.bin, &folder);
        process.name = name(member);
        process.data_dir = self.data(member);
        process.launcher = Box::new(self.fabric.launcher(member));
        let make = |kind| Image::create(&folder.join("disk"), kind, self.setup.disk_mib);
        Ok(Member {
            process,
            image: self.setup.disk.map(make).transpose()?,
            page: self
                .setup
                .shim
                .as_ref()
                .map(|_| Page::create(&folder.join("page")))
                .transpose()?,
            paused: false,
            excused: false,
            terminated: false,
            fallen: Vec::new(),
        })
    }

    fn member(&mut self, member: usize) -> io::Result<&mut Member> {
        self.members.get_mut(&member).ok_or_else(|| unknown(member))
    }

    /// The data directory of a member.
    pub(crate) fn data(&self, member: usize) -> PathBuf {
        let folder = self.folder(member);
        let root = if self.setup.disk.is_some() { folder.join("disk/mnt") } else { folder };
        root.join("data")
    }

    /// Starts the process of a member again with the same flags.
    pub(crate) fn restart(&mut self, member: usize) -> io::Result<()> {
        self.restart_with(member, &[])
    }

    /// The same, with flags that replace the usual ones for this start.
    pub(crate) fn restart_with(&mut self, member: usize, flags: &[String]) -> io::Result<()> {
        let folder = self.folder(member);
        let mut log = File::options().create(true).append(true).open(folder.join("log"))?;
        writeln!(log, "{STARTED}")?;
        let state = self.members.get_mut(&member).ok_or_else(|| unknown(member))?;
        if state.excused {
            writeln!(log, "{EXCUSED}")?;
        }
        let is_etcd = self.etcds.contains(&member);
        state.process.binary.clone_from(match is_etcd {
            true => &self.setup.etcd_bin,
            false if self.olds.contains(&member) => &self.setup.old_bin,
            false => &self.setup.bin,
        });
        let own = |value: &str| value.replace("{member}", &folder.to_string_lossy()).into();
        let variables = self.setup.environment.iter().filter(|_| !is_etcd);
        state.process.env = variables.map(|(name, value)| (*name, own(value))).collect();
        if let (Some(shim), Some(page)) = (&self.setup.shim, &state.page) {
            let preload = [("LD_PRELOAD", shim.clone()), ("KELSON_FAULT_PAGE", page.path().into())];
            state.process.env.extend(preload);
        }
        state.process.try_launch(flags)?;
        state.paused = false;
        state.terminated = false;
        self.starts.push((member, is_etcd, Instant::now()));
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub(crate) fn kill(&mut self, member: usize) -> io::Result<()> {
        let state = self.member(member)?;
        let death = state.death();
        state.fallen.extend(death);
        state.excused = false;
        state.process.kill();
        Ok(())
    }

    /// Sends SIGTERM, which asks the member to shut down gracefully. Any other exit is reported.
    pub(crate) fn terminate(&mut self, member: usize) -> io::Result<()> {
        let pid = self.pid(member).ok_or_else(|| unknown(member))?;
        kill_process(pid, Signal::TERM)?;
        self.member(member)?.terminated = true;
        Ok(())
    }

    /// The page that controls the fault library in a member, if it has one.
    pub(crate) fn page(&self, member: usize) -> Option<&Page> {
        self.members.get(&member)?.page.as_ref()
    }

    /// The pages of all these members, or the reason why one of them cannot take orders.
    pub(crate) fn pages(&self, members: &[usize]) -> io::Result<Result<Vec<&Page>, String>> {
        let mut pages = Vec::new();
        for member in members {
            match self.page(*member) {
                Some(page) if page.alive()? => pages.push(page),
                _ => {
                    let reason = format!("member {member} runs without the preloaded library");
                    return Ok(Err(reason));
                }
            }
        }
        Ok(Ok(pages))
    }

    /// The part of a member's log since its last start.
    pub(crate) fn last_log(&self, member: usize) -> String {
        last_log(&self.folder(member).join("log"))
    }

    /// Allows a member to exit by itself from now on, until it is killed, because it was removed
    /// from the cluster or suffers a fault that it must not survive. Call it before the fault: what
    /// the member did earlier is still reported. For a stopped member it applies to the next start.
    pub(crate) fn excuse(&mut self, member: usize) {
        let log = self.folder(member).join("log");
        let Some(state) = self.members.get_mut(&member) else { return };
        let death = state.death();
        state.fallen.extend(death);
        if !std::mem::replace(&mut state.excused, true) && state.process.pid().is_some() {
            // If the line cannot be written, later alarms are reported too.
            let log = File::options().append(true).open(log);
            log.and_then(|mut log| writeln!(log, "{EXCUSED}")).ok();
        }
    }

    pub(crate) fn pause(&mut self, member: usize) -> io::Result<()> {
        self.signal(member, Signal::STOP)
    }

    pub(crate) fn resume(&mut self, member: usize) -> io::Result<()> {
        self.signal(member, Signal::CONT)
    }

    pub(crate) fn signal(&mut self, member: usize, signal: Signal) -> io::Result<()> {
        let pid = self.pid(member).ok_or_else(|| unknown(member))?;
        kill_process(pid, signal)?;
        self.member(member)?.paused = signal == Signal::STOP;
        Ok(())
    }

    /// The process id of a running member.
    pub(crate) fn pid(&self, member: usize) -> Option<Pid> {
        Pid::from_raw(self.members.get(&member)?.process.pid()?.cast_signed())
    }

    /// Members whose process was started and is neither killed nor paused.
    pub(crate) fn running(&self) -> Vec<usize> {
        let runs = |state: &Member| state.process.pid().is_some() && !state.paused;
        self.members.iter().filter(|(_, state)| runs(state)).map(|(member, _)| *member).collect()
    }

    /// The exit status of a member that exited by itself.
    pub(crate) fn ended(&mut self, member: usize) -> Option<ExitStatus> {
        self.members.get_mut(&member)?.process.exit_status()
    }

    /// Members that exited although they were not excused, with their exit status. A graceful exit
    /// after [`Self::terminate`] does not count.
    pub(crate) fn deaths(&mut self) -> Vec<(usize, ExitStatus)> {
        let mut deaths = Vec::new();
        for (member, state) in &mut self.members {
            let last = state.death();
            deaths.extend(state.fallen.iter().copied().chain(last).map(|status| (*member, status)));
        }
        deaths
    }

    /// Kills all members. Deletes their data unless `keep` is set; the logs always stay.
    pub(crate) fn stop(&mut self, keep: bool) -> io::Result<()> {
        let members: Vec<usize> = self.members.keys().copied().collect();
        for member in members {
            self.kill(member)?;
            let data = self.data(member);
            if !keep && data.exists() {
                std::fs::remove_dir_all(&data)?;
            }
            let folder = self.folder(member);
            if let Some(state) = self.members.get_mut(&member)
                && let Some(image) = state.image.take()
            {
                put_away(image, &folder, &data)?;
            }
            std::fs::remove_file(folder.join("page")).ok();
        }
        Ok(())
    }

    /// The memory of a running member that is not backed by a file. Unit: bytes.
    pub(crate) fn memory(&self, member: usize) -> Option<u64> {
        let pid = self.pid(member)?.as_raw_nonzero();
        let text = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = text.lines().find(|line| line.starts_with("RssAnon:"))?;
        line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib << 10)
    }

    pub(crate) fn folder(&self, member: usize) -> PathBuf {
        self.setup.dir.join(name(member))
    }

    /// Log lines that only a broken member writes. Ignores those of excused members.
    pub(crate) fn alarms(&self) -> Vec<String> {
        let loud = ["panicked at", "panic:", "\"level\":\"fatal\"", "\"level\":\"panic\""];
        self.lines(false, |line| loud.iter().any(|mark| line.contains(mark)))
    }

    /// How many snapshots members received from a leader, according to the logs of Kelson or etcd.
    pub(crate) fn transfers(&self) -> usize {
        let received = |line: &str| {
            line.contains("received database snapshot")
                || line.contains("received and saved database snapshot")
        };
        self.lines(true, received).len()
    }

    /// Log lines for which `fits` is true, cut to 300 characters. Lines of excused members count
    /// only with `excused`.
    pub(crate) fn lines(&self, excused: bool, fits: impl Fn(&str) -> bool) -> Vec<String> {
        let mut found = Vec::new();
        for member in self.members.keys() {
            let Ok(log) = std::fs::read(self.folder(*member).join("log")) else { continue };
            let text = String::from_utf8_lossy(&log);
            for part in text.split(STARTED) {
                let excuses = [part.find(EXCUSED), late_read(part)].into_iter().flatten();
                let end = excuses.min().filter(|_| !excused).unwrap_or(part.len());
                for line in part[..end].lines().filter(|line| fits(line)) {
                    let short: String = line.chars().take(300).collect();
                    found.push(format!("{}: {short}", name(*member)));
                }
            }
        }
        found
    }
}

fn unknown(member: usize) -> io::Error {
    io::Error::other(format!("member {member} is not running"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use kelson_testkit::eventually;

    use super::*;

    /// A cluster whose server is a shell script.
    fn cluster(dir: &Path, script: &str) -> Cluster {
        let bin = dir.join("server");
        // Another process writes the script. If this one did, processes that other tests start at
        // that moment could inherit the open file, and Linux executes no file that is open for
        // writing.
        let mut writer = Command::new("sh");
        writer.args([
            "-c",
            "printf '#!/bin/sh\\nexec >&2\\n%s\\n' \"$2\" > \"$1\" && chmod +x \"$1\"",
            "sh",
        ]);
        assert!(writer.arg(&bin).arg(script).status().expect("a shell").success());
        let setup = Setup {
            target: Target::Kelson,
            etcd_bin: bin.clone(),
            old_bin: bin.clone(),
            bin,
            environment: Vec::new(),
            disk_mib: 0,
            extra: Vec::new(),
            dir: dir.to_owned(),
            disk: None,
            shim: None,
        };
        Cluster::new(setup, Fabric::loopback()).expect("a cluster")
    }

    /// Starts each member, and ends it with SIGTERM.
    fn stop_in_order(cluster: &mut Cluster, members: &[usize]) {
        for &member in members {
            cluster.start(member, members, false).expect("starts");
            eventually("it is ready", || cluster.last_log(member).contains("ready"));
            cluster.terminate(member).expect("takes the signal");
            eventually("it ends", || cluster.ended(member).is_some());
        }
    }

    #[test]
    fn a_crash_during_a_shutdown_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        // After SIGTERM the first member fails; the signal ends the second one.
        let script = "case $1 in --name=m1) trap 'exit 3' TERM;; esac\n\
                      echo ready\n\
                      while :; do sleep 0.01; done";
        let mut cluster = cluster(dir.path(), script);
        stop_in_order(&mut cluster, &[1, 2]);
        let deaths = cluster.deaths();
        let codes: Vec<_> =
            deaths.iter().map(|(member, status)| (*member, status.code())).collect();
        assert_eq!(codes, [(1, Some(3))]);
    }

    #[test]
    fn only_the_late_read_of_an_etcd_that_stops_is_excused() {
        let dir = tempfile::tempdir().expect("a directory");
        // The second member panics in another place, the third before the signal, and the fourth for a peer.
        let script = "case $1 in --name=m2) at=raft;; *) at='bbolt.(*Tx).Bucket';; esac\n\
                      case $1 in --name=m4) by=hashKVHandler;; *) by=serverWatchStream;; esac\n\
                      stop() { echo 'received signal; shutting down'; }\n\
                      crash() { echo 'panic: runtime error: invalid memory address'\n\
                      echo 'goroutine 7 [running]:'; echo \"go.etcd.io/$at(...)\"\n\
                      echo \"v3rpc.(*$by).sendLoop(...)\"; }\n\
                      case $1 in --name=m3) end='crash; stop';; *) end='stop; crash';; esac\n\
                      trap \"$end; exit 2\" TERM\n\
                      echo ready\n\
                      while :; do sleep 0.01; done";
        let mut cluster = cluster(dir.path(), script);
        stop_in_order(&mut cluster, &[1, 2, 3, 4]);
        assert_eq!(Vec::from_iter(cluster.deaths().iter().map(|(member, _)| *member)), [2, 3, 4]);
        let alarms = cluster.alarms();
        assert_eq!(Vec::from_iter(alarms.iter().map(|line| &line[..2])), ["m2", "m3", "m4"]);
    }

    #[test]
    fn an_excuse_hides_no_earlier_panic() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut cluster = cluster(dir.path(), "while :; do sleep 0.01; done");
        let panic = |place: &str| {
            let log = File::options().append(true).open(dir.path().join("m1/log"));
            writeln!(log.expect("a log"), "thread 'main' panicked at {place}").expect("a line");
        };
        cluster.start(1, &[1], false).expect("starts");
        panic("first");
        cluster.excuse(1);
        panic("second");
        // The next start is excused from its beginning, the last one not at all.
        cluster.kill(1).expect("killed");
        cluster.excuse(1);
        cluster.restart(1).expect("starts");
        panic("third");
        cluster.kill(1).expect("killed");
        cluster.restart(1).expect("starts");
        panic("fourth");
        cluster.stop(false).expect("stops");
        let alarms = cluster.alarms();
        assert_eq!(alarms.len(), 2, "{alarms:?}");
        assert!(alarms[0].ends_with("first") && alarms[1].ends_with("fourth"), "{alarms:?}");
    }
}
