//! Reads the history of selected key ranges. The changes are found through the index or the feed
//! (the in-memory ring of recent revisions), so the cost of a read is roughly proportional to the
//! size of its result.

use std::sync::Arc;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;

use super::compact::RevisionPin;
use super::feed::deletion;
use super::index::IndexEntry;
use super::reader::{HUGE_REVISION, Reader, client_error};
use super::span::KeySpan;
use super::walk::{FoundRow, read_rows, resolve_all, walk_changes};
use crate::base::types::{Changes, FeedEvent, RevisionEvents, RevisionKey};

/// Approximate maximum number of events that one read returns.
const EVENTS_MAX: usize = 1024;
/// Number of revisions that are copied from the feed (the in-memory ring of recent revisions) per
/// acquisition of its lock.
const FEED_STEP: usize = 256;

pub(super) struct Change {
    pub(super) at: RevisionKey,
    pub(super) size: u32,
    pub(super) is_deletion: bool,
    pub(super) newest: IndexEntry,
}

/// The rows that a list of changes has overwritten or deleted. A pin protects these rows from
/// compaction until this value is dropped.
pub struct PreviousRows {
    reader: Reader,
    pin: RevisionPin,
    rows: Vec<Option<FoundRow>>,
}

impl Reader {
    /// Returns true if no key of the range has changed at revision `from` or later. Returns false
    /// if the index no longer has enough history to decide.
    pub fn is_unchanged(&self, key: &Bytes, range_end: &Bytes, from: i64) -> bool {
        let span = KeySpan::new(key, range_end);
        let is_changed = span.bounds(None).is_some_and(|bounds| {
            let index = self.state.loaded_index();
            !index.has_changes_from(from)
                || index.range_since(bounds, from).any(|entry| entry.main() >= from)
        });
        !is_changed && from >= self.compacted()
    }

    /// Returns true if the revision has changed a key of the range, or if the index no longer has
    /// enough history to decide. Blocking.
    pub fn is_changed_at(&self, key: &Bytes, range_end: &Bytes, revision: i64) -> bool {
        let span = KeySpan::new(key, range_end);
        let is_unchanged = walk_changes(&self.state, &span, revision, |index, _, changed| {
            let mut firsts = changed.iter().filter_map(|it| index.rows_since(it, revision).next());
            index.has_changes_from(revision) && firsts.all(|(at, ..)| at.main > revision)
        });
        !is_unchanged || self.state.compaction.check_present(revision).is_err()
    }

    /// Whether the index has at most `keys_max` keys in these ranges, including deleted keys.
    pub fn has_few_keys(&self, ranges: &[(Bytes, Bytes)], keys_max: usize) -> bool {
        let mut keys = 0;
        ranges.iter().all(|(key, range_end)| {
            let span = KeySpan::new(key, range_end);
            let index = self.state.loaded_index();
            let count = |bounds| index.range(bounds).take(keys_max.saturating_add(1)).count();
            // An empty range counts as one key, because searching for it also takes time.
            keys += span.bounds(None).map_or(0, count).max(1);
            keys <= keys_max
        })
    }

