//! The database of a generation, which consists of sled's tree and of value files that hold the
//! values of long rows.
//!
//! sled reads, writes and caches whole leaves of up to 128 pairs, regardless of their size. If
//! leaves contained long values, no memory limit could be kept, and a small change would write
//! megabytes. The tree therefore stores only a pointer for a long row. The indirection is
//! transparent: by default, callers read back the same pairs that they wrote.

mod collect;
mod compress;
mod compress_ahead;
mod file;
mod files;
mod reader;
mod salvage;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::engine::sled::open_waiting_for_lock;
use super::engine::{
    Backend, CompressedRow, CompressedRows, EngineError, Located, Moved, Pair, Pairs, SharedFiles,
    Stored, Values,
};
use super::keys::{self, FileRecord};
use super::pointer::{self, INLINE_MAX, Pointer};
use crate::base::access::Access;
use collect::Collector;
pub(crate) use compress_ahead::CompressAhead;
use file::damaged;
use files::{Files, failure};
use reader::{ValueReader, pointer_in};
pub(super) use salvage::{Rescued, SalvageReader};

/// The name of the subdirectory of a generation that holds the value files.
const DIR: &str = "values";
/// A value file grows to at least the size of sled's cache divided by this number before the next
/// file is started.
const FILE_CACHE_PART: u64 = 4;

/// A handle to the database.
pub(crate) struct Database {
    tree: Box<dyn Backend>,
    values: ValueReader,
    /// The writer's bookkeeping for the value files. `None` in a handle that `reader` has created.
    files: Option<Files>,
    collector: Collector,
    long_bytes: u64,
}

/// Estimates how many bytes the tree stores for a pair's value of `len` bytes. For a long row, that
/// is the typical size of a pointer.
pub(crate) fn len_in_tree(len: usize) -> usize {
    if len > INLINE_MAX { INLINE_MAX / 2 } else { len }
}

impl Database {
    /// Opens or creates the database in `path`. `cache_bytes` is for sled's clean pages.
    pub(crate) fn open(path: &Path, cache_bytes: u64) -> Result<Box<dyn Backend>, EngineError> {
        let tree = Box::new(open_waiting_for_lock(path, cache_bytes)?);
        Ok(Box::new(Self::on(tree, path, cache_bytes, Access::Write)?))
    }

    /// Like [`Self::open`], but for a database that has just been verified. Clears the `suspect`
    /// marker file, because the verification has read all values if that marker was set.
    pub(crate) fn open_checked(
        path: &Path,
        cache_bytes: u64,
    ) -> Result<Box<dyn Backend>, EngineError> {
        let tree = Box::new(open_waiting_for_lock(path, cache_bytes)?);
        let database = Self::on(tree, path, cache_bytes, Access::Write)?;
        database.values.clear_suspicion();
        Ok(Box::new(database))
    }

    /// Like [`Self::open`], but takes the already open `tree` of the database in `path`. With
    /// [`Access::Read`], new values are kept in memory only.
    pub(crate) fn on(
        mut tree: Box<dyn Backend>,
        path: &Path,
        cache_bytes: u64,
        access: Access,
    ) -> Result<Self, EngineError> {
        let dir = path.join(DIR);
        let files = Files::open(dir.clone(), tree.as_mut(), cache_bytes / FILE_CACHE_PART, access)?;
        let values = ValueReader::new(dir, files.open.clone(), access);
        Ok(Self {
            tree,
            values,
            files: Some(files),
            collector: Collector::default(),
            long_bytes: 0,
        })
    }

    /// Length of all values in files, uncompressed. Unit: bytes.
    pub(crate) fn value_bytes(&self) -> u64 {
        self.files.iter().flat_map(|files| files.records.values()).map(|it| it.uncompressed).sum()
    }

    /// Length of the rows that `scan_all` has found inline in sled's tree, although they are long
    /// enough for a value file. Unit: bytes.
    pub(crate) fn long_bytes(&self) -> u64 {
        self.long_bytes
    }

    /// Returns true if reading a value has failed since the last time that all values were
    /// verified.
    pub(crate) fn is_suspect(&self) -> bool {
        self.values.is_suspect()
    }

