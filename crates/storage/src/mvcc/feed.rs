//! The most recent revisions in memory, for watchers and for reads at a slightly old revision: a
//! bounded ring, and a signal that carries the newest revision. Watchers read the ring at their own
//! pace; the feed does not push events to them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::span::KeySpan;
use crate::base::types::{FeedEvent, RecentRevisions, RevisionEvents, RevisionKey};

/// Largest number of revisions in the ring. A watcher that falls further back reads history from
/// disk.
const REVISIONS_MAX: usize = 10_000;
/// The buffer of staged changes is reused for the next revision if it holds at most this many
/// changes.
const STAGED_KEPT: usize = 128;
/// Maximum length of the list of revisions whose events were too large for the ring. Older
/// revisions of this kind are not listed; a reader recognizes them by their size when it reads the
/// disk.
const OVERFLOWED_MAX: usize = 1024;

/// The recent revisions of the store.
pub struct Feed {
    ring: RwLock<Ring>,
    revision: AtomicI64,
    /// The last revision that the task which dispatches events to watchers has read. See
    /// [`Feed::keep_after`].
    kept_after: AtomicI64,
    revision_sender: watch::Sender<i64>,
}

struct Ring {
    batches: VecDeque<Arc<RevisionEvents>>,
    bytes: usize,
    /// Memory limit of the ring. Unit: bytes. Beyond it the oldest revisions are dropped, as with
    /// `REVISIONS_MAX`.
    bytes_max: usize,
    /// Newest revision in the ring; if the ring is empty, the store revision.
    last: i64,
    /// The persister has received all revisions up to this one. Later revisions must stay in the
    /// ring.
    handed_over: i64,
    /// Size of the largest revision that was published since the dispatcher of watch events last
    /// caught up. See [`Feed::keep_after`]. Unit: bytes.
    largest_unread: usize,
    /// Changes of the revision that is being applied, `last + 1`.
    staged: Vec<FeedEvent>,
    /// True if the events of the revision that is being applied are too large for the ring.
    /// `staged` is then empty.
    has_overflowed: bool,
    /// The most recent revisions whose events were too large for the ring, in ascending order.
    overflowed: VecDeque<i64>,
}

impl Ring {
    /// First revision in the ring, or `last + 1` if the ring is empty.
    fn first(&self) -> i64 {
        self.last + 1 - len(&self.batches)
    }

    fn events(&self, revision: i64) -> Option<&[FeedEvent]> {
        if revision == self.last + 1 {
            return Some(&self.staged);
        }
        let position = usize::try_from(revision.checked_sub(self.first())?).ok()?;
        self.batches.get(position).map(|batch| batch.events.as_slice())
    }

    fn shrink(&mut self, kept_after: i64) {
        loop {
            let more = if self.first() > kept_after { self.largest_unread } else { 0 };
            let fits = self.batches.len() <= REVISIONS_MAX
                && self.bytes.saturating_sub(more) <= self.bytes_max;
            if fits || self.first() > self.handed_over {
                return;
            }
            let Some(oldest) = self.batches.pop_front() else { return };
            self.bytes -= cost(&oldest.events);
        }
    }
}

fn len(batches: &VecDeque<Arc<RevisionEvents>>) -> i64 {
    i64::try_from(batches.len()).expect("the ring is bounded")
}

fn cost(events: &[FeedEvent]) -> usize {
    let one = |kv: &KeyValue| kv.key.len() + kv.value.len();
    let rows = events.iter().map(|event| one(&event.kv) + event.prev_kv.as_ref().map_or(0, one));
    rows.sum::<usize>() + size_of_val(events)
}

impl Feed {
    pub(crate) fn new(revision: i64, bytes_max: usize) -> Self {
        let ring = Ring {
            batches: VecDeque::new(),
            bytes: 0,
            bytes_max,
            last: revision,
            handed_over: revision,
            largest_unread: 0,
            staged: Vec::new(),
            has_overflowed: false,
            overflowed: VecDeque::new(),
        };
        Self {
            ring: RwLock::new(ring),
            revision: AtomicI64::new(revision),
            kept_after: AtomicI64::new(i64::MAX),
            revision_sender: watch::Sender::new(revision),
        }
    }