    /// Like [`Reader::changes_of`], but reads only the feed (the in-memory ring of recent
    /// revisions). Only revisions with an event that passes `wanted` are returned, and only such
    /// events count towards the limits. Returns `None` if the feed does not go back to `from`.
    ///
    /// # Errors
    /// `Compacted`.
    pub fn recent_changes(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&FeedEvent) -> bool,
    ) -> Result<Option<Changes>, Error> {
        let mut changes =
            Changes { batches: Vec::new(), next: from, store_revision: self.revision() };
        let mut bytes = 0;
        'reading: while changes.next <= changes.store_revision {
            let step = self.state.feed.slice(changes.next, FEED_STEP, usize::MAX);
            let Some(step) = step.filter(|step| !step.is_empty()) else { break };
            for batch in step {
                changes.next = batch.revision + 1;
                let events = batch.events.iter().filter(|event| wanted(event));
                let sizes = events.map(|event| event.kv.key.len() + event.kv.value.len());
                let Some(size) = sizes.reduce(|sum, size| sum + size) else { continue };
                bytes += size;
                changes.batches.push(batch);
                if bytes >= max_bytes || changes.batches.len() >= max_revisions {
                    break 'reading;
                }
            }
        }
        self.state.compaction.check_readable(from)?;
        Ok((changes.next > from).then_some(changes))
    }

    /// Like [`Reader::pin`], but also accepts a compacted revision. If the compaction has already
    /// begun to remove the rows of that revision, the first revision whose rows are all present is
    /// pinned instead.
    pub fn pin_present(&self, revision: i64) -> RevisionPin {
        RevisionPin::present(Arc::clone(&self.state), revision)
    }

    /// Like [`Reader::bounded_changes`], but for revisions that are no longer in the feed and that
    /// the caller has pinned. Because of the pin, these revisions can be read even if they are
    /// compacted.
    ///
    /// # Errors
    /// `Compacted` if the rows of the revisions may have been removed; `Stopped` if this member is
    /// failing.
    pub fn pinned_changes(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        let store_revision = self.revision();
        let feed = &self.state.feed;
        let span = i64::try_from(max_revisions.max(1)).unwrap_or(i64::MAX);
        let until = feed.first().min(from.saturating_add(span));
        let until = feed.next_overflowed(from).map_or(until, |huge| huge.min(until));
        let read = self.history(from..until, max_bytes, HUGE_REVISION, wanted);
        let (batches, next) = read.map_err(client_error)?;
        self.state.compaction.check_present(from)?;
        Ok(Changes { batches, next, store_revision })
    }

    /// Like [`Reader::bounded_changes`], but uses the index to find the changes in `ranges`, each
    /// given as key and range end. Returns `None` if more than `keys_max` keys have changed, or if
    /// the index lacks some of the changes since `from`, which must then be read from disk.
    ///
    /// # Errors
    /// As [`Reader::changes`].
    pub fn changes_in(
        &self,
        ranges: &[(Bytes, Bytes)],
        wants_puts: bool,
        from: i64,
        (keys_max, max_bytes): (usize, usize),
    ) -> Result<Option<Changes>, Error> {
        let store_revision = self.revision();
        let mut changes = Vec::new();
        let mut last = store_revision;
        let mut keys = 0;
        let mut kept = EVENTS_MAX;
        let is_complete = ranges.iter().all(|(key, range_end)| {
            walk_changes(&self.state, &KeySpan::new(key, range_end), from, |index, _, changed| {
                for entry in changed {
                    for (at, size, is_deletion) in index.rows_since(entry, from) {
                        if at.main > last {
                            break;
                        } else if !wants_puts && !is_deletion {
                            continue;
                        }
                        changes.push(Change { at, size, is_deletion, newest: (*entry).clone() });
                        if changes.len() >= 2 * kept {
                            last = keep_first(&mut changes, max_bytes).unwrap_or(last);
                            kept = changes.len().max(EVENTS_MAX);
                        }
                    }
                }
                keys += changed.len();
                keys <= keys_max && index.has_changes_from(from)
            })
        });
        self.state.compaction.check_readable(from)?;
        if !is_complete {
            return Ok(None);
        }
        let next = from.max(keep_first(&mut changes, max_bytes).unwrap_or(last) + 1);
        let events = self.events(&changes, from)?;
        let batches =
            events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision).map(|events| {
                Arc::new(RevisionEvents {
                    revision: events[0].kv.mod_revision,
                    events: events.to_vec(),
                })
            });
        Ok(Some(Changes { batches: batches.collect(), next, store_revision }))
    }

    pub(super) fn events(&self, changes: &[Change], from: i64) -> Result<Vec<FeedEvent>, Error> {
        let event = |kind, kv| FeedEvent { kind, kv, prev_kv: None };
        let in_memory = |Change { at, is_deletion, newest, .. }: &Change| {
            self.state.feed.event(*at).or_else(|| match is_deletion {
                true => Some(event(
                    EventType::Delete,
                    deletion(Bytes::copy_from_slice(newest.key()), at.main),
                )),
                false => (newest.at() == *at && newest.is_loaded())
                    .then(|| event(EventType::Put, newest.key_value())),
            })
        };
        let events = Vec::from_iter(changes.iter().map(in_memory));
        let missing = changes.iter().zip(&events).filter(|(_, event)| event.is_none());
        let read = read_rows(&self.state, missing.map(|(change, _)| change.at).collect(), from);
        let mut read = read.map_err(client_error)?.into_iter().map(|kv| event(EventType::Put, kv));
        Ok(events.into_iter().filter_map(|event| event.or_else(|| read.next())).collect())
    }

    /// For each pair of key and revision, finds the row that the key had just before that revision,
    /// without reading the row. No row is found if a compaction to that revision or a later one has
    /// begun to remove rows.
    pub fn previous_rows(&self, changes: &[(Bytes, i64)]) -> PreviousRows {
        let first = changes.iter().map(|(_, revision)| revision - 1).min().unwrap_or(i64::MAX);
        let pin = self.pin_present(first);
        let row = |(key, revision): &(Bytes, i64)| {
            let index = self.state.loaded_index();
            FoundRow::of(
                &index,
                index.get(key).filter(|_| *revision > pin.revision())?,
                revision - 1,
            )
        };
        PreviousRows { reader: self.clone(), rows: changes.iter().map(row).collect(), pin }
    }
}

/// Sorts the changes by revision, and truncates them to the complete revisions that fit into one
/// read. If a limit was reached, returns the last revision that the read covers.
fn keep_first(changes: &mut Vec<Change>, max_bytes: usize) -> Option<i64> {
    changes.sort_unstable_by_key(|change| change.at);
    changes.dedup_by_key(|change| change.at);
    let mut bytes = 0;
    let (_, filling) = changes.iter().enumerate().find(|(count, change)| {
        bytes += change.size as usize;
        bytes >= max_bytes || *count >= EVENTS_MAX
    })?;
    let rows = changes.iter().filter(|change| change.at.main == filling.at.main);
    let memory: usize = rows.map(|change| change.size as usize + size_of::<FeedEvent>()).sum();
    let last = filling.at.main - i64::from(memory > HUGE_REVISION);
    changes.retain(|change| change.at.main <= last);
    Some(last)
}

impl PreviousRows {
    /// Returns the size of each previous row, or 0 for a change without a previous row.
    /// Unit: bytes.
    #[must_use]
    pub fn sizes(&self) -> Vec<usize> {
        self.rows.iter().map(|row| row.as_ref().map_or(0, FoundRow::size)).collect()
    }

    /// Reads the first `count` rows. Blocking.
    ///
    /// # Errors
    /// `Compacted` if a snapshot has replaced the state; `Stopped` if this member is failing.
    pub fn read(mut self, count: usize) -> Result<Vec<Option<KeyValue>>, Error> {
        self.rows.truncate(count);
        let existed = Vec::from_iter(self.rows.iter().map(Option::is_some));
        let mut kvs = Vec::new();
        let rows = self.rows.into_iter().flatten();
        resolve_all(&self.reader.state, self.pin.revision(), true, rows, &mut kvs)
            .map_err(client_error)?;
        let mut kvs = kvs.into_iter();
        Ok(existed.into_iter().map(|existed| if existed { kvs.next() } else { None }).collect())
    }
}
