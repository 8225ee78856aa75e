//! Events that watchers share. Each watcher selects its own when they are sent, and the first one that
//! needs an event encodes it for all others. So memory grows with events plus watchers.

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

/// The number of the events in a `WatchResponse`.
const EVENTS_FIELD: u32 = 11;
/// So many neighboring events are encoded together for the watchers that want them all.
const RUN: usize = 256;
/// A watcher looks at each of up to so many events; among more, it searches its keys.
const UNSORTED_MAX: usize = 16;

/// A running read of the previous key-value pairs that the feed lacks, by the number of their event.
pub(super) type Completion = Shared<BoxFuture<'static, Result<Arc<IdMap<KeyValue>>, Error>>>;

/// A huge revision for one stream.
pub(super) struct Unread {
    pub(super) batches: BatchedRevision,
    /// Shows in the stream's gauges that it delays compactions.
    _pinned: Arc<i64>,
}

/// Finds the batches in which a watcher gets one huge revision. May block.
pub type BatchedRevision =
    Arc<dyn Fn(&EventSelection) -> Result<Vec<EventBatch>, Error> + Send + Sync>;

/// The events of one revision, or of some history that ends with it. Cheap to share and never changed.
pub struct SharedRevision {
    revised: Arc<RevisionEvents>,
    /// Each event, and then each run.
    encoded: Arc<[Encoded]>,
    by_key: OnceLock<Box<[u32]>>,
    was_searched: AtomicBool,
    bytes: usize,
    /// Must be awaited before a frame with `prev_kv` is made.
    pub(super) completion: Option<Completion>,
    pub(super) reservation: Option<Reservation>,
    /// Stands in for the events.
    pub(super) unread: Option<Unread>,
}

/// Without and with the previous key-value pairs.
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

    /// The same events and their encoded form, for a stream that counts their memory itself.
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

    /// A huge revision, which each watcher of one stream reads while it is sent.
    pub(super) fn unread(revision: i64, batches: BatchedRevision, gauges: &WatchGauges) -> Self {
        // A stream may have several in its queue. The gauge shows the oldest until the last is sent.
        let mut shown = gauges.pinned.lock();
        let older = shown.upgrade().filter(|pinned| **pinned < revision);
        let pinned = older.unwrap_or_else(|| Arc::new(revision - 1));
        *shown = Arc::downgrade(&pinned);
        let unread = Some(Unread { batches, _pinned: pinned });
        Self { unread, ..Self::new(Arc::new(RevisionEvents { revision, events: Vec::new() })) }
    }

    /// No event is later, and its watchers lack none up to here.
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

    /// The encoded events of a watcher from revision `from` on, and their number.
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

    /// The numbers of a watcher's events from revision `from` on, ascending.
    pub(super) fn select(&self, interest: &Interest, from: i64) -> Vec<u32> {
        let all = 0..self.revised.events.len() as u32;
        let is_wanted = |index: &u32| {
            let event = self.event(*index);
            event.kv.mod_revision >= from && interest.filter.passes(event.kind)
        };
        let key = |index: &u32| &self.event(*index).kv.key[..];
        // Sorting pays only when a second watcher comes.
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

/// The number of runs in so many events. A single event at the end is none.
fn runs(events: usize) -> usize {
    events.saturating_sub(1).div_ceil(RUN)
}

/// Events as field 11 of a `WatchResponse`.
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

/// Rough memory of so many shared events with so many bytes, their encoded form included.
pub(super) fn memory(events: usize, bytes: usize) -> usize {
    2 * bytes + events * (size_of::<FeedEvent>() + 2 * size_of::<Encoded>())
}
