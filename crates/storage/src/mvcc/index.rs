//! The key index. For every key with a retained revision, the index holds the newest row and the
//! revision keys of the older rows. The index does not access the disk. An old value is freed as
//! soon as the key is overwritten, unless the feed still holds it. The newest values stay in memory
//! as long as the memory limit allows.
//!
//! Each key is stored once, as part of its row. `blocks` defines how entries are laid out in
//! memory.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::blocks::{Blocks, Position};
use super::costs::{KeyCosts, entry_memory, put_memory};
use super::entry::NO_HISTORY;
pub(crate) use super::entry::{IndexEntry, Keeps};
use super::slots::Slots;
use super::span::{Bounds, KeySpan};
use super::usage::Usage;
use crate::backend::measured::MeasuredRow;
use crate::base::types::RevisionKey;

/// Memory of a superseded revision, including its share of the unused capacity of its list.
/// Unit: bytes.
const OLD_REVISION_BYTES: i64 = 24;
/// Memory of a list of superseded revisions, without its elements. Unit: bytes.
const HISTORY_BYTES: i64 = 24;
/// Memory of an orphan tombstone, whose key has been removed from the index, including its share of
/// the unused capacity of its list. Unit: bytes.
const ORPHAN_TOMBSTONE_BYTES: i64 = 16;
/// Number of entries that are sampled to estimate the age distribution of the loaded values.
const SAMPLES: usize = 4096;

/// A superseded revision that is not compacted yet. It is packed into 16 bytes, because frequently
/// written keys have thousands of superseded revisions.
#[derive(Clone, Copy, Debug)]
struct OldRevision {
    main: i64,
    sub: u32,
    size_and_tombstone: u32,
}

impl OldRevision {
    fn of(entry: &IndexEntry) -> Self {
        let size = entry.size() << 1 | u32::from(!entry.is_live());
        Self { main: entry.main(), sub: entry.sub(), size_and_tombstone: size }
    }

    /// Returns the revision that a tombstone deleted, if the tombstone still holds that revision's
    /// row. See [`IndexEntry::row_as_history`].
    fn in_row_of(entry: &IndexEntry) -> Option<Self> {
        let (at, size) = entry.row_as_history()?;
        Some(Self { main: at.main, sub: at.sub as u32, size_and_tombstone: size << 1 })
    }

    fn at(self) -> RevisionKey {
        RevisionKey { main: self.main, sub: i64::from(self.sub) }
    }

    fn is_tombstone(self) -> bool {
        self.size_and_tombstone & 1 == 1
    }

    fn size(self) -> u32 {
        self.size_and_tombstone >> 1
    }
}

/// Storage overhead of a retained revision in addition to its row: the revision key and the
/// checksum. Unit: bytes.
const ROW_OVERHEAD: i64 = 21;

fn cost(size: u32) -> i64 {
    i64::from(size) + ROW_OVERHEAD
}

/// Returns the memory of one key's history with this number of superseded revisions. Unit: bytes.
pub fn history_memory(revisions: usize) -> i64 {
    if revisions == 0 { 0 } else { HISTORY_BYTES + OLD_REVISION_BYTES * revisions as i64 }
}

/// The row of a key that is visible to a read at a given revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Visible {
    /// The key does not exist at that revision.
    Absent,
    /// The read sees the newest row of the key.
    Newest,
    /// The read sees an older row. `at` is the revision key of that row and `size` is its size.
    /// `successor` is the revision key of the change that replaced the row, and `later` is the
    /// number of later rows of the key.
    Older { at: RevisionKey, successor: RevisionKey, size: u32, later: u32 },
}

/// The result of a search: `Ok` with the position of an existing key, or `Err` with the position at
/// which the key would be inserted.
pub(crate) type Lookup = Result<Position, Position>;

/// The rows that a compaction removes, each as its revision key and whether the row is a tombstone.
pub(crate) type RemovedRows = Vec<(RevisionKey, bool)>;

