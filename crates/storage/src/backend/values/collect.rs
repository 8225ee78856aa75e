//! Garbage collection for value files. A file with many unused entries is freed by moving its live
//! entries to the newest file. Garbage collection writes at most four times as many bytes as
//! compactions have removed, except while the disk is nearly full.

use std::collections::BTreeSet;

use super::file::ValueFile;
use super::files::{Files, failure};
use super::reader::{ValueReader, pointer_in};
use crate::backend::engine::{Backend, CompressedRow, CompressedRows, EngineError, Pair};

/// The limits for one step of garbage collection: the number of entries examined, and the bytes of
/// rows moved.
const STEP_ENTRIES: usize = 8192;
const STEP_BYTES: usize = 4 << 20;

/// The state of garbage collection, which scans one mostly unused (sparse) value file at a time.
#[derive(Default)]
pub(super) struct Collector {
    /// The number of the file that garbage collection is scanning, and the offset of the next entry
    /// to examine in it.
    next: Option<(u64, u64)>,
    /// Files that garbage collection must skip, because damage prevents scanning their entries.
    /// These files remain until a defragmentation.
    uncollectable: BTreeSet<u64>,
}

impl Collector {
    pub(super) fn is_between_files(&self) -> bool {
        self.next.is_none()
    }

    /// Takes the next batch of live rows out of a mostly unused value file, or returns `None` if no
    /// file has enough garbage. The caller must write the rows again before the next flush. Values
    /// stay compressed if the newest file uses the same dictionary.
    pub(super) fn take(
        &mut self,
        files: &mut Files,
        tree: &mut dyn Backend,
        values: &ValueReader,
        is_full: bool,
    ) -> Result<Option<(Vec<Pair>, CompressedRows)>, EngineError> {
        let begun = self.next.take().filter(|(number, _)| files.records.contains_key(number));
        let next = begun.or_else(|| Some((files.sparsest(&self.uncollectable, is_full)?, 0)));
        let Some((number, mut at)) = next else { return Ok(None) };
        if files.records.last_key_value().is_some_and(|(last, _)| *last == number) {
            files.begin_file()?;
        }
        let dir = values.dir.clone();
        let open = files.open.clone();
        let failed = failure("free a file", &dir, number);
        let open = open.read();
        let file = &open[&number];
        if at == 0 {
            at = file.first_entry().map_err(&failed)?;
        }
        let dictionary = |file: &ValueFile| file.dictionary().ok().map(|it| it.id);
        let stay_compressed = open.values().next_back().and_then(dictionary) == dictionary(file);
        let mut rows = (Vec::new(), Vec::new());
        let mut bytes = 0;
        for _ in 0..STEP_ENTRIES {
            if files.records[&number].used == 0 {
                return Ok(Some(rows));
            }
            let Some(entry) = file.entry(at).map_err(&failed)? else {
                tracing::warn!(dir = %dir.display(), number, "a value file cannot be freed; defragment");
                self.uncollectable.insert(number);
                return Ok(Some(rows));
            };
            at = entry.end();
            let Some(stored) = tree.get(&entry.key)? else { continue };
            let pointer = pointer_in(&entry.key, &stored)?;
            let Some(pointer) = pointer.filter(|it| it.location == entry.location) else {
                continue;
            };
            files.release(&entry.key, entry.location)?;
            bytes += pointer.row_len();
            if stay_compressed && pointer.has_compressed_value() {
                let value = values.read_compressed(&open, &entry.key, &pointer)?;
                rows.1.push((entry.key.into(), CompressedRow { pointer: stored, value }));
            } else {
                let row = values.read(&open, &entry.key, &pointer)?;
                rows.0.push((entry.key, row));
            }
            if bytes >= STEP_BYTES {
                break;
            }
        }
        // Forget a file that has become unused, because its number may be reused for a new file.
        self.next = (files.records[&number].used > 0).then_some((number, at));
        Ok(Some(rows))
    }
}
