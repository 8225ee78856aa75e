//! The reads that serve watchers: the events of revisions, from the feed or from disk.

use std::ops::Range;
use std::sync::Arc;

use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use kelson_api::{Error, Message};

use super::{HUGE_REVISION, Reader, client_error};
use crate::backend::engine::Values;
use crate::backend::persist::Scan;
use crate::base::row;
use crate::base::types::{Changes, Fatal, FeedEvent, RevisionEvents, RevisionKey, Row};
use crate::mvcc::feed::{Feed, deletion};
use crate::mvcc::state::{RequestError, count};
use crate::mvcc::view::next_revision_key;
use crate::mvcc::walk::{find, read_row};

/// Rows of history read from disk in one batch.
const SCAN_ROWS: usize = 1000;

impl Reader {
    /// Returns the history starting at revision `from`: up to `max_revisions` revisions or about
    /// `max_bytes`, but at least one revision if there is any. Reads the disk if the feed does not
    /// go back that far.
    ///
    /// # Errors
    /// `Compacted` if `from` is below the compaction revision; `Stopped` if this member is failing.
    pub fn changes(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
    ) -> Result<Changes, Error> {
        let mut changes = self.changes_of(from, max_revisions, max_bytes, &|_| true)?;
        let completed = changes.batches.iter_mut().try_for_each(|batch| self.complete(batch));
        completed.map_err(client_error)?;
        self.state.compaction.check_readable(from)?;
        Ok(changes)
    }

    /// As [`Reader::changes`], but the disk is read only for the events whose keys are `wanted`.
    /// Other events may be left out, and any event may lack its `prev_kv`.
    ///
    /// # Errors
    /// As [`Reader::changes`].
    pub fn changes_of(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes_below(usize::MAX, from, max_revisions, max_bytes, wanted)
    }

    /// Like [`Reader::changes_of`], but a read from disk stops before a revision whose events are
    /// too large to hold in memory, even if the result is then empty. Use [`Reader::pin_events`] to
    /// read such a revision in batches.
    ///
    /// # Errors
    /// As [`Reader::changes`].
    pub fn bounded_changes(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes_below(HUGE_REVISION, from, max_revisions, max_bytes, wanted)
    }

    fn changes_below(
        &self,
        revision_max: usize,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        let store_revision = self.revision();
        self.state.compaction.check_readable(from)?;
        let (batches, next) = match self.state.feed.slice(from, max_revisions, max_bytes) {
            Some(batches) => {
                let next = batches.last().map_or(from, |last| last.revision + 1);
                (batches, next)
            }
            None => {
                let span = i64::try_from(max_revisions.max(1)).unwrap_or(i64::MAX);
                let until = self.state.feed.first().min(from.max(2).saturating_add(span));
                self.history(from..until, max_bytes, revision_max, wanted).map_err(client_error)?
            }
        };
        self.state.compaction.check_readable(from)?;
        Ok(Changes { batches, next, store_revision })
    }

    /// Fills in `prev_kv` for the events of the batch that lack it.
    fn complete(&self, batch: &mut Arc<RevisionEvents>) -> Result<(), RequestError> {
        let revision = batch.revision;
        if !batch.events.iter().any(FeedEvent::lacks_prev_kv) {
            return Ok(());
        }
        for event in Arc::make_mut(batch).events.iter_mut().filter(|event| event.lacks_prev_kv()) {
            event.prev_kv = self.previous_value(&event.kv.key, revision)?;
        }
        Ok(())
    }

    /// Reads the events of these revisions whose keys pass `wanted` from the persister, which must
    /// have received all of the revisions. Also returns the revision at which the next read begins.
    pub(in crate::mvcc) fn history(
        &self,
        revisions: Range<i64>,
        max_bytes: usize,
        revision_max: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(Vec<Arc<RevisionEvents>>, i64), RequestError> {
        let persister = self.state.persister();
        count(&self.state.counters.disk_reads, 1);
        let mut batches: Vec<RevisionEvents> = Vec::new();
        let mut next_key = RevisionKey { main: revisions.start.max(0), sub: 0 };
        let mut bytes = 0;
        let mut revision_bytes = 0;
        let next = 'reading: loop {
            let (rows, _) = persister.scan_with(Scan {
                from: next_key,
                rows: SCAN_ROWS,
                bytes: max_bytes,
                values: Values::Skip,
                wants_compressed: false,
            })?;
            let Some(last) = rows.last() else { break revisions.end };
            next_key = next_revision_key(last.key);
            for row in &rows {
                let revision = row.key.main;
                let is_next = batches.last().is_some_and(|batch| batch.revision != revision);
                if revision >= revisions.end || is_next && bytes >= max_bytes {
                    break 'reading revision.min(revisions.end);
                }
                let Some(event) = self.event(row, revisions.start, wanted)? else { continue };
                let len = event.kv.encoded_len();
                bytes += len;
                revision_bytes =
                    len + size_of::<FeedEvent>() + if is_next { 0 } else { revision_bytes };
                if revision_bytes > revision_max {
                    batches.retain(|batch| batch.revision < revision);
                    break 'reading revision;
                }
                match batches.last_mut() {
                    Some(batch) if !is_next => batch.events.push(event),
                    _ => batches.push(RevisionEvents { revision, events: vec![event] }),
                }
            }
        };
        Ok((batches.into_iter().map(Arc::new).collect(), next))
    }

    /// Converts a row to its event, or returns `None` if its key does not pass `wanted`. If the
    /// scan has skipped the value, the value is read here. `from` is the first revision of the
    /// read, which is checked against compactions.
    pub(in crate::mvcc) fn event(
        &self,
        row: &Row,
        from: i64,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<FeedEvent>, RequestError> {
        let revision = row.key.main;
        let damaged = || Fatal(format!("row {revision}.{} is damaged on disk", row.key.sub));
        let kv = row::key_value_of(&row.kv).ok_or_else(damaged)?;
        if !wanted(&kv.key) {
            return Ok(None);
        }
        let (kind, kv) = match row.tombstone {
            true => (EventType::Delete, deletion(kv.key, revision)),
            false if kv.value.is_empty() => (EventType::Put, read_row(&self.state, row.key, from)?),
            false => (EventType::Put, kv),
        };
        Ok(Some(FeedEvent { kind, kv, prev_kv: None }))
    }

    fn previous_value(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, RequestError> {
        if revision <= self.compacted() {
            return Ok(None);
        }
        match find(&self.state, key, revision - 1) {
            Err(RequestError::Refused(Error::Compacted)) => Ok(None),
            other => other,
        }
    }

    /// Returns the key-value pair of a key just before a revision, which watchers of that revision
    /// receive as `prev_kv`. Returns `None` if the key did not exist, the preceding revision is
    /// compacted, or this member is failing. May read the disk.
    pub fn kv_before(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        self.previous_value(key, revision).unwrap_or_else(|failure| {
            let error = client_error(failure);
            tracing::warn!(%error, revision, "cannot read a previous value");
            None
        })
    }

    /// The feed: the in-memory ring of the events of recent revisions.
    pub fn feed(&self) -> &Feed {
        &self.state.feed
    }
}
