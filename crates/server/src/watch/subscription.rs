//! The messages and queues between the hub and a stream. The queues are unbounded, because a stream
//! that is blocked by flow control would keep its place among the senders that wait for room.
//! Instead, the hub limits the queued events, and the stream limits its unanswered requests.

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

/// A stream stops reading requests from its client while this many of its requests to the hub are
/// unanswered.
const UNANSWERED_MAX: usize = 256;

/// A message from the hub in the queue of a stream.
pub(super) enum Delivery {
    /// The events of a revision, the watchers that receive them, and the load that they add to the
    /// queue.
    Events(Arc<SharedRevision>, Vec<WatcherKey>, Load),
    /// A slice of history that the stream has read, and the watchers that join the hub after it,
    /// each with its first revision.
    Slice(Arc<SharedRevision>, Vec<(WatcherKey, i64)>),
    /// The answer to a join request. The events of these watchers follow.
    Joined(Vec<WatcherKey>),
    /// These watchers have left the hub, and have not received the events from the given revision
    /// on.
    Missed(Vec<WatcherKey>, i64),
    /// All events up to this revision come before this delivery in the queue.
    Progress(i64, ProgressOrigin),
}

#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) events: usize,
    /// The size of all events that the delivery keeps in memory, including events for other
    /// streams.
    pub(super) bytes: usize,
}

/// What caused a progress request.
pub(super) enum ProgressOrigin {
    /// The client has sent a progress request.
    Client,
    /// The stream's progress timer has ticked.
    Timer,
    /// A client has made a KV read on the same connection or at the same start key as these
    /// watchers.
    Read(Box<[WatcherKey]>),
}

pub(super) enum HubRequest {
    Open(Queue),
    /// Adds these watchers to the hub. Each receives the events from its `next` revision on.
    Join(Vec<Interest>),
    /// Passes history to the stream, and then adds these watchers.
    Slice(Arc<SharedRevision>, Vec<Interest>),
    Leave(WatcherKey),
    /// Asks for the hub's position: the revision up to which it has routed all events.
    Progress(ProgressOrigin),
    Close,
}

/// Sends requests to the hub, and holds what all streams share. Clones refer to the same hub and
/// state.
#[derive(Clone)]
pub struct HubHandle {
    pub(super) inbox: UnboundedSender<(StreamId, HubRequest)>,
    pub(super) next_stream: Arc<AtomicU64>,
    pub(super) stats: Arc<WatchStats>,
    pub(super) tuning: Tuning,
    pub(super) readers: Arc<Readers>,
    pub(super) slices: Arc<SliceCache>,
}

/// Separate thread pools for each kind of read, so that no read waits behind a slower kind.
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

/// The number of deliveries and the bytes of events in a stream's queue.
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

/// The stream's end of its queue. Dropping it removes the stream's watchers from the hub.
pub(super) struct Subscription {
    stream: StreamId,
    deliveries: UnboundedReceiver<Delivery>,
    pub(super) fill: Fill,
    unanswered: usize,
    pub(super) hub: HubHandle,
}

impl Subscription {
    /// Sends a request to the hub. If the hub has ended, the request is dropped and the stream
    /// finds its queue closed.
    pub(super) fn send(&mut self, request: HubRequest) {
        self.unanswered +=
            usize::from(matches!(request, HubRequest::Join(_) | HubRequest::Progress(_)));
        self.hub.inbox.send((self.stream, request)).ok();
    }

    /// Returns a function with which another task can send one request for this stream.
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
            // A slice implies a join request, whose answer follows it in the queue.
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
