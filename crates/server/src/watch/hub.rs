//! The hub: one task that follows the feed of applied revisions and routes each revision to the
//! streams that watch it. The hub owns the live watchers and the revision up to which all of them
//! were served. It never waits for a stream: a watcher leaves the hub at the first event for which
//! its stream's queue has no room. A huge revision (one whose events are too large to hold in
//! memory) takes no room in a queue, because its watchers read it from the store while they send
//! it.
//!
//! A stream receives everything from the hub through one ordered queue, so a progress response
//! cannot overtake an event.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kelson_storage::{Changes, RecentRevisions, RevisionEvents, RevisionPin};
use tokio::sync::mpsc;

use super::event::memory;
use super::listeners::Listeners;
use super::read_notices::ReadNotices;
use super::router::{Route, Router, Routes};
use super::sharing::{Counted, Sharing};
use super::subscription::{Delivery, HubHandle, HubRequest, Load, ProgressOrigin, Queue, Readers};
use super::watchers::Interest;
use super::{
    BatchedRevision, IdMap, SharedRevision, StreamId, Tuning, WatchSource, WatchStats, WatcherKey,
};
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::{Budget, CHUNK, ConnectionBudget};

/// The number of requests that the hub handles before it checks the feed again.
const REQUESTS_PER_SLICE: usize = 256;
/// The number of deliveries after which the hub yields to other tasks.
const DELIVERIES_PER_SLICE: usize = 2048;

/// The state of the hub's task.
pub struct Hub<S> {
    source: S,
    /// The budget to which the revisions in the streams' queues are charged.
    connection_budget: Arc<ConnectionBudget>,
    /// The threads for the hub's own reads. They are separate from the threads that read history,
    /// so that live events never wait for a lagging watcher.
    readers: BlockingPool,
    inbox: mpsc::UnboundedReceiver<(StreamId, HubRequest)>,
    /// The revision up to which the hub has routed all events.
    position: i64,
    /// Keeps compactions from removing the revisions that the hub has not routed yet.
    pin: Option<RevisionPin>,
    router: Router,
    listeners: Listeners,
    streams: IdMap<Subscriber>,
    tuning: Tuning,
    stats: Arc<WatchStats>,
}

struct Subscriber {
    queue: Queue,
    watchers: IdMap<Interest>,
    /// Whether the client has ever sent a progress request. Only such a client waits for progress
    /// after its reads. Any other client might react to each notification with another read.
    asks_for_progress: bool,
}

impl<S: WatchSource> Hub<S> {
    /// Creates a hub at the newest revision, and a handle to it. The hub works once [`Hub::run`] is
    /// polled.
    pub fn new(source: S, tuning: Tuning) -> (Hub<S>, HubHandle) {
        let (sender, inbox) = mpsc::unbounded_channel();
        let stats = Arc::<WatchStats>::default();
        let pool = || BlockingPool::with(tuning.slice_reads_max);
        let handle = HubHandle {
            inbox: sender,
            next_stream: Arc::default(),
            stats: stats.clone(),
            tuning,
            readers: Arc::new(Readers { feed: pool(), history: pool(), batches: pool() }),
            slices: Arc::default(),
        };
        let position = *source.feed().borrow();
        source.keep_after(position);
        let hub = Hub {
            pin: source.pin(position),
            source,
            connection_budget: Arc::default(),
            readers: pool(),
            inbox,
            position,
            router: Router::default(),
            listeners: Listeners::default(),
            streams: IdMap::default(),
            tuning,
            stats,
        };
        (hub, handle)
    }

    /// Charges the events in the streams' queues to `budget`.
    pub(crate) fn counting_in(self, budget: &Arc<Budget>) -> Self {
        Self { connection_budget: ConnectionBudget::new(budget, None), ..self }
    }

    /// Makes the hub send progress notifications after the reads that `reads` reports.
    pub(crate) fn following(mut self, reads: &ReadNotices) -> Self {
        self.listeners.notices = reads.for_hub(Arc::clone(&self.stats.listeners));
        self
    }

