//! The hub: one task that follows the feed and routes each revision to the streams that want it. It
//! owns the index of live watchers and the revision up to which all of them were served. It never
//! waits for a stream and never reads history: a stream whose queue is full has to leave.
//!
//! The order of deliveries is what this module must guarantee. A stream learns everything from the
//! hub through one queue, in the order in which it happened: the events of revision 7, then "joined
//! at 7", then "progress up to 7". So a progress response cannot overtake an event.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use kelson_storage::{RecentRevisions, RevisionEvents};
use tokio::sync::{Semaphore, mpsc};

use super::listeners::Listeners;
use super::watchers::{EventFilter, Interest};
use super::{
    IdMap, IntervalIndex, KeyRange, SharedRevision, StreamId, Tuning, WatchSource, WatchStats,
    WatcherKey,
};
use crate::activity::budget::{Budget, Holder, PIECE, Use};
use crate::activity::read_notices::ReadNotices;

/// Most requests that wait for the hub; when the inbox is full, streams have to wait.
const INBOX_LEN: usize = 1024;

/// Requests that the hub handles before it looks at the feed again.
const REQUESTS_PER_TURN: usize = 256;

/// Deliveries after which the hub lets other tasks run.
const DELIVERIES_PER_TURN: usize = 2048;

/// What the hub puts into the queue of a stream.
pub(super) enum Delivery {
    /// Events of one revision.
    Events(Arc<SharedRevision>, Matches),
    /// The answer to a join request.
    JoinReply(JoinReply),
    /// All events up to this revision come before this delivery in the queue.
    Progress(i64, ProgressOrigin),
}

/// Which events of a revision go to which watchers, ordered by watcher and then by event.
pub(super) enum Matches {
    /// The usual case, stored without an allocation.
    One(Match),
    /// At least two.
    Many(Box<[Match]>),
}

impl Matches {
    pub(super) fn as_slice(&self) -> &[Match] {
        match self {
            Matches::One(matched) => std::slice::from_ref(matched),
            Matches::Many(matches) => matches,
        }
    }
}

/// One event for one watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Match {
    pub(super) watcher_key: WatcherKey,
    pub(super) event_index: u32,
}

/// The answer to a join request: which watchers joined, and which must read more history first.
pub(super) struct JoinReply {
    /// The hub delivers only events after this revision.
    pub(super) position: i64,
    pub(super) joined: Vec<WatcherKey>,
    pub(super) behind: Vec<WatcherKey>,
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

/// Requests from streams to the hub. Those of a subscription that has ended are ignored.
pub(super) enum HubRequest {
    /// Begins a subscription.
    Open { stream: StreamId, queue: mpsc::Sender<Delivery>, queue_state: Arc<QueueState> },
    /// Adds these watchers; each wants events from its `next` on.
    Join { stream: StreamId, interests: Vec<Interest> },
    /// Removes this watcher.
    Leave { stream: StreamId, watcher_key: WatcherKey },
    /// Asks for the hub's position, which comes through the queue.
    Progress { stream: StreamId, origin: ProgressOrigin },
    /// Ends the subscription.
    Close { stream: StreamId },
}

/// What the hub and the stream share about one subscription.
#[derive(Default)]
pub(super) struct QueueState {
    /// Bytes of events in the queue.
    pub(super) queued_bytes: Arc<AtomicUsize>,
    /// Set when the hub closes the queue: the first revision that it did not deliver.
    lost_from: AtomicI64,
}

impl QueueState {
    /// Subtracts the bytes of a delivery that has left the queue.
    pub(super) fn release(&self, bytes: usize) {
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// First revision that was not delivered. Valid once the queue is closed and empty.
    pub(super) fn lost_from(&self) -> i64 {
        self.lost_from.load(Ordering::Acquire)
    }
}

/// Sends requests to the hub, and holds what all streams share. Clones share it, too.
#[derive(Clone)]
pub struct HubHandle {
    inbox: mpsc::Sender<HubRequest>,
    next_stream: Arc<AtomicU64>,
    pub(super) stats: Arc<WatchStats>,
    pub(super) tuning: Tuning,
    /// Permits for reads of history.
    pub(super) slice_permits: Arc<Semaphore>,
}

impl HubHandle {
    /// Counters of all streams.
    pub fn stats(&self) -> &Arc<WatchStats> {
        &self.stats
    }