    /// Implements `scan` and `scan_compressed`. If `compressed` is given, a row with a compressed
    /// value is returned as a pointer, and the compressed value is appended to `compressed`.
    fn scan_rows(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
        mut compressed: Option<&mut CompressedRows>,
    ) -> Result<Pairs, EngineError> {
        let open = self.values.open.read();
        let range = range.start..range.end.min(keys::files_range().start);
        let mut pairs = self.tree.scan(range, limit, limit_bytes, values)?;
        let mut count = 0;
        let mut bytes = 0;
        for (key, value) in &mut pairs {
            match (self.values.mark_suspect_on_error(pointer_in(key, value))?, &mut compressed) {
                (Some(pointer), Some(compressed)) if pointer.has_compressed_value() => {
                    let stored = self.values.read_compressed(&open, key, &pointer);
                    let row = CompressedRow {
                        pointer: value.clone(),
                        value: self.values.mark_suspect_on_error(stored)?,
                    };
                    bytes += pointer.location.len as usize;
                    compressed.push((key.clone(), row));
                }
                (Some(pointer), _) => {
                    if values == Values::Check {
                        bytes += pointer.location.stored_len as usize;
                    }
                    let row = self
                        .values
                        .mark_suspect_on_error(self.values.restore(&open, key, value, values))?;
                    *value = row.map_or_else(|| value.clone(), Bytes::from);
                }
                _ => {}
            }
            count += 1;
            bytes += key.len() + value.len();
            if bytes >= limit_bytes {
                break;
            }
        }
        pairs.truncate(count);
        Ok(pairs)
    }
}

/// Returns the writer's bookkeeping for the value files. Panics if the handle is only for reading.
fn writable(files: &mut Option<Files>) -> &mut Files {
    files.as_mut().expect("a handle for reading does not write")
}

