//! What keys take of memory and disk, and what their deletion needs.

use crate::backend::disk_space::row_bytes;

/// Memory of a key beside its bytes and its value: the entry, the numbers in its row, and an address.
pub const KEY_BYTES: i64 = 120;
/// What its deletion takes beside two copies of the key: a row, a superseded revision, and a pair in sled
/// until the next checkpoint. The allocator cannot reuse the former row for that, which has another size.
const DELETION_BYTES: i64 = 152;
/// The least that is reserved for a deletion, and what is reserved for each byte of a short key.
const SHORT_DELETION_BYTES: i64 = 64;
const SHORT_DELETION_FACTOR: i64 = 5;

/// What the keys need, whichever values are in memory. Unit: bytes.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct KeyCosts {
    /// Memory of keys and revisions.
    pub(crate) memory: i64,
    /// What the deletion of all keys would add to that, and to the files.
    pub(crate) deletion_memory: i64,
    pub(crate) deletion_disk: i64,
}

impl KeyCosts {
    /// Counts `keys` more existing keys of this length, or fewer if that is negative.
    pub(super) fn add_live(&mut self, key: &[u8], keys: i64) {
        self.deletion_memory += keys * deletion_memory(key);
        // A deletion's row has a tag and a length before the key.
        self.deletion_disk += keys * row_bytes(key.len() + 4).cast_signed();
    }
}

/// The memory that is reserved for the deletion of a key. That of a short key borrows the rest from what the limit
/// has beside the keys; otherwise a third fewer of them would fit than the limit can hold. Unit: bytes.
fn deletion_memory(key: &[u8]) -> i64 {
    let len = key.len() as i64;
    (SHORT_DELETION_FACTOR * len).clamp(SHORT_DELETION_BYTES, DELETION_BYTES + 2 * len)
}

/// The most that a put adds to the memory that cannot leave: see `Reader::keys_fill`. Unit: bytes.
#[must_use]
pub fn put_memory(key: &[u8]) -> i64 {
    KEY_BYTES + key.len() as i64 + deletion_memory(key)
}
