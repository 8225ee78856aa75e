//! A cache of the most recently read slices of history (runs of consecutive revisions). After the
//! loss of a member, many clients resume the same watch at the same revision, and one read and one
//! encoding serve them all.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::event::memory;
use super::watchers::{EventFilter, Interest};
use super::{KeyRange, SharedRevision};

/// A slice with fewer events is not cached, because reading it again is as fast as a lookup.
const EVENTS_MIN: usize = 64;
/// The maximum memory of all cached slices. Unit: bytes.
const MEMORY_MAX: usize = 4 << 20;
/// A slice for more watchers is not cached, because streams with that many watchers rarely have the
/// same set of watchers.
const WATCHERS_MAX: usize = 16;

/// The cache key, which holds everything that the events of a slice depend on.
#[derive(PartialEq, Eq)]
pub(super) struct SliceKey {
    /// The range, filter, `prev_kv` option and first revision of each watcher.
    watchers: Vec<(KeyRange, EventFilter, bool, i64)>,
    compacted: i64,
}

impl SliceKey {
    pub(super) fn new(interests: &[Interest], compacted: i64) -> Option<Self> {
        let watchers =
            interests.iter().map(|it| (it.range.clone(), it.filter, it.prev_kv, it.next));
        (interests.len() <= WATCHERS_MAX).then(|| Self { watchers: watchers.collect(), compacted })
    }
}

#[derive(Default)]
pub(super) struct SliceCache {
    /// The cached slices, the oldest first.
    slices: Mutex<VecDeque<(SliceKey, SharedRevision)>>,
}

impl SliceCache {
    pub(super) fn get(&self, key: &SliceKey) -> Option<SharedRevision> {
        let slices = self.slices.lock();
        slices.iter().find(|(known, _)| known == key).map(|(_, events)| events.shared())
    }

    pub(super) fn add(&self, key: SliceKey, events: &SharedRevision) {
        let size = |events: &SharedRevision| memory(events.len(), events.bytes());
        if events.len() < EVENTS_MIN || size(events) > MEMORY_MAX {
            return;
        }
        let mut slices = self.slices.lock();
        slices.retain(|(known, _)| known.compacted == key.compacted && *known != key);
        slices.push_back((key, events.shared()));
        while slices.iter().map(|(_, events)| size(events)).sum::<usize>() > MEMORY_MAX {
            slices.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kelson_api::mvccpb::KeyValue;
    use kelson_api::mvccpb::event::EventType;
    use kelson_storage::{FeedEvent, RevisionEvents};

    use super::*;

    fn key(next: i64, prev_kv: bool, compacted: i64) -> SliceKey {
        let range = KeyRange::parse(&"a".into(), &"b".into()).expect("a range");
        let filter = EventFilter::default();
        let interest = Interest { watcher_key: 0, range, filter, prev_kv, next, topics: None };
        SliceKey::new(&[interest], compacted).expect("one watcher")
    }

    fn slice(revision: i64, value_bytes: usize) -> SharedRevision {
        let kv = KeyValue { value: vec![0; value_bytes].into(), ..KeyValue::default() };
        let events = vec![FeedEvent { kind: EventType::Put, kv, prev_kv: None }; EVENTS_MIN];
        SharedRevision::new(Arc::new(RevisionEvents { revision, events }))
    }

    #[test]
    fn a_slice_serves_only_the_same_watchers_and_gives_way_to_newer_ones() {
        let cache = SliceCache::default();
        let revision = |key: SliceKey| cache.get(&key).map(|events| events.revision());
        cache.add(key(10, false, 5), &slice(99, 1));
        assert_eq!(revision(key(10, false, 5)), Some(99));
        for other in [key(11, false, 5), key(10, true, 5), key(10, false, 6)] {
            assert_eq!(revision(other), None);
        }
        for next in 100..110 {
            cache.add(key(next, false, 5), &slice(next, MEMORY_MAX / EVENTS_MIN / 8));
        }
        assert_eq!(revision(key(10, false, 5)), None);
        assert_eq!(revision(key(109, false, 5)), Some(109));
    }
}
