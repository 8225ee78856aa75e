//! Reads a piece of history and selects the events that some watchers of one stream want. It
//! blocks, so it runs outside the async workers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kelson_api::Error;
use kelson_storage::{FeedEvent, RevisionEvents};

use super::event::is_creation;
use super::watchers::{EventFilter, Interest};
use super::{IntervalIndex, SharedRevision, Tuning, WatchSource, WatcherKey};

/// The result of one read of history.
pub(super) enum HistorySlice {
    /// The events, and how far the read got.
    Read {
        /// The events of each watcher, in order. Watchers without events are left out.
        found: BTreeMap<WatcherKey, Vec<FoundEvent>>,
        /// First revision that was not read.
        next: i64,
        /// Memory of the events.
        bytes: usize,
    },
    /// The requested revisions are compacted. The value is the compaction revision.
    Compacted(i64),
    /// The store could not be read.
    Failed(Error),
}

/// One event for one watcher.
pub(super) struct FoundEvent {
    pub(super) revision: Arc<SharedRevision>,
    pub(super) event_index: u32,
}

/// A watcher, as an entry of the index.
#[derive(Clone, Copy)]
struct HistoryWatcher {
    watcher_key: WatcherKey,
    filter: EventFilter,
    prev_kv: bool,
    next: i64,
}

impl PartialEq for HistoryWatcher {
    fn eq(&self, other: &Self) -> bool {
        self.watcher_key == other.watcher_key
    }
}

impl Eq for HistoryWatcher {}

impl PartialOrd for HistoryWatcher {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for HistoryWatcher {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.watcher_key.cmp(&other.watcher_key)
    }
}

/// Selects the events that watchers want, for each from its own `next` on.
pub(super) struct Picker {
    index: IntervalIndex<HistoryWatcher>,
    found: BTreeMap<WatcherKey, Vec<FoundEvent>>,
    selected: usize,
    bytes: usize,
    memory: usize,
    compacted: i64,
}

impl Picker {
    /// Creates a picker for these watchers. At exactly revision `compacted`, previous key-value
    /// pairs count as gone even if they are still in memory, so that all members send the same.
    pub(super) fn new<'a>(
        interests: impl IntoIterator<Item = &'a Interest>,
        compacted: i64,
    ) -> Self {
        let mut index = IntervalIndex::new();
        for interest in interests {
            let Interest { watcher_key, filter, prev_kv, next, .. } = *interest;
            index.insert(&interest.range, HistoryWatcher { watcher_key, filter, prev_kv, next });
        }
        Picker { index, found: BTreeMap::new(), selected: 0, bytes: 0, memory: 0, compacted }
    }

    /// Adds the events of one revision that the watchers want. If watchers want previous key-value
    /// pairs that the revision lacks, `fill` gets the indexes of these events and returns the
    /// completed revision. If it returns `None`, so does this function.
    pub(super) fn pick(
        &mut self,
        revised: &Arc<RevisionEvents>,
        fill: impl FnOnce(&Arc<RevisionEvents>, &[usize]) -> Option<Arc<RevisionEvents>>,
    ) -> Option<()> {
        let mut matches = Vec::new();
        let mut incomplete = Vec::new();
        for (event_index, event) in revised.events.iter().enumerate() {
            let mut lacks_prev_kv = false;
            self.index.visit(&event.kv.key, |wanted| {
                if revised.revision >= wanted.next && wanted.filter.passes(event.kind) {
                    matches.push((wanted.watcher_key, event_index as u32));
                    lacks_prev_kv |= wanted.prev_kv;
                }
            });
            if lacks_prev_kv && event.prev_kv.is_none() && !is_creation(event) {
                incomplete.push(event_index);
            }
        }
        if matches.is_empty() {
            return Some(());
        }
        let complete = if revised.revision == self.compacted {
            without_prev_kv(revised)
        } else if incomplete.is_empty() {
            revised.clone()
        } else {
            fill(revised, &incomplete)?
        };
        self.selected += matches.len();
        let revision = Arc::new(SharedRevision::new(complete));
        self.bytes += revision.bytes();
        self.memory += revision.memory() + matches.len() * size_of::<Bytes>();
        for (watcher_key, event_index) in matches {
            let found = FoundEvent { revision: revision.clone(), event_index };
            self.found.entry(watcher_key).or_default().push(found);
        }
        Some(())
    }

    fn is_watched(&self, key: &[u8]) -> bool {
        let mut is_watched = false;
        self.index.visit(key, |_| is_watched = true);
        is_watched
    }

    /// Whether one read has selected enough.
    pub(super) fn is_full(&self, tuning: &Tuning) -> bool {
        self.selected >= tuning.slice_events || self.bytes >= tuning.slice_bytes
    }

    /// Memory of the selected events. Unit: bytes.
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn finish(self) -> BTreeMap<WatcherKey, Vec<FoundEvent>> {
        self.found
    }
}