    /// Begins a subscription. The hub handles this before any later request.
    pub(super) async fn subscribe(&self) -> Result<Subscription, HubGone> {
        let stream = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let (sender, queue) = mpsc::channel(self.tuning.queue_len);
        let queue_state = Arc::new(QueueState::default());
        self.send(HubRequest::Open { stream, queue: sender, queue_state: queue_state.clone() })
            .await?;
        Ok(Subscription { stream, queue, queue_state, hub: self.clone() })
    }

    async fn send(&self, request: HubRequest) -> Result<(), HubGone> {
        self.inbox.send(request).await.map_err(|_| HubGone)
    }
}

/// The hub has ended, so the member is stopping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the watch hub has stopped")]
pub(super) struct HubGone;

/// A stream's subscription to the hub; dropping it ends the subscription.
pub(super) struct Subscription {
    stream: StreamId,
    pub(super) queue: mpsc::Receiver<Delivery>,
    pub(super) queue_state: Arc<QueueState>,
    hub: HubHandle,
}

impl Subscription {
    pub(super) async fn join(&self, interests: Vec<Interest>) -> Result<(), HubGone> {
        self.hub.send(HubRequest::Join { stream: self.stream, interests }).await
    }

    pub(super) async fn leave(&self, watcher_key: WatcherKey) -> Result<(), HubGone> {
        self.hub.send(HubRequest::Leave { stream: self.stream, watcher_key }).await
    }

    pub(super) async fn progress(&self, origin: ProgressOrigin) -> Result<(), HubGone> {
        self.hub.send(HubRequest::Progress { stream: self.stream, origin }).await
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let close = HubRequest::Close { stream: self.stream };
        if let Err(mpsc::error::TrySendError::Full(close)) = self.hub.inbox.try_send(close) {
            // At most one short task per stream that ends while the hub is busy.
            if let Ok(runtime) = tokio::runtime::Handle::try_current() {
                let inbox = self.hub.inbox.clone();
                runtime.spawn(async move { inbox.send(close).await });
            }
        }
        self.queue.close();
        while let Ok(delivery) = self.queue.try_recv() {
            if let Delivery::Events(_, matches) = delivery {
                self.hub.stats.move_pending_events(-(matches.as_slice().len() as i64));
            }
        }
    }
}

/// The state of the hub's task.
pub struct Hub<S> {
    source: S,
    /// Holds the revisions that wait in queues.
    holder: Arc<Holder>,
    inbox: mpsc::Receiver<HubRequest>,
    /// Every revision up to this one has been routed.
    position: i64,
    index: IntervalIndex<LiveWatcher>,
    listeners: Listeners,
    streams: IdMap<Subscriber>,
    tuning: Tuning,
    stats: Arc<WatchStats>,
    /// Matches of the current revision, kept to reuse the memory.
    matches: Vec<(StreamId, Match)>,
}

/// A stream that has subscribed.
struct Subscriber {
    queue: mpsc::Sender<Delivery>,
    queue_state: Arc<QueueState>,
    ranges: IdMap<KeyRange>,
}

/// A live watcher in the index.
#[derive(Clone, Copy)]
struct LiveWatcher {
    stream: StreamId,
    watcher_key: WatcherKey,
    filter: EventFilter,
    /// Earlier events are not delivered: the watcher starts later or has read them from history.
    next: i64,
}

impl LiveWatcher {
    fn key(&self) -> (StreamId, WatcherKey) {
        (self.stream, self.watcher_key)
    }
}

impl PartialEq for LiveWatcher {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for LiveWatcher {}

impl PartialOrd for LiveWatcher {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for LiveWatcher {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

impl<S: WatchSource> Hub<S> {
    /// Creates a hub at the newest revision, and a handle to it. The hub works once [`Hub::run`] is
    /// polled.
    pub fn new(source: S, tuning: Tuning) -> (Hub<S>, HubHandle) {
        let (sender, inbox) = mpsc::channel(INBOX_LEN);
        let stats = Arc::new(WatchStats::default());
        let handle = HubHandle {
            inbox: sender,
            next_stream: Arc::new(AtomicU64::new(0)),
            stats: stats.clone(),
            tuning,
            slice_permits: Arc::new(Semaphore::new(tuning.slice_reads_max)),
        };
        let position = *source.feed().borrow();
        let hub = Hub {
            source,
            holder: Arc::default(),
            inbox,
            position,
            index: IntervalIndex::new(),
            listeners: Listeners::default(),
            streams: IdMap::default(),
            tuning,
            stats,
            matches: Vec::new(),
        };
        (hub, handle)
    }

    /// Counts the events in the queues in this account.
    pub(crate) fn counting_in(self, budget: &Arc<Budget>) -> Self {
        Self { holder: Holder::new(budget, None), ..self }
    }

