//! Manages the value files of one database for its writer: which file receives new values, how much
//! of each file is in use, and when a file is created or removed.
//!
//! The tree has a record for each value file, which includes the file's length. A flush syncs the
//! value files before the tree, and removes a file only after the flushed tree has no record of it.
//! After a crash, the tree therefore always finds all values that it points to.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::compress::{Compressors, RATIO_CHANGE, next_dictionary};
use super::file::{ValueFile, damaged, entry_len, path_of};
use crate::backend::dir::{make_dir, sync_dir};
use crate::backend::engine::{Backend, CompressedRow, EngineError, Pair, Values};
use crate::backend::keys::{self, FileRecord};
use crate::backend::pointer::{Location, Pointer, SplitRow};
use crate::base::access::Access;
use crate::base::compressed::{DICTIONARY_MAX, Dictionary};
use crate::base::preallocation;

/// A new value file is started when the current one reaches the total size of all value files
/// divided by this number. This keeps the number of files small.
const FULL_PART: u64 = 32;
/// The maximum size of a value file, so that the garbage collection of one file does not take long.
/// Unit: bytes.
const FULL_MAX: u64 = 128 << 20;
/// Garbage collection tolerates unused entries up to the size of all used entries divided by this
/// number. The garbage is limited because it counts against the quota.
const WASTE_PART: u64 = 4;
/// The divisor that replaces `WASTE_PART` while the disk is nearly full.
const WASTE_PART_IF_FULL: u64 = 32;
/// The number of dictionaries from earlier files that are tried as candidates for a new file.
const TRIED_DICTIONARIES: usize = 8;
/// A new dictionary is trained once every `TRAINED_EVERY` files, and also whenever the compression
/// ratio has changed by the relative amount `RATIO_CHANGE`.
const TRAINED_EVERY: u64 = 16;

/// The open value files, by number. A reader must hold the read lock from before it looks up a
/// pointer until it has read the value, so that the file cannot be removed in between.
pub(super) type OpenFiles = Arc<RwLock<BTreeMap<u64, ValueFile>>>;

pub(super) struct Files {
    dir: PathBuf,
    pub(super) open: OpenFiles,
    /// The record of each value file, by number. The file with the highest number receives new
    /// values.
    pub(super) records: BTreeMap<u64, FileRecord>,
    /// The numbers of the files whose records have changed since the last flush.
    changed: BTreeSet<u64>,
    /// The compressors for the dictionary of the newest file.
    compressors: Compressors,
    /// The lower bound of the length at which a new value file is started. Unit: bytes.
    full_min: u64,
    /// True once the leftovers of any interrupted flush have been removed.
    are_leftovers_removed: bool,
}

impl Files {
    /// Opens the value files for which the tree has records. No file is modified.
    pub(super) fn open(
        dir: PathBuf,
        tree: &mut dyn Backend,
        full_min: u64,
        access: Access,
    ) -> Result<Self, EngineError> {
        let mut records = BTreeMap::new();
        let mut open = BTreeMap::new();
        for (key, value) in tree.scan(keys::files_range(), usize::MAX, usize::MAX, Values::Read)? {
            let (number, record) = keys::decode_file(&key, &value).map_err(|malformed| {
                EngineError { doing: "open", cause: format!("{malformed} at key {key:02x?}") }
            })?;
            let file = ValueFile::open(&dir, number, record.len, access);
            open.insert(number, file.map_err(failure("open", &dir, number))?);
            records.insert(number, record);
        }
        let open = Arc::new(RwLock::new(open));
        let changed = BTreeSet::new();
        Ok(Self {
            dir,
            open,
            records,
            changed,
            compressors: Compressors::default(),
            full_min,
            are_leftovers_removed: false,
        })
    }

    /// Moves the values of these rows to a file, and leaves pointers in their place.
    pub(super) fn store(&mut self, rows: &mut [&mut Pair]) -> Result<(), EngineError> {
        let number = match self.records.last_key_value() {
            Some((number, record)) if record.len < self.full_len() => *number,
            _ => self.begin_file()?,
        };
        let split: Vec<_> = rows.iter().map(|(_, value)| SplitRow::of(value)).collect();
        let dictionary = self.open.read()[&number].dictionary().cloned();
        // Compress before taking the write lock, so that readers wait only while the bytes are
        // copied.
        let compressed = dictionary.and_then(|it| self.compressors.compress(&it, &split));
        let compressed = compressed.map_err(failure("write", &self.dir, number))?;
        let record = self.records.get_mut(&number).expect("it is the last one");
        let mut open = self.open.write();
        let file = open.get_mut(&number).expect("each record has its file");
        file.reserve(compressed.iter().map(|it| it.len()));
        let pointers =
            rows.iter().zip(&split).zip(compressed).map(|(((key, _), row), compressed)| {
                let location = file.append(key, &compressed, row.moved().len());
                add(record, key, location);
                row.pointer(key, location)
            });
        let pointers: Vec<_> = pointers.collect();
        record.len = file.len();
        self.changed.insert(number);
        rows.iter_mut().zip(pointers).for_each(|((_, value), pointer)| *value = pointer);
        Ok(())
    }

