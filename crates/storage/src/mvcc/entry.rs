//! The index entry of one key: its newest row and the revision of that row. The value can be
//! evicted from memory (unloaded) once a checkpoint has written the row to disk. The other fields
//! always stay in memory. A tombstone reuses the row that it replaces, so deleting all keys takes
//! no additional memory.

use kelson_api::mvccpb::KeyValue;

use super::costs::{ADDRESS_BYTES, entry_memory, put_memory};
use crate::base::address::Address;
use crate::base::handle::Wait;
use crate::base::row::{self, ParsedRow, SharedRow};
use crate::base::types::RevisionKey;

/// The value of `history` for an entry that has no slot for older revisions.
pub(super) const NO_HISTORY: u32 = 0;
/// Flag in the field `history` of a tombstone. If the flag is set, the deleted row, which the
/// tombstone still holds, is the key's only older revision, and the other bits hold the
/// sub-revision of that row instead of a slot number.
const ROW_IS_HISTORY: u32 = 1 << 31;

/// Flag: the entry is a tombstone.
const TOMBSTONE: u32 = 1;
/// Flag: the row in memory does not contain its value.
const UNLOADED: u32 = 2;
/// Flag: the row contains the address of its value in a value file, instead of the value.
const LOCATED: u32 = 4;
/// Number of low bits in `sub_and_flags` that hold flags.
const FLAGS: u32 = 3;

/// A value is tiny if evicting it frees less than the memory of its entry divided by this number.
const TINY_PART: i64 = 3;

/// What an eviction leaves in memory, regardless of its age.
#[derive(Clone, Copy)]
pub(crate) struct Keeps {
    /// The addresses of long values.
    pub(crate) addresses: bool,
    /// Tiny values. Evicting them frees little memory, and a list in key order then has to
    /// decompress a leaf of the database for almost every row.
    pub(crate) tiny_values: bool,
}

/// The newest revision of one key. It takes 24 bytes plus the row, which contains the key.
#[derive(Clone, Debug)]
pub(crate) struct IndexEntry {
    /// The encoded row. The value is omitted if `UNLOADED` is set; see `row::without_value`.
    row: SharedRow,
    main: i64,
    /// Number of the entry's history slot in the index. If `ROW_IS_HISTORY` is set, this field
    /// holds a sub-revision instead.
    history: u32,
    sub_and_flags: u32,
}

impl IndexEntry {
    /// Highest sub-revision that an entry can store.
    pub(crate) const SUB_MAX: i64 = (u32::MAX >> FLAGS) as i64;

    /// Creates an entry from a row that starts with its key.
    pub(crate) fn new(row: SharedRow, at: RevisionKey, tombstone: bool) -> Self {
        let sub = u32::try_from(at.sub).expect("a revision has fewer than 2^29 changes");
        let flags = if tombstone { TOMBSTONE } else { 0 };
        Self { row, main: at.main, history: NO_HISTORY, sub_and_flags: sub << FLAGS | flags }
    }

    /// Creates an entry whose value is only on disk. `row` must come from `row::with_size`.
    pub(super) fn unloaded(row: SharedRow, at: RevisionKey, tombstone: bool) -> Self {
        let mut entry = Self::new(row, at, tombstone);
        entry.sub_and_flags |= UNLOADED;
        entry
    }

    /// Returns the tombstone that deletes this key at `at`. `is_only` means that the key has no
    /// older revisions. In that case the tombstone usually needs no history slot, because
    /// [`Self::row_as_history`] can derive the deleted revision from the row.
    pub(super) fn deleted(&self, at: RevisionKey, is_only: bool, scratch: &mut Vec<u8>) -> Self {
        let mut kept = self.clone();
        if kept.is_loaded() {
            kept.unload(scratch);
        }
        let mut entry = Self::new(kept.row, at, true);
        entry.sub_and_flags |= kept.sub_and_flags & (UNLOADED | LOCATED);
        if is_only && self.is_live() && self.fields().mod_revision == self.main {
            entry.history = ROW_IS_HISTORY | self.sub();
        }
        entry
    }

