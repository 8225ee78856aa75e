//! Finds the live watchers of a revision. Watchers of one range count as one until all events are
//! matched, so the cost grows with events plus watchers.

use kelson_api::mvccpb::event::EventType;
use kelson_storage::RevisionEvents;

use super::event::{memory, pair_bytes};
use super::watchers::{EventFilter, Interest};
use super::{IntervalIndex, StreamId, WatcherKey};

/// The assumed size of a previous value that is only on disk, which may be as large as a whole
/// request. Unit: bytes.
const UNREAD_WEIGHT: usize = 1 << 20;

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
    /// The routes, sorted by stream and then by watcher.
    pub(super) watchers: Vec<Route>,
    /// The indexes of the events that lack a previous key-value pair that some watcher needs.
    pub(super) incomplete: Vec<usize>,
    /// The estimated memory of all events of the revision. Unit: bytes.
    pub(super) weight: usize,
}

/// The part of a revision that one watcher receives.
#[derive(Clone, Copy)]
pub(super) struct Route {
    pub(super) stream: StreamId,
    pub(super) watcher_key: WatcherKey,
    pub(super) events: usize,
    /// The memory of the watcher's events, estimated without reading from the store. Unit: bytes.
    pub(super) weight: usize,
}

/// The totals of the events of one type in one range.
#[derive(Clone, Copy, Default)]
struct Sum {
    events: usize,
    weight: usize,
    previous_weight: usize,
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
            let weight = memory(1, pair_bytes(&event.kv));
            let known = event.prev_kv.as_ref().map_or(0, |kv| memory(0, pair_bytes(kv)));
            let previous_weight = if event.lacks_prev_kv() { UNREAD_WEIGHT } else { known };
            let mut wants_prev_kv = false;
            self.0.visit_ranges(&event.kv.key, |entries| {
                let new = || (entries, entries.iter().any(|it| it.prev_kv), [Sum::default(); 2]);
                let (_, prev_kv, sums) = ranges.entry(entries.as_ptr()).or_insert_with(new);
                let sum = &mut sums[event.kind as usize];
                sum.events += 1;
                sum.weight += weight;
                sum.previous_weight += previous_weight;
                wants_prev_kv |= *prev_kv;
            });
            routes.weight += weight + if wants_prev_kv { previous_weight } else { known };
            if wants_prev_kv && event.lacks_prev_kv() {
                routes.incomplete.push(index);
            }
        }
        for (entries, _, sums) in ranges.into_values() {
            for entry in entries.iter().filter(|entry| entry.next <= revised.revision) {
                let Entry { stream, watcher_key, filter, prev_kv, .. } = *entry;
                let mut route = Route { stream, watcher_key, events: 0, weight: 0 };
                let kinds = [EventType::Put, EventType::Delete].into_iter();
                for sum in kinds.filter(|it| filter.passes(*it)).map(|it| sums[it as usize]) {
                    route.events += sum.events;
                    route.weight += sum.weight + if prev_kv { sum.previous_weight } else { 0 };
                }
                if route.events > 0 {
                    routes.watchers.push(route);
                }
            }
        }
        routes.watchers.sort_unstable_by_key(|route| (route.stream, route.watcher_key));
        routes
    }
}