    /// Sends progress notifications after these reads.
    pub(crate) fn following(mut self, reads: &ReadNotices) -> Self {
        self.listeners.notices = reads.for_hub(Arc::clone(&self.stats.listeners));
        self
    }

    /// Runs until the store is gone or all handles are dropped. Streams that are still subscribed
    /// then find their queues closed.
    pub async fn run(mut self) {
        let mut feed = self.source.feed();
        loop {
            // All branches are short, and each iteration handles requests and the feed. So their
            // order does not matter.
            tokio::select! {
                changed = feed.changed() => if changed.is_err() { break },
                request = self.inbox.recv() => match request {
                    Some(request) => self.serve(request).await,
                    None => break,
                },
                () = self.listeners.changed() => {}
            }
            for _ in 0..REQUESTS_PER_TURN {
                let Ok(request) = self.inbox.try_recv() else { break };
                self.serve(request).await;
            }
            self.advance().await;
            self.tell_listeners();
        }
        self.unsubscribe_all();
    }

    async fn serve(&mut self, request: HubRequest) {
        match request {
            HubRequest::Open { stream, queue, queue_state } => {
                self.streams
                    .insert(stream, Subscriber { queue, queue_state, ranges: IdMap::default() });
            }
            HubRequest::Join { stream, interests } => {
                // Revisions applied before the watcher was created reach it as history.
                self.advance().await;
                self.join(stream, interests);
            }
            HubRequest::Leave { stream, watcher_key } => {
                let subscriber = self.streams.get_mut(&stream);
                if let Some(range) =
                    subscriber.and_then(|subscriber| subscriber.ranges.remove(&watcher_key))
                {
                    self.index.remove(&range, &LiveWatcher::identified_by(stream, watcher_key));
                    self.listeners.remove((stream, watcher_key));
                }
            }
            HubRequest::Progress { stream, origin } => {
                // The client may have seen revisions that the hub has not routed yet.
                self.advance().await;
                self.deliver(stream, Delivery::Progress(self.position, origin), self.position + 1);
            }
            HubRequest::Close { stream } => self.unsubscribe(stream, self.position + 1),
        }
    }

    /// Sends the position to the watchers whose reads it has reached.
    fn tell_listeners(&mut self) {
        let position = self.position;
        for group in self.listeners.take_due(position).chunk_by(|left, right| left.0 == right.0) {
            let Some(Subscriber { queue, .. }) = self.streams.get(&group[0].0) else { continue };
            // What nobody has asked for must not push a slow stream out of the hub.
            if queue.max_capacity() - queue.capacity() <= queue.max_capacity() / 8 {
                let origin = ProgressOrigin::Read(group.iter().map(|(_, key)| *key).collect());
                self.deliver(group[0].0, Delivery::Progress(position, origin), position + 1);
            }
        }
    }

    /// Adds the watchers that are close enough. They get the revisions in between from the feed.
    fn join(&mut self, stream: StreamId, interests: Vec<Interest>) {
        let position = self.position;
        let Some(subscriber) = self.streams.get_mut(&stream) else { return };
        let mut answer = JoinReply { position, joined: Vec::new(), behind: Vec::new() };
        for interest in interests {
            let Interest { watcher_key, range, filter, next, topics, .. } = interest;
            if position - next >= self.tuning.join_gap {
                answer.behind.push(watcher_key);
                continue;
            }
            answer.joined.push(watcher_key);
            let next = next.max(position + 1);
            self.index.insert(&range, LiveWatcher { stream, watcher_key, filter, next });
            subscriber.ranges.insert(watcher_key, range);
            if let Some(topics) = topics {
                self.listeners.insert((stream, watcher_key), topics);
            }
        }
        self.deliver(stream, Delivery::JoinReply(answer), position + 1);
    }

