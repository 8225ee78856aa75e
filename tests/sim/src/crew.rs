//! Runs a list of jobs on several threads. Each thread usually waits for a child process that does
//! the work, and that gets its task as JSON.

use std::path::Path;
use std::process::{Command, ExitCode};

use parking_lot::Mutex;
use serde::Serialize;

/// The command that gives a task to a child process. `binary` is the path of this binary.
pub(crate) fn child(binary: &Path, name: &str, task: &impl Serialize) -> Command {
    let mut command = Command::new(binary);
    command.arg(name).arg(serde_json::to_string(task).expect("a task is plain data"));
    command
}

/// Calls `work` for each item, on `workers` threads. `work` also gets the number of its worker,
/// starting at 0.
///
/// # Errors
/// After an error the workers finish their current items and take no more. One of the errors is
/// returned.
pub(crate) fn share_out<T>(
    items: impl Iterator<Item = T> + Send,
    workers: usize,
    work: &(dyn Fn(usize, T) -> Result<(), String> + Sync),
) -> Result<(), String> {
    let left = Mutex::new(Some(items));
    let serve = |worker: usize| loop {
        let Some(item) = left.lock().as_mut().and_then(Iterator::next) else { return Ok(()) };
        if let Err(text) = work(worker, item) {
            *left.lock() = None;
            return Err(text);
        }
    };
    std::thread::scope(|scope| {
        let serve = &serve;
        let threads: Vec<_> =
            (0..workers).map(|worker| scope.spawn(move || serve(worker))).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, Result<(), String>>| {
            thread.join().unwrap_or_else(|_| Err("a worker panicked".to_owned()))
        };
        let results: Vec<_> = threads.into_iter().map(join).collect();
        results.into_iter().collect()
    })
}

/// The exit code of a command that has printed its results. Violations count even if an error ended
/// the command early.
///
/// # Errors
/// The error in `done`, if there are no violations.
pub(crate) fn exit_code(
    done: Result<(), String>,
    has_violations: bool,
) -> Result<ExitCode, String> {
    if !has_violations {
        return done.map(|()| ExitCode::SUCCESS);
    }
    if let Err(text) = done {
        eprintln!("kelson-sim: {text}");
    }
    Ok(ExitCode::FAILURE)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_error_ends_all_workers() {
        let tried = AtomicUsize::new(0);
        let done = share_out(0..10_000, 2, &|_, item| {
            tried.fetch_add(1, Ordering::Relaxed);
            if item == 0 {
                return Err("broken".to_owned());
            }
            std::thread::sleep(Duration::from_millis(1));
            Ok(())
        });
        assert_eq!(done, Err("broken".to_owned()));
        assert!(tried.into_inner() < 10_000, "the other worker went through all items");
    }
}
