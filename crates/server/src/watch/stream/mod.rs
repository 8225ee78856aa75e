//! One watch stream of one client: reads its requests, takes events from the hub, reads history for
//! watchers that are behind, and returns responses one by one. A single owner does all this in
//! sequence, so responses have the order in which things were handled. The stream is polled only
//! when the client accepts more, so a slow client delays only itself.

mod deliveries;
mod history;
mod inputs;
mod progress;
mod requests;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use kelson_api::Error;
use kelson_api::etcdserverpb::WatchRequest;
use kelson_storage::failpoint;
use tokio::time::Interval;
use tonic::Status;

use self::deliveries::Sending;
use self::history::RunningSlice;
use self::inputs::{RareInputs, StreamInput};
use self::progress::progress_timer;
use super::response::ReplyPart;
use super::subscription::{HubHandle, Subscription};
use super::watchers::Watchers;
use super::{WatchReply, WatchSource, WatcherKey};
use crate::clients::budget::ConnectionBudget;
use crate::clients::call::WatchGauges;

/// The watch id in responses about the whole stream or about a watcher that was not created.
const NO_WATCH_ID: i64 = -1;

/// Settings of streams, from the flags.
#[derive(Clone, Copy, Debug)]
pub struct StreamOptions {
    /// Responses of this size or more are split for watchers that allow it. Unit: bytes.
    pub fragment_bytes: usize,
    /// The time between two ticks of the progress timer. Each stream adds a random jitter of up to
    /// a tenth, so that the ticks of different streams spread out.
    pub progress_interval: Duration,
}

/// Resolves with the status when the server must end the stream: no leader, or the server stops.
pub type EndSignal = BoxFuture<'static, Status>;

/// Checks whether the client may read a key or a range, given as in its request.
pub(crate) type RangeAuthorizer =
    Box<dyn Fn(Bytes, Bytes) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>;

/// A watch stream. `R` is the stream of the client's requests.
pub struct WatchStream<S: WatchSource, R> {
    source: S,
    options: StreamOptions,
    /// The client's requests, or `None` once the client has closed its side of the stream. Its
    /// watchers then still receive events.
    requests: Option<R>,
    end_signal: EndSignal,
    /// Checks the permissions of new watchers. If it is `None`, every watcher is allowed.
    authorizer: Option<RangeAuthorizer>,
    watchers: Watchers,
    subscription: Subscription,
    /// Watchers that wait for a read of history, by the first revision that they lack.
    lagging: BTreeSet<(i64, WatcherKey)>,
    reads_for_all: bool,
    slice: Option<RunningSlice>,
    /// The responses that are ready, in order. These and then `sending` are sent before any further
    /// input is handled.
    ready: VecDeque<WatchReply>,
    sending: Sending,
    /// The parts of a response that [`Self::next`] has joined so far.
    joined: Option<WatchReply>,
    connection_budget: Arc<ConnectionBudget>,
    progress_timer: Interval,
    rare_inputs: Arc<RareInputs>,
    state: StreamState,
    /// The number that this stream has added to the gauge of slow watchers.
    reported_slow: usize,
    gauges: Arc<WatchGauges>,
}

/// Whether the stream continues.
enum StreamState {
    Running,
    /// The stream ends with this result after the ready responses have been sent.
    Ending(Result<(), Status>),
    Ended,
}

