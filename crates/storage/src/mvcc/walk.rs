//! Walks over the keys of a span as they were at one revision. The walk releases the index lock
//! after at most 256 keys, so that a walk over millions of keys never blocks the writer for long.
//! This is correct because the revision is fixed: later changes are skipped by their revision, and
//! only a compaction removes rows, which the walk checks for after each step.

use std::ops::Bound;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::mvccpb::KeyValue;

use super::index::{Index, IndexEntry, Visible};
use super::span::{Bounds, KeySpan};
use super::state::{RequestError, State, count};
use crate::backend::engine::Values;
use crate::base::handle::Wait;
use crate::base::row;
use crate::base::types::{Fatal, RevisionKey};

/// Keys per step: enough to amortize the lock, and few enough that the writer does not wait long.
pub(super) const STEP: usize = 256;

/// The number of index entries per step of a walk that checks only their revisions.
const CHANGES_STEP: usize = 4096;
/// The approximate size of the revision and version fields of a row. Unit: bytes.
const FIELDS_BYTES: usize = 16;

/// A key that existed at the revision of the walk.
pub(crate) enum FoundRow {
    /// The key's row at that revision is still its newest row.
    Newest(IndexEntry),
    /// The key's row at that revision has since been replaced.
    Older { at: RevisionKey, successor: RevisionKey, size: u32, newest: IndexEntry, later: u32 },
}

impl FoundRow {
    /// Returns the row that a reader at `revision` sees for the key of `entry`, or `None` if the
    /// key did not exist then.
    pub(super) fn of(index: &Index, entry: &IndexEntry, revision: i64) -> Option<Self> {
        match index.visible(entry, revision) {
            Visible::Absent => None,
            Visible::Newest => Some(Self::Newest(entry.clone())),
            Visible::Older { at, successor, size, later } => {
                Some(Self::Older { at, successor, size, newest: entry.clone(), later })
            }
        }
    }

    /// The length of the encoded `KeyValue`. It is known even if the row is only on disk.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Newest(entry) => entry.size() as usize,
            Self::Older { size, .. } => *size as usize,
        }
    }

    /// Whether reading the value may need the disk, because the index has neither the value nor its
    /// address.
    pub(super) fn may_need_disk(&self) -> bool {
        match self {
            Self::Newest(entry) => entry.is_only_on_disk(),
            Self::Older { .. } => true,
        }
    }

    /// Returns the row as far as the index can provide it, which is enough for the revision
    /// filters. The value is missing, and so is the lease of an older row. An older row's version
    /// is derived from the newest, because versions count up from the key's creation. Returns
    /// `None` if the key has been deleted since.
    pub(super) fn without_value(&self) -> Option<KeyValue> {
        let (Self::Newest(newest) | Self::Older { newest, .. }) = self;
        let kv = KeyValue { value: Bytes::new(), ..newest.key_value() };
        let Self::Older { at, later, .. } = self else { return Some(kv) };
        let version = kv.version - i64::from(*later);
        (newest.is_live() && version > 0).then_some(KeyValue {
            mod_revision: at.main,
            version,
            lease: 0,
            ..kv
        })
    }

    /// Returns the row if it is in memory. Otherwise, the error holds the revision key under which
    /// the row is stored on disk.
    pub(super) fn in_memory(
        &self,
        state: &State,
        needs_value: bool,
        wait: Wait,
    ) -> Result<KeyValue, RevisionKey> {
        match self {
            Self::Newest(entry) if !needs_value => {
                Ok(KeyValue { value: Bytes::new(), ..entry.key_value() })
            }
            Self::Newest(entry) if entry.is_loaded() => Ok(entry.key_value()),
            Self::Newest(entry) => {
                let cache = &state.memory.cache;
                let read = || entry.in_memory(wait).inspect(|kv| cache.offer(entry.at(), kv));
                cache.get(entry.at()).or_else(read).ok_or_else(|| entry.at())
            }
            // The index does not have the lease of an older row, so the row must come from the feed
            // or the disk even without its value.
            Self::Older { at, successor, .. } => state.feed.replaced_by(*successor).ok_or(*at),
        }
    }

    /// The approximate number of bytes that a read of this row touches.
    pub(super) fn cost(&self, needs_value: bool) -> usize {
        let (Self::Newest(newest) | Self::Older { newest, .. }) = self;
        if needs_value { self.size() } else { newest.key().len() + FIELDS_BYTES }
    }

    /// Returns the row as a `KeyValue`. Reads the disk if the value is not in memory.
    pub(crate) fn resolve(&self, state: &State, revision: i64) -> Result<KeyValue, RequestError> {
        self.in_memory(state, true, Wait::IfUnknown).or_else(|at| read_row(state, at, revision))
    }

    /// Like `resolve`, but the value of a newest row is left out unless it is loaded. The second
    /// part of the result is then the revision key under which the value is stored on disk.
    pub(crate) fn resolve_fields(
        &self,
        state: &State,
        revision: i64,
    ) -> Result<(KeyValue, Option<RevisionKey>), RequestError> {
        match self {
            Self::Newest(entry) => {
                Ok((entry.key_value(), (!entry.is_loaded()).then(|| entry.at())))
            }
            Self::Older { at, successor, .. } => match state.feed.replaced_by(*successor) {
                Some(kv) => Ok((kv, None)),
                None => Ok((read_row(state, *at, revision)?, None)),
            },
        }
    }
}

