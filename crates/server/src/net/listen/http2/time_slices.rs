//! Divides the sending of a connection's large responses into time slices. Between two slices, the
//! connection's small calls and all other tasks can run.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::clients::budget::{CHUNK, LARGE};
use crate::clients::throttle::Throttle;

#[derive(Default)]
pub(super) struct TimeSlices {
    /// The bytes sent and the time spent in the current slice.
    bytes: usize,
    time: Duration,
    is_running: bool,
    /// The calls that wait for the next slice.
    waiting: Vec<Waker>,
    /// The pause between two slices. The pause is a separate task, so that it continues even if
    /// something else wakes the connection.
    pause: Option<JoinHandle<()>>,
}

impl TimeSlices {
    /// Returns whether a large response may send a chunk. If it may not, `task` is woken in the
    /// next slice.
    pub(super) fn allow_chunk(&mut self, task: &Waker) -> bool {
        if self.bytes >= LARGE {
            self.waiting.push(task.clone());
            return false;
        }
        self.bytes += CHUNK;
        self.is_running = true;
        true
    }

    /// Starts the next slice if the pause is over. Otherwise, arranges for the connection to be
    /// woken when the pause ends.
    pub(super) fn poll_pause(&mut self, context: &mut Context<'_>) {
        if self.pause.as_mut().is_some_and(|pause| Pin::new(pause).poll(context).is_ready()) {
            self.bytes = 0;
            self.time = Duration::ZERO;
            self.pause = None;
            // The first waiting call had the previous slice, so it moves to the end of the queue.
            let first = self.waiting.len().min(1);
            self.waiting.rotate_left(first);
            std::mem::take(&mut self.waiting).into_iter().for_each(Waker::wake);
        }
    }

    /// Records that the chunks since `start` are written, and begins a pause if the slice is used
    /// up.
    pub(super) fn note_written(&mut self, start: Instant, throttle: Option<&Throttle>) {
        if !std::mem::take(&mut self.is_running) {
            return;
        }
        self.time += start.elapsed();
        if self.bytes >= LARGE {
            let end = throttle.and_then(|throttle| throttle.next_slice(self.time));
            self.pause = Some(tokio::spawn(async move {
                match end {
                    Some(end) => pause_until(end).await,
                    None => tokio::task::yield_now().await,
                }
            }));
        }
    }
}

/// Sleeps until `end`, and then makes tokio wake another worker. A timer fires on the worker that
/// polls all sockets, and tokio leaves the other workers asleep. No worker would then notice a
/// small call until the slice is over. A task that wakes itself makes tokio wake another worker.
async fn pause_until(end: Instant) {
    tokio::time::sleep_until(end.into()).await;
    let mut has_yielded = false;
    let wake_self = |context: &mut Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    };
    poll_fn(wake_self).await;
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    use tokio::io::AsyncReadExt;

    use super::*;

    /// Returns whether a byte is read from a socket while a time slice occupies one worker thread.
    async fn is_read_during_a_slice() -> bool {
        let (mut client, server) = UnixStream::pair().expect("two sockets");
        server.set_nonblocking(true).expect("a socket");
        let mut server = tokio::net::UnixStream::from_std(server).expect("a runtime");
        let (tell, told) = std::sync::mpsc::channel();
        tokio::spawn(async move { tell.send(server.read_u8().await) });
        let slice = tokio::spawn(async move {
            pause_until(Instant::now() + Duration::from_millis(100)).await;
            client.write_all(&[0]).expect("a byte");
            told.recv_timeout(Duration::from_secs(2)).is_ok()
        });
        slice.await.expect("no panic")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn another_worker_watches_the_sockets_during_a_slice() {
        // The test tries twice, because tokio gives no guarantee: with unlucky timing, the other
        // worker goes back to sleep.
        assert!(is_read_during_a_slice().await || is_read_during_a_slice().await);
    }
}
