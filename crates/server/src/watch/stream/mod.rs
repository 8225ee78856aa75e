//! One watch stream of one client: reads its requests, takes events from the hub, reads history for
//! watchers that are behind, and returns responses one by one. A single owner does all this in
//! sequence, so responses have the order in which things were handled. The stream is polled only
//! when the client accepts more, so a slow client delays only itself.

mod deliveries;
mod history;
mod inputs;
mod progress;
mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use kelson_api::Error;
use kelson_api::etcdserverpb::{ResponseHeader, WatchRequest};
use kelson_storage::failpoint;
use tokio::time::Interval;
use tonic::Status;

use self::history::RunningSlice;
use self::inputs::{RareInputs, StreamInput};
use self::progress::progress_timer;
use super::hub::{Delivery, HubGone, HubHandle, Subscription};
use super::watchers::{Interest, WatcherState, Watchers};
use super::{SharedRevision, WatchReply, WatchSource, WatcherKey};
use crate::activity::budget::{Hold, Holder};
use crate::activity::call::WatchGauges;

/// The watch id in responses about the whole stream or about a watcher that was not created.
const NO_WATCH_ID: i64 = -1;

/// Most deliveries taken from the queue at once, so that the client's next request gets its turn.
const DELIVERIES_PER_TURN: usize = 64;

/// Most bytes of events taken from the queue at once: the queue's limit does not cover them any
/// more.
const BYTES_PER_TURN: usize = 256 * 1024;

/// Settings of streams, from the flags.
#[derive(Clone, Copy, Debug)]
pub struct StreamOptions {
    /// Responses of this size or more are split for watchers that allow it. Unit: bytes.
    pub fragment_bytes: usize,
    /// Time between two progress ticks. Each stream adds up to a tenth, so that they spread out.
    pub progress_interval: Duration,
}

/// Resolves with the status when the server must end the stream: no leader, or the server stops.
pub type EndSignal = BoxFuture<'static, Status>;

/// Checks whether the client may read a key or a range, given as in its request.
pub type RangeAuthorizer =
    Box<dyn Fn(Bytes, Bytes) -> BoxFuture<'static, Result<(), Error>> + Send + Sync>;

/// A watch stream. `R` is the stream of the client's requests.
pub struct WatchStream<S: WatchSource, R> {
    source: S,
    hub: HubHandle,
    options: StreamOptions,
    /// `None` once the client has closed its side; its watchers still get events.
    requests: Option<R>,
    end_signal: EndSignal,
    /// `None` = everything is allowed.
    authorizer: Option<RangeAuthorizer>,
    watchers: Watchers,
    /// The subscription to the hub, from the first join until the hub closes the queue.
    subscription: Option<Subscription>,
    /// Watchers to be named in a join request, which is sent before anything else happens.
    joining: Vec<Interest>,
    /// Watchers that read history, by the first revision that they miss. May name removed watchers.
    lagging: BTreeMap<i64, Vec<WatcherKey>>,
    /// The group that was read last. The next one above it is read next.
    last_read_group: i64,
    slice: Option<RunningSlice>,
    /// Responses in order. Limited by what one step can add: a batch of deliveries or a read of
    /// history.
    ready: VecDeque<WatchReply>,
    /// Counts the responses in `ready` that only this stream has.
    ready_holds: Vec<Hold>,
    /// Keeps those counted that it shares with other streams.
    ready_revisions: Vec<Arc<SharedRevision>>,
    holder: Arc<Holder>,
    progress_timer: Interval,
    rare_inputs: Arc<RareInputs>,
    state: StreamState,
    /// What this stream has added to the gauge of slow watchers.
    reported_slow: usize,
    gauges: Arc<WatchGauges>,
}

