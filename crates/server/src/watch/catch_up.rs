//! Reads a slice of history (a bounded run of consecutive revisions) for the lagging watchers of
//! one stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use kelson_api::Error;
use kelson_api::mvccpb::event::EventType;
use kelson_storage::{FeedEvent, RevisionEvents};

use super::event::{event_bytes, memory};
use super::slice_cache::{SliceCache, SliceKey};
use super::watchers::Interest;
use super::{HubHandle, IntervalIndex, KeyRange, SharedRevision, Tuning, WatchSource};
use crate::clients::budget::{ConnectionBudget, Reservation, SMALL, Use};
use crate::clients::call::WatchGauges;

pub(super) struct Slice {
    pub(super) events: Arc<SharedRevision>,
    /// Whether the slice ends with the revision that was the newest when the read began.
    pub(super) is_last: bool,
}

enum Attempt {
    Read(Slice),
    /// The events need this many bytes, and the budget has no room. They are dropped and read again
    /// later, because events that wait for memory would be outside the budget.
    NoRoom(usize),
}

/// Reads one slice of history, starting at the first revision that any of the watchers has not
/// received.
pub(super) async fn read_slice<S: WatchSource>(
    source: S,
    hub: HubHandle,
    connection_budget: Arc<ConnectionBudget>,
    gauges: Arc<WatchGauges>,
    interests: Arc<[Interest]>,
) -> Result<Slice, Error> {
    let mut reservation = connection_budget.reserve(Use::Backlog);
    loop {
        let is_recent = source.is_recent(first_wanted(&interests));
        let readers = if is_recent { &hub.readers.feed } else { &hub.readers.history };
        let readers = readers.for_connection(&connection_budget);
        let source = source.clone();
        let interests = Arc::clone(&interests);
        let gauges = Arc::clone(&gauges);
        let slices = Arc::clone(&hub.slices);
        let read = readers
            .run(move || attempt(&source, &interests, &gauges, &slices, hub.tuning, reservation));
        match read.await.map_err(|_| Error::Stopped)?? {
            Attempt::Read(slice) => return Ok(slice),
            // Retry after a refusal, because a watcher has no deadline and its client would treat
            // the error as the end of the watch.
            Attempt::NoRoom(bytes) => {
                let room = connection_budget.wait_for(Use::Backlog, bytes).await;
                reservation = room.unwrap_or_else(|_| connection_budget.reserve(Use::Backlog));
            }
        }
    }
}

fn first_wanted(interests: &[Interest]) -> i64 {
    interests.iter().map(|interest| interest.next).min().unwrap_or(1)
}

