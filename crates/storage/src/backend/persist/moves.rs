//! Tracks the values that the writer has moved to another value file, so that the in-memory index
//! can update their addresses.

use super::Persister;
use super::reads::LocatedRows;
use crate::base::types::{Fatal, RevisionKey};

/// The maximum number of moved rows that are tracked individually. That many keys take 16 MiB.
/// Beyond this number, all rows are treated as moved.
const ROWS_MAX: usize = 1 << 20;

/// The rows whose values have moved.
pub(crate) enum Moves {
    Rows(Vec<RevisionKey>),
    All,
}

impl Default for Moves {
    fn default() -> Self {
        Self::Rows(Vec::new())
    }
}

impl Moves {
    pub(super) fn add(&mut self, more: impl Iterator<Item = RevisionKey>) {
        let Self::Rows(rows) = self else { return };
        rows.extend(more);
        if rows.len() > ROWS_MAX {
            *self = Self::All;
        }
    }
}

impl Persister {
    /// Returns the rows whose values have moved since the previous call.
    pub(crate) fn take_moves(&self) -> Moves {
        std::mem::take(&mut self.shared.moves.lock())
    }

    /// Returns up to `rows` stored rows from `from` onward, with the addresses of their values.
    /// Rows that are still queued are not included. This call blocks.
    ///
    /// # Errors
    /// The persister was shut down.
    pub(crate) fn locate(&self, from: RevisionKey, rows: usize) -> Result<LocatedRows, Fatal> {
        self.shared.reads.locate(from, rows)
    }
}