    /// Appends already compressed values to value files that have the matching dictionaries, and
    /// starts new files where needed. Returns the pointers to write to the tree.
    pub(super) fn adopt(&mut self, rows: &[(Bytes, CompressedRow)]) -> Vec<Pair> {
        let mut pairs = Vec::with_capacity(rows.len());
        let full_len = self.full_len();
        for run in rows.chunk_by(|(_, a), (_, b)| a.value.dictionary.id == b.value.dictionary.id) {
            let dictionary = &run[0].1.value.dictionary;
            let fits = |file: &ValueFile| file.dictionary().is_ok_and(|it| it.id == dictionary.id);
            let newest = self.open.read().iter().rfind(|(_, file)| fits(file)).map(|(n, _)| *n);
            let number = match newest {
                Some(number) if self.records[&number].len < full_len => number,
                _ => self.begin_with(&dictionary.bytes),
            };
            let record = self.records.get_mut(&number).expect("each file has its record");
            let mut open = self.open.write();
            let file = open.get_mut(&number).expect("each record has its file");
            file.reserve(run.iter().map(|(_, row)| row.value.bytes.len()));
            for (key, CompressedRow { pointer, value }) in run {
                let pointer = Pointer::decode(key, pointer).expect("the caller has checked it");
                let location = file.append(key, &value.bytes, value.len as usize);
                add(record, key, location);
                pairs.push((key.to_vec(), pointer.moved_to(key, location)));
            }
            record.len = file.len();
            self.changed.insert(number);
        }
        pairs
    }

    fn full_len(&self) -> u64 {
        // The first file has no dictionary and compresses poorly, so it is kept short.
        if self.records.len() == 1 && self.records.contains_key(&1) {
            return self.full_min / 4;
        }
        let all: u64 = self.records.values().map(|record| record.len).sum();
        (all / FULL_PART).min(FULL_MAX).max(self.full_min)
    }

    /// Starts a new value file, which receives all new values from now on, and returns its number.
    pub(super) fn begin_file(&mut self) -> Result<u64, EngineError> {
        let Some((&last, record)) = self.records.last_key_value() else {
            return Ok(self.begin_with(&[]));
        };
        let open = self.open.read();
        let mut known: Vec<&Dictionary> = Vec::new();
        // Skip dictionaries that cannot be read. If a row needs such a dictionary, reading that row
        // reports the error.
        for dictionary in open.values().rev().filter_map(|file| file.dictionary().ok()) {
            if known.len() == TRIED_DICTIONARIES {
                break;
            } else if known.iter().all(|other| other.id != dictionary.id) {
                known.push(dictionary);
            }
        }
        let chosen = match open[&last].dictionary() {
            Ok(same) if self.has_stable_ratio() => Ok(same.bytes.clone()),
            _ => next_dictionary(&open[&last], record.uncompressed, &known),
        };
        drop(open);
        let chosen = chosen.map_err(failure("write", &self.dir, last))?;
        Ok(self.begin_with(&chosen))
    }

    /// Returns true if the last two files have similar compression ratios and no periodic
    /// retraining is due, so that training a new dictionary is unlikely to help. Training takes
    /// more CPU time than compressing a small file.
    fn has_stable_ratio(&self) -> bool {
        let mut newest = self.records.iter().rev();
        let (Some((number, last)), Some((_, before))) = (newest.next(), newest.next()) else {
            return false;
        };
        let ratio = |it: &FileRecord| it.used as f64 / it.uncompressed as f64;
        number % TRAINED_EVERY != 0 && (ratio(last) / ratio(before) - 1.0).abs() < RATIO_CHANGE
    }

    fn begin_with(&mut self, dictionary: &[u8]) -> u64 {
        let number = self.records.last_key_value().map_or(1, |(last, _)| last + 1);
        let file = ValueFile::new(&self.dir, number, dictionary);
        self.records.insert(number, FileRecord { len: file.len(), ..FileRecord::default() });
        self.open.write().insert(number, file);
        self.changed.insert(number);
        self.compressors = Compressors::default();
        number
    }

    /// Marks the entry at `location` as unused in its file's record, after the pointer to the entry
    /// has been removed.
    pub(super) fn release(&mut self, key: &[u8], location: Location) -> Result<(), EngineError> {
        let released = self.records.get_mut(&location.file).and_then(|record| {
            record.used = record.used.checked_sub(entry_len(key, location))?;
            record.uncompressed = record.uncompressed.checked_sub(location.len.into())?;
            Some(())
        });
        self.changed.insert(location.file);
        let failed = failure("remove", &self.dir, location.file);
        released.ok_or_else(|| failed(damaged("its record does not count a row")))
    }

