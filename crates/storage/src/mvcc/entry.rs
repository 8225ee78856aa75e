//! What the index keeps in memory for one key: the newest row and its sub-revision. The value of a
//! row can leave memory once a checkpoint has it; everything else stays.

use kelson_api::mvccpb::KeyValue;

use crate::base::row::{self, ParsedRow, SharedRow};
use crate::base::types::RevisionKey;

/// History slot of an entry that has no history.
pub(super) const NO_HISTORY: u32 = 0;

/// The row is a deletion.
const TOMBSTONE: u32 = 1;
/// The value is only on disk.
const UNLOADED: u32 = 2;
/// Number of these flags.
const FLAGS: u32 = 2;

/// Memory of an entry in addition to the bytes of its row: the entry, its tag, the head of the row's
/// allocation, and what an allocation leaves unused. Unit: bytes.
const ENTRY_BYTES: i64 = 56;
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
        let sub = u32::try_from(sub).expect("a revision has fewer than 2^30 changes");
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

    /// The fields of the row. If the value is only on disk, it is missing here.
    pub(crate) fn fields(&self) -> ParsedRow {
        let row = if self.is_loaded() { &self.row } else { row::split_size(&self.row).0 };
        row::parse(row).expect("a row is checked before it enters the index")
    }

    /// The `KeyValue` of the row. If the value is only on disk, it is missing here.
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

    /// Whether the value is in memory.
    pub(crate) fn is_loaded(&self) -> bool {
        self.sub_and_flags & UNLOADED == 0
    }

    /// Size of the row with its value.
    pub(super) fn size(&self) -> u32 {
        if self.is_loaded() { row::size(&self.row) } else { row::split_size(&self.row).1 }
    }

    /// Memory that the entry uses. Unit: bytes.
    pub(super) fn memory(&self) -> i64 {
        memory(row::size(&self.row))
    }

    /// Size of the value if it can leave memory. Not worth it are values that are small next to
    /// their keys.
    pub(super) fn unloadable_bytes(&self) -> Option<usize> {
        // Deletions and unloaded rows are recognized without reading the row, which would be a cache
        // miss.
        if self.sub_and_flags & (TOMBSTONE | UNLOADED) != 0 {
            return None;
        }
        let value = self.fields().value.len();
        (value * VALUE_PART >= self.row.len()).then_some(value)
    }

    /// What [`Self::load`] would add to the memory. Unit: bytes.
    pub(super) fn unloaded_bytes(&self) -> i64 {
        if self.is_loaded() { 0 } else { memory(self.size()) - self.memory() }
    }

    /// Takes the value back into memory. `row` is the whole row, and starts with its key.
    pub(super) fn load(&mut self, row: &[u8]) {
        self.row = SharedRow::new(self.main(), row);
        self.sub_and_flags &= !UNLOADED;
    }

    /// Takes the value out of memory, if that is worth it. A checkpoint must have the row.
    pub(super) fn unload(&mut self, scratch: &mut Vec<u8>) {
        if self.unloadable_bytes().is_some() {
            self.row = row::without_value(scratch, &self.row, &self.fields());
            self.sub_and_flags |= UNLOADED;
        }
    }
}

/// Memory of an entry whose row in memory has this size. Unit: bytes.
pub(super) fn memory(row_size: u32) -> i64 {
    i64::from(row_size) + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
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
        let expected = KeyValue { value: bytes::Bytes::new(), ..whole.key_value() };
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
