//! Events that are shared between watchers. Each watcher selects its own events when they are sent,
//! and the first watcher that needs an event encodes it for all others. Memory therefore grows with
//! the sum of events and watchers, not with their product.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use kelson_api::Error;
use kelson_api::mvccpb::{Event, KeyValue};
use kelson_storage::{EventBatch, EventSelection, FeedEvent, RevisionEvents};
use prost::encoding::message;

use super::IdMap;
use super::watchers::Interest;
use crate::clients::budget::Reservation;
use crate::clients::call::WatchGauges;

/// The protobuf field number of `events` in a `WatchResponse`.
const EVENTS_FIELD: u32 = 11;
/// A run of this many consecutive events is encoded as one buffer for the watchers that select all
/// of them.
const RUN: usize = 256;
/// Up to this many events are scanned linearly for each watcher. Among more events, the watcher's
/// keys are found by binary search.
const UNSORTED_MAX: usize = 16;

/// A pending read of the previous key-value pairs that the feed of recent revisions lacks. The
/// result is keyed by the index of the event.
pub(super) type Completion = Shared<BoxFuture<'static, Result<Arc<IdMap<KeyValue>>, Error>>>;

/// A placeholder in one stream's queue for a revision whose events are too large to hold in memory.
/// The events have not been read from the store yet.
pub(super) struct Unread {
    pub(super) batches: BatchedRevision,
    /// While this handle exists, the stream's gauges show that the stream delays compactions.
    _pinned: Arc<i64>,
}

/// A function that divides one watcher's events into batches, for a revision whose events are too
/// large to hold in memory. It may block.
pub type BatchedRevision =
    Arc<dyn Fn(&EventSelection) -> Result<Vec<EventBatch>, Error> + Send + Sync>;

/// The events of one revision, or of a slice of history that ends with that revision. The value is
/// immutable and cheap to share.
pub struct SharedRevision {
    revised: Arc<RevisionEvents>,
    /// The cached encodings: one for each event, followed by one for each run of [`RUN`] events.
    encoded: Arc<[Encoded]>,
    by_key: OnceLock<Box<[u32]>>,
    was_searched: AtomicBool,
    bytes: usize,
    /// The pending read of previous key-value pairs. It must be awaited before an event is encoded
    /// with `prev_kv`.
    pub(super) completion: Option<Completion>,
    pub(super) reservation: Option<Reservation>,
    /// Set instead of the events if they are too large to hold in memory. They are then read from
    /// the store while they are sent.
    pub(super) unread: Option<Unread>,
}

/// The encodings without and with the previous key-value pairs.
type Encoded = [OnceLock<Bytes>; 2];

impl SharedRevision {
    /// Wraps a revision from the feed or from history.
    pub fn new(revised: Arc<RevisionEvents>) -> Self {
        let count = revised.events.len();
        let encoded = (0..count + runs(count)).map(|_| Encoded::default()).collect();
        let bytes = revised.events.iter().map(event_bytes).sum();
        SharedRevision {
            revised,
            encoded,
            by_key: OnceLock::new(),
            was_searched: AtomicBool::new(false),
            bytes,
            completion: None,
            reservation: None,
            unread: None,
        }
    }

    /// Returns a copy that shares the events and their encodings but has no reservation, for a
    /// stream that reserves the memory itself.
    pub(super) fn shared(&self) -> Self {
        debug_assert!(self.completion.is_none() && self.unread.is_none(), "they are complete");
        SharedRevision {
            revised: Arc::clone(&self.revised),
            encoded: Arc::clone(&self.encoded),
            by_key: OnceLock::new(),
            was_searched: AtomicBool::new(false),
            bytes: self.bytes,
            completion: None,
            reservation: None,
            unread: None,
        }
    }

    /// Creates a placeholder for a revision whose events are too large to hold in memory. Each
    /// watcher of the stream reads the events from the store while they are sent.
    pub(super) fn unread(revision: i64, batches: BatchedRevision, gauges: &WatchGauges) -> Self {
        // A stream may have several such placeholders in its queue. The gauge shows the oldest of
        // them until the last has been sent.
        let mut shown = gauges.pinned.lock();
        let older = shown.upgrade().filter(|pinned| **pinned < revision);
        let pinned = older.unwrap_or_else(|| Arc::new(revision - 1));
        *shown = Arc::downgrade(&pinned);
        let unread = Some(Unread { batches, _pinned: pinned });
        Self { unread, ..Self::new(Arc::new(RevisionEvents { revision, events: Vec::new() })) }
    }

    /// The revision up to which this value holds every event for its watchers. No event has a later
    /// revision.
    pub(crate) fn revision(&self) -> i64 {
        self.revised.revision
    }

