//! Estimates how much memory the keys use, and how much disk space their deletion would need.

use crate::backend::disk_space::row_bytes;
use crate::backend::pointer::INLINE_MAX;
use crate::base::address::Address;
use crate::base::row::HEAD_BYTES;

/// Memory of an index entry, including its 16-bit key hash and its share of the block's unused
/// capacity. Unit: bytes.
const ENTRY_BYTES: usize = 32;
/// Size of the fields of a row other than key and value: two revisions, a version and the lengths.
/// Unit: bytes.
const NUMBERS_BYTES: usize = 18;
pub(super) const ADDRESS_BYTES: usize = size_of::<Address>();

/// The resources that the keys need, regardless of which values are in memory. Unit: bytes.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct KeyCosts {
    /// Memory of keys and revisions. A tombstone reuses the row of the deleted key, so a deletion
    /// adds no memory.
    pub(crate) memory: i64,
    /// The disk space that the tombstones would take if all keys were deleted. Unit: bytes.
    pub(crate) deletion_disk: i64,
}

impl KeyCosts {
    /// Adjusts `deletion_disk` for `keys` additional live keys with the length of `key`. A negative
    /// number removes keys.
    pub(super) fn add_live(&mut self, key: &[u8], keys: i64) {
        // The row of a tombstone has a protobuf tag and a length before the key.
        self.deletion_disk += keys * row_bytes(key.len() + 4).cast_signed();
    }
}

/// Memory of an index entry whose row has this length. The length is rounded up to a size class of
/// the allocator, which has four classes between two powers of two. Unit: bytes.
pub(super) fn entry_memory(row_len: usize) -> i64 {
    let len = HEAD_BYTES + row_len;
    let step = (len.next_power_of_two() / 8).max(16);
    (ENTRY_BYTES + len.next_multiple_of(step)) as i64
}

/// Returns the memory that a key always needs, even after its value has been evicted. `row_len` is
/// the length of the row including the value. See `Reader::keys_fill`. Unit: bytes.
#[must_use]
pub fn put_memory(key: &[u8], row_len: usize) -> i64 {
    let address = if row_len > INLINE_MAX { ADDRESS_BYTES } else { 0 };
    entry_memory(key.len() + NUMBERS_BYTES) + address as i64
}