    /// Runs until the store is gone or all handles are dropped. Streams that are still subscribed
    /// then find their queues closed.
    pub async fn run(mut self) {
        let mut feed = self.source.feed();
        loop {
            // While there are no watchers, the hub does not follow the feed, so a write does not
            // wake it.
            let is_idle = self.router.is_empty();
            if is_idle {
                self.pin = None;
                self.source.keep_after(i64::MAX);
            }
            let request = tokio::select! {
                changed = feed.changed(), if !is_idle => if changed.is_ok() { None } else { break },
                request = self.inbox.recv() => if request.is_some() { request } else { break },
                () = self.listeners.changed() => None,
            };
            if is_idle {
                self.advance().await;
            }
            if let Some(request) = request {
                self.serve(request).await;
            }
            for _ in 0..REQUESTS_PER_SLICE {
                let Ok(request) = self.inbox.try_recv() else { break };
                self.serve(request).await;
            }
            self.advance().await;
            self.notify_listeners();
        }
    }

    async fn serve(&mut self, (stream, request): (StreamId, HubRequest)) {
        match request {
            HubRequest::Open(queue) => {
                self.streams.insert(
                    stream,
                    Subscriber { queue, watchers: IdMap::default(), asks_for_progress: false },
                );
            }
            HubRequest::Join(interests) => self.join(stream, interests),
            HubRequest::Slice(events, interests) => {
                let Some(subscriber) = self.streams.get(&stream) else { return };
                let joined = interests.iter().map(|it| (it.watcher_key, it.next)).collect();
                subscriber.queue.push(Delivery::Slice(events, joined));
                self.join(stream, interests);
            }
            HubRequest::Leave(watcher_key) => self.remove(stream, watcher_key),
            HubRequest::Progress(origin) => {
                // The client may have seen revisions that the hub has not routed yet.
                self.advance().await;
                let Some(subscriber) = self.streams.get_mut(&stream) else { return };
                if matches!(origin, ProgressOrigin::Client) && !subscriber.asks_for_progress {
                    subscriber.asks_for_progress = true;
                    subscriber.watchers.values().for_each(|it| self.listeners.add(stream, it));
                }
                subscriber.queue.push(Delivery::Progress(self.position, origin));
            }
            HubRequest::Close => {
                self.watchers_of(stream)
                    .into_iter()
                    .for_each(|watcher_key| self.remove(stream, watcher_key));
                self.streams.remove(&stream);
            }
        }
    }

    /// Sends a progress notification to each watcher whose client has made a read, once the hub has
    /// routed all events up to the revision of that read.
    fn notify_listeners(&mut self) {
        for group in
            self.listeners.take_due(self.position).chunk_by(|left, right| left.0 == right.0)
        {
            let Some(Subscriber { queue, .. }) = self.streams.get(&group[0].0) else { continue };
            // Unsolicited notifications must not fill the queue of a slow stream.
            if queue.fill.len.load(Relaxed) <= self.tuning.queue_len / 8 {
                let origin = ProgressOrigin::Read(group.iter().map(|(_, key)| *key).collect());
                queue.push(Delivery::Progress(self.position, origin));
            }
        }
    }

    /// Adds watchers to the hub. The revisions that the hub has routed since their request are
    /// delivered to them from the feed.
    fn join(&mut self, stream: StreamId, interests: Vec<Interest>) {
        let Some(subscriber) = self.streams.get_mut(&stream) else { return };
        subscriber
            .queue
            .push(Delivery::Joined(interests.iter().map(|it| it.watcher_key).collect()));
        let position = self.position;
        let mut gap = Router::default();
        let mut late = Vec::new();
        let mut next = position + 1;
        for interest in interests {
            self.router.insert(stream, &interest);
            if subscriber.asks_for_progress {
                self.listeners.add(stream, &interest);
            }
            if interest.next <= position
                && !self.source.is_unchanged(&interest.range, interest.next)
            {
                gap.insert(stream, &interest);
                late.push(interest.watcher_key);
                next = next.min(interest.next);
            }
            subscriber.watchers.insert(interest.watcher_key, interest);
        }
        if (0..self.tuning.join_gap).contains(&(position - next)) {
            for revised in self.recent(next - 1).iter().take_while(|it| it.revision <= position) {
                let mut routes = gap.routes(revised);
                let watchers = &self.streams[&stream].watchers;
                routes.watchers.retain(|route| watchers.contains_key(&route.watcher_key));
                self.deliver(revised, &routes);
                next += 1;
            }
        }
        if next <= position {
            late.retain(|key| self.streams[&stream].watchers.contains_key(key));
            self.drop_behind(stream, late, next);
        }
    }

