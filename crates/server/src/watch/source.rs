//! Where watches get revisions and response headers from: the running member, or a model in tests.
//! All data is what this member has applied; nothing here waits for a quorum.

use std::sync::Arc;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::ResponseHeader;
use kelson_api::mvccpb::event::EventType;
use kelson_api::mvccpb::{Event, KeyValue};
use kelson_raft::Node;
use kelson_storage::{Changes, EventBatch, FeedEvent, Reader, RecentRevisions, RevisionPin};
use tokio::sync::watch;

use super::event::{BatchedRevision, encode_events};
use super::{KeyRange, Tuning};

/// The maximum number of changed keys for reading history through the key index, which visits all
/// of them. With more, a scan of the revisions may be cheaper.
const CHANGED_KEYS_MAX: usize = 8192;

/// The previous key-value pairs of some events. An item is `None` if the key did not exist, or if
/// its previous revision is compacted.
pub(super) type Previous = Result<Vec<Option<KeyValue>>, Error>;

/// Previous key-value pairs that have been located but not read yet.
pub struct PreviousValues {
    /// The approximate size of each pair. Unit: bytes.
    pub sizes: Vec<usize>,
    /// Reads the given number of pairs, starting with the first. This may block.
    pub read: Box<dyn FnOnce(usize) -> Previous + Send>,
}