/// Reads history from `from` up to `before` (exclusive) for these watchers, as far as the limits in
/// `tuning` allow. A revision is never split.
pub(super) fn read_slice<S: WatchSource>(
    source: &S,
    interests: &[Interest],
    from: i64,
    before: i64,
    tuning: &Tuning,
) -> HistorySlice {
    let span = usize::try_from(before.saturating_sub(from)).unwrap_or(0).max(1);
    let max_revisions = tuning.slice_revisions.min(span);
    let mut picker = Picker::new(interests, source.compacted());
    let wanted = |key: &[u8]| picker.is_watched(key);
    let changes = match source.changes_of(from, max_revisions, tuning.slice_bytes, &wanted) {
        Ok(changes) => changes,
        Err(Error::Compacted) => return HistorySlice::Compacted(source.compacted()),
        Err(error) => return HistorySlice::Failed(error),
    };
    picker.compacted = source.compacted();
    let mut next = changes.next.min(before);
    for revised in changes.batches.iter().filter(|revised| revised.revision < before) {
        let revised = &without_compacted_prev_kv(revised, source.compacted());
        if picker
            .pick(revised, |revised, event_indexes| with_prev_kv(source, revised, event_indexes))
            .is_none()
        {
            return HistorySlice::Compacted(source.compacted());
        }
        if picker.is_full(tuning) {
            next = revised.revision + 1;
            break;
        }
    }
    if next <= from && changes.store_revision >= from {
        // The read made no progress, and another attempt would make none either.
        tracing::error!(from, next, "reading history for a watch does not get on");
        return HistorySlice::Failed(Error::Corrupt);
    }
    HistorySlice::Read { bytes: picker.memory(), found: picker.finish(), next }
}

/// Removes previous key-value pairs up to the compaction revision, even if they are still in
/// memory: a watcher must get the same answer on every member and after every restart.
fn without_compacted_prev_kv(revised: &Arc<RevisionEvents>, compacted: i64) -> Arc<RevisionEvents> {
    if revised.revision > compacted { revised.clone() } else { without_prev_kv(revised) }
}

/// Adds the previous key-value pairs to the events at `event_indexes`. Returns `None` if a
/// compaction has passed this revision in the meantime: the pairs are gone, and so is history that
/// the watchers need. At exactly the compaction revision, the events are sent without these pairs.
fn with_prev_kv<S: WatchSource>(
    source: &S,
    revised: &Arc<RevisionEvents>,
    event_indexes: &[usize],
) -> Option<Arc<RevisionEvents>> {
    if revised.revision == source.compacted() {
        return Some(revised.clone());
    }
    let mut events: Vec<FeedEvent> = revised.events.clone();
    let mut is_missing = false;
    for event_index in event_indexes {
        let event = &mut events[*event_index];
        event.prev_kv = source.kv_before(&event.kv.key, revised.revision);
        is_missing |= event.prev_kv.is_none();
    }
    // A delete of a key that the same revision created has no previous pair either.
    if is_missing && revised.revision < source.compacted() {
        return None;
    }
    Some(Arc::new(RevisionEvents { revision: revised.revision, events }))
}

fn without_prev_kv(revised: &RevisionEvents) -> Arc<RevisionEvents> {
    let mut events = revised.events.clone();
    for event in &mut events {
        event.prev_kv = None;
    }
    Arc::new(RevisionEvents { revision: revised.revision, events })
}
