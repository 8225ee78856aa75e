//! The turns in which one connection sends its large responses. Between two turns, its small calls and
//! all other tasks go on.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use crate::activity::budget::{LARGE, PIECE};
use crate::activity::pace::Pace;

#[derive(Default)]
pub(super) struct Turns {
    /// Bytes and time of this turn.
    bytes: usize,
    time: Duration,
    is_running: bool,
    /// The calls that wait for the next turn.
    waiting: Vec<Waker>,
    /// A task of its own, so that the pause lasts although something else wakes the connection.
    pause: Option<JoinHandle<()>>,
}

impl Turns {
    /// Whether a large response may send a piece. If not, its task is woken in the next turn.
    pub(super) fn allow_piece(&mut self, task: &Waker) -> bool {
        if self.bytes >= LARGE {
            self.waiting.push(task.clone());
            return false;
        }
        (self.bytes, self.is_running) = (self.bytes + PIECE, true);
        true
    }

    /// Ends a pause that is over, or arranges for the connection to be woken then.
    pub(super) fn poll_pause(&mut self, context: &mut Context<'_>) {
        if self.pause.as_mut().is_some_and(|pause| Pin::new(pause).poll(context).is_ready()) {
            (self.bytes, self.time, self.pause) = (0, Duration::ZERO, None);
            // The first one has had the last turn.
            let first = self.waiting.len().min(1);
            self.waiting.rotate_left(first);
            std::mem::take(&mut self.waiting).into_iter().for_each(Waker::wake);
        }
    }

    /// Notes that the pieces since `start` are written, and begins a pause if the turn is over.
    pub(super) fn note_written(&mut self, start: Instant, pace: Option<&Pace>) {
        if !std::mem::take(&mut self.is_running) {
            return;
        }
        self.time += start.elapsed();
        if self.bytes >= LARGE {
            let end = pace.and_then(|pace| pace.next_turn(self.time));
            self.pause = Some(tokio::spawn(async move {
                match end {
                    Some(end) => tokio::time::sleep_until(end.into()).await,
                    None => tokio::task::yield_now().await,
                }
            }));
        }
    }
}
