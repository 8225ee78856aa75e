//! Reads the events of a revision in batches, for revisions whose events are too large to hold in
//! memory. The length of each batch is computed from the index before the batch is read, because a
//! gRPC message starts with its length.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kelson_api::mvccpb::Event;
use kelson_api::mvccpb::event::EventType;
use kelson_api::{Error, Message};
use prost::length_delimiter_len;

use super::changed::Change;
use super::compact::RevisionPin;
use super::feed::deletion;
use super::index::IndexEntry;
use super::reader::{Reader, client_error};
use super::span::KeySpan;
use super::view::next_revision_key;
use super::walk::{FoundRow, resolve_all, walk_changes};
use crate::base::types::{Fatal, FeedEvent, RevisionKey};

/// A batch ends with the first event that brings it to at least this length. Unit: bytes.
const BATCH_BYTES: usize = 48 << 10;
/// Maximum number of rows in one read from disk.
const SCAN_ROWS: usize = 1000;

/// Selects the events of a revision that one watcher receives.
#[derive(Clone, Debug)]
pub struct EventSelection {
    /// Key and range end, as in a request.
    pub range: (Bytes, Bytes),
    /// The event types that pass the watcher's filters.
    pub kinds: Vec<EventType>,
    /// Whether events have their previous key-value pairs.
    pub prev_kv: bool,
}

/// A batch of consecutive events that have not been read yet.
pub struct EventBatch {
    /// The number of bytes that the events add to an encoded watch response.
    pub encoded_len: usize,
    /// Reads the events of the batch. May block.
    pub read: Box<dyn FnOnce() -> Result<Vec<Event>, Error> + Send>,
}

/// A revision whose events are protected from compaction as long as this value or one of its
/// batches exists.
pub struct PinnedEvents {
    reader: Reader,
    /// Pins the preceding revision, which holds the previous values. If the preceding revision is
    /// compacted, this pins `revision` itself.
    pin: RevisionPin,
    revision: i64,
}

/// Events with consecutive sub-revisions whose keys are in ascending order. Each operation changes
/// its keys in key order, so a walk over the index finds only a few runs.
struct Run {
    first: IndexEntry,
    last: IndexEntry,
    subs: Range<i64>,
    encoded_len: usize,
}

impl Reader {
    /// Pins an applied revision, so that its events stay readable.
    ///
    /// # Errors
    /// `Compacted`.
    pub fn pin_events(&self, revision: i64) -> Result<Arc<PinnedEvents>, Error> {
        let pin = self.pin(revision - 1).or_else(|_| self.pin(revision))?;
        Ok(Arc::new(PinnedEvents { reader: self.clone(), pin, revision }))
    }

    /// Like [`Reader::pin_events`], but also accepts a compacted revision whose rows another pin
    /// has kept on disk.
    ///
    /// # Errors
    /// `Compacted` if the rows of the revision may have been removed.
    pub fn pin_present_events(&self, revision: i64) -> Result<Arc<PinnedEvents>, Error> {
        let pin = self.pin_present(revision - 1);
        if pin.revision() > revision {
            return Err(Error::Compacted);
        }
        Ok(Arc::new(PinnedEvents { reader: self.clone(), pin, revision }))
    }
}

impl PinnedEvents {
    /// Splits the selected events into batches, in event order. This reads no values, unless the
    /// preceding revision is compacted.
    ///
    /// # Errors
    /// `Compacted` if a snapshot has replaced the state.
    pub fn batches(self: &Arc<Self>, wanted: &EventSelection) -> Result<Vec<EventBatch>, Error> {
        // A compaction at this revision removes from the index all keys that this revision deleted.
        let may_lack = self.pin.revision() == self.revision;
        if may_lack || !self.reader.state.loaded_index().has_changes_from(self.revision) {
            return self.stored_batches(wanted);
        }
        let mut runs = Vec::<Run>::new();
        let prev_kv = wanted.prev_kv;
        self.walk(&KeySpan::new(&wanted.range.0, &wanted.range.1), prev_kv, |change, previous| {
            let kind = if change.is_deletion { EventType::Delete } else { EventType::Put };
            if !wanted.kinds.contains(&kind) {
                return;
            }
            let encoded_len = event_len(&change, previous.as_ref());
            let sub = change.at.sub;
            let last = change.newest;
            match runs.last_mut() {
                Some(run) if run.subs.end == sub && run.encoded_len < BATCH_BYTES => {
                    run.last = last;
                    run.subs.end = sub + 1;
                    run.encoded_len += encoded_len;
                }
                _ => runs.push(Run { first: last.clone(), last, subs: sub..sub + 1, encoded_len }),
            }
        })?;
        runs.sort_unstable_by_key(|run| run.subs.start);
        let batch = |run: Run| {
            let pinned = Arc::clone(self);
            let encoded_len = run.encoded_len;
            EventBatch { encoded_len, read: Box::new(move || pinned.read(&run, prev_kv)) }
        };
        Ok(runs.into_iter().map(batch).collect())
    }