/// All keys that have a retained revision.
#[derive(Default)]
pub(crate) struct Index {
    entries: Blocks,
    /// The superseded revisions of each key, oldest first, indexed by `IndexEntry::slot`.
    histories: Slots<Vec<OldRevision>>,
    /// The tombstones whose earlier rows have been compacted, as pairs of sub-revision and size,
    /// grouped by revision. etcd keeps the tombstones at the compaction revision until the next
    /// compaction. Their keys are nevertheless removed from the index at once to free the memory,
    /// because a NOSPACE alarm refuses writes, so there may be no later revision to compact.
    orphan_tombstones: BTreeMap<i64, Vec<(u32, u32)>>,
    scratch: Vec<u8>,
    in_use: i64,
    memory: i64,
    /// The number of bytes by which `memory` would grow if all evicted values were loaded.
    unloaded: i64,
    costs: KeyCosts,
    usage: Usage,
    /// The number of keys that [`Index::take_keys`] has removed.
    taken: u64,
}

impl Index {
    /// Moves all keys into the returned index. This index keeps only the key count and the size
    /// statistics, so that status reports and metrics stay correct.
    pub(crate) fn take_keys(&mut self) -> Self {
        let usage = self.usage.clone();
        let figures = Self { in_use: self.in_use, taken: self.live(), usage, ..Self::default() };
        std::mem::replace(self, figures)
    }
    pub(crate) fn get(&self, key: &[u8]) -> Option<&IndexEntry> {
        self.entries.get(key)
    }

    /// Number of keys that exist at the newest revision.
    pub(crate) fn live(&self) -> u64 {
        self.entries.live() + self.taken
    }

    /// Total size of all retained revisions. Unit: bytes.
    pub(crate) fn in_use(&self) -> i64 {
        self.in_use
    }

    /// Memory of the keys, their revisions, the loaded values, and the addresses of evicted values.
    /// Unit: bytes.
    pub(crate) fn memory(&self) -> i64 {
        self.memory
    }

    /// The additional memory that the index would use if the newest values of all keys were loaded.
    /// Unit: bytes.
    pub(crate) fn unloaded(&self) -> i64 {
        self.unloaded
    }

