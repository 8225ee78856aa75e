//! The tally: an order-independent checksum over all rows, which every checkpoint records.

use super::CHECKSUM_LEN;

/// The number of rows on disk, and a checksum over all of them that does not depend on their order.
/// The tally is flushed together with the rows, so the next start detects a missing or outdated
/// leaf of the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    pub(crate) rows: u64,
    pub(super) sum: u64,
}

impl Tally {
    /// Adds a row.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.rows = self.rows.wrapping_add(1);
        self.sum = self.sum.wrapping_add(pair_hash(key, value));
    }

    /// Adds the rows of another tally.
    pub(crate) fn append(&mut self, other: Self) {
        self.rows = self.rows.wrapping_add(other.rows);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// Removes a row.
    pub(crate) fn subtract(&mut self, key: &[u8], value: &[u8]) {
        self.rows = self.rows.wrapping_sub(1);
        self.sum = self.sum.wrapping_sub(pair_hash(key, value));
    }
}

/// Returns one row's contribution to the tally's sum: a hash of the row's key and checksum. The
/// final mixing keeps the contributions of different rows from canceling out.
fn pair_hash(key: &[u8], value: &[u8]) -> u64 {
    let checksum = &value[value.len().saturating_sub(CHECKSUM_LEN)..];
    let key_hash = u64::from(crc32c::crc32c(key)) << 32;
    let combined = key_hash | u64::from(crc32c::crc32c(checksum));
    combined.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ combined
}
