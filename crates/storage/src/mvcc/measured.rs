//! Computes the length and the hash of a row without decompressing its value. The hash is derived
//! from the checksum that is stored with the row. The scan that reads the row has already verified
//! the compressed bytes.

use crate::backend::engine::CompressedRow;
use crate::backend::keys::{revision_bytes, row_key};
use crate::backend::pointer::Pointer;
use crate::base::types::{RevisionKey, Row};

static ZEROS: [u8; 24 << 10] = [0; _];

/// A row whose full length and hash are available even if its value was not decompressed.
pub struct MeasuredRow {
    /// The revision key of the row.
    pub key: RevisionKey,
    /// Whether the row is a tombstone.
    pub tombstone: bool,
    /// Length of the encoded `KeyValue` with its value.
    pub len: usize,
    pub(super) row: Row,
    /// The stored checksum over the database key and the complete row. It is only set if `row`
    /// lacks its value.
    checksum: Option<u32>,
}

impl MeasuredRow {
    pub(super) fn new(row: Row, compressed: Option<CompressedRow>) -> Self {
        let Row { key, tombstone, .. } = row;
        let whole = compressed.map(|compressed| {
            let pointer = Pointer::decode(&row_key(key, tombstone), &compressed.pointer);
            let pointer = pointer.expect("the scan has checked it");
            (pointer.row_len(), pointer.row_checksum())
        });
        let (len, checksum) = whole.unzip();
        Self { key, tombstone, len: len.unwrap_or(row.kv.len()), row, checksum }
    }

    /// Adds this row to a hash. The result equals that of [`append_row`] for the complete row,
    /// including its value.
    #[must_use]
    pub fn append_to(&self, hash: u32) -> u32 {
        let Self { key, tombstone, len, .. } = *self;
        let Some(checksum) = self.checksum else {
            return append_row(hash, key, tombstone, &self.row.kv);
        };
        // A CRC is linear: two CRCs over the same bytes differ by the difference of their initial
        // values, advanced over the same number of zero bytes.
        let starts =
            append_row(hash, key, tombstone, &[]) ^ crc32c::crc32c(&row_key(key, tombstone));
        let zeros = (0..len).step_by(ZEROS.len()).map(|at| &ZEROS[..ZEROS.len().min(len - at)]);
        checksum ^ !zeros.fold(!starts, crc32c::crc32c_append)
    }
}

/// Adds a row to a hash.
pub fn append_row(hash: u32, key: RevisionKey, tombstone: bool, kv: &[u8]) -> u32 {
    let key = revision_bytes(key, tombstone);
    crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), kv)
}
