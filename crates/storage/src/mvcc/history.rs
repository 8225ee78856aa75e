//! The reads that incremental backups need: the rows of recent revisions as they are stored on
//! disk, and the journal of changes to leases, users and roles.

use super::journal::TableChange;
use super::reader::Reader;
use super::view::next_revision_key;
use crate::base::types::{Fatal, Position, RevisionKey, Row};

/// Limits on the rows and bytes that are read from disk in one step.
const SCAN_ROWS: usize = 1000;
const SCAN_BYTES: usize = 1 << 20;

impl Reader {
    /// Returns the newest revision that [`Self::rows_after`] can return. This member has not
    /// acknowledged any later revision.
    pub(crate) fn complete_revision(&self) -> i64 {
        // A revision may become visible before the persister has received it, or the other way
        // round.
        self.state.persister().newest_revision().min(self.revision())
    }

    /// Returns the rows of the revisions after `after`, and the last revision that the result
    /// covers. Only complete revisions are returned, and the result ends once its rows have about
    /// `bytes_max` bytes. No row is missing as long as the caller holds a pin at or before `after`.
    /// Blocking.
    ///
    /// # Errors
    /// The store was shut down.
    pub fn rows_after(&self, after: i64, bytes_max: usize) -> Result<(Vec<Row>, i64), Fatal> {
        let persister = self.state.persister();
        let newest = self.complete_revision().max(after);
        let mut from = RevisionKey { main: after + 1, sub: 0 };
        let mut rows: Vec<Row> = Vec::new();
        let mut bytes = 0;
        loop {
            let scanned = persister.scan(from, SCAN_ROWS, SCAN_BYTES)?;
            let Some(last) = scanned.last() else { return Ok((rows, newest)) };
            from = next_revision_key(last.key);
            for row in scanned {
                if row.key.main > newest {
                    return Ok((rows, newest));
                }
                let previous = rows.last().map(|row| row.key.main);
                if let Some(previous) = previous
                    && bytes >= bytes_max
                    && previous < row.key.main
                {
                    return Ok((rows, previous));
                }
                bytes += row.kv.len() + size_of::<Row>();
                rows.push(row);
            }
        }
    }

    /// Returns the position after the last applied log entry. [`Self::rows_after`] can return all
    /// rows up to this position.
    pub fn position(&self) -> Position {
        self.state.journal.lock().end
    }

    /// Returns the oldest position that the journal of changes to leases, users and roles covers.
    /// This is the position at which the state was loaded, or a later position once the journal is
    /// full and drops its oldest changes.
    pub fn journal_start(&self) -> Position {
        self.state.journal.lock().start
    }

    /// Returns the changes of leases, users and roles after the position `after`, up to and
    /// including `last`. Returns `None` if the journal does not cover both positions.
    pub fn table_changes(&self, after: Position, last: Position) -> Option<Vec<TableChange>> {
        self.state.journal.lock().between(after, last)
    }

    /// Returns a digest of the leases, users and roles at a position. The digest is the same on
    /// every member. Returns `None` if the journal does not cover the position.
    pub fn tables_digest(&self, at: Position) -> Option<u64> {
        self.state.journal.lock().digest(at)
    }
}
