//! Reads old rows through a few read-only database handles. Each handle has a mutex, and serves one
//! thread at a time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::queue::row_cost;
use super::{die, stopped};
use crate::backend::engine::{Backend, CompressedRow, EngineError, Values};
use crate::backend::keys::{self, Malformed};
use crate::backend::measured::MeasuredRow;
use crate::base::address::Address;
use crate::base::blocking::blocking;
use crate::base::types::{Fatal, RevisionKey, Row};

/// The limits of one step of a scan over all rows, in rows and in bytes.
pub(crate) const SCAN_ROWS: usize = 1000;
pub(crate) const SCAN_BYTES: usize = 1 << 20;
/// The number of threads that can read at the same time.
pub(crate) const READ_HANDLES: usize = 4;
/// The most rows that are read while a handle's mutex is held, so that other readers do not wait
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

/// A read-only database handle, or `None` while the database is closed.
type Slot = Option<Box<dyn Backend>>;

pub(super) struct ReadHandles {
    slots: [Mutex<Slot>; READ_HANDLES],
    path: PathBuf,
}

/// The locked slots of closed handles. Reads block while this guard exists, and fail afterwards
/// unless [`Self::reopen`] was called.
pub(super) struct ClosedHandles<'a>([MutexGuard<'a, Slot>; READ_HANDLES]);

impl ClosedHandles<'_> {
    pub(super) fn reopen(self, writer: &dyn Backend) {
        self.0.into_iter().for_each(|mut slot| *slot = Some(writer.reader()));
    }
}

impl ReadHandles {
    pub(super) fn new(writer: &dyn Backend, path: PathBuf) -> Self {
        Self { slots: std::array::from_fn(|_| Mutex::new(Some(writer.reader()))), path }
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

    /// See [`Persister::measure`](super::Persister::measure).
    pub(super) fn measure(
        &self,
        range: Range<RevisionKey>,
        values: Values,
    ) -> Result<Vec<MeasuredRow>, Fatal> {
        let range = keys::row_key(range.start, false)..keys::row_key(range.end, false);
        let measure = |backend: &mut dyn Backend| {
            let pairs = backend.scan(range, SCAN_ROWS, SCAN_BYTES, values)?;
            let rows = pairs.iter().map(|(key, value)| {
                MeasuredRow::decode(key, value).map_err(|malformed| unreadable(key, malformed))
            });
            rows.collect()
        };
        blocking(|| self.use_handle(measure))
    }

    pub(super) fn locate(&self, from: RevisionKey, rows: usize) -> Result<LocatedRows, Fatal> {
        blocking(|| self.use_handle(|backend| locate(backend, from, rows)))
    }

    fn use_handle<T>(
        &self,
        read: impl FnOnce(&mut dyn Backend) -> Result<T, EngineError>,
    ) -> Result<T, Fatal> {
        let free = self.slots.iter().find_map(Mutex::try_lock);
        let mut backend = free.unwrap_or_else(|| self.slots[0].lock());
        let result = read(backend.as_deref_mut().ok_or_else(stopped)?);
        let result = result.unwrap_or_else(|error| die(&self.path, &error));
        // Unlock fairly. Otherwise a caller with more rows to read would retake the lock ahead of a
        // waiting thread.
        MutexGuard::unlock_fair(backend);
        Ok(result)
    }

    /// Waits for all running reads, and closes the handles.
    pub(super) fn close(&self) -> ClosedHandles<'_> {
        let mut slots = self.slots.each_ref().map(Mutex::lock);
        slots.iter_mut().filter_map(|slot| slot.take()).for_each(Backend::close);
        ClosedHandles(slots)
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
    let row = keys::check_scanned(key, &value).map_err(|malformed| unreadable(key, malformed))?;
    Ok(Row { key: row.key, tombstone: row.tombstone, kv: value.slice_ref(row.kv) })
}

fn unreadable(key: &[u8], malformed: Malformed) -> EngineError {
    EngineError { doing: "read a row", cause: format!("{malformed} at {key:02x?}") }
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