/// Appends the rows to `kvs`. Rows that are only on disk are read together.
pub(super) fn resolve_all(
    state: &State,
    revision: i64,
    needs_values: bool,
    found: impl IntoIterator<Item = FoundRow>,
    kvs: &mut Vec<KeyValue>,
) -> Result<(), RequestError> {
    let mut missing = Vec::new();
    let mut wanted = Vec::new();
    for row in found {
        kvs.push(row.in_memory(state, needs_values, Wait::IfUnknown).unwrap_or_else(|at| {
            missing.push(kvs.len());
            wanted.push(at);
            KeyValue::default()
        }));
    }
    if wanted.is_empty() {
        return Ok(());
    }
    let rows = if needs_values {
        read_rows(state, wanted, revision)?
    } else {
        from_disk(state, &wanted, Values::Skip, revision)?
    };
    for (number, mut kv) in missing.into_iter().zip(rows) {
        if !needs_values {
            // Copy the key, because it is a slice of the row and would keep the whole row in
            // memory.
            kv.key = Bytes::copy_from_slice(&kv.key);
            kv.value = Bytes::new();
        }
        kvs[number] = kv;
    }
    Ok(())
}

/// Reads one row from disk for a read at `revision`.
pub(crate) fn read_row(
    state: &State,
    at: RevisionKey,
    revision: i64,
) -> Result<KeyValue, RequestError> {
    let mut rows = read_rows(state, vec![at], revision)?;
    Ok(rows.pop().expect("as many rows as requested"))
}

/// Reads several rows from disk at once, for a read at `revision`. Recently read rows are served
/// from the cache.
pub(crate) fn read_rows(
    state: &State,
    wanted: Vec<RevisionKey>,
    revision: i64,
) -> Result<Vec<KeyValue>, RequestError> {
    let cache = state.memory.disk_cache();
    let cached: Vec<_> = wanted.iter().map(|at| cache?.get(*at)).collect();
    let missing = wanted.into_iter().zip(&cached).filter(|(_, kv)| kv.is_none());
    let missing: Vec<_> = missing.map(|(at, _)| at).collect();
    let read = from_disk(state, &missing, Values::Read, revision)?;
    if let Some(cache) = cache {
        missing.into_iter().zip(&read).for_each(|(at, kv)| cache.add(at, kv));
    }
    let mut read = read.into_iter();
    Ok(cached.into_iter().filter_map(|kv| kv.or_else(|| read.next())).collect())
}

fn from_disk(
    state: &State,
    wanted: &[RevisionKey],
    values: Values,
    revision: i64,
) -> Result<Vec<KeyValue>, RequestError> {
    count(&state.counters.disk_reads, wanted.len() as u64);
    let rows = state.persister().get(wanted, values)?;
    state.compaction.check_present(revision)?;
    let decoded = wanted.iter().zip(rows).map(|(at, row)| {
        row.as_ref().and_then(row::key_value_of).ok_or_else(|| {
            let text = format!("revision {}.{} is missing or damaged on disk", at.main, at.sub);
            Fatal(text).into()
        })
    });
    decoded.collect()
}

/// A walk over the keys of a span in key order, which proceeds in steps.
#[derive(Clone)]
pub(crate) struct KeyWalk {
    span: KeySpan,
    revision: i64,
    /// The last visited entry. Keeping the entry avoids copying its key.
    last: Option<IndexEntry>,
    done: bool,
    needs_values: bool,
}

impl KeyWalk {
    /// Starts at the beginning of the span. The caller has checked the revision.
    pub(crate) fn new(span: KeySpan, revision: i64) -> Self {
        Self { span, revision, last: None, done: false, needs_values: true }
    }

    /// Sets whether the sizes of values count toward the byte limit of [`Self::step_within`].
    pub(super) fn with_values(self, needs_values: bool) -> Self {
        Self { needs_values, ..self }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.done
    }

