//! Reads and verifies the values that pointers refer to.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::file::{ValueFile, damaged};
use super::files::{OpenFiles, failure};
use crate::backend::engine::{EngineError, Values};
use crate::backend::keys;
use crate::backend::pointer::{self, Pointer};
use crate::base::access::Access;
use crate::base::compressed::CompressedValue;

/// The name of an empty marker file whose presence makes the next start verify all values.
const SUSPECT: &str = "suspect";

/// Rebuilds complete rows from the pointers in sled's tree, by reading their values from the value
/// files.
pub(super) struct ValueReader {
    pub(super) dir: PathBuf,
    pub(super) open: OpenFiles,
    pub(super) access: Access,
}

/// Decodes the pointer in a pair of the tree. Returns `None` if the pair is not a pointer, and an
/// error if the pointer is damaged.
pub(super) fn pointer_in<'a>(
    key: &[u8],
    stored: &'a [u8],
) -> Result<Option<Pointer<'a>>, EngineError> {
    if !keys::is_row(key) || !pointer::is_pointer(stored) {
        return Ok(None);
    }
    let cause = || format!("checksum mismatch at key {key:02x?}");
    let pointer = Pointer::decode(key, stored);
    pointer.map(Some).ok_or_else(|| EngineError { doing: "read a row", cause: cause() })
}

fn file_of<'a>(
    open: &'a BTreeMap<u64, ValueFile>,
    pointer: &Pointer<'_>,
) -> std::io::Result<&'a ValueFile> {
    open.get(&pointer.location.file).ok_or_else(|| damaged("it has no record"))
}

impl ValueReader {
    pub(super) fn new(dir: PathBuf, open: OpenFiles, access: Access) -> Self {
        Self { dir, open, access }
    }

    pub(super) fn is_suspect(&self) -> bool {
        !matches!(self.dir.join(SUSPECT).try_exists(), Ok(false))
    }

    /// Removes the `suspect` marker file after all values have been verified. A failure is ignored,
    /// because a stale marker only makes the next start slower.
    pub(super) fn clear_suspicion(&self) {
        if self.access == Access::Write && self.is_suspect() {
            let _ = std::fs::remove_file(self.dir.join(SUSPECT));
        }
    }

    /// If a pair of the tree holds a pointer into a value file, returns the complete row. Returns
    /// `None` if the pair can be used as it is: it is not a pointer, or `values` allows a pointer
    /// to be returned.
    pub(super) fn restore(
        &self,
        open: &BTreeMap<u64, ValueFile>,
        key: &[u8],
        stored: &[u8],
        values: Values,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        let pointer = pointer_in(key, stored)?;
        match (pointer, values) {
            (None, _) => Ok(None),
            (Some(pointer), Values::Skip) if pointer.has_fields() => Ok(None),
            (Some(pointer), Values::Check) if pointer.has_compressed_value() => {
                self.read_compressed(open, key, &pointer).map(|_| None)
            }
            (Some(pointer), Values::Check) if pointer.has_fields() => {
                self.read(open, key, &pointer).map(|_| None)
            }
            (Some(pointer), _) => self.read(open, key, &pointer).map(Some),
        }
    }

    /// Reads the complete row that `pointer` refers to, and verifies the row's checksum.
    pub(super) fn read(
        &self,
        open: &BTreeMap<u64, ValueFile>,
        key: &[u8],
        pointer: &Pointer<'_>,
    ) -> Result<Vec<u8>, EngineError> {
        let location = pointer.location;
        let restored = pointer.restore(|out| file_of(open, pointer)?.read_value(location, out));
        let checked = restored.and_then(|value| match keys::verified_payload(key, &value) {
            Ok(_) => Ok(value),
            Err(malformed) => Err(damaged(&format!("{malformed} at {}", location.offset))),
        });
        checked.map_err(failure("read a row", &self.dir, location.file))
    }

    /// Reads and verifies the compressed value that `pointer` refers to, and returns the value
    /// still compressed.
    pub(super) fn read_compressed(
        &self,
        open: &BTreeMap<u64, ValueFile>,
        key: &[u8],
        pointer: &Pointer<'_>,
    ) -> Result<CompressedValue, EngineError> {
        let value = file_of(open, pointer).and_then(|file| file.read_compressed(pointer.location));
        let value = value.map_err(failure("read a row", &self.dir, pointer.location.file))?;
        if !value.has_checksum(pointer.row_checksum()) {
            self.read(open, key, pointer)?;
        }
        Ok(value)
    }

    /// Returns `result` unchanged, but first creates the `suspect` marker file if `result` is an
    /// error. The process ends after such an error, and without the marker the restarted member
    /// would serve requests until it hit the same damage again.
    pub(super) fn mark_suspect_on_error<T>(
        &self,
        result: Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let path = || self.dir.join(SUSPECT);
        if result.is_err()
            && self.access == Access::Write
            && let Err(error) = std::fs::write(path(), "")
        {
            tracing::warn!(path = %path().display(), %error, "cannot ask the next start for a check");
        }
        result
    }
}
