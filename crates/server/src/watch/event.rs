//! The events of one revision, shared by all watchers. The first stream that needs an event encodes
//! it for all others. Keys and values are not copied before that.

use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};
use kelson_api::Message;
use kelson_api::mvccpb::{Event, KeyValue, event::EventType};
use kelson_storage::{FeedEvent, RevisionEvents};
use tokio::sync::Semaphore;

use super::WatchSource;
use super::hub::HubGone;
use crate::activity::budget::Hold;

/// First byte of an event inside a `WatchResponse`: field 11, length-delimited.
const EVENT_TAG: u8 = 11 << 3 | 2;

/// The events of one revision with their encoded bytes. Cheap to share and never changed.
pub struct SharedRevision {
    revised: Arc<RevisionEvents>,
    encoded: Box<[EncodedEvent]>,
    bytes: usize,
    /// Some event lacks its previous key-value pair, because the value was only on disk.
    is_incomplete: bool,
    /// Set if the hub counts its memory, once for all streams.
    pub(super) hold: Option<Hold>,
}

/// The encoded bytes of one event, created on first use.
#[derive(Default)]
struct EncodedEvent {
    plain: OnceLock<Bytes>,
    with_prev_kv: OnceLock<Bytes>,
}

impl SharedRevision {
    /// Wraps a revision from the feed or from history.
    pub fn new(revised: Arc<RevisionEvents>) -> Self {
        let encoded = revised.events.iter().map(|_| EncodedEvent::default()).collect();
        let bytes = revised.events.iter().map(event_bytes).sum();
        let is_incomplete = revised.events.iter().any(FeedEvent::lacks_prev_kv);
        SharedRevision { revised, encoded, bytes, is_incomplete, hold: None }
    }

    /// Whether `complete` must come before `frame` with `prev_kv`.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Reads the previous key-value pairs that the feed lacks for these events, outside the async
    /// workers and once for all streams. Fails if the member is stopping.
    pub(super) async fn complete<S: WatchSource>(
        self: &Arc<Self>,
        mut event_indexes: Vec<u32>,
        source: &S,
        permits: &Semaphore,
    ) -> Result<(), HubGone> {
        event_indexes.retain(|index| {
            let (event, encoded) = self.event(*index);
            event.lacks_prev_kv() && encoded.with_prev_kv.get().is_none()
        });
        if event_indexes.is_empty() {
            return Ok(());
        }
        let _permit = permits.acquire().await.map_err(|_| HubGone)?;
        let (source, shared) = (source.clone(), Arc::clone(self));
        let read = tokio::task::spawn_blocking(move || {
            for (event, encoded) in event_indexes.into_iter().map(|index| shared.event(index)) {
                let before = || source.kv_before(&event.kv.key, shared.revision());
                encoded.with_prev_kv.get_or_init(|| encode(event, before().as_ref()));
            }
        });
        read.await.map_err(|_| HubGone)
    }

    fn event(&self, index: u32) -> (&FeedEvent, &EncodedEvent) {
        (&self.revised.events[index as usize], &self.encoded[index as usize])
    }

    /// The revision of all these events.
    pub fn revision(&self) -> i64 {
        self.revised.revision
    }

    /// Rough size of the events. Unit: bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Rough memory of the events, without their encoded form. Unit: bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes + self.encoded.len() * (size_of::<FeedEvent>() + size_of::<EncodedEvent>())
    }

    /// Field 11 of a `WatchResponse` with event number `event_index` of the revision. It includes
    /// the previous key-value pair if `prev_kv` is set and the pair is known.
    pub fn frame(&self, event_index: u32, prev_kv: bool) -> Bytes {
        let (event, encoded) = self.event(event_index);
        let plain = || encoded.plain.get_or_init(|| encode(event, None));
        match &event.prev_kv {
            Some(before) if prev_kv => {
                encoded.with_prev_kv.get_or_init(|| encode(event, Some(before))).clone()
            }
            _ => encoded.with_prev_kv.get().filter(|_| prev_kv).unwrap_or_else(plain).clone(),
        }
    }
}

/// Bytes in the keys and values of an event, as a measure of its memory use.
pub(super) fn event_bytes(event: &FeedEvent) -> usize {
    let size = |kv: &KeyValue| kv.key.len() + kv.value.len();
    size(&event.kv) + event.prev_kv.as_ref().map_or(0, size)
}

/// Whether the event created its key, so there is no previous key-value pair.
pub(super) fn is_creation(event: &FeedEvent) -> bool {
    event.kind == EventType::Put && event.kv.create_revision == event.kv.mod_revision
}

fn encode(event: &FeedEvent, prev_kv: Option<&KeyValue>) -> Bytes {
    let kv = Some(event.kv.clone());
    let message = Event { r#type: event.kind as i32, kv, prev_kv: prev_kv.cloned() };
    let len = message.encoded_len();
    let mut buffer = BytesMut::with_capacity(1 + 10 + len);
    buffer.put_u8(EVENT_TAG);
    message.encode_length_delimited(&mut buffer).expect("the buffer grows as needed");
    buffer.freeze()
}
