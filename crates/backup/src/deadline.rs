//! Timeouts for file operations on a directory that hangs, such as a network file system whose
//! server is gone. A backup delays compactions while it is written, so it must be able to fail.
//!
//! File system calls cannot be cancelled. Each call therefore runs on its own thread, which is
//! abandoned if the call times out.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::error::BackupError;

/// Longest time for one step, which writes or reads a few MiB at most.
const STEP_MAX: Duration = Duration::from_secs(60);

/// The steps that were left behind, with their directories.
static LATE: Mutex<Vec<(PathBuf, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// Does one step in a directory. It fails at once while an earlier one hangs there, so that threads do
/// not pile up, and no late step undoes a newer one.
pub(super) fn in_time<T: Send + 'static>(
    dir: &Path,
    step: impl FnOnce(&Path) -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let failed = BackupError::io("use", dir);
    let hangs =
        || failed(io::Error::new(io::ErrorKind::TimedOut, "it has not answered for a minute"));
    let late = || LATE.lock().unwrap_or_else(PoisonError::into_inner);
    late().retain(|(_, thread)| !thread.is_finished());
    if late().iter().any(|(other, _)| other == dir) {
        return Err(hangs());
    }
    let (done, outcome) = mpsc::channel();
    let path = dir.to_owned();
    let work = move || drop(done.send(step(&path)));
    let thread = thread::Builder::new().name("backup-folder".to_owned()).spawn(work);
    let thread = thread.map_err(&failed)?;
    match outcome.recv_timeout(STEP_MAX) {
        Ok(outcome) => outcome,
        Err(mpsc::RecvTimeoutError::Disconnected) => Err(failed(io::Error::other("a panic"))),
        Err(mpsc::RecvTimeoutError::Timeout) => {
            late().push((dir.to_owned(), thread));
            Err(hangs())
        }
    }
}
