//! The faults of one member. strace delays the syncs, because a Go program loads no library.

use std::io;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use kelson_testkit::member::Member;
use rustix::process::Signal;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Fault {
    FollowerDiskSlow,
    FollowerDiskHung,
    LeaderDiskHung,
    LeaderKilled,
    LeaderFrozen,
    LeaderStarved,
}

impl Fault {
    pub(super) fn hits_leader(self) -> bool {
        !matches!(self, Fault::FollowerDiskSlow | Fault::FollowerDiskHung)
    }

    pub(super) fn stops_member(self) -> bool {
        matches!(self, Fault::LeaderKilled | Fault::LeaderFrozen)
    }

    /// Returns when `is_over` says so. A member that is killed or frozen stays so.
    pub(super) fn inflict(
        self,
        member: &Member,
        sync_ms: u64,
        is_over: impl Fn() -> bool,
    ) -> io::Result<()> {
        match self {
            Fault::FollowerDiskSlow => return delay_syncs(member, sync_ms, is_over),
            Fault::FollowerDiskHung | Fault::LeaderDiskHung => {
                return delay_syncs(member, 1_000_000, is_over);
            }
            Fault::LeaderKilled => _ = member.signal(Signal::KILL),
            Fault::LeaderFrozen => member.pause(),
            Fault::LeaderStarved => {
                while !is_over() {
                    for (signal, millis) in [(Signal::STOP, 300), (Signal::CONT, 30)] {
                        member.signal(signal);
                        sleep(Duration::from_millis(millis));
                    }
                }
            }
        }
        Ok(())
    }
}

fn delay_syncs(member: &Member, millis: u64, is_over: impl Fn() -> bool) -> io::Result<()> {
    let mut strace = Command::new("strace")
        .args(["-fqq", "--output=/dev/null", "--trace=fsync,fdatasync"])
        .arg(format!("--inject=fsync,fdatasync:delay_enter={millis}ms"))
        .args(member.pid().map(|pid| format!("--attach={pid}")))
        .stdin(Stdio::null())
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run strace: {error}")))?;
    let begun = Instant::now();
    while !is_over() {
        if let Some(status) = strace.try_wait()? {
            return Err(io::Error::other(format!(
                "strace has ended after {:?}: {status}",
                begun.elapsed()
            )));
        }
        sleep(Duration::from_millis(50));
    }
    strace.kill()?;
    strace.wait().map(drop)
}