    /// Returns a watch channel that receives the store revision each time it changes.
    pub fn revision(&self) -> watch::Receiver<i64> {
        self.revision_sender.subscribe()
    }

    /// Returns all revisions after `after`, or `TooOld` if some of them are no longer in the ring.
    pub fn recent(&self, after: i64) -> RecentRevisions {
        let ring = self.ring.read();
        let Ok(known) = usize::try_from(after.saturating_add(1).saturating_sub(ring.first()))
        else {
            return RecentRevisions::TooOld;
        };
        RecentRevisions::Batches(ring.batches.iter().skip(known).cloned().collect())
    }

    /// Records that the feed's consumer, which dispatches events to watchers, has read all
    /// revisions up to `revision`. The largest unread revision does not count against the ring's
    /// memory limit, so one revision with very many events cannot evict revisions that the consumer
    /// has not read yet.
    pub fn keep_after(&self, revision: i64) {
        self.kept_after.store(revision, Ordering::Relaxed);
    }

    /// Whether the feed has a consumer, which dispatches its events to watchers. This is false
    /// until [`Feed::keep_after`] is called, and again after a call with `i64::MAX`.
    pub fn is_followed(&self) -> bool {
        self.kept_after.load(Ordering::Relaxed) != i64::MAX
    }

    /// Whether the ring contains `revision` and all later revisions.
    pub fn reaches(&self, revision: i64) -> bool {
        self.first() <= revision
    }

    /// Returns the first revision at or after `from` whose events are recorded as too large for the
    /// ring.
    pub fn next_overflowed(&self, from: i64) -> Option<i64> {
        let overflowed = &self.ring.read().overflowed;
        overflowed.get(overflowed.partition_point(|revision| *revision < from)).copied()
    }