    /// Rough size of the events. Unit: bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of the events.
    pub(super) fn len(&self) -> usize {
        self.revised.events.len()
    }

    /// Field 11 of a `WatchResponse` with event number `event_index` of the revision. It includes
    /// the previous key-value pair if `prev_kv` is set and the pair is known.
    pub fn frame(&self, event_index: u32, prev_kv: bool) -> Bytes {
        let prev_kv = prev_kv && self.previous(event_index).is_some();
        self.encode(event_index as usize, &[event_index], prev_kv)
    }

    /// Returns the encoded events that a watcher selects from revision `from` on, and the number of
    /// these events.
    pub(super) fn frames(&self, interest: &Interest, from: i64) -> (Vec<Bytes>, usize) {
        let count = self.revised.events.len();
        let wanted = self.select(interest, from);
        let mut frames = Vec::new();
        for run in wanted.chunk_by(|a, b| *a as usize / RUN == *b as usize / RUN) {
            let number = run[0] as usize / RUN;
            if run.len() > 1 && run.len() == RUN.min(count - number * RUN) {
                frames.push(self.encode(count + number, run, interest.prev_kv));
            } else {
                frames.extend(run.iter().map(|index| self.frame(*index, interest.prev_kv)));
            }
        }
        (frames, wanted.len())
    }

    /// Returns the indexes of the events that a watcher selects from revision `from` on, in
    /// ascending order.
    pub(super) fn select(&self, interest: &Interest, from: i64) -> Vec<u32> {
        let all = 0..self.revised.events.len() as u32;
        let is_wanted = |index: &u32| {
            let event = self.event(*index);
            event.kv.mod_revision >= from && interest.filter.passes(event.kind)
        };
        let key = |index: &u32| &self.event(*index).kv.key[..];
        // The first watcher scans linearly, because sorting pays off only for a second watcher.
        if all.len() <= UNSORTED_MAX || !self.was_searched.swap(true, Relaxed) {
            return all.filter(|it| is_wanted(it) && interest.range.contains(key(it))).collect();
        }
        let sorted = self.by_key.get_or_init(|| {
            let mut sorted = Box::from_iter(all);
            sorted.sort_unstable_by_key(key);
            sorted
        });
        let above = &sorted[sorted.partition_point(|it| key(it) < interest.range.start())..];
        let inside = &above[..above.partition_point(|it| interest.range.contains(key(it)))];
        let mut wanted = Vec::from_iter(inside.iter().copied().filter(is_wanted));
        wanted.sort_unstable();
        wanted
    }

    fn event(&self, index: u32) -> &FeedEvent {
        &self.revised.events[index as usize]
    }

    fn previous(&self, index: u32) -> Option<&KeyValue> {
        let read = || self.completion.as_ref()?.peek()?.as_ref().ok()?.get(&u64::from(index));
        self.event(index).prev_kv.as_ref().or_else(read)
    }

    fn encode(&self, slot: usize, indexes: &[u32], prev_kv: bool) -> Bytes {
        let event = |index: &u32| {
            let FeedEvent { kind, kv, .. } = self.event(*index);
            let prev_kv = self.previous(*index).filter(|_| prev_kv).cloned();
            Event { r#type: *kind as i32, kv: Some(kv.clone()), prev_kv }
        };
        let encode = || encode_events(&Vec::from_iter(indexes.iter().map(event)));
        self.encoded[slot][usize::from(prev_kv)].get_or_init(encode).clone()
    }
}

/// Returns how many runs of up to [`RUN`] events there are in `events` events. A single event at
/// the end does not form a run.
fn runs(events: usize) -> usize {
    events.saturating_sub(1).div_ceil(RUN)
}

/// Encodes events as field 11 of a `WatchResponse`.
pub(super) fn encode_events(events: &[Event]) -> Bytes {
    let mut bytes = Vec::with_capacity(message::encoded_len_repeated(EVENTS_FIELD, events));
    message::encode_repeated(EVENTS_FIELD, events, &mut bytes);
    bytes.into()
}

/// Bytes in the keys and values of an event.
pub(super) fn event_bytes(event: &FeedEvent) -> usize {
    pair_bytes(&event.kv) + event.prev_kv.as_ref().map_or(0, pair_bytes)
}

pub(super) fn pair_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}

/// Estimates the memory of `events` shared events whose keys and values have `bytes` bytes,
/// including their encoded form.
pub(super) fn memory(events: usize, bytes: usize) -> usize {
    2 * bytes + events * (size_of::<FeedEvent>() + 2 * size_of::<Encoded>())
}
