//! The process of one member. It is started with etcd's flags and receives signals by its process
//! id, which stays valid until the process is reaped. It is never looked up by name.
//!
//! If the lab is killed, its members must end too. Linux can send a signal to a process when its
//! parent dies, but the process has to request that itself. The lab therefore starts its own
//! binary with a hidden command, which requests the signal, checks that the lab still runs, and
//! then executes the server. The signal is SIGKILL, because a paused member would not handle
//! SIGTERM. The data are as safe as after any other `kill -9`.
//!
//! The lab ships to users, so it cannot start its members with the test kit.

use std::fs::{self, File};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};

use procfs::process::Process;
use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};

use super::certs::Certs;
use super::dir::{LabDir, MemberRecord, name};

/// The hidden command: `kelson lab run-member LAB_PID PROGRAM FLAGS...`.
pub(crate) const MEMBER_WORD: &str = "run-member";

/// If the log file is longer than this when a member starts, it is renamed, which replaces the
/// previous old log.
const LOG_BYTES_MAX: u64 = 16 << 20;

/// The process of a running member. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct MemberProcess {
    child: Child,
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// How a process ended that was stopped, or that had done its work.
pub(crate) const STOPPED: &str = "stopped";

/// State of a process, from `/proc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessState {
    /// Whether SIGSTOP has stopped it.
    pub(crate) stopped: bool,
    /// Resident memory. Unit: bytes.
    pub(crate) resident_bytes: u64,
}

impl MemberProcess {
    /// Starts a member. The calling thread must live as long as the lab.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn start(
        lab_dir: &LabDir,
        entry: &MemberRecord,
        certs: Option<&Certs>,
    ) -> Result<Self, String> {
        let path = lab_dir.log(entry.number);
        let log = open_log(&path)
            .map_err(|error| format!("cannot open the log {}: {error}", path.display()))?;
        let delay = lab_dir.sync_delay(entry.number);
        let _absent = fs::remove_file(&delay);
        command(&lab_dir.binary, &lab_dir.server, log)
            .and_then(|mut command| {
                // The metrics address is on loopback, and a lab is there to be looked into. This is a variable
                // because etcd ignores an unknown variable, but refuses an unknown flag.
                if !lab_dir.record.server_flags.iter().any(|flag| flag.contains("-status-public")) {
                    command.env("ETCD_STATUS_PUBLIC", "true");
                }
                Self::spawn(
                    command
                        .env(kelson_storage::SYNC_DELAY_VARIABLE, delay)
                        .args(flags(lab_dir, entry, certs)),
                )
            })
            .map_err(|error| format!("cannot start {}: {error}", name(entry.number)))
    }

    /// Starts a command of [`command`]. The calling thread must live as long as the process.
    ///
    /// # Errors
    /// The system refuses the process.
    pub(crate) fn spawn(command: &mut Command) -> std::io::Result<Self> {
        Ok(Self { child: command.spawn()? })
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. The process id cannot belong to another process, because only
    /// [`MemberProcess::ended`] and [`MemberProcess::kill`] reap this one.
    pub(crate) fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        // This fails only if the process has just ended, which the next check reports.
        let _ended = pid.map(|pid| kill_process(pid, signal));
    }

    /// Returns how the process ended; `None` if it still runs.
    pub(crate) fn ended(&mut self) -> Option<String> {
        match self.child.try_wait() {
            Ok(status) => status.map(describe),
            Err(error) => Some(format!("lost: {error}")),
        }
    }

    /// Kills the process and waits until it has ended.
    pub(crate) fn kill(&mut self) {
        // Both calls fail only if the process has already ended.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }

    /// Reads the state of the process; `None` if it is gone.
    pub(crate) fn read_state(&self) -> Option<ProcessState> {
        let stat = Process::new(i32::try_from(self.child.id()).ok()?).ok()?.stat().ok()?;
        let resident_bytes = stat.rss.checked_mul(procfs::page_size())?;
        Some(ProcessState { stopped: stat.state == 'T', resident_bytes })
    }
}

/// Prepares a process that ends with this one. `binary` is the path of this binary, and `server`
/// that of the binary to run.
///
/// # Errors
/// There are no free file descriptors.
pub(crate) fn command(binary: &Path, server: &Path, log: File) -> std::io::Result<Command> {
    let mut command = Command::new(binary);
    command
        .arg("lab")
        .arg(MEMBER_WORD)
        .arg(std::process::id().to_string())
        .arg(server)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Ctrl-C in the lab's terminal must reach only the lab, which then stops the members in
        // order.
        .process_group(0);
    // The user's `ETCD_*` and `ETCDCTL_*` variables are meant for another etcd.
    for (variable, _) in std::env::vars_os() {
        if variable.to_string_lossy().starts_with("ETCD") {
            command.env_remove(variable);
        }
    }
    Ok(command)
}

/// Replaces this process with the member's server. Returns only if that fails.
pub(crate) fn become_member(words: &[String]) -> ExitCode {
    let [lab, binary, flags @ ..] = words else {
        crate::output::print_error("this word is for the lab's own use");
        return ExitCode::from(crate::output::USAGE);
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        crate::output::print_error(&format!("cannot tie the member to its lab: {error}"));
        return ExitCode::FAILURE;
    }
    // The lab may have ended before the death signal was set.
    let parent = getppid().map(|pid| pid.as_raw_nonzero().to_string());
    if parent.as_deref() != Some(lab.as_str()) {
        crate::output::print_error("the lab has ended");
        return ExitCode::FAILURE;
    }
    let error = Command::new(binary).args(flags).exec();
    crate::output::print_error(&format!("cannot run {binary}: {error}"));
    ExitCode::FAILURE
}

/// Returns the flags of a member. All of them are flags of etcd.
fn flags(lab_dir: &LabDir, entry: &MemberRecord, certs: Option<&Certs>) -> Vec<String> {
    let record = &lab_dir.record;
    let addresses = record.addresses(entry.number);
    let client = record.url(addresses.client);
    let mut flags = vec![
        format!("--name={}", name(entry.number)),
        format!("--data-dir={}", lab_dir.data_dir(entry.number).display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={}", record.url(addresses.peer)),
        format!("--initial-advertise-peer-urls={}", record.url(addresses.advertised)),
        format!("--listen-metrics-urls=http://{}", addresses.metrics),
        format!("--initial-cluster={}", entry.initial_cluster),
        format!("--initial-cluster-state={}", if entry.joined { "existing" } else { "new" }),
        format!("--initial-cluster-token={}", record.token),
    ];
    if let Some(certs) = certs {
        for (prefix, whose) in [("", "server"), ("peer-", "peer")] {
            flags.push(format!("--{prefix}cert-file={}", certs.cert(whose).display()));
            flags.push(format!("--{prefix}key-file={}", certs.key(whose).display()));
            flags.push(format!("--{prefix}trusted-ca-file={}", certs.ca().display()));
            flags.push(format!("--{prefix}client-cert-auth=true"));
        }
    }
    flags.extend(record.server_flags.iter().cloned());
    flags
}

fn open_log(path: &Path) -> std::io::Result<File> {
    if fs::metadata(path).is_ok_and(|found| found.len() > LOG_BYTES_MAX) {
        fs::rename(path, path.with_extension("log.old"))?;
    }
    File::options().create(true).append(true).open(path)
}

fn describe(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(9), _) => "killed".to_owned(),
        (Some(2 | 15), _) | (_, Some(0)) => STOPPED.to_owned(),
        (Some(signal), _) => format!("ended by signal {signal}"),
        (None, code) => format!("ended with code {}", code.unwrap_or(-1)),
    }
}
