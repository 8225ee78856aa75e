//! The first stage of an import: checks, encodes and compresses rows, and groups them into batches.
//! This stage does not use the database, so it can run on another thread than the writes.

use std::io;

use bytes::Bytes;

use crate::backend::engine::{CompressedRows, Pair};
use crate::backend::keys::{self, Tally};
use crate::backend::pointer;
use crate::backend::values::CompressAhead;
use crate::base::row;
use crate::base::types::RevisionKey;
use crate::mvcc::index::IndexEntry;

/// The limits of a batch, in rows and in uncompressed bytes.
const BATCH_ROWS: u64 = 4096;
const BATCH_BYTES: u64 = 4 << 20;

/// Consecutive rows in the form in which the database stores them.
#[derive(Default)]
pub struct RowBatch {
    pub(super) short: Vec<Pair>,
    pub(super) long: CompressedRows,
    /// The tally of all rows, including any that an interrupted import has already written. Such
    /// rows are in neither `short` nor `long`, and have batches of their own.
    pub(super) tally: Tally,
    /// The uncompressed length of the rows.
    pub(super) bytes: u64,
    /// The revision of the last row, or 0 if the batch is empty.
    pub revision: i64,
}

/// Turns rows into batches.
#[derive(Default)]
pub struct RowBatcher {
    batch: RowBatch,
    uncompressed: Vec<(Bytes, Bytes)>,
    compress: CompressAhead,
    rows: u64,
    /// The number of rows that an interrupted import has already written.
    pub(super) kept_rows: u64,
}

impl RowBatcher {
    /// Adds the next row, whose encoded `KeyValue` is `kv`. Returns false, and adds nothing, if no
    /// store can have written the row.
    #[must_use]
    pub fn add(&mut self, at: RevisionKey, tombstone: bool, kv: &[u8]) -> bool {
        if !is_possible(at, tombstone, kv) {
            return false;
        }
        let key = keys::row_key(at, tombstone);
        let value = keys::with_checksum(&key, kv);
        self.rows += 1;
        self.batch.tally.add(&key, &value);
        self.batch.bytes += kv.len() as u64;
        self.batch.revision = at.main;
        if self.rows > self.kept_rows {
            match pointer::is_long(&value) {
                true => self.uncompressed.push((key.into(), value.into())),
                false => self.batch.short.push((key, value)),
            }
        }
        true
    }

    /// Whether [`Self::take`] must be called before the next row is added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.batch.tally.rows >= BATCH_ROWS
            || self.batch.bytes >= BATCH_BYTES
            || self.rows == self.kept_rows
    }

    /// Compresses and returns the rows that were added since the last call.
    ///
    /// # Errors
    /// zstd rejects a dictionary.
    pub fn take(&mut self) -> io::Result<RowBatch> {
        self.batch.long = self.compress.compress(&self.uncompressed)?;
        self.uncompressed.clear();
        Ok(std::mem::take(&mut self.batch))
    }
}

/// Returns true if the row is well-formed, and its revisions and version are consistent.
fn is_possible(at: RevisionKey, tombstone: bool, kv: &[u8]) -> bool {
    row::parse(kv).is_some_and(|parsed| {
        let has_own_revision = tombstone || parsed.mod_revision == at.main;
        // A key changes at most once per revision.
        let possible = 0..=at.main;
        let is_possible =
            possible.contains(&parsed.create_revision) && possible.contains(&parsed.version);
        let fits_index = (0..=IndexEntry::SUB_MAX).contains(&at.sub);
        has_own_revision && is_possible && fits_index && !parsed.key.is_empty()
    })
}
