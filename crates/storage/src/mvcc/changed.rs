//! The history of some key ranges, found through the index, so that a read costs what it returns.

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
    /// Whether no key of a range has changed from revision `from` on. False if that is compacted.
    pub fn is_unchanged(&self, key: &Bytes, range_end: &Bytes, from: i64) -> bool {
        let span = KeySpan::new(key, range_end);
        walk_changes(&self.state, &span, from, |_, _, changed| changed.is_empty())
            && from >= self.compacted()
    }

    /// As [`Reader::bounded_changes`], for ranges given as key and range end. Returns `None` if more than
    /// `keys_max` keys have changed.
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
        let (mut changes, mut last, mut keys) = (Vec::new(), store_revision, 0);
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
                keys <= keys_max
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
    /// revision that is compacted now.
    pub fn previous_rows(&self, changes: &[(Bytes, i64)]) -> PreviousRows {
        let first = changes.iter().map(|(_, revision)| revision - 1).min().unwrap_or(i64::MAX);
        let pin = loop {
            if let Ok(pin) = self.pin(first.max(self.compacted())) {
                break pin;
            }
        };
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
        let (existed, mut kvs) =
            (Vec::from_iter(self.rows.iter().map(Option::is_some)), Vec::new());
        let rows = self.rows.into_iter().flatten();
        resolve_all(&self.reader.state, self.pin.revision(), true, rows, &mut kvs)
            .map_err(client_error)?;
        let mut kvs = kvs.into_iter();
        Ok(existed.into_iter().map(|existed| if existed { kvs.next() } else { None }).collect())
    }
}
