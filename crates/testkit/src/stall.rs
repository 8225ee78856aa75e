//! Stalls single threads of a process while its other threads keep running, or delays its fsync
//! calls. strace holds each stalled thread at a system call, and the thread resumes when strace is
//! killed. Unlike the preloaded fault library, this method also works for etcd.

use std::io;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A thread goes on after this time, even if nobody has ended its stall.
const STALL_MAX: &str = "120s";
const ATTACH_TIME: Duration = Duration::from_secs(10);

/// The ids and names of the threads of a process, the oldest first, without the main one.
///
/// # Errors
/// The process does not run.
pub fn threads(pid: u32) -> io::Result<Vec<(u32, String)>> {
    let named = |entry: io::Result<std::fs::DirEntry>| {
        let entry = entry.ok()?;
        let name = std::fs::read_to_string(entry.path().join("comm")).ok()?;
        Some((entry.file_name().to_str()?.parse::<u32>().ok()?, name.trim_end().to_owned()))
    };
    let mut threads =
        Vec::from_iter(std::fs::read_dir(format!("/proc/{pid}/task"))?.filter_map(named));
    threads.retain(|(id, _)| *id != pid);
    // Ids begin again after the highest one.
    threads.sort_by_key(|(id, _)| id.wrapping_sub(pid));
    Ok(threads)
}

/// Threads that stand still until this is dropped.
#[derive(Debug)]
pub struct Stall(Child);

impl Stall {
    /// Returns once the threads are held.
    ///
    /// # Errors
    /// strace is missing, or may not attach.
    pub fn of(threads: &[u32]) -> io::Result<Self> {
        Self::trace(threads, &[&format!("--inject=all:delay_enter={STALL_MAX}")])
    }

    /// Returns once each sync of the process takes so much longer.
    ///
    /// # Errors
    /// strace is missing, or may not attach.
    pub fn of_syncs(pid: u32, delay: Duration) -> io::Result<Self> {
        let inject = format!("--inject=fsync,fdatasync:delay_enter={}ms", delay.as_millis());
        Self::trace(&[pid], &["--follow-forks", "--trace=fsync,fdatasync", &inject])
    }

    fn trace(threads: &[u32], options: &[&str]) -> io::Result<Self> {
        let strace = Command::new("strace")
            .args(["-qq", "--output=/dev/null"])
            .args(options)
            .args(threads.iter().map(|id| format!("--attach={id}")))
            .stdin(Stdio::null())
            .spawn();
        let strace =
            strace.map_err(|error| io::Error::other(format!("cannot run strace: {error}")));
        let mut stall = Self(strace?);
        let is_free = |id: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{id}/status"));
            status.is_ok_and(|status| status.contains("TracerPid:\t0\n"))
        };
        let begun = Instant::now();
        while threads.is_empty() || threads.iter().any(is_free) {
            if stall.0.try_wait()?.is_some() || begun.elapsed() > ATTACH_TIME {
                return Err(io::Error::other(format!(
                    "strace does not hold the threads {threads:?}"
                )));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(stall)
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