    /// Like [`Self::batches`], but scans the rows on disk instead of the index. The events have no
    /// previous values.
    fn stored_batches(self: &Arc<Self>, wanted: &EventSelection) -> Result<Vec<EventBatch>, Error> {
        let mut runs = Vec::<(Range<i64>, usize)>::new();
        self.scan(0..i64::MAX, wanted, |sub, event| {
            let encoded_len = field_len(event.encoded_len());
            match runs.last_mut() {
                Some((subs, len)) if *len < BATCH_BYTES => {
                    subs.end = sub + 1;
                    *len += encoded_len;
                }
                _ => runs.push((sub..sub + 1, encoded_len)),
            }
        })?;
        let batch = |(subs, encoded_len)| {
            let pinned = Arc::clone(self);
            let wanted = wanted.clone();
            let read = move || {
                let mut events = Vec::new();
                pinned.scan(subs, &wanted, |_, event| events.push(event)).map(|()| events)
            };
            EventBatch { encoded_len, read: Box::new(read) }
        };
        Ok(runs.into_iter().map(batch).collect())
    }

    /// Visits the selected events among these sub-revisions on disk, in order.
    fn scan(
        &self,
        subs: Range<i64>,
        wanted: &EventSelection,
        mut visit: impl FnMut(i64, Event),
    ) -> Result<(), Error> {
        let state = &self.reader.state;
        let span = KeySpan::new(&wanted.range.0, &wanted.range.1);
        let failed = |fatal: Fatal| client_error(fatal.into());
        let end = RevisionKey { main: self.revision, sub: subs.end };
        let mut from = RevisionKey { main: self.revision, sub: subs.start };
        while from < end {
            let rows = state.persister().scan(from, SCAN_ROWS, BATCH_BYTES).map_err(failed)?;
            from = rows.last().map_or(end, |last| next_revision_key(last.key));
            for row in rows.iter().take_while(|row| row.key < end) {
                let event = self.reader.event(row, self.revision, &|key| span.contains(key));
                if let Some(FeedEvent { kind, kv, .. }) = event.map_err(client_error)?
                    && wanted.kinds.contains(&kind)
                {
                    visit(row.key.sub, Event { r#type: kind.into(), kv: Some(kv), prev_kv: None });
                }
            }
        }
        state.compaction.check_present(self.revision)
    }

    fn read(&self, run: &Run, prev_kv: bool) -> Result<Vec<Event>, Error> {
        let end = Bytes::from([run.last.key(), &[0]].concat());
        let span = KeySpan::new(&Bytes::copy_from_slice(run.first.key()), &end);
        let mut changes = Vec::new();
        let mut existed = Vec::new();
        let mut rows = Vec::new();
        self.walk(&span, prev_kv, |change, previous| {
            if run.subs.contains(&change.at.sub) {
                changes.push(change);
                existed.push(previous.is_some());
                rows.extend(previous);
            }
        })?;
        let mut previous = Vec::new();
        resolve_all(&self.reader.state, self.pin.revision(), true, rows, &mut previous)
            .map_err(client_error)?;
        let mut previous = previous.into_iter();
        let events = self.reader.events(&changes, self.revision)?.into_iter().zip(existed);
        let events = events.map(|(event, existed)| Event {
            r#type: event.kind.into(),
            kv: Some(event.kv),
            prev_kv: if existed { previous.next() } else { None },
        });
        Ok(events.collect())
    }

    /// Visits the changes of a span in key order, each with the row for its `prev_kv`.
    fn walk(
        &self,
        span: &KeySpan,
        prev_kv: bool,
        mut visit: impl FnMut(Change, Option<FoundRow>),
    ) -> Result<(), Error> {
        let state = &self.reader.state;
        let revision = self.revision;
        let prev_kv = prev_kv && self.pin.revision() < revision;
        walk_changes(state, span, revision, |index, _, changed| {
            for &entry in changed {
                let rows = index.rows_since(entry, revision).take_while(|it| it.0.main == revision);
                let mut is_recreated = false;
                for (at, size, is_deletion) in rows {
                    let previous = (prev_kv && !is_recreated)
                        .then(|| FoundRow::of(index, entry, revision - 1));
                    let change = Change { at, size, is_deletion, newest: entry.clone() };
                    visit(change, previous.flatten());
                    is_recreated = is_deletion;
                }
            }
            true
        });
        state.compaction.check_present(self.pin.revision())
    }
}

/// Returns the encoded length of a protobuf field with a payload of `len` bytes. All field numbers
/// here fit into a one-byte tag.
fn field_len(len: usize) -> usize {
    1 + length_delimiter_len(len) + len
}

fn event_len(change: &Change, previous: Option<&FoundRow>) -> usize {
    let own = if change.is_deletion {
        let kind = Event { r#type: EventType::Delete.into(), ..Event::default() };
        let keyless = deletion(Bytes::new(), change.at.main);
        kind.encoded_len() + field_len(field_len(change.newest.key().len()) + keyless.encoded_len())
    } else {
        field_len(change.size as usize)
    };
    field_len(own + previous.map_or(0, |row| field_len(row.size())))
}