/// The store, as the hub and the watch streams read it.
pub trait WatchSource: Clone + Send + Sync + 'static {
    /// Newest applied revision.
    fn revision(&self) -> i64;

    /// The revision of the last compaction, or -1 if there was none.
    fn compacted(&self) -> i64;

    /// Returns a channel with the newest revision in the feed. The channel is closed when the store
    /// is dropped.
    fn feed(&self) -> watch::Receiver<i64>;

    /// Everything in the feed after revision `after`. Does not block.
    fn recent(&self, after: i64) -> RecentRevisions;

    /// Asks the feed to keep the revisions after the given revision, which the hub has yet to
    /// route.
    fn keep_after(&self, _revision: i64) {}

    /// Whether the feed has all revisions from `from` on. Does not block.
    fn is_recent(&self, _from: i64) -> bool {
        false
    }

    /// Protects the revisions after `revision` from compaction, so that the `pinned_*` methods can
    /// read them.
    fn pin(&self, _revision: i64) -> Option<RevisionPin> {
        None
    }

    /// As [`Self::bounded_changes`], for revisions that are no longer in the feed but are protected
    /// by [`Self::pin`].
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn pinned_changes(
        &self,
        from: i64,
        tuning: &Tuning,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.bounded_changes(from, tuning, wanted)
    }

    /// As [`Self::batched`], for a revision that [`Self::pin`] keeps. The hub's own task calls it.
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn pinned_batches(&self, revision: i64) -> Result<BatchedRevision, Error> {
        self.batched(revision)
    }

    /// Whether the revision may have changed a key in the range. It returns false only if no such
    /// key has changed. This may block.
    fn is_changed_at(&self, _range: &KeyRange, _revision: i64) -> bool {
        true
    }

    /// History from revision `from` on, whole revisions up to about the given size. May block.
    ///
    /// # Errors
    /// `Compacted` if revisions from `from` on are gone. Any other error means that the store
    /// cannot be read.
    fn changes(&self, from: i64, max_revisions: usize, max_bytes: usize) -> Result<Changes, Error>;

    /// As [`Self::changes`], but events of keys that are not `wanted` may be left out, and any
    /// event may lack its `prev_kv`.
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn changes_of(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        _wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes(from, max_revisions, max_bytes)
    }

    /// Like [`Self::changes_of`], but the result may end before a revision whose events are too
    /// large to hold in memory, and is empty if the first revision is that large.
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn bounded_changes(
        &self,
        from: i64,
        tuning: &Tuning,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes_of(from, tuning.slice_revisions, tuning.slice_bytes, wanted)
    }

    /// Pins an applied revision, and returns a function that reads it in batches. This may block.
    /// The default implementation reads the whole revision at once.
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn batched(&self, revision: i64) -> Result<BatchedRevision, Error> {
        let changes = self.changes(revision, 1, 1)?;
        if changes.next <= revision {
            return Err(Error::Corrupt);
        }
        let whole = changes.batches.iter().filter(|it| it.revision == revision);
        let mut events = Vec::from_iter(whole.flat_map(|it| it.events.clone()));
        for event in events.iter_mut().filter(|event| event.lacks_prev_kv()) {
            event.prev_kv = self.kv_before(&event.kv.key, revision);
        }
        let compacted = self.compacted();
        if revision < compacted {
            return Err(Error::Compacted);
        }
        Ok(Arc::new(move |wanted| {
            let range = KeyRange::parse(&wanted.range.0, &wanted.range.1);
            let selected = events.iter().filter(|event| {
                wanted.kinds.contains(&event.kind)
                    && range.as_ref().is_some_and(|range| range.contains(&event.kv.key))
            });
            let batch = |FeedEvent { kind, kv, prev_kv }| {
                let prev_kv = prev_kv.filter(|_| wanted.prev_kv && revision > compacted);
                let events = vec![Event { r#type: kind.into(), kv: Some(kv), prev_kv }];
                let encoded_len = encode_events(&events).len();
                EventBatch { encoded_len, read: Box::new(|| Ok(events)) }
            };
            Ok(selected.cloned().map(batch).collect())
        }))
    }

    /// State of `key` just before `revision`, if it existed and is not compacted. May block.
    fn kv_before(&self, key: &[u8], revision: i64) -> Option<KeyValue>;

    /// As [`Self::bounded_changes`], for wanted keys that lie in these ranges.
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn changes_in(
        &self,
        _ranges: &[KeyRange],
        _wants_puts: bool,
        from: i64,
        tuning: &Tuning,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.bounded_changes(from, tuning, wanted)
    }

    /// True only if no key of the range has changed from revision `from` on. Does not block.
    fn is_unchanged(&self, _range: &KeyRange, _from: i64) -> bool {
        false
    }

    /// Prepares to read [`Self::kv_before`] for each key and revision in `changes`. This does not
    /// block.
    fn previous(&self, changes: Vec<(Bytes, i64)>) -> PreviousValues {
        let source = self.clone();
        let sizes = vec![0; changes.len()];
        let read = move |count| {
            Ok(changes[..count].iter().map(|(key, at)| source.kv_before(key, *at)).collect())
        };
        PreviousValues { sizes, read: Box::new(read) }
    }

    /// A response header with this revision.
    fn header(&self, revision: i64) -> ResponseHeader;
}

/// The [`WatchSource`] of the running member.
#[derive(Clone)]
pub(crate) struct MemberSource {
    /// The Raft node, which provides the ids in response headers.
    pub(crate) node: Node,
    /// The reader of the member's applied state.
    pub(crate) reader: Reader,
}

impl WatchSource for MemberSource {
    fn revision(&self) -> i64 {
        self.reader.revision()
    }

    fn compacted(&self) -> i64 {
        self.reader.compacted()
    }

    fn feed(&self) -> watch::Receiver<i64> {
        self.reader.feed().revision()
    }

    fn recent(&self, after: i64) -> RecentRevisions {
        self.reader.feed().recent(after)
    }

    fn keep_after(&self, revision: i64) {
        self.reader.feed().keep_after(revision);
    }

    fn is_recent(&self, from: i64) -> bool {
        self.reader.feed().reaches(from)
    }

    fn pin(&self, revision: i64) -> Option<RevisionPin> {
        Some(self.reader.pin_present(revision))
    }

    fn pinned_changes(
        &self,
        from: i64,
        tuning: &Tuning,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.reader.pinned_changes(from, tuning.slice_revisions, tuning.slice_bytes, wanted)
    }

    fn pinned_batches(&self, revision: i64) -> Result<BatchedRevision, Error> {
        let events = self.reader.pin_present_events(revision)?;
        Ok(Arc::new(move |wanted| events.batches(wanted)))
    }

    fn is_changed_at(&self, range: &KeyRange, revision: i64) -> bool {
        let (key, range_end) = range.fields();
        self.reader.is_changed_at(&key, &range_end, revision)
    }

    fn changes(&self, from: i64, max_revisions: usize, max_bytes: usize) -> Result<Changes, Error> {
        self.reader.changes(from, max_revisions, max_bytes)
    }

    fn changes_of(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.reader.changes_of(from, max_revisions, max_bytes, wanted)
    }

    fn bounded_changes(
        &self,
        from: i64,
        tuning: &Tuning,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        let huge = self.reader.feed().next_overflowed(from).unwrap_or(i64::MAX);
        if huge == from {
            return Ok(Changes {
                batches: Vec::new(),
                next: from,
                store_revision: self.revision(),
            });
        }
        let revisions = tuning.slice_revisions.min(usize::try_from(huge - from).unwrap_or(1));
        self.reader.bounded_changes(from, revisions, tuning.slice_bytes, wanted)
    }

    fn batched(&self, revision: i64) -> Result<BatchedRevision, Error> {
        let events = self.reader.pin_events(revision)?;
        Ok(Arc::new(move |wanted| events.batches(wanted)))
    }

    fn kv_before(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        self.reader.kv_before(key, revision)
    }

    fn changes_in(
        &self,
        ranges: &[KeyRange],
        wants_puts: bool,
        from: i64,
        tuning: &Tuning,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        let ranges = Vec::from_iter(ranges.iter().map(KeyRange::fields));
        let is_wanted = |event: &FeedEvent| {
            (wants_puts || event.kind == EventType::Delete) && wanted(&event.kv.key)
        };
        // Reading the feed takes time in proportion to the missed revisions, and reading the index
        // in proportion to the keys in the ranges. Choose the cheaper source.
        let missed = usize::try_from(self.revision() - from).unwrap_or(0);
        if self.is_recent(from) && !self.reader.has_few_keys(&ranges, missed / 2) {
            let Tuning { slice_revisions, slice_bytes, .. } = *tuning;
            let recent = self.reader.recent_changes(from, slice_revisions, slice_bytes, &is_wanted);
            if let Some(changes) = recent? {
                return Ok(changes);
            }
        }
        let indexed = |keys_max| {
            self.reader.changes_in(&ranges, wants_puts, from, (keys_max, tuning.slice_bytes))
        };
        if let Some(changes) = indexed(CHANGED_KEYS_MAX)? {
            return Ok(changes);
        }
        let scanned = self.bounded_changes(from, tuning, wanted)?;
        let is_huge = scanned.next <= from;
        let has_any = scanned.batches.iter().flat_map(|it| &it.events).any(is_wanted);
        Ok(if is_huge || has_any { scanned } else { indexed(usize::MAX)?.unwrap_or(scanned) })
    }

    fn is_unchanged(&self, range: &KeyRange, from: i64) -> bool {
        let (key, range_end) = range.fields();
        self.reader.is_unchanged(&key, &range_end, from)
    }

    fn previous(&self, changes: Vec<(Bytes, i64)>) -> PreviousValues {
        let rows = self.reader.previous_rows(&changes);
        PreviousValues { sizes: rows.sizes(), read: Box::new(|count| rows.read(count)) }
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        crate::app::header(&self.node, revision)
    }
}