    /// Runs one step over at most [`STEP`] keys. Adds the keys that existed at the walk's revision
    /// to `found`, but no more than `wanted`.
    pub(crate) fn step(
        &mut self,
        state: &State,
        wanted: usize,
        found: &mut Vec<FoundRow>,
    ) -> Result<(), Error> {
        self.step_within(state, wanted, usize::MAX, found)
    }

    /// Like [`KeyWalk::step`], but the step also ends with the row that uses up `room` bytes.
    pub(super) fn step_within(
        &mut self,
        state: &State,
        wanted: usize,
        mut room: usize,
        found: &mut Vec<FoundRow>,
    ) -> Result<(), Error> {
        let found_max = found.len().saturating_add(wanted);
        let last = {
            let index = state.loaded_index();
            let Some(bounds) = self.span.bounds(self.last.as_ref().map(IndexEntry::key)) else {
                self.done = true;
                return state.compaction.check_present(self.revision);
            };
            // Prefetch the rows. Each row is a CPU cache miss, and in a separate tight loop the CPU
            // can overlap many of these misses.
            let ahead = index.range(bounds).take(STEP.min(wanted));
            std::hint::black_box(ahead.map(|entry| entry.key().len()).max());
            let mut entries = index.range(bounds);
            let mut visited = 0;
            let mut last = None;
            while visited < STEP && found.len() < found_max && room > 0 {
                let Some(entry) = entries.next() else {
                    self.done = true;
                    break;
                };
                visited += 1;
                last = Some(entry);
                if let Some(row) = FoundRow::of(&index, entry, self.revision) {
                    room = room.saturating_sub(row.cost(self.needs_values));
                    found.push(row);
                }
            }
            last.cloned()
        };
        if last.is_some() {
            self.last = last;
        }
        state.compaction.check_present(self.revision)
    }
}

/// The row of one key at a revision.
pub(crate) fn find_row(
    state: &State,
    key: &[u8],
    revision: i64,
) -> Result<Option<FoundRow>, Error> {
    let found = {
        let index = state.loaded_index();
        index.get(key).and_then(|entry| FoundRow::of(&index, entry, revision))
    };
    state.compaction.check_readable(revision)?;
    Ok(found)
}

/// The value of one key at a revision.
pub(crate) fn find(
    state: &State,
    key: &[u8],
    revision: i64,
) -> Result<Option<KeyValue>, RequestError> {
    let found = find_row(state, key, revision)?;
    found.map(|found| found.resolve(state, revision)).transpose()
}

/// Number of keys in a span at a revision. The counts of the index blocks are corrected by the
/// later changes in the feed. If the feed does not go back that far, a walk finds those changes.
pub(crate) fn count_keys(state: &State, span: &KeySpan, revision: i64) -> Result<i64, Error> {
    if let Some(key) = span.single() {
        let index = state.loaded_index();
        let found = index.get(key).map(|entry| index.visible(entry, revision));
        return Ok(i64::from(!matches!(found, None | Some(Visible::Absent))));
    }
    {
        // While this lock is held, the index and the feed contain the same changes.
        let index = state.loaded_index();
        if let Some(added) = state.feed.keys_added_since(revision, span) {
            return Ok(index.count(span).cast_signed() - added);
        }
    }
    let mut total = 0;
    walk_changes(state, span, revision + 1, |index, bounds, changed| {
        total += index.count_within(bounds).cast_signed();
        for entry in changed {
            let existed = index.visible(entry, revision) != Visible::Absent;
            total += i64::from(existed) - i64::from(entry.is_live());
        }
        true
    });
    state.compaction.check_present(revision).map(|()| total)
}

/// Divides the span into parts, and calls `step` for each part with the keys in it that have
/// changed from revision `from` on. Stops when `step` returns false. Returns whether every call
/// returned true.
pub(super) fn walk_changes(
    state: &State,
    span: &KeySpan,
    from: i64,
    mut step: impl FnMut(&Index, Bounds<'_>, &[&IndexEntry]) -> bool,
) -> bool {
    let mut after: Option<IndexEntry> = None;
    while let Some((start, end)) = span.bounds(after.as_ref().map(IndexEntry::key)) {
        let index = state.loaded_index();
        let mut entries = Vec::from_iter(index.range_since((start, end), from).take(CHANGES_STEP));
        let last = entries.get(CHANGES_STEP - 1).copied().cloned();
        entries.retain(|entry| entry.main() >= from);
        let end = last.as_ref().map_or(end, |last| Bound::Included(last.key()));
        if !step(&index, (start, end), &entries) {
            return false;
        }
        let Some(last) = last else { break };
        after = Some(last);
    }
    true
}