    /// Routes the revisions in the feed that come after the current position.
    async fn advance(&mut self) {
        let batches = match self.source.recent(self.position) {
            RecentRevisions::Batches(batches) => batches,
            RecentRevisions::TooOld => return self.skip_to_newest(),
        };
        let mut deliveries = 0;
        for revised in batches {
            if revised.revision != self.position + 1 {
                // A gap would mean lost events, so all streams have to continue from history.
                return self.skip_to_newest();
            }
            deliveries += 1 + self.route(&revised);
            self.position = revised.revision;
            if deliveries >= DELIVERIES_PER_TURN {
                deliveries = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Sends one revision to all streams that want it and returns how many there were.
    fn route(&mut self, revised: &Arc<RevisionEvents>) -> usize {
        let mut matches = std::mem::take(&mut self.matches);
        for (event_index, event) in revised.events.iter().enumerate() {
            self.index.visit(&event.kv.key, |entry| {
                if revised.revision >= entry.next && entry.filter.passes(event.kind) {
                    matches.push((
                        entry.stream,
                        Match { watcher_key: entry.watcher_key, event_index: event_index as u32 },
                    ));
                }
            });
        }
        let mut streams = 0;
        if !matches.is_empty() {
            matches.sort_unstable_by_key(|(stream, matched)| {
                (*stream, matched.watcher_key, matched.event_index)
            });
            let mut shared = SharedRevision::new(revised.clone());
            // Its events are in memory once more when they are encoded.
            let mut hold = self.holder.hold_for(Use::Response, true);
            hold.set(shared.memory() + shared.bytes());
            let has_room = hold.is_within_limits();
            shared.hold = Some(hold);
            let shared = Arc::new(shared);
            for group in matches.chunk_by(|left, right| left.0 == right.0) {
                // Without room, a stream that is not prompt keeps a position instead of events.
                if !has_room && self.queued_bytes(group[0].0) + shared.bytes() > PIECE {
                    self.stats.count_overflow();
                    self.unsubscribe(group[0].0, revised.revision);
                    continue;
                }
                let matches = match group {
                    [(_, matched)] => Matches::One(*matched),
                    group => Matches::Many(group.iter().map(|(_, matched)| *matched).collect()),
                };
                let delivery = Delivery::Events(shared.clone(), matches);
                self.deliver(group[0].0, delivery, revised.revision);
                streams += 1;
            }
        }
        matches.clear();
        self.matches = matches;
        streams
    }

    fn queued_bytes(&self, stream: StreamId) -> usize {
        let subscriber = self.streams.get(&stream);
        subscriber
            .map_or(0, |subscriber| subscriber.queue_state.queued_bytes.load(Ordering::Relaxed))
    }

    /// Puts a delivery into a stream's queue. If it does not fit, the subscription ends, and the
    /// stream learns that it did not get the events from revision `lost_from` on.
    fn deliver(&mut self, stream: StreamId, delivery: Delivery, lost_from: i64) {
        let Some(subscriber) = self.streams.get(&stream) else { return };
        let (bytes, events) = match &delivery {
            Delivery::Events(revision, matches) => {
                (revision.bytes(), matches.as_slice().len() as i64)
            }
            Delivery::JoinReply(_) | Delivery::Progress(..) => (0, 0),
        };
        let queued = subscriber.queue_state.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = queued == 0 || queued + bytes <= self.tuning.queue_bytes;
        self.stats.move_pending_events(events);
        if fits && subscriber.queue.try_send(delivery).is_ok() {
            return;
        }
        self.stats.move_pending_events(-events);
        self.stats.count_overflow();
        self.unsubscribe(stream, lost_from);
    }

    /// Ends a subscription: the stream reads the rest of its queue and then finds it closed.
    fn unsubscribe(&mut self, stream: StreamId, lost_from: i64) {
        let Some(subscriber) = self.streams.remove(&stream) else { return };
        for (watcher_key, range) in &subscriber.ranges {
            self.index.remove(range, &LiveWatcher::identified_by(stream, *watcher_key));
            self.listeners.remove((stream, *watcher_key));
        }
        subscriber.queue_state.lost_from.store(lost_from, Ordering::Release);
    }

    /// Called when the feed does not have the next revision: a snapshot was installed, or the hub
    /// was delayed for very long. All streams continue from history, and the hub from the newest
    /// revision.
    fn skip_to_newest(&mut self) {
        tracing::info!(position = self.position, "watch hub goes on from the newest revision");
        self.unsubscribe_all();
        self.position = self.position.max(*self.source.feed().borrow());
    }

    fn unsubscribe_all(&mut self) {
        let lost_from = self.position + 1;
        for subscriber in self.streams.values() {
            subscriber.queue_state.lost_from.store(lost_from, Ordering::Release);
        }
        self.streams.clear();
        self.index = IntervalIndex::new();
        self.listeners.clear();
    }
}

impl LiveWatcher {
    /// An entry that equals the one of this watcher, to remove it.
    fn identified_by(stream: StreamId, watcher_key: WatcherKey) -> LiveWatcher {
        LiveWatcher { stream, watcher_key, filter: EventFilter::default(), next: 0 }
    }
}
