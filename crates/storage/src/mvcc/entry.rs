//! What the index keeps in memory for one key: the newest row and its sub-revision. The value of a
//! row can leave memory once a checkpoint has it; everything else stays.

use kelson_api::mvccpb::KeyValue;

use crate::base::address::Address;
use crate::base::handle::Wait;
use crate::base::row::{self, ParsedRow, SharedRow};
use crate::base::types::RevisionKey;

/// History slot of an entry that has no history.
pub(super) const NO_HISTORY: u32 = 0;

/// The row is a deletion.
const TOMBSTONE: u32 = 1;
/// The row lacks its value.
const UNLOADED: u32 = 2;
/// The row has the address of the value that it lacks.
const LOCATED: u32 = 4;
/// Number of these flags.
const FLAGS: u32 = 3;

/// Memory of an entry in addition to the bytes of its row: the entry, its tag, the head of the row's
/// allocation, and what an allocation leaves unused. Unit: bytes.
const ENTRY_BYTES: i64 = 64;
const ADDRESS_BYTES: usize = size_of::<Address>();
/// A value leaves memory only if it is at least this part of its row.
const VALUE_PART: usize = 4;

/// The newest revision of one key. It takes 16 bytes plus the row, which contains the key and the
/// revision.
#[derive(Clone, Debug)]
pub(crate) struct IndexEntry {
    /// Without its value if `UNLOADED` is set; see `row::without_value`.
    row: SharedRow,
    /// Number of the entry's history slot in the index.
    pub(super) history: u32,
    sub_and_flags: u32,
}

impl IndexEntry {
    /// Highest sub-revision that an entry can store.
    pub(crate) const SUB_MAX: i64 = (u32::MAX >> FLAGS) as i64;

    /// Creates an entry from a row that starts with its key. `sub` is the sub-revision.
    pub(crate) fn new(row: SharedRow, sub: i64, tombstone: bool) -> Self {
        let sub = u32::try_from(sub).expect("a revision has fewer than 2^29 changes");
        let flags = if tombstone { TOMBSTONE } else { 0 };
        Self { row, history: NO_HISTORY, sub_and_flags: sub << FLAGS | flags }
    }

    /// An entry whose value is only on disk. `row` comes from `row::with_size`.
    pub(super) fn unloaded(row: SharedRow, sub: i64, tombstone: bool) -> Self {
        let mut entry = Self::new(row, sub, tombstone);
        entry.sub_and_flags |= UNLOADED;
        entry
    }

    pub(crate) fn key(&self) -> &[u8] {
        row::leading_key(&self.row)
    }

    /// The fields of the row. Unless it is loaded, the value is missing here.
    pub(crate) fn fields(&self) -> ParsedRow {
        let row = if self.is_loaded() { &self.row } else { row::split_size(&self.row).0 };
        row::parse(row).expect("a row is checked before it enters the index")
    }

    /// The `KeyValue` of the row. Unless it is loaded, the value is missing here.
    pub(crate) fn key_value(&self) -> KeyValue {
        row::parsed_key_value(&self.row, self.fields())
    }

    pub(crate) fn main(&self) -> i64 {
        self.row.revision()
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

    /// Whether only the persister can find the value.
    pub(crate) fn is_only_on_disk(&self) -> bool {
        self.sub_and_flags & (UNLOADED | LOCATED) == UNLOADED
    }

    /// Whether [`Self::in_memory`] would have the value now.
    pub(crate) fn is_in_memory(&self) -> bool {
        self.is_loaded() || self.row.address().is_some_and(Address::is_cached)
    }

    /// The `KeyValue` with its value, if the heap or the page cache has that.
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

    /// Size of the row with its value.
    pub(super) fn size(&self) -> u32 {
        if self.is_loaded() { row::size(&self.row) } else { row::split_size(&self.row).1 }
    }

    /// Memory that the entry uses. Unit: bytes.
    pub(super) fn memory(&self) -> i64 {
        memory(row::size(&self.row)) + self.address_bytes() as i64
    }

    /// Size of the value or its address, if it can leave memory. Not worth it are values that are small next to
    /// their keys.
    pub(super) fn unloadable_bytes(&self) -> Option<usize> {
        // Deletions and unloaded rows are recognized without reading the row, which would be a cache
        // miss.
        if !self.is_live() || self.is_only_on_disk() {
            return None;
        }
        if !self.is_loaded() {
            return Some(ADDRESS_BYTES);
        }
        let value = self.fields().value.len();
        (value * VALUE_PART >= self.row.len()).then_some(value)
    }

    /// What the whole row would add to the memory. Unit: bytes.
    pub(super) fn unloaded_bytes(&self) -> i64 {
        if self.is_loaded() { 0 } else { memory(self.size()) - self.memory() }
    }

    /// The same with an address in place of its value. A checkpoint must have the row.
    pub(super) fn located(&self, address: Address, scratch: &mut Vec<u8>) -> Self {
        let row = self.without_value(scratch).with_address(address);
        Self { row, history: self.history, sub_and_flags: self.sub_and_flags | UNLOADED | LOCATED }
    }

    /// Takes the value out of memory, if that is worth it. A checkpoint must have the row.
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
            SharedRow::new(self.main(), &self.row)
        }
    }
}

/// Memory of an entry whose row in memory has this size. Unit: bytes.
pub(super) fn memory(row_size: u32) -> i64 {
    i64::from(row_size) + ENTRY_BYTES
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
        let mut entry = IndexEntry::new(row::encode(scratch, &fields), IndexEntry::SUB_MAX, false);
        let whole = entry.clone();
        entry.unload(scratch);
        assert!(whole.is_loaded() && !entry.is_loaded());
        assert_eq!(
            (entry.key(), entry.at(), entry.size()),
            (whole.key(), whole.at(), whole.size())
        );
        assert_eq!(entry.memory(), whole.memory() - 300 - 3 + 4);
        let expected = KeyValue { value: Bytes::new(), ..whole.key_value() };
        assert_eq!(entry.key_value(), expected);
        assert_eq!(entry.unloadable_bytes(), None);
    }

    #[test]
    fn small_values_and_deletions_stay() {
        let scratch = &mut Vec::new();
        let fields = row::RowFields {
            key: &[b'k'; 100],
            value: &[b'v'; 20],
            create_revision: 2,
            mod_revision: 3,
            version: 1,
            lease: 0,
        };
        let small = IndexEntry::new(row::encode(scratch, &fields), 0, false);
        let deletion = IndexEntry::new(row::encode_tombstone(scratch, b"key", 3), 0, true);
        for mut entry in [small, deletion] {
            entry.unload(scratch);
            assert!(entry.is_loaded());
        }
    }
}
