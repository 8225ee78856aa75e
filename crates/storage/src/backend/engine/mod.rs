//! The embedded database as a trait: an ordered map of byte strings, whose writes become durable
//! together at `flush`.
//!
//! Members use sled. Checks and tools read its files without sled, so that nothing changes. Tests use an in-memory implementation that can lose power and fail on demand.
//! Only this module calls sled, and nothing in it interprets keys or values.

#[cfg(test)]
pub(crate) mod faulty;
pub(crate) mod format;
pub(crate) mod read_only;
pub(crate) mod sled;
pub(crate) mod watchdog;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use rustix::io::Errno;

use crate::base::address::{Address, SharedFile};
use crate::base::compressed::CompressedValue;

/// An error of the database. It is final: the caller reports it and ends the process, or, while
/// opening, may set the directory aside.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{doing}: {cause}")]
pub(crate) struct EngineError {
    pub(crate) doing: &'static str,
    pub(crate) cause: String,
}

/// System errors that the contents of a directory can cause: a file is missing or has the wrong
/// type, or damaged data leads to an invalid offset. All other system errors say nothing about the
/// files.
const CONTENT_ERRNOS: [Errno; 5] =
    [Errno::NOENT, Errno::NOTDIR, Errno::ISDIR, Errno::INVAL, Errno::OVERFLOW];

impl EngineError {
    /// The operating system error behind this error, if there is one. A file that cannot be read
    /// right now is not a damaged file. The number is parsed from the text, because the database
    /// keeps only the text.
    pub(crate) fn os_error(&self) -> Option<io::Error> {
        let number_after = |prefix: &str| {
            let (_, rest) = self.cause.rsplit_once(prefix)?;
            let end = rest.find(|next: char| !next.is_ascii_digit()).unwrap_or(rest.len());
            rest[..end].parse::<i32>().ok()
        };
        let number = number_after("(os error ").or_else(|| number_after("Os { code: "))?;
        let is_content_error = CONTENT_ERRNOS.iter().any(|errno| errno.raw_os_error() == number);
        (!is_content_error).then(|| io::Error::from_raw_os_error(number))
    }
}

/// A key and its value.
pub(crate) type Pair = (Vec<u8>, Vec<u8>);

/// A key or a value in the memory of the database. Clones share it.
pub(crate) type Stored = ::sled::InlineArray;

/// Key-value pairs in key order.
pub(crate) type Pairs = Vec<(Bytes, Bytes)>;

/// Whether a scan reads the values that lie outside the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Values {
    Read,
    /// Each value is read and checked. Rows whose values are compressed come as pointers.
    Check,
    /// Rows may come as pointers; `keys::check_scanned` takes both forms.
    Skip,
}

/// A long row as the tree and a file have it.
pub(crate) struct CompressedRow {
    pub(crate) pointer: Bytes,
    pub(crate) value: CompressedValue,
}

/// Compressed rows with their keys.
pub(crate) type CompressedRows = Vec<(Bytes, CompressedRow)>;

/// Pairs as the tree has them, each with the address of its value if that is in a file.
pub(crate) type Located = Vec<(Bytes, Bytes, Option<Address>)>;

/// The value files by number.
pub(crate) type SharedFiles = BTreeMap<u64, Arc<SharedFile>>;

/// What one step of [`Backend::collect`] has written again.
pub(crate) struct Moved {
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) bytes: usize,
    /// The step was the last one for its file.
    pub(crate) ends_file: bool,
}

/// An ordered map on disk. Only one thread at a time uses a handle.
pub(crate) trait Backend: Send {
    /// Writes all pairs atomically. They become durable at the next `flush`.
    fn write(&mut self, puts: Vec<Pair>) -> Result<(), EngineError>;

    /// Removes a key and returns its value, perhaps as a pointer. The removal becomes durable at the next `flush`.
    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Makes all earlier writes durable, either all of them or none. Returns the number of bytes
    /// written.
    fn flush(&mut self) -> Result<u64, EngineError>;

    /// How long the last `flush` took to commit, after it had written and synced the data.
    fn commit_time(&self) -> Option<std::time::Duration> {
        None
    }

    /// Returns the value of a key.
    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// As `get`. With `Skip`, a row may come as a pointer.
    fn get_with(&mut self, key: &[u8], _: Values) -> Result<Option<Bytes>, EngineError> {
        self.get(key)
    }

    /// Returns the pairs of a key range in order, up to `limit` pairs or about `limit_bytes` bytes.
    /// Returns at least one pair if the range has any.
    fn scan(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<Pairs, EngineError>;

    /// As `scan`. Rows with compressed values come as pointers, and with those values, which are checked.
    fn scan_compressed(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<(Pairs, CompressedRows), EngineError> {
        Ok((self.scan(range, limit, limit_bytes, values)?, Vec::new()))
    }

    /// As `scan`, but reads no value at all.
    fn locate(&mut self, range: Range<Vec<u8>>, limit: usize) -> Result<Located, EngineError> {
        let pairs = self.scan(range, limit, usize::MAX, Values::Skip)?;
        Ok(pairs.into_iter().map(|(key, value)| (key, value, None)).collect())
    }

    fn shared_files(&self) -> SharedFiles {
        SharedFiles::new()
    }

    /// Keeps the addresses valid that an earlier handle of this database has returned.
    fn inherit_files(&mut self, _files: SharedFiles) {}

    /// As `write`, for what `scan_compressed` of another database has returned. Checks no value.
    fn write_compressed(&mut self, _rows: CompressedRows) -> Result<(), EngineError> {
        Err(EngineError { doing: "write", cause: "this database has no value files".to_owned() })
    }

    /// Calls `each` on every pair in key order until it returns false.
    fn scan_all(
        &mut self,
        values: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError>;

    /// Does one step to free the space of removed pairs, which a later `flush` completes. Returns
    /// `None` if there is nothing to do. On a full disk, smaller gains are worth it.
    fn collect(&mut self, _is_full: bool) -> Result<Option<Moved>, EngineError> {
        Ok(None)
    }

    /// The bytes of the value files that no row needs.
    fn unused_bytes(&self) -> u64 {
        0
    }

    /// Returns a read-only handle for another thread.
    fn reader(&self) -> Box<dyn Backend>;

    /// Closes the handle. Writes that were not flushed may or may not survive. The writer's handle
    /// must be closed last.
    fn close(self: Box<Self>);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_errors_are_distinguished_from_damage() {
        let os_error = |cause: &str| {
            let error = EngineError { doing: "open", cause: cause.to_owned() };
            error.os_error().and_then(|os_error| os_error.raw_os_error())
        };
        let too_many_files = io::Error::from_raw_os_error(24);
        assert_eq!(os_error(&format!("sled:src/heap.rs:792 {too_many_files}")), Some(24));
        assert_eq!(
            os_error(&format!("panic: called `Result::unwrap()`: {too_many_files:?}")),
            Some(24)
        );
        for cause in ["corrupt frame length", "it holds 5 rows", "(os error ", "(os error x)"] {
            assert_eq!(os_error(cause), None, "{cause}");
        }
        for number in [2, 20, 21, 22] {
            assert_eq!(os_error(&io::Error::from_raw_os_error(number).to_string()), None);
        }
    }
}
