//! The hub's table of the live watchers that receive progress notifications, and of the clients' KV
//! reads that still await such a notification. A read and a watcher match if they have the same
//! [`Topic`]: the same connection or the same start key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::read_notices::{Notice, READS_MAX, Topic};
use super::watchers::Interest;
use super::{StreamId, WatcherKey};

/// After the watchers of a [`Topic`] were notified, further notifications for that topic pause for
/// this long per watcher. This limits a topic to 10,000 notifications a second, however many reads
/// and watchers it has, and delays no other topic.
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(100);

type Listener = (StreamId, WatcherKey);

/// The lowest and the highest revision among the clients' reads of one [`Topic`] that still await a
/// progress notification. If only the highest were kept, a member that always lags a little would
/// never send a notification.
struct PendingReads {
    lowest: i64,
    highest: i64,
}

/// The watchers that are notified after a client's read of one [`Topic`].
struct Audience {
    listeners: BTreeSet<Listener>,
    paused_until: Instant,
}

#[derive(Default)]
pub(super) struct Listeners {
    by_topic: BTreeMap<Topic, Audience>,
    topics: BTreeMap<Listener, [Topic; 2]>,
    /// The clients' KV reads that await a progress notification. Every topic here is also in
    /// `by_topic`.
    pending: BTreeMap<Topic, PendingReads>,
    /// The earliest end of a pause that delays a notification.
    next_due: Option<Instant>,
    pub(super) notices: Option<mpsc::Receiver<Notice>>,
    /// The notices of clients' reads that were received from `notices` and have not been processed
    /// yet.
    arrived: Vec<Notice>,
}

impl Listeners {
    /// Adds a watcher if it has requested progress notifications.
    pub(super) fn add(&mut self, stream: StreamId, interest: &Interest) {
        interest
            .topics
            .into_iter()
            .for_each(|topics| self.insert((stream, interest.watcher_key), topics));
    }

    fn insert(&mut self, listener: Listener, topics: [Topic; 2]) {
        self.topics.insert(listener, topics);
        for topic in topics {
            let empty = || Audience { listeners: BTreeSet::new(), paused_until: Instant::now() };
            self.by_topic.entry(topic).or_insert_with(empty).listeners.insert(listener);
        }
    }

    pub(super) fn remove(&mut self, listener: Listener) {
        for topic in self.topics.remove(&listener).into_iter().flatten() {
            let Some(Audience { listeners, .. }) = self.by_topic.get_mut(&topic) else { continue };
            listeners.remove(&listener);
            if listeners.is_empty() {
                self.by_topic.remove(&topic);
                self.pending.remove(&topic);
            }
        }
    }

    fn note_read(&mut self, topic: Topic, revision: i64) {
        if self.by_topic.contains_key(&topic) {
            let only = PendingReads { lowest: revision, highest: revision };
            let pending = self.pending.entry(topic).or_insert(only);
            pending.lowest = pending.lowest.min(revision);
            pending.highest = pending.highest.max(revision);
        }
    }

    /// Returns, sorted, the watchers that are due for a progress notification. A watcher is due
    /// once the hub's `position` has reached the revision of a client's read with the same
    /// [`Topic`].
    pub(super) fn take_due(&mut self, position: i64) -> Vec<Listener> {
        while let Some((topic, revision)) = self.arrived.pop() {
            self.note_read(topic, revision);
        }
        let mut due = Vec::new();
        self.next_due = None;
        self.pending.retain(|topic, pending| {
            let Some(audience) = self.by_topic.get_mut(topic) else { return false };
            if pending.lowest > position {
                return true;
            }
            let now = Instant::now();
            let end = audience.paused_until;
            if now < end {
                self.next_due = Some(self.next_due.map_or(end, |first| first.min(end)));
                return true;
            }
            due.extend(&audience.listeners);
            audience.paused_until = now + PAUSE_PER_WATCHER * audience.listeners.len() as u32;
            pending.lowest = position + 1;
            pending.highest > position
        });
        due.sort_unstable();
        due.dedup();
        due
    }

    /// Waits for notices of new client reads, or for the end of a pause that delays a notification.
    /// The reads are processed only by [`Self::take_due`], so that the hub can first add the
    /// watchers that were created before those reads. This method is cancel safe.
    pub(super) async fn changed(&mut self) {
        let Some(notices) = &mut self.notices else { return std::future::pending().await };
        tokio::select! {
            1.. = notices.recv_many(&mut self.arrived, READS_MAX) => {}
            Some(()) = OptionFuture::from(self.next_due.map(tokio::time::sleep_until)) => {}
            else => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: Topic = Topic::Key(1);

    fn with_watchers(count: u64) -> Listeners {
        let mut listeners = Listeners { notices: Some(mpsc::channel(1).1), ..Default::default() };
        (0..count).for_each(|key| listeners.insert((7, key), [Topic::Connection(7), PODS]));
        listeners
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_is_behind_tells_each_read_when_it_reaches_it() {
        let mut listeners = with_watchers(1);
        [10, 12, 14].into_iter().for_each(|revision| listeners.note_read(PODS, revision));
        for (position, is_notified) in [(9, false), (10, true), (10, false), (12, true), (14, true)]
        {
            assert_eq!(
                listeners.take_due(position).len(),
                usize::from(is_notified),
                "at {position}"
            );
            tokio::time::advance(PAUSE_PER_WATCHER).await;
        }
        assert_eq!(listeners.take_due(15), []);
    }

    #[tokio::test(start_paused = true)]
    async fn many_watchers_pause_only_their_own_topic_and_lose_no_read() {
        let mut listeners = with_watchers(10_000);
        let start = Instant::now();
        listeners.note_read(PODS, 1);
        listeners.note_read(Topic::Connection(7), 1);
        assert_eq!(listeners.take_due(1).len(), 10_000);
        listeners.note_read(PODS, 2);
        listeners.insert((8, 0), [Topic::Connection(8), Topic::Key(2)]);
        listeners.note_read(Topic::Key(2), 2);
        assert_eq!(listeners.take_due(2), [(8, 0)]);
        listeners.changed().await;
        assert_eq!(start.elapsed().as_secs(), 1);
        assert_eq!(listeners.take_due(2).len(), 10_000);
    }

    #[test]
    fn nothing_is_kept_for_topics_without_watchers() {
        let mut listeners = with_watchers(1);
        listeners.note_read(PODS, i64::MAX);
        listeners.note_read(Topic::Key(2), 1);
        listeners.remove((7, 0));
        assert_eq!(listeners.pending.len() + listeners.by_topic.len() + listeners.topics.len(), 0);
    }
}
