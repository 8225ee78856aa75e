//! The inputs that a watch stream waits for.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};
use kelson_api::etcdserverpb::WatchRequest;
use tonic::Status;

use super::WatchStream;
use super::progress::progress_tick;
use crate::watch::WatchSource;
use crate::watch::subscription::Delivery;

/// An input that a watch stream has to handle.
pub(super) enum StreamInput {
    SliceFailed(kelson_api::Error),
    MustEnd(Status),
    Request(Option<Result<WatchRequest, Status>>),
    ProgressTick,
    Delivery(Option<Delivery>),
}

/// Records whether any input other than a delivery from the hub may be ready. Most streams only
/// receive events, and polling all other sources each time would cost more than handling the event.
pub(super) struct RareInputs {
    is_due: AtomicBool,
    stream: AtomicWaker,
}

impl Default for RareInputs {
    fn default() -> Self {
        Self { is_due: AtomicBool::new(true), stream: AtomicWaker::new() }
    }
}

impl RareInputs {
    /// Makes the next wait poll all sources. Call it when the stream starts waiting for a new
    /// source.
    pub(super) fn recheck(&self) {
        self.is_due.store(true, Ordering::Release);
    }
}

impl Wake for RareInputs {
    fn wake(self: Arc<Self>) {
        self.recheck();
        self.stream.wake();
    }
}

impl<S, R> WatchStream<S, R>
where
    S: WatchSource,
    R: Stream<Item = Result<WatchRequest, Status>> + Unpin,
{
    /// Waits for the next input. The hub's deliveries are polled last, so that frequent inputs
    /// cannot starve rare inputs.
    pub(super) async fn next_input(&mut self) -> StreamInput {
        poll_fn(|context| {
            self.rare_inputs.stream.register(context.waker());
            if self.rare_inputs.is_due.swap(false, Ordering::AcqRel)
                && let Some(input) = self.poll_rare_inputs()
            {
                // Poll all sources again next time, because this input changes the stream and other
                // sources may be ready too.
                self.rare_inputs.recheck();
                return Poll::Ready(input);
            }
            self.subscription.poll(context).map(StreamInput::Delivery)
        })
        .await
    }

    fn poll_rare_inputs(&mut self) -> Option<StreamInput> {
        let waker = Waker::from(Arc::clone(&self.rare_inputs));
        let context = &mut Context::from_waker(&waker);
        if let Some(Poll::Ready(Ok(error) | Err(error))) =
            self.slice.as_mut().map(|slice| pin!(&mut slice.read).poll(context))
        {
            return Some(StreamInput::SliceFailed(error));
        }
        if let Poll::Ready(status) = self.end_signal.as_mut().poll(context) {
            return Some(StreamInput::MustEnd(status));
        }
        if self.subscription.is_busy() {
            return None;
        }
        if let Poll::Ready(request) = pin!(next_request(&mut self.requests)).poll(context) {
            return Some(StreamInput::Request(request));
        }
        let wants_ticks = self.watchers.progress_notify_count() > 0;
        let tick = progress_tick(&mut self.progress_timer, wants_ticks);
        pin!(tick).poll(context).is_ready().then_some(StreamInput::ProgressTick)
    }
}

/// Waits for the client's next request; returns `None` once the client has closed its side of the
/// stream. Cancel safe.
async fn next_request<R>(requests: &mut Option<R>) -> Option<Result<WatchRequest, Status>>
where
    R: Stream<Item = Result<WatchRequest, Status>> + Unpin,
{
    match requests {
        Some(requests) => requests.next().await,
        None => std::future::pending().await,
    }
}
