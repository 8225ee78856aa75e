//! The history of some key ranges, found through the index or the feed, so that a read costs about what
//! it returns.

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

/// One read returns about this many events at most.
const EVENTS_MAX: usize = 1024;
/// So many revisions are taken from the feed under one lock.
const FEED_STEP: usize = 256;

pub(super) struct Change {
    pub(super) at: RevisionKey,
    pub(super) size: u32,
    pub(super) is_deletion: bool,
    pub(super) newest: IndexEntry,
}

/// What some changes have replaced. No compaction removes it until this is dropped.
pub struct PreviousRows {
    reader: Reader,
    pin: RevisionPin,
    rows: Vec<Option<FoundRow>>,
}

impl Reader {
    /// Whether no key of a range has changed from revision `from` on. False if the index cannot tell.
    pub fn is_unchanged(&self, key: &Bytes, range_end: &Bytes, from: i64) -> bool {
        let span = KeySpan::new(key, range_end);
        let is_changed = span.bounds(None).is_some_and(|bounds| {
            let index = self.state.loaded_index();
            !index.has_changes_from(from)
                || index.range_since(bounds, from).any(|entry| entry.main() >= from)
        });
        !is_changed && from >= self.compacted()
    }

    /// Whether a revision has changed a key of a range. True if the index cannot tell. Blocking.
    pub fn is_changed_at(&self, key: &Bytes, range_end: &Bytes, revision: i64) -> bool {
        let span = KeySpan::new(key, range_end);
        let is_unchanged = walk_changes(&self.state, &span, revision, |index, _, changed| {
            let mut firsts = changed.iter().filter_map(|it| index.rows_since(it, revision).next());
            index.has_changes_from(revision) && firsts.all(|(at, ..)| at.main > revision)
        });
        !is_unchanged || self.state.compaction.check_present(revision).is_err()
    }

    /// Whether the index has at most so many keys in these ranges, deleted ones included.
    pub fn has_few_keys(&self, ranges: &[(Bytes, Bytes)], keys_max: usize) -> bool {
        let mut keys = 0;
        ranges.iter().all(|(key, range_end)| {
            let span = KeySpan::new(key, range_end);
            let index = self.state.loaded_index();
            let count = |bounds| index.range(bounds).take(keys_max.saturating_add(1)).count();
            // The search for a range is not free either.
            keys += span.bounds(None).map_or(0, count).max(1);
            keys <= keys_max
        })
    }

    /// As [`Reader::changes_of`], from the feed alone. Only revisions with a wanted event are returned,
    /// and only those events count towards the limits. `None` if the feed does not go back to `from`.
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

    /// As [`Reader::pin`], also for a compacted revision. If the removal of its rows has begun, the pin is
    /// at the first revision that is still whole.
    pub fn pin_present(&self, revision: i64) -> RevisionPin {
        RevisionPin::present(Arc::clone(&self.state), revision)
    }

    /// As [`Reader::bounded_changes`], for revisions that have left the feed and that a pin keeps, so they
    /// may be compacted.
    ///
    /// # Errors
    /// `Compacted` if their rows may be gone; `Stopped` if this member is failing.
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

    /// As [`Reader::bounded_changes`], for ranges given as key and range end. Returns `None` if more than
    /// `keys_max` keys have changed, or if only the disk has the changes of `from`.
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

    /// Finds the rows that keys had before revisions, without reading them. There is none before a
    /// revision whose compaction has begun to remove rows.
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

/// Sorts the changes, and keeps the whole revisions that fill one read. Returns the last of them if it is full.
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
    /// The size of each row. Unit: bytes.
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
