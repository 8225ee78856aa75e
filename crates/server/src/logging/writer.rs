//! Writes log lines on a separate thread, so that a stalled disk or an unread pipe blocks no
//! request. As long as the output keeps up, callers wait until their line is written, so that no
//! line is missing after a crash.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

/// When the queue exceeds this size, further lines are dropped and counted. Unit: bytes.
const QUEUE_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct LineWriter {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<String>,
    bytes: usize,
    added: u64,
    written: u64,
    dropped: u64,
    /// Since when the thread has been writing without a pause.
    busy_since: Option<Instant>,
}

impl LineWriter {
    pub(super) fn start(mut write: impl FnMut(&str) + Send + 'static) -> io::Result<Arc<Self>> {
        let writer = Arc::<Self>::default();
        let thread = std::thread::Builder::new().name("log".to_owned());
        let own = Arc::clone(&writer);
        thread.spawn(move || {
            let mut queue = own.queue.lock();
            loop {
                let Some(line) = queue.lines.pop_front() else {
                    queue.busy_since = None;
                    match std::mem::take(&mut queue.dropped) {
                        0 => own.changed.wait(&mut queue),
                        lines => {
                            queue.busy_since = Some(Instant::now());
                            MutexGuard::unlocked(&mut queue, || {
                                tracing::warn!(
                                    lines,
                                    "the log output has stalled, and lines were dropped"
                                )
                            });
                        }
                    }
                    continue;
                };
                queue.busy_since.get_or_insert_with(Instant::now);
                MutexGuard::unlocked(&mut queue, || write(&line));
                queue.bytes -= line.len();
                queue.written += 1;
                own.changed.notify_all();
            }
        })?;
        Ok(writer)
    }

    /// Returns when the line is written, or when the output has been busy for `timeout`.
    pub(super) fn write(&self, line: String, timeout: Duration) {
        let mut queue = self.queue.lock();
        if queue.bytes > QUEUE_BYTES {
            return queue.dropped += 1;
        }
        queue.bytes += line.len();
        queue.added += 1;
        queue.lines.push_back(line);
        self.changed.notify_all();
        let number = queue.added;
        while queue.written < number
            && queue.busy_since.is_none_or(|since| since.elapsed() < timeout)
        {
            self.changed.wait_for(&mut queue, timeout / 4);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_output_stops_nobody_and_gets_the_first_lines_later() {
        let (sender, output) = std::sync::mpsc::sync_channel(0);
        let writer = LineWriter::start(move |line| _ = sender.send(line.len())).expect("a thread");
        (0..9).for_each(|number| {
            writer.write("x".repeat((1 << 20) + number), Duration::from_millis(1))
        });
        assert_eq!(writer.queue.lock().dropped, 5);
        assert_eq!(Vec::from_iter(output.iter().take(4).map(|len| len - (1 << 20))), [0, 1, 2, 3]);
    }
}