    /// If this entry is a tombstone whose row is the only older revision of the key, returns the
    /// revision key and the size of that row.
    pub(super) fn row_as_history(&self) -> Option<(RevisionKey, u32)> {
        (self.history & ROW_IS_HISTORY != 0).then(|| {
            let sub = i64::from(self.history & !ROW_IS_HISTORY);
            (RevisionKey { main: self.fields().mod_revision, sub }, self.row_size())
        })
    }

    pub(super) fn slot(&self) -> u32 {
        if self.history & ROW_IS_HISTORY == 0 { self.history } else { NO_HISTORY }
    }

    pub(super) fn with_slot(self, slot: u32) -> Self {
        assert!(slot < ROW_IS_HISTORY, "fewer than 2^31 keys have a history");
        Self { history: slot, ..self }
    }

    pub(crate) fn key(&self) -> &[u8] {
        row::leading_key(&self.row)
    }

    /// Parses the fields of the row. The value is empty unless the entry is loaded.
    pub(crate) fn fields(&self) -> ParsedRow {
        let row = if self.is_loaded() { &self.row } else { row::split_size(&self.row).0 };
        row::parse(row).expect("a row is checked before it enters the index")
    }

    /// Returns the row as a `KeyValue`. The value is empty unless the entry is loaded.
    pub(crate) fn key_value(&self) -> KeyValue {
        row::parsed_key_value(&self.row, self.fields())
    }

    pub(crate) fn main(&self) -> i64 {
        self.main
    }

    pub(super) fn sub(&self) -> u32 {
        self.sub_and_flags >> FLAGS
    }

    pub(crate) fn at(&self) -> RevisionKey {
        RevisionKey { main: self.main(), sub: i64::from(self.sub()) }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.sub_and_flags & TOMBSTONE == 0
    }

    /// Whether the row in memory has its value.
    pub(crate) fn is_loaded(&self) -> bool {
        self.sub_and_flags & UNLOADED == 0
    }

    /// Whether the entry holds neither the value nor its address, so that the value must be read
    /// through the persister.
    pub(crate) fn is_only_on_disk(&self) -> bool {
        self.sub_and_flags & (UNLOADED | LOCATED) == UNLOADED
    }

