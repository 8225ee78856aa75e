//! Computes the length and the hash of a row without decompressing its value. The hash is derived
//! from the checksum that is stored with the row, so it describes the stored bytes only if the scan
//! has verified them.

use bytes::Bytes;

use super::keys::{self, Malformed, revision_bytes, row_key};
use crate::base::crc::join_checksums;
use crate::base::row;
use crate::base::types::{RevisionKey, Row};

/// A row whose full length and hash are available even if its value was not read.
pub struct MeasuredRow {
    /// The revision key of the row.
    pub key: RevisionKey,
    /// Whether the row is a tombstone.
    pub tombstone: bool,
    /// Length of the encoded `KeyValue` with its value.
    pub len: usize,
    /// The encoded `KeyValue`, possibly without its value.
    kv: Bytes,
    /// The stored checksum over the database key and the complete row. It is only set if `kv` lacks
    /// its value.
    checksum: Option<u32>,
}

impl From<Row> for MeasuredRow {
    fn from(Row { key, tombstone, kv }: Row) -> Self {
        Self { key, tombstone, len: kv.len(), kv, checksum: None }
    }
}

impl MeasuredRow {
    /// Checks and decodes a scanned pair, whose value is a complete row or a pointer.
    pub(super) fn decode(key: &[u8], value: &Bytes) -> Result<Self, Malformed> {
        let row = keys::check_scanned(key, value)?;
        // A pointer ends with the checksum of the complete row.
        let checksum = row.whole_len.and(value.last_chunk()).map(|sum| u32::from_le_bytes(*sum));
        let len = row.whole_len.unwrap_or(row.kv.len());
        let kv = value.slice_ref(row.kv);
        Ok(Self { key: row.key, tombstone: row.tombstone, len, kv, checksum })
    }

    /// The key of the key-value pair, or `None` if the row is not a `KeyValue`.
    pub(crate) fn user_key(&self) -> Option<&[u8]> {
        row::parse(&self.kv).map(|parsed| &self.kv[parsed.key])
    }

    /// Adds this row to a hash. The result equals that of [`append_row`] for the complete row,
    /// including its value.
    #[must_use]
    pub fn append_to(&self, hash: u32) -> u32 {
        let Self { key, tombstone, len, .. } = *self;
        let Some(checksum) = self.checksum else {
            return append_row(hash, key, tombstone, &self.kv);
        };
        // A CRC is linear: two CRCs over the same bytes differ by the difference of their initial
        // values, advanced over the number of those bytes.
        let starts =
            append_row(hash, key, tombstone, &[]) ^ crc32c::crc32c(&row_key(key, tombstone));
        join_checksums(starts, checksum, len as u64)
    }
}

/// Adds a row to a hash.
pub fn append_row(hash: u32, key: RevisionKey, tombstone: bool, kv: &[u8]) -> u32 {
    let key = revision_bytes(key, tombstone);
    crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), kv)
}
