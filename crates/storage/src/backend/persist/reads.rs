//! Reads old rows through a single read-only database handle, which callers share under a mutex.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::queue::row_cost;
use super::{die, stopped};
use crate::backend::engine::{Backend, CompressedRow, EngineError, Values};
use crate::backend::keys;
use crate::base::address::Address;
use crate::base::blocking::blocking;
use crate::base::types::{Fatal, RevisionKey, Row};

/// The most rows that are read while the handle's mutex is held, so that other readers do not wait
/// long for the handle.
const READ_ROWS: usize = 16;

/// Which rows a scan reads, and in which forms.
#[derive(Clone, Copy)]
pub(crate) struct Scan {
    pub(crate) from: RevisionKey,
    /// The maximum number of rows and of bytes to return. The first row is returned even if it
    /// exceeds the limits.
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
    pub(crate) values: Values,
    pub(crate) wants_compressed: bool,
}

/// Rows in revision order, and the compressed form of some of them.
pub(crate) type Scanned = (Vec<Row>, BTreeMap<RevisionKey, CompressedRow>);

/// Rows in revision order. A row whose value is in a value file comes without the value, and with
/// the value's address if one is available.
pub(crate) type LocatedRows = Vec<(Row, Option<Address>)>;

pub(super) struct ReadHandle {
    /// The read-only database handle, or `None` after the persister has shut down.
    backend: Mutex<Option<Box<dyn Backend>>>,
    path: PathBuf,
}

impl ReadHandle {
    pub(super) fn new(backend: Box<dyn Backend>, path: PathBuf) -> Self {
        Self { backend: Mutex::new(Some(backend)), path }
    }

    /// Looks up each key in `places`, and stores the row in the slot next to the key if the row
    /// exists. The rows are read in key order, so that each leaf is decompressed only once.
    pub(super) fn fill(
        &self,
        mut places: Vec<(RevisionKey, &mut Option<Bytes>)>,
        values: Values,
    ) -> Result<(), Fatal> {
        if places.is_empty() {
            return Ok(());
        }
        places.sort_unstable_by_key(|(key, _)| *key);
        let fill = |places: &mut [(RevisionKey, &mut Option<Bytes>)]| {
            self.use_handle(|backend| {
                let mut places = places.iter_mut();
                places.try_for_each(|(key, to)| get(backend, *key, values).map(|row| **to = row))
            })
        };
        blocking(|| places.chunks_mut(READ_ROWS).try_for_each(fill))
    }

    pub(super) fn scan(&self, wanted: Scan) -> Result<Scanned, Fatal> {
        blocking(|| self.use_handle(|backend| scan(backend, wanted)))
    }

    pub(super) fn locate(&self, from: RevisionKey, rows: usize) -> Result<LocatedRows, Fatal> {
        blocking(|| self.use_handle(|backend| locate(backend, from, rows)))
    }

    fn use_handle<T>(
        &self,
        read: impl FnOnce(&mut dyn Backend) -> Result<T, EngineError>,
    ) -> Result<T, Fatal> {
        let mut backend = self.backend.lock();
        let result = read(backend.as_deref_mut().ok_or_else(stopped)?);
        let result = result.unwrap_or_else(|error| die(&self.path, &error));
        // Unlock fairly. Otherwise a caller with more rows to read would retake the lock ahead of a
        // waiting thread.
        MutexGuard::unlock_fair(backend);
        Ok(result)
    }

    /// Closes the handle, and returns the mutex guard so that the caller can install a new handle.
    /// Reads block while the guard is held, and fail afterwards if no new handle was installed.
    pub(super) fn close(&self) -> MutexGuard<'_, Option<Box<dyn Backend>>> {
        let mut backend = self.backend.lock();
        if let Some(open) = backend.take() {
            open.close();
        }
        backend
    }
}

fn get(
    backend: &mut dyn Backend,
    key: RevisionKey,
    values: Values,
) -> Result<Option<Bytes>, EngineError> {
    for tombstone in [false, true] {
        let name = keys::row_key(key, tombstone);
        if let Some(value) = backend.get_with(&name, values)? {
            return Ok(Some(decode(&name, value)?.kv));
        }
    }
    Ok(None)
}

fn scan(backend: &mut dyn Backend, scan: Scan) -> Result<Scanned, EngineError> {
    let Scan { from, rows, bytes, values, wants_compressed } = scan;
    let range = keys::rows_from(from);
    let rows = rows.max(1);
    let (pairs, compressed) = if wants_compressed {
        backend.scan_compressed(range, rows, bytes, values)?
    } else {
        (backend.scan(range, rows, bytes, values)?, Vec::new())
    };
    let rows = pairs.into_iter().map(|(key, value)| decode(&key, value));
    let compressed =
        compressed.into_iter().map(|(key, row)| Ok((decode(&key, row.pointer.clone())?.key, row)));
    Ok((rows.collect::<Result<_, _>>()?, compressed.collect::<Result<_, EngineError>>()?))
}

fn locate(
    backend: &mut dyn Backend,
    from: RevisionKey,
    rows: usize,
) -> Result<LocatedRows, EngineError> {
    let pairs = backend.locate(keys::rows_from(from), rows)?.into_iter();
    pairs.map(|(key, stored, address)| Ok((decode(&key, stored)?, address))).collect()
}

fn decode(key: &[u8], value: Bytes) -> Result<Row, EngineError> {
    let row = keys::check_scanned(key, &value).map_err(|malformed| EngineError {
        doing: "read a row",
        cause: format!("{malformed} at {key:02x?}"),
    })?;
    Ok(Row { key: row.key, tombstone: row.tombstone, kv: value.slice_ref(row.kv) })
}

/// Merges the rows from disk with the queued rows in revision order, drops duplicates, and stops at
/// the limits. If the disk scan stopped at a limit, the merge must stop at that limit too;
/// otherwise the queued rows would follow the stored rows after a gap.
pub(super) fn merge(
    (stored, compressed): Scanned,
    queued: Vec<Row>,
    limit_rows: usize,
    limit_bytes: usize,
) -> Scanned {
    if queued.is_empty() {
        return (stored, compressed);
    }
    let mut merged = Vec::with_capacity(stored.len() + queued.len());
    let mut stored = stored.into_iter().peekable();
    let mut queued = queued.into_iter().peekable();
    let mut bytes = 0;
    while merged.len() < limit_rows && (bytes < limit_bytes || merged.is_empty()) {
        let row = match (stored.peek(), queued.peek()) {
            (Some(left), Some(right)) if left.key == right.key => {
                queued.next();
                stored.next()
            }
            (Some(left), Some(right)) if left.key > right.key => queued.next(),
            (None, _) => queued.next(),
            (Some(_), _) => stored.next(),
        };
        let Some(row) = row else { break };
        bytes += row_cost(&row) + compressed.get(&row.key).map_or(0, |it| it.value.len as usize);
        merged.push(row);
    }
    (merged, compressed)
}