    /// The revisions in the feed that follow `after` without a gap.
    fn recent(&self, after: i64) -> Vec<Arc<RevisionEvents>> {
        let RecentRevisions::Batches(mut batches) = self.source.recent(after) else {
            return Vec::new();
        };
        let count =
            batches.iter().zip(after + 1..).take_while(|(it, next)| it.revision == *next).count();
        batches.truncate(count);
        batches
    }

    /// Routes all revisions that exist now.
    async fn advance(&mut self) {
        let newest = self.source.revision();
        let mut deliveries = 0;
        while self.position < newest && !self.router.is_empty() {
            let recent = self.recent(self.position);
            let read = match recent.last() {
                Some(last) => Some((last.revision, recent)),
                None => self.read_history().await,
            };
            let Some((last, batches)) = read else {
                // A snapshot has replaced the history, or the store has failed. All watchers leave
                // the hub and read history themselves.
                for stream in Vec::from_iter(self.streams.keys().copied()) {
                    self.drop_behind(stream, self.watchers_of(stream), self.position + 1);
                }
                break;
            };
            for revised in batches {
                let routes = self.router.routes(&revised);
                self.deliver(&revised, &routes);
                deliveries += 1 + routes.watchers.len();
                if deliveries >= DELIVERIES_PER_SLICE {
                    deliveries = 0;
                    tokio::task::yield_now().await;
                }
            }
            self.position = last;
        }
        self.position = self.position.max(newest);
        self.source.keep_after(self.position);
        if self.pin.as_ref().is_none_or(|pin| pin.revision() < self.position) {
            self.pin = self.source.pin(self.position);
        }
    }

    /// Reads the next revisions from the store when the feed lacks them, which happens after a
    /// snapshot or after a revision whose events are too large to hold in memory. One read serves
    /// all watchers. Returns the last revision that was read and the events that remain to be
    /// routed, or `None` if the read fails.
    async fn read_history(&mut self) -> Option<(i64, Vec<Arc<RevisionEvents>>)> {
        let source = self.source.clone();
        let router = std::mem::take(&mut self.router);
        let from = self.position + 1;
        let tuning = self.tuning;
        let read =
            move || (source.pinned_changes(from, &tuning, &|key| router.is_watched(key)), router);
        let changes;
        (changes, self.router) = self.readers.run(read).await.ok()?;
        let Changes { batches, next, .. } = changes.ok()?;
        if next > from {
            return Some((next - 1, batches));
        }
        self.route_unread(from).await?;
        Some((from, Vec::new()))
    }

    /// Queues a placeholder for a revision whose events are too large to hold in memory, without
    /// reading the events. Only watchers whose ranges the revision has changed receive it.
    async fn route_unread(&self, revision: i64) -> Option<()> {
        let batches = self.source.pinned_batches(revision).ok()?;
        let interests = self.streams.values().flat_map(|it| it.watchers.values());
        let mut ranges = BTreeSet::from_iter(interests.map(|it| it.range.clone()));
        let source = self.source.clone();
        let find = move || {
            ranges.retain(|range| source.is_changed_at(range, revision));
            ranges
        };
        let changed = self.readers.run(find).await.ok()?;
        // The queue limit is ignored here. Each revision of this size takes a long time to write,
        // so these placeholders cannot use much memory even in a full queue.
        for Subscriber { queue, watchers, .. } in self.streams.values() {
            let own = watchers.values().filter(|it| it.next <= revision);
            let own = own.filter(|it| changed.contains(&it.range));
            let mut watcher_keys = Vec::from_iter(own.map(|it| it.watcher_key));
            watcher_keys.sort_unstable();
            if !watcher_keys.is_empty() {
                push_unread(queue, revision, &batches, watcher_keys);
            }
        }
        Some(())
    }

