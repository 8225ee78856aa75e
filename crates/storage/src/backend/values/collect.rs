//! Frees files in which many entries are unused, by moving the others to the newest file. That writes
//! at most four times what compactions have removed.

use std::collections::BTreeSet;

use super::files::{Files, failure};
use super::reader::{ValueReader, pointer_in};
use crate::backend::engine::{Backend, EngineError, Pair, Values};

/// Limits for one step, in entries and in bytes of moved rows.
const STEP_ENTRIES: usize = 8192;
const STEP_BYTES: usize = 4 << 20;

/// Walks through one sparse file after the other.
#[derive(Default)]
pub(super) struct Collector {
    /// The file and the position of the next entry.
    next: Option<(u64, u64)>,
    /// Files in which damage hides entries from a walk. They stay until a defragmentation.
    left: BTreeSet<u64>,
}

impl Collector {
    pub(super) fn is_between_files(&self) -> bool {
        self.next.is_none()
    }

    /// Takes the next rows out of a sparse file; `None` if there is no such file. The caller writes them
    /// again before the next flush.
    pub(super) fn take(
        &mut self,
        files: &mut Files,
        tree: &mut dyn Backend,
        values: &ValueReader,
    ) -> Result<Option<Vec<Pair>>, EngineError> {
        let begun = self.next.take().filter(|(number, _)| files.records.contains_key(number));
        let next = begun.or_else(|| Some((files.sparsest(&self.left)?, 0)));
        let Some((number, mut at)) = next else { return Ok(None) };
        if files.records.last_key_value().is_some_and(|(last, _)| *last == number) {
            files.begin_file()?;
        }
        let (dir, open) = (values.dir.clone(), files.open.clone());
        let (failed, open) = (failure("free a file", &dir, number), open.read());
        let file = &open[&number];
        if at == 0 {
            at = file.first_entry().map_err(&failed)?;
        }
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for _ in 0..STEP_ENTRIES {
            if files.records[&number].used == 0 {
                return Ok(Some(rows));
            }
            let Some(entry) = file.entry(at).map_err(&failed)? else {
                tracing::warn!(dir = %dir.display(), number, "a value file cannot be freed; defragment");
                self.left.insert(number);
                return Ok(Some(rows));
            };
            at = entry.end();
            let Some(stored) = tree.get(&entry.key)? else { continue };
            if pointer_in(&entry.key, &stored)?.is_some_and(|it| it.location == entry.location)
                && let Some(row) = values.restore(&open, (&entry.key, &stored), Values::Read)?
            {
                files.release(&entry.key, entry.location)?;
                bytes += row.len();
                rows.push((entry.key, row));
            }
            if bytes >= STEP_BYTES {
                break;
            }
        }
        // The number of an unused file may be taken again.
        self.next = (files.records[&number].used > 0).then_some((number, at));
        Ok(Some(rows))
    }
}
