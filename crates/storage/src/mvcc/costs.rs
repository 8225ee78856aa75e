//! What keys take of memory, and what their deletion takes of the disk.

use crate::backend::disk_space::row_bytes;
use crate::backend::pointer::INLINE_MAX;
use crate::base::address::Address;
use crate::base::row::HEAD_BYTES;

/// Memory of an index entry with its tag and its share of the unused places in a block. Unit: bytes.
const ENTRY_BYTES: usize = 32;
/// What a row without its value has beside the key: two revisions, a version and lengths. Unit: bytes.
const NUMBERS_BYTES: usize = 18;
pub(super) const ADDRESS_BYTES: usize = size_of::<Address>();

/// What the keys need, whichever values are in memory. Unit: bytes.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct KeyCosts {
    /// Memory of keys and revisions. A deletion keeps the row of its key, so it adds none.
    pub(crate) memory: i64,
    /// What the deletion of all keys would add to the files.
    pub(crate) deletion_disk: i64,
}

impl KeyCosts {
    /// Counts `keys` more existing keys of this length, or fewer if that is negative.
    pub(super) fn add_live(&mut self, key: &[u8], keys: i64) {
        // A deletion's row has a tag and a length before the key.
        self.deletion_disk += keys * row_bytes(key.len() + 4).cast_signed();
    }
}

/// Memory of an index entry whose row has this length. The allocator has four sizes between two powers of
/// two. Unit: bytes.
pub(super) fn entry_memory(row_len: usize) -> i64 {
    let len = HEAD_BYTES + row_len;
    let step = (len.next_power_of_two() / 8).max(16);
    (ENTRY_BYTES + len.next_multiple_of(step)) as i64
}

/// The memory of a key that cannot leave, if its row with the value has `row_len` bytes: see
/// `Reader::keys_fill`. Unit: bytes.
#[must_use]
pub fn put_memory(key: &[u8], row_len: usize) -> i64 {
    let address = if row_len > INLINE_MAX { ADDRESS_BYTES } else { 0 };
    entry_memory(key.len() + NUMBERS_BYTES) + address as i64
}
