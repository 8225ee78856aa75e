//! The embedded database as a trait: an ordered map of byte strings, whose writes become durable
//! together at `flush`.
//!
//! Members use sled. Checks and tools read sled's files without running sled, so that no file is
//! modified. Tests use an in-memory implementation that can lose power and fail on demand. Only
//! this module calls sled, and this module does not interpret keys or values.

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

/// An error of the database. Such an error is never retried: the caller reports it and ends the
/// process, or, if the database was being opened, may treat the state as damaged and move its
/// directory aside.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{doing}: {cause}")]
pub(crate) struct EngineError {
    pub(crate) doing: &'static str,
    pub(crate) cause: String,
}

/// The operating system errors that can result from a damaged directory: a file is missing or has
/// the wrong type, or damaged data leads to an invalid offset. No other operating system error is
/// evidence of damage.
const CONTENT_ERRNOS: [Errno; 5] =
    [Errno::NOENT, Errno::NOTDIR, Errno::ISDIR, Errno::INVAL, Errno::OVERFLOW];

impl EngineError {
    /// Returns the operating system error that caused this error, unless there is none or it is one
    /// of `CONTENT_ERRNOS`. Callers use this to distinguish a file that cannot be read right now
    /// from a damaged file. The error number is parsed from the message, because sled preserves
    /// only the message.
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

/// A key or a value in the database's memory. Clones share the same allocation.
pub(crate) type Stored = ::sled::InlineArray;

/// Key-value pairs in key order.
pub(crate) type Pairs = Vec<(Bytes, Bytes)>;

/// Selects whether a scan reads the values that are stored in value files, outside the tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Values {
    Read,
    /// Every value is read and verified, but a row may be returned as a pointer into a value file.
    Check,
    /// Values need not be read, so a row may be returned as a pointer into a value file.
    /// `keys::check_scanned` decodes both complete rows and pointers.
    Skip,
}

/// A row whose value is too long for sled's tree, in its stored form: the pointer from the tree,
/// and the compressed value from the value file.
pub(crate) struct CompressedRow {
    pub(crate) pointer: Bytes,
    pub(crate) value: CompressedValue,
}

/// Compressed rows with their keys.
pub(crate) type CompressedRows = Vec<(Bytes, CompressedRow)>;

/// Pairs as they are stored in the tree. A pair whose value is in a value file comes with the
/// address of that value.
pub(crate) type Located = Vec<(Bytes, Bytes, Option<Address>)>;

/// The value files by number.
pub(crate) type SharedFiles = BTreeMap<u64, Arc<SharedFile>>;

/// The rows that one step of [`Backend::collect`] has moved to another value file.
pub(crate) struct Moved {
    pub(crate) keys: Vec<Vec<u8>>,
    pub(crate) bytes: usize,
    /// True if this step finished the garbage collection of its value file.
    pub(crate) ends_file: bool,
}

/// An ordered map on disk. Only one thread at a time uses a handle.
pub(crate) trait Backend: Send {
    /// Writes all pairs atomically. They become durable at the next `flush`.
    fn write(&mut self, puts: Vec<Pair>) -> Result<(), EngineError>;

    /// Removes a key and returns its value. If the value is in a value file, the result is only the
    /// pointer to it. The removal becomes durable at the next `flush`.
    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Makes all earlier writes durable, either all of them or none. Returns the number of bytes
    /// written.
    fn flush(&mut self) -> Result<u64, EngineError>;

    /// Returns the time that the last `flush` spent committing sled's metadata, after the data
    /// itself had been written and synced.
    fn commit_time(&self) -> Option<std::time::Duration> {
        None
    }

    /// Returns the value of a key.
    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Like `get`, but with `Values::Skip` the result may be only a pointer if the value is in a
    /// value file.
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

    /// Like `scan`, but does not decompress values. A row with a compressed value is returned as a
    /// pointer in the first list, and together with its verified compressed value in the second
    /// list.
    fn scan_compressed(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<(Pairs, CompressedRows), EngineError> {
        Ok((self.scan(range, limit, limit_bytes, values)?, Vec::new()))
    }

    /// Like `scan`, but returns the addresses of the values in value files instead of reading those
    /// values.
    fn locate(&mut self, range: Range<Vec<u8>>, limit: usize) -> Result<Located, EngineError> {
        let pairs = self.scan(range, limit, usize::MAX, Values::Skip)?;
        Ok(pairs.into_iter().map(|(key, value)| (key, value, None)).collect())
    }

    fn shared_files(&self) -> SharedFiles {
        SharedFiles::new()
    }

    /// Takes over the shared value files of an earlier handle to the same database, so that the
    /// value addresses returned by that handle stay valid.
    fn inherit_files(&mut self, _files: SharedFiles) {}

    /// Like `write`, but for rows in their stored form, such as those that `scan_compressed` has
    /// returned from another database. The values are not verified again.
    fn write_compressed(&mut self, _rows: CompressedRows) -> Result<(), EngineError> {
        Err(EngineError { doing: "write", cause: "this database has no value files".to_owned() })
    }

    /// Calls `each` on every pair in key order until it returns false.
    fn scan_all(
        &mut self,
        values: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError>;

    /// Performs one step of garbage collection in the value files. The space of removed values is
    /// freed at a later `flush`. Returns `None` if no file has enough garbage. If the disk is
    /// nearly full, less garbage is enough.
    fn collect(&mut self, _is_full: bool) -> Result<Option<Moved>, EngineError> {
        Ok(None)
    }

    /// Returns the number of bytes in the value files that no row refers to.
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
