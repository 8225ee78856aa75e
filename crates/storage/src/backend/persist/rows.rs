//! Reads rows, whether they are still in the persister's queue or already in the database.

use std::ops::Range;

use bytes::Bytes;

use super::Persister;
use super::queue::row_cost;
use super::reads::{self, SCAN_ROWS, Scan, Scanned};
use crate::backend::engine::Values;
use crate::backend::measured::MeasuredRow;
use crate::base::types::{Fatal, RevisionKey, Row};

impl Persister {
    /// Reads the rows with these keys from the queue or from disk. The result is `None` for a row
    /// that does not exist. With `Values::Skip`, any row may be returned without its value. This
    /// call blocks.
    ///
    /// # Errors
    /// The persister was shut down.
    pub(crate) fn get(
        &self,
        keys: &[RevisionKey],
        values: Values,
    ) -> Result<Vec<Option<Bytes>>, Fatal> {
        let mut found: Vec<_> = {
            let rows = self.shared.queued_rows.read();
            let row = |key| rows.binary_search_by_key(key, |row| row.key).ok().map(|at| &rows[at]);
            keys.iter().map(|key| row(key).map(|row| row.kv.clone())).collect()
        };
        let missing = keys.iter().copied().zip(&mut found).filter(|(_, row)| row.is_none());
        self.shared.reads.fill(missing.collect(), values)?;
        Ok(found)
    }

    /// Reads rows in revision order, starting at `from` and including queued ones. Returns at least
    /// one row if there is any, and stops at either limit. An empty result means that there are no
    /// more rows. Blocks.
    ///
    /// # Errors
    /// The persister was shut down.
    pub(crate) fn scan(
        &self,
        from: RevisionKey,
        limit_rows: usize,
        limit_bytes: usize,
    ) -> Result<Vec<Row>, Fatal> {
        let rows = limit_rows;
        let bytes = limit_bytes;
        let values = Values::Read;
        Ok(self.scan_with(Scan { from, rows, bytes, values, wants_compressed: false })?.0)
    }

    /// Like [`Self::scan`], but with the options in `scan`. With `Values::Skip`, any row may be
    /// returned without its value.
    pub(crate) fn scan_with(&self, scan: Scan) -> Result<Scanned, Fatal> {
        let Scan { from, rows: limit_rows, bytes: limit_bytes, .. } = scan;
        // Read the queue before the database. A row leaves the queue only after it is in the
        // database, so this order cannot miss a row.
        let mut queued = Vec::new();
        let mut bytes = 0;
        {
            let rows = self.shared.queued_rows.read();
            let first = rows.partition_point(|row| row.key < from);
            for row in rows.range(first..).take(limit_rows.max(1)) {
                bytes += row_cost(row);
                queued.push(row.clone());
                if bytes >= limit_bytes {
                    break;
                }
            }
        }
        Ok(reads::merge(self.shared.reads.scan(scan)?, queued, limit_rows.max(1), limit_bytes))
    }

    /// Returns one step of the rows at the start of `range`, possibly without their values. The result
    /// is empty only if the range has no rows. With `Values::Check`, all stored values are verified.
    pub(crate) fn measure(
        &self,
        range: Range<RevisionKey>,
        values: Values,
    ) -> Result<Vec<MeasuredRow>, Fatal> {
        // As in `scan_with`, the queue is read before the database.
        let queued = {
            let rows = self.shared.queued_rows.read();
            let first = rows.partition_point(|row| row.key < range.start);
            let within = rows.range(first..).take_while(|row| row.key < range.end);
            Vec::from_iter(within.take(SCAN_ROWS).cloned())
        };
        // Rows are written in order, so no queued row is missing among the stored rows.
        let stored = self.shared.reads.measure(range, values)?;
        Ok(if stored.is_empty() { queued.into_iter().map(Into::into).collect() } else { stored })
    }

    /// Returns the revision key of the first row in `range`.
    pub(crate) fn first_row(
        &self,
        range: Range<RevisionKey>,
    ) -> Result<Option<RevisionKey>, Fatal> {
        let values = Values::Skip;
        let scan = Scan { from: range.start, rows: 1, bytes: 1, values, wants_compressed: false };
        Ok(self.scan_with(scan)?.0.first().map(|row| row.key).filter(|key| *key < range.end))
    }
}