/// Whether the stream continues.
enum StreamState {
    Running,
    /// It ends after the responses that are ready.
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
        WatchStream {
            source,
            hub,
            options,
            requests: Some(requests),
            end_signal,
            authorizer: None,
            watchers: Watchers::default(),
            subscription: None,
            joining: Vec::new(),
            lagging: BTreeMap::new(),
            last_read_group: 0,
            slice: None,
            ready: VecDeque::new(),
            ready_holds: Vec::new(),
            ready_revisions: Vec::new(),
            holder: Arc::default(),
            progress_timer: progress_timer(options.progress_interval),
            rare_inputs: Arc::default(),
            state: StreamState::Running,
            reported_slow: 0,
            gauges: Arc::default(),
        }
    }

    /// Accepts a create request only if the client may read what it wants to watch.
    #[must_use]
    pub fn with_authorizer(mut self, authorizer: RangeAuthorizer) -> Self {
        self.authorizer = Some(authorizer);
        self
    }

    /// Counts the memory of the stream for this connection.
    pub(crate) fn counting_for(mut self, holder: Arc<Holder>) -> Self {
        self.holder = holder;
        self
    }

    /// Shows the state of the stream to others.
    pub fn gauges(&self) -> Arc<WatchGauges> {
        Arc::clone(&self.gauges)
    }

    /// The responses as a stream that ends with the status of the call.
    pub fn responses(self) -> impl Stream<Item = Result<WatchReply, Status>> + Send + 'static {
        futures::stream::unfold(Box::new(self), |mut stream| async move {
            let item = stream.next().await?;
            Some((item, stream))
        })
    }

    /// The next response; `None` after the end of the stream or after its error.
    pub async fn next(&mut self) -> Option<Result<WatchReply, Status>> {
        loop {
            if self.send_join_request().await.is_err() {
                self.end(Err(Error::Stopped.into()));
            }
            if let Some(response) = self.ready.pop_front() {
                if let Some(time) = failpoint::delay("beforeSendWatchResponse") {
                    tokio::time::sleep(time).await;
                }
                return Some(Ok(response));
            }
            match std::mem::replace(&mut self.state, StreamState::Ended) {
                StreamState::Running => self.state = StreamState::Running,
                StreamState::Ending(Err(status)) => return Some(Err(status)),
                StreamState::Ending(Ok(())) | StreamState::Ended => return None,
            }
            if self.requests.is_none() && self.watchers.len() == 0 {
                // No response can follow. With watchers it can: etcd's gateway and one-shot clients
                // close their side right after the create request and continue to listen.
                return None;
            }
            self.gauges.ready_bytes.store(0, Relaxed);
            self.ready_holds.clear();
            self.ready_revisions.clear();
            self.start_slice();
            let input = self.next_input().await;
            if self.handle_input(input).await.is_err() {
                self.end(Err(Error::Stopped.into()));
            }
            self.report_slow();
            self.gauges.watchers.store(self.watchers.len(), Relaxed);
        }
    }
}

impl<S: WatchSource, R> WatchStream<S, R> {
    async fn handle_input(&mut self, input: StreamInput) -> Result<(), HubGone> {
        match input {
            StreamInput::SliceRead(slice, hold) => {
                self.ready_holds.extend(hold);
                self.handle_slice(slice);
            }
            StreamInput::MustEnd(status) => self.end(Err(status)),
            StreamInput::Request(Some(Ok(request))) => self.answer(request).await?,
            StreamInput::Request(Some(Err(status))) => self.end(Err(status)),
            StreamInput::Request(None) => self.requests = None,
            StreamInput::ProgressTick => self.tick().await?,
            StreamInput::Delivery(Some(delivery)) => {
                if !matches!(delivery, Delivery::Events(..)) {
                    self.rare_inputs.recheck();
                }
                let mut bytes = self.handle_delivery(delivery).await?;
                for _ in 1..DELIVERIES_PER_TURN {
                    let next = self
                        .subscription
                        .as_mut()
                        .and_then(|subscription| subscription.queue.try_recv().ok());
                    let Some(delivery) = next else { break };
                    if !matches!(delivery, Delivery::Events(..)) {
                        self.rare_inputs.recheck();
                    }
                    bytes += self.handle_delivery(delivery).await?;
                    if bytes > BYTES_PER_TURN {
                        break;
                    }
                }
            }
            StreamInput::Delivery(None) => self.handle_closed_queue(),
        }
        Ok(())
    }

    /// Stops everything except returning the responses that are ready.
    fn end(&mut self, result: Result<(), Status>) {
        if matches!(self.state, StreamState::Running) {
            self.state = StreamState::Ending(result);
            self.subscription = None;
            self.joining.clear();
        }
    }