impl<S, R> WatchStream<S, R>
where
    S: WatchSource,
    R: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
{
    /// Creates a stream without watchers. Needs a tokio runtime with time enabled.
    pub fn new(
        source: S,
        hub: HubHandle,
        options: StreamOptions,
        requests: R,
        end_signal: EndSignal,
    ) -> Self {
        hub.stats.move_streams(1);
        let gauges = Arc::<WatchGauges>::default();
        let subscription = hub.subscribe(Arc::clone(&gauges));
        *gauges.queued_bytes.lock() = Arc::clone(&subscription.fill.bytes);
        WatchStream {
            source,
            options,
            requests: Some(requests),
            end_signal,
            authorizer: None,
            watchers: Watchers::default(),
            subscription,
            lagging: BTreeSet::new(),
            reads_for_all: false,
            slice: None,
            ready: VecDeque::new(),
            sending: Sending::default(),
            joined: None,
            connection_budget: Arc::default(),
            progress_timer: progress_timer(options.progress_interval),
            rare_inputs: Arc::default(),
            state: StreamState::Running,
            reported_slow: 0,
            gauges,
        }
    }

    /// Makes the stream accept a create request only if `authorizer` allows the client to read the
    /// watched range.
    #[must_use]
    pub(crate) fn with_authorizer(mut self, authorizer: RangeAuthorizer) -> Self {
        self.authorizer = Some(authorizer);
        self
    }

    /// Charges the memory of the stream to `connection_budget`.
    pub(crate) fn counting_for(mut self, connection_budget: Arc<ConnectionBudget>) -> Self {
        self.connection_budget = connection_budget;
        self
    }

    /// Returns the gauges through which other tasks can read the state of the stream.
    pub(crate) fn gauges(&self) -> Arc<WatchGauges> {
        Arc::clone(&self.gauges)
    }

    /// The responses as a stream that ends with the status of the call.
    pub fn responses(self) -> impl Stream<Item = Result<WatchReply, Status>> + Send + 'static {
        futures::stream::unfold(Box::new(self), |mut stream| async move {
            let item = stream.next().await?;
            Some((item, stream))
        })
    }

    /// As [`Self::responses`], but a response comes in parts if its events are too large to hold in
    /// memory.
    pub(crate) fn parts(self) -> impl Stream<Item = Result<ReplyPart, Status>> + Send + 'static {
        futures::stream::unfold(Box::new(self), |mut stream| async move {
            Some((stream.next_part().await?, stream))
        })
    }

    /// The next response; `None` after the end of the stream or after its error.
    pub(crate) async fn next(&mut self) -> Option<Result<WatchReply, Status>> {
        loop {
            let ReplyPart { head, fields, remaining } = match self.next_part().await? {
                Ok(part) => part,
                Err(status) => return Some(Err(status)),
            };
            match head {
                Some(head) => self.joined = Some(WatchReply { head, events: fields }),
                None => self.joined.as_mut()?.events.extend(fields),
            }
            if remaining == 0 {
                return self.joined.take().map(Ok);
            }
        }
    }

    async fn next_part(&mut self) -> Option<Result<ReplyPart, Status>> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                if let Some(time) = failpoint::delay("beforeSendWatchResponse") {
                    tokio::time::sleep(time).await;
                }
                return Some(Ok(response.into()));
            }
            if let Some(part) = self.next_batch().await {
                return Some(Ok(part));
            }
            if self.send_events().await {
                continue;
            }
            match std::mem::replace(&mut self.state, StreamState::Ended) {
                StreamState::Running => self.state = StreamState::Running,
                StreamState::Ending(Err(status)) => return Some(Err(status)),
                StreamState::Ending(Ok(())) | StreamState::Ended => return None,
            }
            if self.requests.is_none() && self.watchers.len() == 0 {
                // Without requests and watchers, no response can follow. A stream with watchers
                // stays open, because etcd's gateway and one-shot clients close their side right
                // after the create request and keep reading.
                return None;
            }
            self.gauges.ready_bytes.store(0, Relaxed);
            self.sending.events = None;
            self.start_slice();
            let input = self.next_input().await;
            self.handle_input(input).await;
            self.report_slow();
            self.gauges.watchers.store(self.watchers.len(), Relaxed);
        }
    }
}

impl<S: WatchSource, R> WatchStream<S, R> {
    async fn handle_input(&mut self, input: StreamInput) {
        match input {
            StreamInput::SliceFailed(error) => self.handle_failed_slice(error),
            StreamInput::MustEnd(status) | StreamInput::Request(Some(Err(status))) => {
                self.end(Err(status))
            }
            StreamInput::Request(Some(Ok(request))) => self.answer(request).await,
            StreamInput::Request(None) => self.requests = None,
            StreamInput::ProgressTick => self.tick(),
            StreamInput::Delivery(Some(delivery)) => self.handle_delivery(delivery),
            StreamInput::Delivery(None) => self.end(Err(Error::Stopped.into())),
        }
    }

    /// Ends the stream with `result`. Only the responses that are already in `ready` are still
    /// returned.
    fn end(&mut self, result: Result<(), Status>) {
        if matches!(self.state, StreamState::Running) {
            self.state = StreamState::Ending(result);
            self.sending = Sending::default();
        }
    }

    /// Updates the gauge of slow watchers.
    fn report_slow(&mut self) {
        let slow = self.watchers.lagging_count();
        if slow != self.reported_slow {
            self.subscription.hub.stats.move_slow_watchers(slow as i64 - self.reported_slow as i64);
            self.reported_slow = slow;
        }
    }
}

impl<S: WatchSource, R> Drop for WatchStream<S, R> {
    fn drop(&mut self) {
        self.subscription.hub.stats.move_streams(-1);
        self.subscription.hub.stats.move_watchers(-(self.watchers.len() as i64));
        self.subscription.hub.stats.move_listeners(-(self.watchers.progress_notify_count() as i64));
        self.subscription.hub.stats.move_slow_watchers(-(self.reported_slow as i64));
    }
}