    pub(crate) fn costs(&self) -> KeyCosts {
        self.costs
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Whether the index entries contain all changes at this revision and later. If not, some of
    /// the tombstones can only be read from disk.
    pub(super) fn has_changes_from(&self, revision: i64) -> bool {
        self.orphan_tombstones.last_key_value().is_none_or(|(last, _)| *last < revision)
    }

    /// Returns the entry of a key, if any, and the position that `record_at` needs to record the
    /// next revision of the key.
    pub(crate) fn find(&self, key: &[u8]) -> (Option<&IndexEntry>, Lookup) {
        let lookup = self.entries.find(key);
        (lookup.ok().map(|position| self.entries.entry_at(position)), lookup)
    }

    /// Records the newest revision of a key at the position that `find` has returned for it. The
    /// index must not have changed since then. The previous revision becomes history.
    pub(crate) fn record_at(&mut self, lookup: Lookup, key: &[u8], entry: IndexEntry) {
        let row_size = entry.size();
        self.put(lookup, key, entry, row_size);
    }

    /// Records the newest revision of a key. The caller passes the size of the row as `row_size`,
    /// so that the row of a new key does not have to be read, which would likely be a CPU cache
    /// miss.
    pub(crate) fn record(&mut self, key: &[u8], entry: IndexEntry, row_size: u32) {
        let lookup = self.entries.find(key);
        self.put(lookup, key, entry, row_size);
    }

    fn put(&mut self, lookup: Lookup, key: &[u8], entry: IndexEntry, row_size: u32) {
        self.in_use += cost(row_size);
        let position = match lookup {
            Ok(position) => position,
            Err(_) if !entry.is_live() => return self.add_orphan_tombstone(&entry),
            Err(position) => {
                let unloaded = entry.unloaded_bytes();
                self.memory += entry_memory(row_size as usize) - unloaded;
                self.unloaded += unloaded;
                self.usage.record(key, row_size, true, None);
                self.costs.memory += put_memory(key, row_size as usize);
                self.costs.add_live(key, 1);
                return self.entries.insert(position, key, entry);
            }
        };
        let previous = self.entries.entry_at(position);
        let old = OldRevision::of(previous);
        debug_assert!(previous.key() == key, "the index has not changed since the lookup");
        debug_assert!(old.main <= entry.main(), "the revisions of a key never fall");
        let mut slot = previous.slot();
        let mut entry = match entry.is_live() {
            true => entry,
            false => previous.deleted(entry.at(), slot == NO_HISTORY, &mut self.scratch),
        };
        self.usage.record(key, row_size, entry.is_live(), previous.is_live().then(|| old.size()));
        self.costs.add_live(key, i64::from(entry.is_live()) - i64::from(previous.is_live()));
        self.costs.memory += entry.resident_memory() - previous.resident_memory();
        self.memory += entry.memory() - previous.memory();
        self.unloaded += entry.unloaded_bytes() - previous.unloaded_bytes();
        if entry.row_as_history().is_none() {
            if slot == NO_HISTORY {
                slot = self.histories.take();
            }
            let history = &mut self.histories[slot];
            let memory_before = history_memory(history.len());
            for old in OldRevision::in_row_of(previous).into_iter().chain([old]) {
                // By default a `Vec` starts with a capacity of four and then doubles, but most keys
                // have only one old revision.
                if history.len() == history.capacity() {
                    history.reserve_exact((history.len() / 2).max(1));
                }
                history.push(old);
            }
            let added = history_memory(history.len()) - memory_before;
            self.memory += added;
            self.costs.memory += added;
            entry = entry.with_slot(slot);
        }
        self.entries.replace(position, entry);
    }

    fn add_orphan_tombstone(&mut self, entry: &IndexEntry) {
        self.orphan_tombstones.entry(entry.main()).or_default().push((entry.sub(), entry.size()));
        self.memory += ORPHAN_TOMBSTONE_BYTES;
        self.costs.memory += ORPHAN_TOMBSTONE_BYTES;
    }

    /// Number of live keys in a span at the newest recorded revision. Does not visit all of them.
    pub(crate) fn count(&self, span: &KeySpan) -> u64 {
        span.bounds(None).map_or(0, |bounds| self.entries.count(bounds))
    }

    /// Divides a span into consecutive parts, and returns the number of live keys and their total
    /// size in bytes for each part. Does not visit all keys.
    pub(super) fn sizes(&self, span: &KeySpan) -> impl Iterator<Item = (u64, u64)> {
        span.bounds(None).into_iter().flat_map(|bounds| self.entries.sizes(bounds))
    }

    /// Estimates the size of all retained revisions of a key from the size of its newest revision.
    /// Returns `None` if the key does not exist. Unit: bytes.
    pub(crate) fn history_size(&self, key: &[u8]) -> Option<usize> {
        let entry = self.get(key).filter(|entry| entry.is_live())?;
        Some((self.histories[entry.slot()].len() + 1) * cost(entry.size()) as usize)
    }

    /// Counts the keys, including deleted keys, that a walk over the span visits before it finds
    /// more than `live` live keys. Stops counting at `most`.
    pub(crate) fn count_before(&self, span: &KeySpan, live: usize, most: usize) -> usize {
        span.bounds(None).map_or(0, |bounds| self.entries.count_before(bounds, live, most))
    }

    /// Entries in key order within bounds made by `KeySpan::bounds`.
    pub(crate) fn range(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = &IndexEntry> {
        self.entries.range(bounds)
    }

    /// Like [`Self::range`], but may skip entries that have not changed at revision `from` or
    /// later.
    pub(super) fn range_since(
        &self,
        bounds: Bounds<'_>,
        from: i64,
    ) -> impl Iterator<Item = &IndexEntry> {
        self.entries.range_since(bounds, from)
    }

    pub(super) fn count_within(&self, bounds: Bounds<'_>) -> u64 {
        self.entries.count(bounds)
    }

    /// Returns the rows of a key at revision `from` and later, oldest first. Each item is the
    /// revision key of a row, its size, and whether it is a tombstone.
    pub(super) fn rows_since(
        &self,
        entry: &IndexEntry,
        from: i64,
    ) -> impl Iterator<Item = (RevisionKey, u32, bool)> {
        let history = &self.histories[entry.slot()];
        let older = history[history.partition_point(|old| old.main < from)..].iter().copied();
        let in_entry = OldRevision::in_row_of(entry).into_iter().chain([OldRevision::of(entry)]);
        let in_entry = in_entry.filter(move |row| row.main >= from);
        older.chain(in_entry).map(|row| (row.at(), row.size(), row.is_tombstone()))
    }

    /// Every entry in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &IndexEntry> {
        self.entries.iter()
    }

    /// Returns which row of the entry's key is visible to a read at `revision`.
    pub(crate) fn visible(&self, entry: &IndexEntry, revision: i64) -> Visible {
        if entry.main() <= revision {
            return if entry.is_live() { Visible::Newest } else { Visible::Absent };
        }
        let in_row = OldRevision::in_row_of(entry);
        let history =
            if in_row.is_some() { in_row.as_slice() } else { &self.histories[entry.slot()] };
        let first_newer = history.partition_point(|old| old.main <= revision);
        let Some(old) = history[..first_newer].last() else { return Visible::Absent };
        if old.is_tombstone() {
            return Visible::Absent;
        }
        let successor = history.get(first_newer).map_or(entry.at(), |next| next.at());
        let later = (history.len() - first_newer + 1) as u32;
        Visible::Older { at: old.at(), successor, size: old.size(), later }
    }

    /// Whether a read at the revision returns this row for its key.
    pub(crate) fn shows(&self, row: &MeasuredRow, revision: i64) -> bool {
        let Some(entry) = row.user_key().and_then(|key| self.get(key)) else { return false };
        match self.visible(entry, revision) {
            Visible::Absent => false,
            Visible::Newest => entry.at() == row.key,
            Visible::Older { at, .. } => at == row.key,
        }
    }

    /// Returns a revision such that evicting the values of all revisions up to it frees about
    /// `bytes` bytes. The result is estimated from a sample.
    pub(crate) fn revision_to_free(&self, bytes: i64, keeps: Keeps) -> i64 {
        let step = (self.entries.len() / SAMPLES).max(1);
        let sample = self.entries.iter().step_by(step);
        let sample = sample.filter_map(|entry| Some((entry.main(), entry.evictable_bytes(keeps)?)));
        let mut sample: Vec<_> = sample.collect();
        sample.sort_unstable();
        let mut missing = usize::try_from(bytes).unwrap_or(0) / step;
        for (revision, size) in sample {
            match missing.checked_sub(size) {
                Some(still_missing) => missing = still_missing,
                None => return revision,
            }
        }
        i64::MAX
    }

    /// Number of blocks, for `unload_block`.
    pub(crate) fn block_count(&self) -> usize {
        self.entries.block_count()
    }

    /// Evicts the values of the entries in one block whose revisions are at most `until`. A
    /// checkpoint must already have written those revisions. Returns false if there is no such
    /// block.
    pub(crate) fn unload_block(
        &mut self,
        number: usize,
        until: i64,
        keeps: Keeps,
        scratch: &mut Vec<u8>,
    ) -> bool {
        let Some(entries) = self.entries.block_mut(number) else { return false };
        let is_due = |entry: &&mut IndexEntry| {
            entry.main() <= until && entry.evictable_bytes(keeps).is_some()
        };
        for entry in entries.iter_mut().filter(is_due) {
            let before = entry.memory();
            entry.unload(scratch);
            self.memory -= before - entry.memory();
            self.unloaded += before - entry.memory();
        }
        self.assert_sums();
        true
    }

    /// Replaces the entry of `key` by the result of `change`, provided that `at` is still the
    /// newest revision of the key. The new entry must describe the same revision. The entry stays
    /// as it is if `change` returns `None`.
    pub(crate) fn update_newest(
        &mut self,
        at: RevisionKey,
        key: &[u8],
        change: impl FnOnce(&IndexEntry) -> Option<IndexEntry>,
    ) {
        let Ok(position) = self.entries.find(key) else { return };
        let before = self.entries.entry_at(position);
        let Some(after) = (before.at() == at).then(|| change(before)).flatten() else { return };
        self.memory += after.memory() - before.memory();
        self.unloaded += after.unloaded_bytes() - before.unloaded_bytes();
        self.entries.replace(position, after);
    }

    /// Asserts in debug builds that no size counter is negative. The counters only control the
    /// quota and the memory limit, so a wrong counter does not stop a release build.
    fn assert_sums(&self) {
        debug_assert!(self.in_use >= 0 && self.memory >= 0 && self.unloaded >= 0);
    }

    /// Removes up to `rows` of the tombstones below `compacted` whose keys are no longer in the
    /// index. Returns false if there were none.
    pub(crate) fn compact_orphan_tombstones(
        &mut self,
        compacted: i64,
        rows: usize,
        removed_rows: &mut RemovedRows,
    ) -> bool {
        let first = self.orphan_tombstones.first_entry().filter(|first| *first.key() < compacted);
        let Some(mut first) = first else { return false };
        let main = *first.key();
        let kept = first.get().len().saturating_sub(rows);
        for (sub, size) in first.get_mut().drain(kept..) {
            self.in_use -= cost(size);
            self.memory -= ORPHAN_TOMBSTONE_BYTES;
            self.costs.memory -= ORPHAN_TOMBSTONE_BYTES;
            removed_rows.push((RevisionKey { main, sub: sub.into() }, true));
        }
        if kept == 0 {
            first.remove();
        }
        true
    }

    /// Removes the revisions that a compaction at `compacted` does not retain, for up to `keys`
    /// keys after `after`. Returns the key after which to continue, or `None` at the end of the
    /// index.
    pub(crate) fn compact(
        &mut self,
        compacted: i64,
        after: Option<&[u8]>,
        keys: usize,
        removed_rows: &mut RemovedRows,
    ) -> Option<Box<[u8]>> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut deleted = Vec::new();
        let mut without_history = Vec::new();
        let mut visited = 0;
        let mut last = None;
        for entry in self.entries.range((start, Bound::Unbounded)).take(keys) {
            visited += 1;
            last = Some(entry);
            let is_deleted = !entry.is_live() && entry.main() <= compacted;
            if is_deleted {
                deleted.push(entry.clone());
            }
            let old_revisions = &mut self.histories[entry.slot()];
            if !old_revisions.is_empty() {
                let removed_before = removed_rows.len();
                let len_before = old_revisions.len();
                let freed = drop_old_revisions(old_revisions, entry, compacted, removed_rows);
                let removed = i64::try_from(removed_rows.len() - removed_before).expect("one key");
                self.in_use -= freed;
                let freed_memory = history_memory(len_before) - history_memory(old_revisions.len());
                self.memory -= freed_memory;
                self.costs.memory -= freed_memory;
                self.usage.forget(entry.key(), removed, freed - ROW_OVERHEAD * removed);
                if old_revisions.is_empty() && !is_deleted {
                    without_history.push(entry.clone());
                }
            }
        }
        let next = last.filter(|_| visited == keys).map(|entry| entry.key().into());
        for entry in without_history {
            self.histories.release(entry.slot());
            self.update_newest(entry.at(), entry.key(), |it| {
                Some(it.clone().with_slot(NO_HISTORY))
            });
        }
        for entry in deleted {
            self.remove_key(&entry, compacted, removed_rows);
        }
        self.assert_sums();
        next
    }

