//! The three members of one run, with their slow syncs and the cap on their memory.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kelson_testkit::cluster::Cluster;
use kelson_testkit::member;
use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process};

use crate::servers;

pub(super) const COUNT: usize = 3;
const MEMORY_POLL: Duration = Duration::from_millis(50);

/// Starts the members. Each of their syncs takes `sync_ms` longer.
pub(super) fn start(binary: &Path, flags: &[String], sync_ms: u64) -> Cluster {
    let mut cluster = Cluster::reserved(binary, COUNT);
    for member in &mut cluster.members {
        member.flags = flags.to_vec();
        if sync_ms > 0 {
            let log = member.log_path.clone();
            member.launcher = Box::new(move |command| with_slow_syncs(&command, &log, sync_ms));
        }
    }
    cluster.bootstrap(&servers::FLAGS);
    cluster
}

/// Starts a member under strace, whose seccomp filter then stops it only at syncs. If strace attached later, as
/// `Stall::of_syncs` does, it would stop each system call, and the run would measure strace.
fn with_slow_syncs(command: &Command, log: &Path, sync_ms: u64) -> io::Result<Child> {
    member::command(Path::new("strace"))
        // With `--daemonize`, the child is the member itself, and strace ends with it.
        .args(["--daemonize", "--follow-forks", "--seccomp-bpf", "-qq", "--output=/dev/null"])
        .args(["--trace=fsync,fdatasync", "--signal=none"])
        .arg(format!("--inject=fsync,fdatasync:delay_enter={sync_ms}ms"))
        .arg(command.get_program())
        .args(command.get_args())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::options().append(true).open(log)?)
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run strace: {error}")))
}

/// Does the work, and kills the members if together they take more than `cap_mib`. Returns the result of the work
/// and their highest memory in MiB. Mapped files do not count, because the kernel can evict them.
pub(super) fn capped<T>(cluster: &Cluster, cap_mib: u64, work: impl FnOnce() -> T) -> (T, u64) {
    let pids = Vec::from_iter(cluster.members.iter().filter_map(|it| Some(it.pid()? as i32)));
    let anonymous_kib = |pid: &i32| Process::new(*pid).ok()?.status().ok()?.rssanon;
    thread::scope(|threads| {
        let (working, ended) = mpsc::channel::<()>();
        let guard = threads.spawn(move || {
            let mut highest = 0;
            while ended.recv_timeout(MEMORY_POLL) == Err(RecvTimeoutError::Timeout) {
                highest = highest.max(pids.iter().filter_map(anonymous_kib).sum::<u64>() / 1024);
                if highest > cap_mib {
                    for pid in pids.into_iter().filter_map(Pid::from_raw) {
                        let _already_gone = kill_process(pid, Signal::KILL);
                    }
                    break;
                }
            }
            highest
        });
        let result = work();
        drop(working);
        (result, guard.join().expect("the guard does not panic"))
    })
}