impl Backend for Database {
    fn write(&mut self, mut puts: Vec<Pair>) -> Result<(), EngineError> {
        let is_long = |(key, value): &&mut Pair| keys::is_row(key) && pointer::is_long(value);
        let mut long: Vec<_> = puts.iter_mut().filter(is_long).collect();
        if !long.is_empty() {
            let stored = writable(&mut self.files).store(&mut long);
            self.values.mark_suspect_on_error(stored)?;
        }
        self.tree.write(puts)
    }

    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let stored = self.tree.remove(key)?;
        if let Some(pointer) = pointer_in(key, stored.as_deref().unwrap_or_default())? {
            writable(&mut self.files).release(key, pointer.location)?;
        }
        Ok(stored)
    }

    fn flush(&mut self) -> Result<u64, EngineError> {
        match self.values.access {
            Access::Read => Ok(0),
            Access::Write => writable(&mut self.files).flush(self.tree.as_mut()),
        }
    }

    fn commit_time(&self) -> Option<std::time::Duration> {
        self.tree.commit_time()
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_with(key, Values::Read)
    }

    fn get_with(&mut self, key: &[u8], values: Values) -> Result<Option<Bytes>, EngineError> {
        let open = self.values.open.clone();
        let open = open.read();
        let Some(stored) = self.tree.get(key)? else { return Ok(None) };
        let restored = self.values.restore(&open, key, &stored, values);
        Ok(Some(self.values.mark_suspect_on_error(restored)?.map_or(stored, Bytes::from)))
    }

    fn scan(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<Pairs, EngineError> {
        self.scan_rows(range, limit, limit_bytes, values, None)
    }

    fn scan_compressed(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<(Pairs, CompressedRows), EngineError> {
        let mut compressed = Vec::new();
        Ok((self.scan_rows(range, limit, limit_bytes, values, Some(&mut compressed))?, compressed))
    }

    fn locate(&mut self, range: Range<Vec<u8>>, limit: usize) -> Result<Located, EngineError> {
        let open = self.values.open.read();
        let pairs = self.tree.scan(range, limit, usize::MAX, Values::Skip)?;
        let located = pairs.into_iter().map(|(key, stored)| {
            let pointer = self.values.mark_suspect_on_error(pointer_in(&key, &stored))?;
            // A read-only database returns no addresses of values. A value with an address is read
            // directly from the file, and such a database keeps new values only in memory.
            let address =
                pointer.filter(|_| self.values.access == Access::Write).and_then(|pointer| {
                    // Return no address if the file's dictionary cannot be read. The regular read
                    // of the row then reports the error.
                    let file =
                        open.get(&pointer.location.file).filter(|it| it.dictionary().is_ok())?;
                    pointer.address(&key, Arc::downgrade(&file.shared))
                });
            Ok((key, stored, address))
        });
        located.collect()
    }

    fn shared_files(&self) -> SharedFiles {
        let mut files = SharedFiles::new();
        files.extend(self.values.open.read().iter().map(|(n, file)| (*n, file.shared.clone())));
        files
    }

    fn inherit_files(&mut self, mut files: SharedFiles) {
        for (number, file) in self.values.open.write().iter_mut() {
            if let Some(shared) = files.remove(number) {
                file.shared = shared;
            }
        }
    }

    fn write_compressed(&mut self, rows: CompressedRows) -> Result<(), EngineError> {
        self.tree.write(writable(&mut self.files).adopt(&rows))
    }

    /// Calls `each` on every pair. The scan also verifies that each value file's record matches the
    /// pointers into that file, because the records determine when a file is removed.
    fn scan_all(
        &mut self,
        values: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError> {
        let open = self.values.open.clone();
        let open = open.read();
        let records = &writable(&mut self.files).records;
        let unused = |(n, record): (&u64, &FileRecord)| {
            (*n, FileRecord { len: record.len, ..FileRecord::default() })
        };
        let mut counted: BTreeMap<_, _> = records.iter().map(unused).collect();
        let mut visit = |key: Stored, stored: Stored| {
            if let Some(Pointer { location, .. }) = pointer_in(&key, &stored)? {
                files::add(counted.entry(location.file).or_default(), &key, location);
            } else if keys::is_row(&key) && pointer::is_long(&stored) {
                self.long_bytes += stored.len() as u64;
            }
            let restored = self.values.restore(&open, &key, &stored, values)?;
            Ok(keys::is_file(&key) || each(key, restored.map_or(stored, Stored::from)))
        };
        let mut goes_on = Ok(true);
        self.tree.scan_all(values, &mut |key, stored| {
            goes_on = visit(key, stored);
            matches!(goes_on, Ok(true))
        })?;
        if !goes_on? {
            return Ok(());
        }
        if let Some((number, _)) = counted.iter().find(|(n, found)| records.get(n) != Some(found)) {
            let failed = failure("scan", &self.values.dir, *number);
            return Err(failed(damaged("its record does not match the rows")));
        }
        if values != Values::Skip {
            self.values.clear_suspicion();
        }
        Ok(())
    }

    fn unused_bytes(&self) -> u64 {
        let records = self.files.iter().flat_map(|files| files.records.values());
        records.map(|record| record.len.saturating_sub(record.used)).sum()
    }

    fn collect(&mut self, is_full: bool) -> Result<Option<Moved>, EngineError> {
        if self.values.access == Access::Read {
            return Ok(None);
        }
        let files = writable(&mut self.files);
        let taken = self.collector.take(files, self.tree.as_mut(), &self.values, is_full);
        let Some((rows, compressed)) = self.values.mark_suspect_on_error(taken)? else {
            return Ok(None);
        };
        let whole = rows.iter().map(|(key, row)| (key.clone(), row.len()));
        let all =
            whole.chain(compressed.iter().map(|(key, row)| (key.to_vec(), row.value.bytes.len())));
        let (keys, lens): (_, Vec<_>) = all.unzip();
        let bytes = lens.into_iter().sum();
        let moved = Moved { keys, bytes, ends_file: self.collector.is_between_files() };
        self.write_compressed(compressed)?;
        self.write(rows)?;
        Ok(Some(moved))
    }

    fn reader(&self) -> Box<dyn Backend> {
        let ValueReader { dir, open, access } = &self.values;
        let values = ValueReader::new(dir.clone(), open.clone(), *access);
        let tree = self.tree.reader();
        let collector = Collector::default();
        Box::new(Self { tree, values, files: None, collector, long_bytes: 0 })
    }

    fn close(self: Box<Self>) {
        self.tree.close();
    }
}

/// Body of the fuzz target for pointers, value files and sled's files.
pub(crate) fn fuzz(data: &[u8]) {
    pointer::fuzz(data);
    file::fuzz(data);
    super::engine::format::fuzz(data);
}