    /// The newest revision that readers can see.
    pub(crate) fn current(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Returns the first revision in the ring. The persister has received all older revisions.
    pub(crate) fn first(&self) -> i64 {
        self.ring.read().first()
    }

    /// Returns up to `max_revisions` revisions starting at `from`, or fewer once their size reaches
    /// `max_bytes`. At least one revision is returned if there is any. Returns `None` if `from` is
    /// older than the ring.
    pub(crate) fn slice(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
    ) -> Option<Vec<Arc<RevisionEvents>>> {
        let ring = self.ring.read();
        let skip = usize::try_from(from.saturating_sub(ring.first())).ok()?;
        let mut bytes = 0;
        let mut taken = Vec::new();
        for batch in ring.batches.iter().skip(skip).take(max_revisions.max(1)) {
            taken.push(batch.clone());
            bytes += cost(&batch.events);
            if bytes >= max_bytes {
                break;
            }
        }
        Some(taken)
    }

    /// Adds a change to the staged revision. `is_changed_again` means that this revision has
    /// already changed the key, so `prev_kv` is taken from that earlier change. A creation has no
    /// `prev_kv`, even if the same revision deleted the key first; etcd does the same.
    pub(crate) fn stage(&self, mut event: FeedEvent, is_changed_again: bool) {
        let mut ring = self.ring.write();
        if ring.has_overflowed {
            return;
        }
        let is_creation = event.kind == EventType::Put && event.kv.version == 1;
        if is_changed_again && !is_creation {
            let own = ring.staged.iter().find(|earlier| earlier.kv.key == event.kv.key);
            event.prev_kv = own.and_then(|earlier| earlier.prev_kv.clone());
        }
        ring.staged.push(event);
    }

    /// Discards the staged changes, because their revision is too large for the ring. Readers get
    /// that revision from the persister instead. The persister must already have all earlier rows,
    /// and must receive the rows of this revision before the revision is published.
    pub(crate) fn overflow(&self) {
        let mut ring = self.ring.write();
        ring.staged = Vec::new();
        ring.has_overflowed = true;
    }

    /// Publishes the staged changes as the next revision. The changes are in the ring before
    /// readers can see the new revision number. Watchers are not woken until `announce` is called.
    pub(crate) fn publish(&self) -> i64 {
        let mut ring = self.ring.write();
        let revision = ring.last + 1;
        if std::mem::take(&mut ring.has_overflowed) {
            if ring.overflowed.len() == OVERFLOWED_MAX {
                ring.overflowed.pop_front();
            }
            ring.overflowed.push_back(revision);
            ring.batches.clear();
            ring.bytes = 0;
            ring.largest_unread = 0;
            ring.last = revision;
            ring.handed_over = revision;
            self.revision.store(revision, Ordering::Release);
            return revision;
        }
        // The events are copied into a vector of exact size, since the ring holds thousands of
        // these vectors. A long vector is moved instead, because a copy would double its memory.
        #[expect(
            clippy::drain_collect,
            reason = "a short list keeps its memory for the next revision"
        )]
        let events: Vec<_> = match ring.staged.len() {
            ..=STAGED_KEPT => ring.staged.drain(..).collect(),
            _ => std::mem::take(&mut ring.staged),
        };
        let bytes = cost(&events);
        let kept_after = self.kept_after.load(Ordering::Relaxed);
        ring.bytes += bytes;
        ring.largest_unread =
            bytes.max(if kept_after < ring.last { ring.largest_unread } else { 0 });
        ring.batches.push_back(Arc::new(RevisionEvents { revision, events }));
        ring.last = revision;
        ring.shrink(kept_after);
        self.revision.store(revision, Ordering::Release);
        revision
    }

    /// Wakes watchers if there are new revisions.
    pub(crate) fn announce(&self) {
        let revision = self.current();
        self.revision_sender.send_if_modified(|known| {
            let is_new = *known != revision;
            *known = revision;
            is_new
        });
    }

    /// Records that the persister has all revisions up to `revision`, so the ring may drop them.
    pub(crate) fn hand_over(&self, revision: i64) {
        self.ring.write().handed_over = revision;
    }

    /// Empties the ring and continues from `revision`, after the whole state was replaced or the
    /// revision was raised.
    pub(crate) fn restart(&self, revision: i64) {
        let mut ring = self.ring.write();
        ring.batches.clear();
        ring.staged.clear();
        ring.bytes = 0;
        ring.last = revision;
        ring.handed_over = revision;
        self.revision.store(revision, Ordering::Release);
        drop(ring);
        self.revision_sender.send_replace(revision);
    }

    /// The row that the change at `successor` replaced, if that change is still in the ring.
    pub(crate) fn replaced_by(&self, successor: RevisionKey) -> Option<KeyValue> {
        let ring = self.ring.read();
        let position = usize::try_from(successor.sub).ok()?;
        ring.events(successor.main)?.get(position)?.prev_kv.clone()
    }

    /// Returns the event with this revision key, if it is still in the ring.
    pub(super) fn event(&self, at: RevisionKey) -> Option<FeedEvent> {
        self.ring.read().events(at.main)?.get(usize::try_from(at.sub).ok()?).cloned()
    }

    /// Returns the number of keys created minus the number of keys deleted in `span` after
    /// `revision`. Staged changes count too, unless `revision` is the staged revision itself.
    /// Returns `None` if the ring does not go back that far.
    pub(crate) fn keys_added_since(&self, revision: i64, span: &KeySpan) -> Option<i64> {
        let ring = self.ring.read();
        if ring.has_overflowed && revision <= ring.last {
            return None;
        }
        let skip = usize::try_from(revision.saturating_add(1).saturating_sub(ring.first())).ok()?;
        let later = ring.batches.iter().skip(skip).flat_map(|batch| &batch.events);
        let staged = if revision > ring.last { &[][..] } else { &ring.staged };
        let mut added = 0;
        for event in later.chain(staged).filter(|event| span.contains(&event.kv.key)) {
            added += match event.kind {
                EventType::Put if event.kv.version == 1 => 1,
                EventType::Put => 0,
                EventType::Delete => -1,
            };
        }
        Some(added)
    }
}

