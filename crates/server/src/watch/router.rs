//! Finds the live watchers of a revision. Watchers of one range count as one until all events are
//! matched, so the cost grows with events plus watchers.

use kelson_api::mvccpb::event::EventType;
use kelson_storage::RevisionEvents;

use super::watchers::{EventFilter, Interest};
use super::{IntervalIndex, StreamId, WatcherKey};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    stream: StreamId,
    watcher_key: WatcherKey,
    filter: EventFilter,
    prev_kv: bool,
    next: i64,
}

impl Entry {
    fn new(
        stream: StreamId,
        &Interest { watcher_key, filter, prev_kv, next, .. }: &Interest,
    ) -> Self {
        Self { stream, watcher_key, filter, prev_kv, next }
    }
}

#[derive(Default)]
pub(super) struct Router(IntervalIndex<Entry>);

#[derive(Default)]
pub(super) struct Routes {
    /// In the order of streams and watchers, each with the number of its events.
    pub(super) watchers: Vec<(StreamId, WatcherKey, usize)>,
    /// The events that lack a previous key-value pair that somebody wants.
    pub(super) incomplete: Vec<usize>,
}

impl Router {
    pub(super) fn insert(&mut self, stream: StreamId, interest: &Interest) {
        self.0.insert(&interest.range, Entry::new(stream, interest));
    }

    pub(super) fn remove(&mut self, stream: StreamId, interest: &Interest) {
        self.0.remove(&interest.range, &Entry::new(stream, interest));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_watched(&self, key: &[u8]) -> bool {
        let mut is_watched = false;
        self.0.visit_ranges(key, |_| is_watched = true);
        is_watched
    }

    pub(super) fn routes(&self, revised: &RevisionEvents) -> Routes {
        let mut routes = Routes::default();
        let mut ranges = std::collections::BTreeMap::new();
        for (index, event) in revised.events.iter().enumerate() {
            let mut wants_prev_kv = false;
            self.0.visit_ranges(&event.kv.key, |entries| {
                let new = || (entries, entries.iter().any(|it| it.prev_kv), [0_usize; 2]);
                let (_, prev_kv, counts) = ranges.entry(entries.as_ptr()).or_insert_with(new);
                counts[event.kind as usize] += 1;
                wants_prev_kv |= *prev_kv;
            });
            if wants_prev_kv && event.lacks_prev_kv() {
                routes.incomplete.push(index);
            }
        }
        for (entries, _, counts) in ranges.into_values() {
            for entry in entries.iter().filter(|entry| entry.next <= revised.revision) {
                let kinds = [EventType::Put, EventType::Delete]
                    .into_iter()
                    .filter(|it| entry.filter.passes(*it));
                let events: usize = kinds.map(|kind| counts[kind as usize]).sum();
                if events > 0 {
                    routes.watchers.push((entry.stream, entry.watcher_key, events));
                }
            }
        }
        routes.watchers.sort_unstable_by_key(|(stream, watcher_key, _)| (*stream, *watcher_key));
        routes
    }
}
