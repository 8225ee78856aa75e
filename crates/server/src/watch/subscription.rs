//! What passes between the hub and a stream. Nobody waits for room in these queues, because a parked
//! stream would keep its place. The hub limits the events, and the stream its unanswered requests.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::{Context, Poll, ready};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::slice_cache::SliceCache;
use super::watchers::Interest;
use super::{SharedRevision, StreamId, Tuning, WatchStats, WatcherKey};
use crate::clients::blocking::BlockingPool;
use crate::clients::call::WatchGauges;

/// With so many unanswered requests to the hub, a stream reads none from its client.
const UNANSWERED_MAX: usize = 256;

/// What the hub puts into the queue of a stream.
pub(super) enum Delivery {
    /// A revision, its watchers, and what they get of it.
    Events(Arc<SharedRevision>, Vec<WatcherKey>, Load),
    /// History that the stream has read, and the watchers that join after it, each from its revision on.
    Slice(Arc<SharedRevision>, Vec<(WatcherKey, i64)>),
    /// The answer to a join request. The events of these watchers follow.
    Joined(Vec<WatcherKey>),
    /// These watchers have left the hub, and lack the events from this revision on.
    Missed(Vec<WatcherKey>, i64),
    /// All events up to this revision come before this delivery in the queue.
    Progress(i64, ProgressOrigin),
}

#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) events: usize,
    /// All events that the delivery keeps in memory, also those of other streams.
    pub(super) bytes: usize,
}

/// What caused a progress request.
pub(super) enum ProgressOrigin {
    /// The client, with a progress request.
    Client,
    /// The timer of the stream.
    Timer,
    /// Reads with a topic of these watchers.
    Read(Box<[WatcherKey]>),
}

pub(super) enum HubRequest {
    Open(Queue),
    /// Adds these watchers; each wants events from its `next` on.
    Join(Vec<Interest>),
    /// Passes history to the stream, and then adds these watchers.
    Slice(Arc<SharedRevision>, Vec<Interest>),
    Leave(WatcherKey),
    /// Asks for the hub's position.
    Progress(ProgressOrigin),
    Close,
}

/// Sends requests to the hub, and holds what all streams share. Clones share it, too.
#[derive(Clone)]
pub struct HubHandle {
    pub(super) inbox: UnboundedSender<(StreamId, HubRequest)>,
    pub(super) next_stream: Arc<AtomicU64>,
    pub(super) stats: Arc<WatchStats>,
    pub(super) tuning: Tuning,
    pub(super) readers: Arc<Readers>,
    pub(super) slices: Arc<SliceCache>,
}

/// The threads for each kind of read, so that none waits for a slower kind.
pub(super) struct Readers {
    pub(super) feed: BlockingPool,
    pub(super) history: BlockingPool,
    pub(super) batches: BlockingPool,
}

impl HubHandle {
    /// Counters of all streams.
    pub(crate) fn stats(&self) -> &Arc<WatchStats> {
        &self.stats
    }

    pub(super) fn subscribe(self, gauges: Arc<WatchGauges>) -> Subscription {
        let (sender, deliveries) = unbounded_channel();
        let fill =
            Fill { len: Arc::default(), bytes: Arc::default(), stats: Arc::clone(&self.stats) };
        let stream = self.next_stream.fetch_add(1, Relaxed);
        let queue = Queue { sender, fill: fill.clone(), gauges };
        let mut subscription = Subscription { stream, deliveries, fill, unanswered: 0, hub: self };
        subscription.send(HubRequest::Open(queue));
        subscription
    }
}

/// What waits in a queue.
#[derive(Clone)]
pub(super) struct Fill {
    pub(super) len: Arc<AtomicUsize>,
    pub(super) bytes: Arc<AtomicUsize>,
    stats: Arc<WatchStats>,
}

impl Fill {
    fn count(&self, delivery: &Delivery, sign: isize) {
        self.len.fetch_add(sign.cast_unsigned(), Relaxed);
        if let Delivery::Events(_, _, load) = delivery {
            self.bytes.fetch_add(load.bytes.wrapping_mul(sign.cast_unsigned()), Relaxed);
            self.stats.move_pending_events(sign as i64 * load.events as i64);
        }
    }
}

/// The hub's end of a queue.
pub(super) struct Queue {
    sender: UnboundedSender<Delivery>,
    pub(super) fill: Fill,
    pub(super) gauges: Arc<WatchGauges>,
}

impl Queue {
    pub(super) fn push(&self, delivery: Delivery) {
        self.fill.count(&delivery, 1);
        if let Err(unsent) = self.sender.send(delivery) {
            self.fill.count(&unsent.0, -1);
        }
    }
}

/// The stream's end; dropping it removes its watchers from the hub.
pub(super) struct Subscription {
    stream: StreamId,
    deliveries: UnboundedReceiver<Delivery>,
    pub(super) fill: Fill,
    unanswered: usize,
    pub(super) hub: HubHandle,
}

impl Subscription {
    /// If the hub has ended, the stream finds its queue closed.
    pub(super) fn send(&mut self, request: HubRequest) {
        self.unanswered +=
            usize::from(matches!(request, HubRequest::Join(_) | HubRequest::Progress(_)));
        self.hub.inbox.send((self.stream, request)).ok();
    }

    /// Sends a request from another task.
    pub(super) fn sender(&self) -> impl FnOnce(HubRequest) + use<> {
        let inbox = self.hub.inbox.clone();
        let stream = self.stream;
        move |request| drop(inbox.send((stream, request)))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.unanswered >= UNANSWERED_MAX
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Delivery>> {
        Poll::Ready(ready!(self.deliveries.poll_recv(context)).inspect(|delivery| {
            self.fill.count(delivery, -1);
            // The answer to its join follows.
            self.unanswered += usize::from(matches!(delivery, Delivery::Slice(..)));
            self.unanswered -= usize::from(matches!(
                delivery,
                Delivery::Joined(_)
                    | Delivery::Progress(_, ProgressOrigin::Client | ProgressOrigin::Timer)
            ));
        }))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.send(HubRequest::Close);
        self.deliveries.close();
        while let Ok(delivery) = self.deliveries.try_recv() {
            self.fill.count(&delivery, -1);
        }
    }
}