    /// Decides how a watcher that is not in the hub continues: close to the newest revision it
    /// joins the hub, otherwise it reads history.
    fn resume_watcher(&mut self, watcher_key: WatcherKey, revision: i64) {
        let Some(watcher) = self.watchers.get(watcher_key) else { return };
        let next = watcher.interest.next;
        if revision - next >= self.hub.tuning.join_gap {
            self.read_history(watcher_key);
        } else {
            self.joining.push(watcher.interest.clone());
            self.watchers.set_joining(watcher_key, revision);
        }
    }

    /// Adds a watcher that is not in the hub to those that read history.
    fn read_history(&mut self, watcher_key: WatcherKey) {
        let Some(watcher) = self.watchers.get(watcher_key) else { return };
        self.lagging.entry(watcher.interest.next).or_default().push(watcher_key);
        self.watchers.set_state(watcher_key, WatcherState::Lagging);
    }

    async fn send_join_request(&mut self) -> Result<(), HubGone> {
        if self.joining.is_empty() {
            return Ok(());
        }
        if self.subscription.is_none() {
            let subscription = self.hub.subscribe().await?;
            *self.gauges.queued_bytes.lock() = Arc::clone(&subscription.queue_state.queued_bytes);
            self.subscription = Some(subscription);
        }
        let subscription = self.subscription.as_ref().expect("it was opened just now");
        subscription.join(std::mem::take(&mut self.joining)).await
    }

    /// Called when the hub has closed the queue and the queue is empty. Every live watcher has
    /// received all events before `lost_from` and none from there on.
    fn handle_closed_queue(&mut self) {
        let Some(subscription) = self.subscription.take() else { return };
        let lost_from = subscription.queue_state.lost_from();
        if lost_from == 0 {
            // The hub ended without telling its position, so nothing is known about missing events.
            return self.end(Err(Error::Stopped.into()));
        }
        self.joining.clear();
        let revision = self.source.revision();
        let mut watcher_keys = Vec::new();
        for watcher in self.watchers.iter_mut() {
            if watcher.state == WatcherState::Live {
                watcher.interest.next = watcher.interest.next.max(lost_from);
            }
            if watcher.state != WatcherState::Lagging {
                watcher_keys.push(watcher.interest.watcher_key);
            }
        }
        watcher_keys.sort_unstable();
        for watcher_key in watcher_keys {
            self.resume_watcher(watcher_key, revision);
        }
    }

    /// Removes watchers that have just joined from the hub, to continue from history.
    async fn return_to_history(&mut self, watcher_keys: &[WatcherKey]) -> Result<(), HubGone> {
        for watcher_key in watcher_keys {
            self.read_history(*watcher_key);
            if let Some(subscription) = &self.subscription {
                subscription.leave(*watcher_key).await?;
            }
        }
        Ok(())
    }

    fn send_events(&mut self, watcher_key: WatcherKey, header: ResponseHeader, frames: Vec<Bytes>) {
        let Some(watcher) = self.watchers.get_mut(watcher_key) else { return };
        watcher.is_active = true;
        self.hub.stats.count_events_sent(frames.len() as u64);
        let ready =
            self.gauges.ready_bytes.load(Relaxed) + frames.iter().map(Bytes::len).sum::<usize>();
        self.gauges.ready_bytes.store(ready, Relaxed);
        // The header of events from history has the newest revision, not theirs.
        let is_live = watcher.state == WatcherState::Live;
        self.gauges
            .revision
            .store(if is_live { header.revision } else { watcher.interest.next }, Relaxed);
        let response = WatchReply::events(header, watcher.watch_id, frames);
        if watcher.fragment {
            self.ready.extend(response.into_fragments(self.options.fragment_bytes));
        } else {
            self.ready.push_back(response);
        }
    }

    /// Updates the gauge of slow watchers.
    fn report_slow(&mut self) {
        let slow = self.watchers.lagging_count();
        if slow != self.reported_slow {
            self.hub.stats.move_slow_watchers(slow as i64 - self.reported_slow as i64);
            self.reported_slow = slow;
        }
    }
}

impl<S: WatchSource, R> Drop for WatchStream<S, R> {
    fn drop(&mut self) {
        self.hub.stats.move_streams(-1);
        self.hub.stats.move_watchers(-(self.watchers.len() as i64));
        self.hub.stats.move_listeners(-(self.watchers.progress_notify_count() as i64));
        self.hub.stats.move_slow_watchers(-(self.reported_slow as i64));
    }
}
