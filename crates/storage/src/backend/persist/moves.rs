//! Tells the index which values the writer has moved to another file, so that it renews their addresses.

use super::Persister;
use super::reads::LocatedRows;
use crate::base::types::{Fatal, RevisionKey};

/// With more moved rows than this, all count as moved. Their keys take 16 MiB.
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
    /// What has moved since the last call.
    pub(crate) fn take_moves(&self) -> Moves {
        std::mem::take(&mut self.shared.moves.lock())
    }

    /// Up to `rows` rows from `from` on, without the queued ones. Blocks.
    ///
    /// # Errors
    /// The persister was shut down.
    pub(crate) fn locate(&self, from: RevisionKey, rows: usize) -> Result<LocatedRows, Fatal> {
        self.shared.reads.locate(from, rows)
    }
}
