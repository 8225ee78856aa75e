//! The length and the hash of a row, without decompressing its value. The row's checksum stands in for the
//! value, and the scan has checked the compressed bytes against that.

use crate::backend::engine::CompressedRow;
use crate::backend::keys::{revision_bytes, row_key};
use crate::backend::pointer::Pointer;
use crate::base::types::{RevisionKey, Row};

static ZEROS: [u8; 24 << 10] = [0; _];

/// A row that may lack its value.
pub struct MeasuredRow {
    /// Its place in the history.
    pub key: RevisionKey,
    /// Whether it is a deletion.
    pub tombstone: bool,
    /// Length of the encoded `KeyValue` with its value.
    pub len: usize,
    pub(super) row: Row,
    /// The checksum of its pair, if it lacks the value.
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

    /// What [`append_row`] returns for the whole row.
    #[must_use]
    pub fn append_to(&self, hash: u32) -> u32 {
        let Self { key, tombstone, len, .. } = *self;
        let Some(checksum) = self.checksum else {
            return append_row(hash, key, tombstone, &self.row.kv);
        };
        // A CRC is linear: two sums over the same bytes differ by what as many zeros make of the difference
        // between their starts.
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