    /// Removes a key whose deletion is compacted, and whose history slot is empty.
    fn remove_key(&mut self, entry: &IndexEntry, compacted: i64, removed_rows: &mut RemovedRows) {
        let key = entry.key();
        self.entries.remove(key).expect("found in this walk, under the same lock");
        self.costs.memory -= entry.resident_memory();
        self.memory -= entry.memory();
        for row in OldRevision::in_row_of(entry).into_iter().chain([OldRevision::of(entry)]) {
            self.usage.forget(key, 1, row.size().into());
            if row.at() == entry.at() && row.main == compacted {
                self.add_orphan_tombstone(entry);
            } else {
                self.in_use -= cost(row.size());
                removed_rows.push((row.at(), row.is_tombstone()));
            }
        }
        if entry.slot() != NO_HISTORY {
            self.histories.release(entry.slot());
        }
    }
}

/// Removes the superseded revisions of one key up to `compacted`. If the key has changed after
/// `compacted`, the newest of these revisions is kept, provided that it is a put, or else a
/// tombstone exactly at `compacted`. Returns the number of bytes freed.
fn drop_old_revisions(
    old_revisions: &mut Vec<OldRevision>,
    entry: &IndexEntry,
    compacted: i64,
    removed_rows: &mut RemovedRows,
) -> i64 {
    let compacted_count = old_revisions.partition_point(|old| old.main <= compacted);
    let has_changed_since = entry.main() > compacted;
    let last_compacted = old_revisions[..compacted_count].last();
    let keeps_last = has_changed_since
        && last_compacted.is_some_and(|last| !last.is_tombstone() || last.main == compacted);
    let removed_count = compacted_count - usize::from(keeps_last);
    let freed = old_revisions[..removed_count].iter().map(|old| cost(old.size())).sum();
    let removed = old_revisions.drain(..removed_count);
    removed_rows.extend(removed.map(|old| (old.at(), old.is_tombstone())));
    if old_revisions.is_empty() {
        *old_revisions = Vec::new();
    } else if old_revisions.capacity() > 4 * old_revisions.len() {
        old_revisions.shrink_to_fit();
    }
    freed
}

#[cfg(test)]
#[path = "index_tests.rs"]
mod tests;
