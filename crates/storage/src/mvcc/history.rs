//! What backups of changes read: the rows of recent revisions as they are on disk, and the journal
//! of leases, users and roles.

use super::journal::TableChange;
use super::reader::Reader;
use super::view::next_revision_key;
use crate::base::types::{Fatal, Position, RevisionKey, Row};

/// Limits of what is read from disk in one step.
const SCAN_ROWS: usize = 1000;
const SCAN_BYTES: usize = 1 << 20;

impl Reader {
    /// The newest revision that [`Self::rows_after`] has. This member has acknowledged no later one.
    pub(crate) fn complete_revision(&self) -> i64 {
        // A revision may be visible before the persister has it, and the other way round.
        self.state.persister().newest_revision().min(self.revision())
    }

    /// The rows of the revisions after `after`, and the last of these revisions. Revisions are
    /// complete; there are so many that the rows have about `bytes_max` bytes. While the caller
    /// holds a pin at `after` or before, no row is missing. Blocking.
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

    /// The position after the last entry. [`Self::rows_after`] has all its rows.
    pub fn position(&self) -> Position {
        self.state.journal.lock().end
    }

    /// The first position of the journal: that of the state when it was loaded, or a later one once the
    /// journal is full.
    pub fn journal_start(&self) -> Position {
        self.state.journal.lock().start
    }

    /// How leases, users and roles have changed after one position and until another. `None` if one of them
    /// lies outside the journal.
    pub fn table_changes(&self, after: Position, last: Position) -> Option<Vec<TableChange>> {
        self.state.journal.lock().between(after, last)
    }

    /// A digest of leases, users and roles at a position, the same on each member. `None` if that lies
    /// outside the journal.
    pub fn tables_digest(&self, at: Position) -> Option<u64> {
        self.state.journal.lock().digest(at)
    }
}