    /// Whether [`Self::in_memory`] could return the value now without reading the disk.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.is_loaded() || self.row.address().is_some_and(Address::is_cached)
    }

    /// Returns the `KeyValue` including its value, if the value is on the heap or in the page
    /// cache.
    pub(crate) fn in_memory(&self, wait: Wait) -> Option<KeyValue> {
        if self.is_loaded() {
            return Some(self.key_value());
        }
        let value = self.row.address()?.read(row::split_size(&self.row).0, wait)?.into();
        Some(KeyValue { value, ..self.key_value() })
    }

    fn address_bytes(&self) -> usize {
        if self.sub_and_flags & LOCATED == 0 { 0 } else { ADDRESS_BYTES }
    }

    /// Size of this revision on disk, with its value.
    pub(super) fn size(&self) -> u32 {
        if self.is_live() { self.row_size() } else { row::tombstone_size(self.key()) }
    }

    fn row_size(&self) -> u32 {
        if self.is_loaded() { row::size(&self.row) } else { row::split_size(&self.row).1 }
    }

    /// Memory that the entry uses. Unit: bytes.
    pub(super) fn memory(&self) -> i64 {
        entry_memory(self.row.len()) + self.address_bytes() as i64
    }

    /// The part of [`Self::memory`] that cannot be freed by evicting the value. Unit: bytes.
    pub(super) fn resident_memory(&self) -> i64 {
        put_memory(self.key(), self.row_size() as usize)
    }

    /// Returns the number of bytes that evicting the value or its address would free, or `None` if
    /// that would free nothing.
    pub(super) fn unloadable_bytes(&self) -> Option<usize> {
        // Tombstones and unloaded rows are recognized without reading the row, which would be a CPU
        // cache miss.
        if !self.is_live() || self.is_only_on_disk() {
            return None;
        }
        if !self.is_loaded() {
            return Some(ADDRESS_BYTES);
        }
        // An unloaded row stores its original size, which takes about as much space as the tag and
        // length of the value did.
        let without = self.row.len() - self.fields().value.len() + size_of::<u16>();
        usize::try_from(self.memory() - entry_memory(without)).ok().filter(|freed| *freed > 0)
    }

    /// Like [`Self::unloadable_bytes`], but also returns `None` if the eviction keeps this entry.
    pub(super) fn evictable_bytes(&self, keeps: Keeps) -> Option<usize> {
        self.unloadable_bytes().filter(|freed| match self.is_loaded() {
            true => !keeps.tiny_values || *freed as i64 >= self.memory() / TINY_PART,
            false => !keeps.addresses,
        })
    }

    /// The additional memory that the entry would use if its value were loaded. Unit: bytes.
    pub(super) fn unloaded_bytes(&self) -> i64 {
        let is_whole = self.is_loaded() || !self.is_live();
        if is_whole { 0 } else { entry_memory(self.size() as usize) - self.memory() }
    }

    /// Returns a copy of this entry that holds the address of the value instead of the value. A
    /// checkpoint must already have written the row.
    pub(super) fn located(&self, address: Address, scratch: &mut Vec<u8>) -> Self {
        let row = self.without_value(scratch).with_address(address);
        Self { row, sub_and_flags: self.sub_and_flags | UNLOADED | LOCATED, ..*self }
    }

    /// Evicts the value or its address from memory, if that frees any memory. A checkpoint must
    /// already have written the row.
    pub(super) fn unload(&mut self, scratch: &mut Vec<u8>) {
        if self.unloadable_bytes().is_some() {
            self.row = self.without_value(scratch);
            self.sub_and_flags = self.sub_and_flags & !LOCATED | UNLOADED;
        }
    }

    fn without_value(&self, scratch: &mut Vec<u8>) -> SharedRow {
        if self.is_loaded() {
            row::without_value(scratch, &self.row, &self.fields())
        } else {
            SharedRow::new(&self.row)
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn an_unloaded_row_lacks_only_its_value() {
        let scratch = &mut Vec::new();
        let fields = row::RowFields {
            key: b"key",
            value: &[b'v'; 300],
            create_revision: 2,
            mod_revision: 300,
            version: 7,
            lease: -5,
        };
        let at = RevisionKey { main: 300, sub: IndexEntry::SUB_MAX };
        let mut entry = IndexEntry::new(row::encode(scratch, &fields), at, false);
        let whole = entry.clone();
        entry.unload(scratch);
        assert!(whole.is_loaded() && !entry.is_loaded());
        assert_eq!(
            (entry.key(), entry.at(), entry.size()),
            (whole.key(), whole.at(), whole.size())
        );
        assert!(entry.memory() <= whole.memory() - 300);
        let expected = KeyValue { value: Bytes::new(), ..whole.key_value() };
        assert_eq!(entry.key_value(), expected);
        assert_eq!(entry.unloadable_bytes(), None);
    }

    #[test]
    fn values_that_free_nothing_and_deletions_stay() {
        let scratch = &mut Vec::new();
        let fields = row::RowFields {
            key: &[b'k'; 100],
            value: &[b'v'; 4],
            create_revision: 2,
            mod_revision: 3,
            version: 1,
            lease: 0,
        };
        let at = RevisionKey { main: 3, sub: 0 };
        let small = IndexEntry::new(row::encode(scratch, &fields), at, false);
        let deletion = IndexEntry::new(row::encode_tombstone(scratch, b"key"), at, true);
        for mut entry in [small, deletion] {
            entry.unload(scratch);
            assert!(entry.is_loaded());
        }
    }
}
