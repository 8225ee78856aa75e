//! The time slices in which one connection sends its large responses. Between two slices, its small calls and
//! all other tasks go on.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::clients::budget::{CHUNK, LARGE};
use crate::clients::throttle::Throttle;

#[derive(Default)]
pub(super) struct TimeSlices {
    /// Bytes and time of this slice.
    bytes: usize,
    time: Duration,
    is_running: bool,
    /// The calls that wait for the next slice.
    waiting: Vec<Waker>,
    /// A task of its own, so that the pause lasts although something else wakes the connection.
    pause: Option<JoinHandle<()>>,
}

impl TimeSlices {
    /// Whether a large response may send a chunk. If not, its task is woken in the next slice.
    pub(super) fn allow_chunk(&mut self, task: &Waker) -> bool {
        if self.bytes >= LARGE {
            self.waiting.push(task.clone());
            return false;
        }
        self.bytes += CHUNK;
        self.is_running = true;
        true
    }

    /// Ends a pause that is over, or arranges for the connection to be woken then.
    pub(super) fn poll_pause(&mut self, context: &mut Context<'_>) {
        if self.pause.as_mut().is_some_and(|pause| Pin::new(pause).poll(context).is_ready()) {
            self.bytes = 0;
            self.time = Duration::ZERO;
            self.pause = None;
            // The first one has had the last slice.
            let first = self.waiting.len().min(1);
            self.waiting.rotate_left(first);
            std::mem::take(&mut self.waiting).into_iter().for_each(Waker::wake);
        }
    }

    /// Notes that the chunks since `start` are written, and begins a pause if the slice is over.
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

/// A timer fires on the worker that watches all sockets, and tokio lets the others sleep on. Nobody would
/// then see a small call until the slice is over. A task that wakes itself makes tokio wake another worker.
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

    /// Whether a byte is read that arrives while a slice keeps its worker.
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
        // Tokio does not promise it: the other worker goes to sleep if it comes at a bad moment.
        assert!(is_read_during_a_slice().await || is_read_during_a_slice().await);
    }
}