    /// Returns the best candidate for garbage collection: the eligible value file with the lowest
    /// share of live data, ignoring the files in `uncollectable`. A file is eligible if moving its
    /// values frees more than it writes, or if all files together hold too much garbage.
    pub(super) fn sparsest(&self, uncollectable: &BTreeSet<u64>, is_full: bool) -> Option<u64> {
        let part = if is_full { WASTE_PART_IF_FULL } else { WASTE_PART };
        // Do not count the dictionary as garbage, because the file that receives the moved values
        // may need a dictionary too.
        let waste = |it: &FileRecord| it.len.saturating_sub(it.used + DICTIONARY_MAX as u64);
        let files =
            || self.records.iter().filter(|(n, it)| it.used > 0 && !uncollectable.contains(n));
        let used: u64 = files().map(|(_, it)| it.used).sum();
        let is_wasteful = files().map(|(_, it)| waste(it)).sum::<u64>() > used / part;
        let is_worth_it = |it: &FileRecord| {
            let unused = it.len.saturating_sub(it.used);
            unused > self.full_min / part
                && (unused > it.used || is_wasteful && waste(it) > it.used / part)
        };
        let sparse = files().filter(|(_, it)| is_worth_it(it));
        sparse.min_by_key(|(_, it)| it.used * 1000 / it.len.max(1)).map(|(number, _)| *number)
    }

    /// Flushes the files and the tree. Returns the number of bytes written.
    pub(super) fn flush(&mut self, tree: &mut dyn Backend) -> Result<u64, EngineError> {
        if !std::mem::replace(&mut self.are_leftovers_removed, true) {
            self.remove_leftovers().map_err(|error| failed("flush", &self.dir, &error))?;
        }
        let (unused, used): (Vec<u64>, _) = std::mem::take(&mut self.changed)
            .into_iter()
            .partition(|number| self.records[number].used == 0);
        let mut written = 0;
        for &number in &used {
            written += self.write(number)?;
        }
        if !used.is_empty() {
            tree.write(used.iter().map(|n| keys::encode_file(*n, self.records[n])).collect())?;
        }
        for &number in &unused {
            tree.remove(&keys::encode_file(number, FileRecord::default()).0)?;
        }
        written += tree.flush()?;
        unused.into_iter().for_each(|number| self.remove(number));
        Ok(written)
    }

    /// Makes the buffered entries of a file durable, and also the file's name if the file is new.
    /// Returns the number of bytes written.
    fn write(&mut self, number: u64) -> Result<u64, EngineError> {
        let unnamed = |error| failed("flush", &self.dir, &error);
        let open = self.open.read();
        if !open[&number].has_tail() {
            return Ok(0);
        }
        if open[&number].is_new() {
            make_dir(&self.dir).map_err(unnamed)?;
        }
        let created = open[&number].write_tail().map_err(failure("flush", &self.dir, number))?;
        drop(open);
        preallocation::release(&path_of(&self.dir, number));
        if created.is_some() {
            sync_dir(&self.dir).map_err(unnamed)?;
        }
        let mut open = self.open.write();
        Ok(open.get_mut(&number).expect("each record has its file").mark_written(created))
    }

    /// Removes a value file after the flushed tree has dropped the file's record.
    fn remove(&mut self, number: u64) {
        if self.records.last_key_value().is_some_and(|(last, _)| *last == number) {
            self.compressors = Compressors::default();
        }
        self.records.remove(&number);
        let file = self.open.write().remove(&number);
        let path = path_of(&self.dir, number);
        if file.is_some_and(|file| !file.is_new())
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unused file");
            self.are_leftovers_removed = false;
        }
    }

    /// Removes the leftovers of an interrupted flush: files without a record, and bytes beyond a
    /// file's recorded length. This cleanup is deferred until the first flush, because a database
    /// that turns out to be damaged or outdated must not be modified.
    fn remove_leftovers(&self) -> io::Result<()> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        let open = self.open.read();
        for entry in entries {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let number = u64::from_str_radix(&name, 16).ok();
            let Some(number) = number.filter(|n| path_of(&self.dir, *n) == path) else { continue };
            match open.get(&number).filter(|file| !file.is_new()) {
                Some(file) => file.truncate()?,
                None => fs::remove_file(&path)?,
            }
        }
        Ok(())
    }
}

/// Adds the entry at `location` to the used bytes in its file's record.
pub(super) fn add(record: &mut FileRecord, key: &[u8], location: Location) {
    record.used += entry_len(key, location);
    record.uncompressed += u64::from(location.len);
}

fn failed(doing: &'static str, path: &Path, error: &dyn std::fmt::Display) -> EngineError {
    EngineError { doing, cause: format!("{}: {error}", path.display()) }
}

/// Returns a function that converts an I/O error into an `EngineError` with the path of the value
/// file `number`.
pub(super) fn failure(
    doing: &'static str,
    dir: &Path,
    number: u64,
) -> impl Fn(io::Error) -> EngineError {
    move |error| failed(doing, &path_of(dir, number), &error)
}