/// Builds the `kv` field of a delete event.
pub(crate) fn deletion(key: Bytes, revision: i64) -> KeyValue {
    KeyValue { key, mod_revision: revision, ..KeyValue::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(feed: &Feed, key: &'static [u8], size: usize) -> i64 {
        let kv = KeyValue {
            key: Bytes::from_static(key),
            version: 1,
            value: vec![0; size].into(),
            ..KeyValue::default()
        };
        feed.stage(FeedEvent { kind: EventType::Put, kv, prev_kv: None }, false);
        feed.publish()
    }

    #[test]
    fn the_ring_drops_only_what_the_persister_has() {
        let feed = Feed::new(1, 1 << 24);
        for _ in 0..REVISIONS_MAX + 5 {
            change(&feed, b"a", 1);
        }
        assert_eq!(feed.first(), 2, "nothing is handed over yet");
        feed.hand_over(feed.current());
        change(&feed, b"a", 1);
        assert_eq!(feed.first(), 8);
        assert!(matches!(feed.recent(6), RecentRevisions::TooOld));
        let RecentRevisions::Batches(batches) = feed.recent(7) else { panic!("8 is still there") };
        assert_eq!((batches[0].revision, batches.len()), (8, REVISIONS_MAX));
        feed.hand_over(feed.current());
        change(&feed, b"a", 1 << 24);
        assert!(
            matches!(feed.recent(feed.current() - 1), RecentRevisions::Batches(b) if b.len() == 1)
        );
    }

    /// If a revision with very many events evicted unread revisions from the ring, a compaction
    /// could cancel all live watchers.
    #[test]
    fn a_huge_revision_stays_until_it_is_read_but_a_backlog_does_not() {
        let feed = Feed::new(1, 10_000);
        let write = |size| feed.hand_over(change(&feed, b"a", size));
        feed.keep_after(1);
        [1, 1_000_000, 1, 1].into_iter().for_each(write);
        assert_eq!(feed.first(), 2);
        feed.keep_after(5);
        write(1);
        assert_eq!(feed.first(), 4);
        [5000; 10].into_iter().for_each(write);
        assert!(feed.first() > 12, "{}", feed.first());
    }

    #[test]
    fn revisions_that_overflow_are_remembered() {
        let feed = Feed::new(1, 10_000);
        change(&feed, b"a", 1);
        feed.overflow();
        assert_eq!(feed.publish(), 3);
        change(&feed, b"a", 1);
        assert_eq!([2, 3, 4].map(|from| feed.next_overflowed(from)), [Some(3), Some(3), None]);
        assert_eq!([3, 4].map(|from| feed.reaches(from)), [false, true]);
    }

    #[test]
    fn nothing_new_is_not_too_old() {
        let feed = Feed::new(9, 1 << 24);
        assert!(matches!(feed.recent(9), RecentRevisions::Batches(batches) if batches.is_empty()));
        assert!(matches!(feed.recent(50), RecentRevisions::Batches(batches) if batches.is_empty()));
        assert!(matches!(feed.recent(8), RecentRevisions::TooOld));
        assert!(matches!(feed.recent(i64::MIN), RecentRevisions::TooOld));
        assert!(feed.slice(8, 10, 10).is_none());
    }

    #[test]
    fn keys_added_since_a_revision_are_counted() {
        let feed = Feed::new(1, 1 << 24);
        let span = KeySpan::new(&Bytes::from_static(b"a"), &Bytes::from_static(b"b"));
        change(&feed, b"a", 1);
        change(&feed, b"x", 1);
        assert_eq!(feed.keys_added_since(1, &span), Some(1));
        assert_eq!(feed.keys_added_since(2, &span), Some(0));
        assert_eq!(feed.keys_added_since(0, &span), None);
    }
}