fn attempt<S: WatchSource>(
    source: &S,
    interests: &[Interest],
    gauges: &WatchGauges,
    slices: &SliceCache,
    mut tuning: Tuning,
    mut reservation: Reservation,
) -> Result<Attempt, Error> {
    let key = SliceKey::new(interests, source.compacted());
    // A cached slice is used only if the budget has room for it. Otherwise a separate read produces
    // a smaller slice.
    if let Some(mut events) = key.as_ref().and_then(|key| slices.get(key))
        && reservation.bytes() == 0
        && reservation.try_set(memory(events.len(), events.bytes()))
    {
        events.reservation = Some(reservation);
        let is_last = events.revision() >= source.revision();
        return Ok(Attempt::Read(Slice { events: Arc::new(events), is_last }));
    }
    let huge_bytes = memory(0, 2 * tuning.slice_bytes);
    if reservation.bytes() > 0 || !reservation.try_set(huge_bytes) {
        tuning.slice_bytes = tuning.slice_bytes.min(SMALL / 4);
    }
    let from = first_wanted(interests);
    let (ranges, index) = merged(interests);
    // Returns whether any watcher of the key needs `prev_kv`, or `None` if no watcher covers the
    // key at this revision.
    let wants_prev_kv = |key: &[u8], revision: i64| {
        let mut wants = None;
        index.visit(key, |(next, prev_kv)| {
            wants = wants.max((revision >= *next).then_some(*prev_kv))
        });
        wants
    };
    let wants_puts = interests.iter().any(|interest| interest.filter.passes(EventType::Put));
    let changes = source.changes_in(&ranges, wants_puts, from, &tuning, &|key| {
        wants_prev_kv(key, i64::MAX).is_some()
    })?;
    let slice = |events: SharedRevision| {
        let is_last = events.revision() >= changes.store_revision;
        Attempt::Read(Slice { events: Arc::new(events), is_last })
    };
    let unread =
        |revision| Ok(slice(SharedRevision::unread(revision, source.batched(revision)?, gauges)));
    if changes.next <= from && changes.store_revision >= from.max(2) {
        return unread(from.max(2));
    }
    let mut events = Vec::new();
    let mut incomplete = Vec::new();
    let compacted = source.compacted();
    let wanted = changes.batches.iter().flat_map(|revised| {
        let events = revised.events.iter();
        // This many events are enough to detect that a revision has too many events to hold in
        // memory.
        events
            .filter_map(|event| Some((event, wants_prev_kv(&event.kv.key, event.kv.mod_revision)?)))
            .take(huge_bytes / memory(1, 0) + 1)
    });
    for (event, wants) in wanted {
        // A compacted previous key-value pair may still be in memory. It is left out, because all
        // members must send the same events.
        let wants = wants && event.kv.mod_revision > compacted;
        if wants && event.lacks_prev_kv() {
            incomplete.push(events.len());
        }
        events.push(FeedEvent {
            kind: event.kind,
            kv: event.kv.clone(),
            prev_kv: event.prev_kv.clone().filter(|_| wants),
        });
    }
    let previous =
        incomplete.iter().map(|at| (events[*at].kv.key.clone(), events[*at].kv.mod_revision));
    let previous = source.previous(previous.collect());
    let mut sizes = Vec::from_iter(events.iter().map(event_bytes));
    incomplete.iter().zip(&previous.sizes).for_each(|(at, size)| sizes[*at] += size);
    let (count, bytes) = fitting(&events, &sizes, &tuning, huge_bytes);
    if let Some(first) = events.first().filter(|_| count == 0) {
        return unread(first.kv.mod_revision);
    }
    let revision = events.get(count).map_or(changes.next.max(2), |event| event.kv.mod_revision) - 1;
    events.truncate(count);
    events.shrink_to_fit();
    if !reservation.try_set(memory(count, bytes)) {
        return Ok(Attempt::NoRoom(memory(count, bytes)));
    }
    let pairs = (previous.read)(incomplete.partition_point(|at| *at < count))?;
    incomplete.into_iter().zip(pairs).for_each(|(at, pair)| events[at].prev_kv = pair);
    // A compaction during the read may have removed previous key-value pairs.
    if events.first().is_some_and(|first| first.kv.mod_revision < source.compacted()) {
        return Err(Error::Compacted);
    }
    let mut shared = SharedRevision::new(Arc::new(RevisionEvents { revision, events }));
    if let Some(key) = key {
        slices.add(key, &shared);
    }
    shared.reservation = Some(reservation);
    Ok(slice(shared))
}

/// Returns the distinct ranges of the watchers, and an index that has for each range the first
/// needed revision and whether any watcher needs `prev_kv`.
fn merged(interests: &[Interest]) -> (Vec<KeyRange>, IntervalIndex<(i64, bool)>) {
    let mut ranges = BTreeMap::new();
    let mut index = IntervalIndex::new();
    for Interest { range, next, prev_kv, .. } in interests {
        let merged = ranges.entry(range).or_insert((*next, false));
        *merged = (merged.0.min(*next), merged.1 || *prev_kv);
    }
    ranges.iter().for_each(|(range, merged)| index.insert(range, *merged));
    (ranges.into_keys().cloned().collect(), index)
}

/// Returns the number and the size of the events that go into one slice. The slice ends with the
/// revision that fills it, or before a revision whose events are too large to hold in memory.
fn fitting(
    events: &[FeedEvent],
    sizes: &[usize],
    tuning: &Tuning,
    huge_bytes: usize,
) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0;
    for revision in events
        .chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision)
        .take(tuning.slice_revisions.max(1))
    {
        let own = sizes[count..][..revision.len()].iter().sum();
        if memory(revision.len(), own) > huge_bytes {
            break;
        }
        bytes += own;
        count += revision.len();
        if bytes >= tuning.slice_bytes || count >= tuning.slice_events {
            break;
        }
    }
    (count, bytes)
}