    fn deliver(&mut self, revised: &Arc<RevisionEvents>, routes: &Routes) {
        if routes.watchers.is_empty() {
            return;
        }
        let Tuning { queue_len, queue_bytes, slice_bytes, .. } = self.tuning;
        let mut sharing =
            Sharing::new(&self.source, &self.connection_budget, &self.readers, revised, routes);
        // A small delivery is accepted even if a large one has already filled the queue.
        let is_small = |bytes: usize| bytes * queue_len <= queue_bytes / 2;
        let mut overflowed = Vec::new();
        for group in routes.watchers.chunk_by(|left, right| left.stream == right.stream) {
            let stream = group[0].stream;
            let Some(Subscriber { queue, watchers, .. }) = self.streams.get(&stream) else {
                continue;
            };
            let keys_of = |routes: &[Route]| routes.iter().map(|route| route.watcher_key).collect();
            if queue.fill.len.load(Relaxed) >= queue_len {
                overflowed.push((stream, keys_of(group)));
                continue;
            }
            let mut enqueue = |routes: &[Route]| {
                let Counted { events, bytes, has_room } = sharing.events_for(routes, watchers);
                let load = Load { events: routes.iter().map(|route| route.events).sum(), bytes };
                let queued = queue.fill.bytes.load(Relaxed);
                let fits = queued == 0 || queued + bytes <= queue_bytes || is_small(bytes);
                // If the budget has no room, a stream with more than a chunk queued gets no more
                // events. Its watchers keep only their position and read history later.
                if fits && (has_room || queued + bytes <= CHUNK) {
                    queue.push(Delivery::Events(events, keys_of(routes), load));
                } else if memory(events.len(), bytes) > memory(0, 2 * slice_bytes)
                    && let Ok(batches) = self.source.pinned_batches(revised.revision)
                {
                    push_unread(queue, revised.revision, &batches, keys_of(routes));
                } else {
                    return false;
                }
                true
            };
            if enqueue(group) {
                continue;
            }
            let (light, heavy): (Vec<Route>, Vec<Route>) =
                group.iter().partition(|route| is_small(route.weight));
            let keeps_light = !light.is_empty() && !heavy.is_empty() && enqueue(&light);
            overflowed.push((stream, keys_of(if keeps_light { &heavy } else { group })));
        }
        for (stream, watcher_keys) in overflowed {
            self.stats.count_overflow();
            self.drop_behind(stream, watcher_keys, revised.revision);
        }
    }

    fn watchers_of(&self, stream: StreamId) -> Vec<WatcherKey> {
        self.streams.get(&stream).into_iter().flat_map(|it| it.watchers.keys().copied()).collect()
    }

    /// Removes watchers from the hub, and notifies their stream that they must read history from
    /// revision `from` on.
    fn drop_behind(&mut self, stream: StreamId, watcher_keys: Vec<WatcherKey>, from: i64) {
        watcher_keys.iter().for_each(|watcher_key| self.remove(stream, *watcher_key));
        if let Some(subscriber) = self.streams.get(&stream).filter(|_| !watcher_keys.is_empty()) {
            subscriber.queue.push(Delivery::Missed(watcher_keys, from));
        }
    }

    fn remove(&mut self, stream: StreamId, watcher_key: WatcherKey) {
        if let Some(interest) =
            self.streams.get_mut(&stream).and_then(|it| it.watchers.remove(&watcher_key))
        {
            self.router.remove(stream, &interest);
            self.listeners.remove((stream, watcher_key));
        }
    }
}

fn push_unread(
    queue: &Queue,
    revision: i64,
    batches: &BatchedRevision,
    watcher_keys: Vec<WatcherKey>,
) {
    let unread = SharedRevision::unread(revision, Arc::clone(batches), &queue.gauges);
    queue.push(Delivery::Events(Arc::new(unread), watcher_keys, Load { events: 0, bytes: 0 }));
}
