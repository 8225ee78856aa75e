//! Shows the progress of a long command on standard error: on a terminal one line that changes,
//! elsewhere a new line every ten seconds. Short commands show nothing. The crate indicatif draws
//! only on a terminal, so the log of a long restore would stay empty.

use std::io::{IsTerminal, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use procfs::process::Process;

use super::print::human;

/// Time between two updates on a terminal.
const REDRAW: Duration = Duration::from_millis(250);
/// Time between two lines elsewhere.
const NEW_LINE: Duration = Duration::from_secs(10);

/// Runs a command on files that does not count its work. Meanwhile, another thread prints how much
/// this process has read and written. It always prints whole lines, because the command prints its
/// result itself.
pub(crate) fn report_io<T>(command: impl FnOnce() -> T) -> T {
    let (running, ended) = mpsc::channel();
    let _may_exceed_task_limit = std::thread::Builder::new().spawn(move || print_io(&ended));
    let result = command();
    drop(running);
    result
}

/// Prints until the other end of the channel is gone.
fn print_io(ended: &Receiver<()>) {
    let started = Instant::now();
    while ended.recv_timeout(NEW_LINE) == Err(RecvTimeoutError::Timeout) {
        let Ok(done) = Process::myself().and_then(|process| process.io()) else { return };
        let seconds = started.elapsed().as_secs();
        let read = human(done.rchar);
        let written = human(done.wchar);
        eprintln!("after {seconds} s: {read} read, {written} written");
    }
}

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Unit {
    Bytes,
    Keys,
    Calls,
}

impl Unit {
    fn show(self, amount: u64) -> String {
        match self {
            Unit::Bytes => human(amount),
            Unit::Keys => format!("{amount} keys"),
            Unit::Calls => format!("{amount} calls"),
        }
    }
}

/// The progress of one command.
pub struct Progress {
    title: String,
    unit: Unit,
    /// 0 if it is not known.
    total: u64,
    done: u64,
    started: Instant,
    shown: Instant,
    is_terminal: bool,
    is_line_open: bool,
}

impl Progress {
    /// Begins to measure.
    pub fn new(title: impl Into<String>, unit: Unit) -> Progress {
        let now = Instant::now();
        let is_terminal = std::io::stderr().is_terminal();
        Progress {
            title: title.into(),
            unit,
            total: 0,
            done: 0,
            started: now,
            shown: now,
            is_terminal,
            is_line_open: false,
        }
    }

    /// Names the next step.
    pub fn set_title(&mut self, title: String) {
        self.title = title;
    }

    /// Measures the rate from now on.
    pub fn restart(&mut self) {
        self.started = Instant::now();
    }

    /// Sets the amount that is done and the total, and prints them at intervals.
    pub fn set(&mut self, done: u64, total: u64) {
        self.done = done;
        self.total = total;
        let interval = if self.is_terminal { REDRAW } else { NEW_LINE };
        if self.shown.elapsed() >= interval {
            self.shown = Instant::now();
            self.show();
        }
    }

    /// Waits for work that reports nothing, and shows the time that it takes.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = tokio::time::sleep(REDRAW) => self.set(self.done, self.total),
            }
        }
    }

    fn show(&mut self) {
        let line = line(&self.title, self.unit, self.done, self.total, self.started.elapsed());
        let mut stderr = std::io::stderr();
        // A command must not fail because its progress cannot be printed.
        let _ = match self.is_terminal {
            true => write!(stderr, "\r\x1b[K{line}").and_then(|()| stderr.flush()),
            false => writeln!(stderr, "{line}"),
        };
        self.is_line_open = self.is_terminal;
    }
}

impl Drop for Progress {
    /// Removes the line, so that the result stands alone.
    fn drop(&mut self) {
        if self.is_line_open {
            eprint!("\r\x1b[K");
        }
    }
}

fn line(title: &str, unit: Unit, done: u64, total: u64, elapsed: Duration) -> String {
    let seconds = elapsed.as_secs_f64();
    if done == 0 {
        let size = if total > 0 { format!(" ({})", unit.show(total)) } else { String::new() };
        return match elapsed.as_secs() {
            0 => format!("{title}{size}"),
            seconds => format!("{title}{size}, {seconds} s"),
        };
    }
    let rate = done as f64 / seconds.max(0.001);
    let speed = unit.show(rate as u64);
    if total <= done {
        return format!("{title}: {}, {speed}/s", unit.show(done));
    }
    let left = Duration::from_secs_f64((total - done) as f64 / rate).as_secs();
    let percent = done * 100 / total;
    let done = if unit == Unit::Bytes { unit.show(done) } else { done.to_string() };
    let total = unit.show(total);
    format!(
        "{title}: {done} of {total} ({percent} %), {speed}/s, {}:{:02} left",
        left / 60,
        left % 60
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_size_rate_and_time_left() {
        let second = Duration::from_secs(1);
        let shown = line("saving", Unit::Bytes, 20_000_000, 100_000_000, second * 10);
        assert_eq!(shown, "saving: 20 MB of 100 MB (20 %), 2.0 MB/s, 0:40 left");
        let shown = line("writing", Unit::Keys, 50, 100, second);
        assert_eq!(shown, "writing: 50 of 100 keys (50 %), 50 keys/s, 0:01 left");
        assert_eq!(line("copying", Unit::Keys, 50, 0, second), "copying: 50 keys, 50 keys/s");
        assert_eq!(line("waiting", Unit::Bytes, 0, 5_000_000, second * 3), "waiting (5.0 MB), 3 s");
    }
}
