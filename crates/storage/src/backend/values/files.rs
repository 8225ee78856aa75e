//! The value files of one database, as its writer keeps them: which one takes new values, how much of
//! each is in use, and when one is made and removed.
//!
//! The tree names each file in a record, with its length. A flush syncs the files before the tree, and
//! removes a file after the tree has ceased to name it. So the tree of any flush finds its values.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rayon::prelude::*;

use super::compress::{Compressor, next_dictionary};
use super::file::{ValueFile, damaged, entry_len, path_of};
use crate::backend::dir::{make_dir, sync_dir};
use crate::backend::engine::{Backend, CompressedRow, EngineError, Pair, Values};
use crate::backend::keys::{self, FileRecord};
use crate::backend::pointer::{Location, Pointer, SplitRow};
use crate::base::access::Access;
use crate::base::compressed::{DICTIONARY_MAX, Dictionary};
use crate::base::preallocation;

/// A file is full at this part of all files, so that their number stays small ...
const FULL_PART: u64 = 32;
/// ... or at this length, so that freeing one does not take long. Unit: bytes.
const FULL_MAX: u64 = 128 << 20;
/// The unused entries of all files may take this part of what the used ones take. The quota counts them.
const WASTE_PART: u64 = 4;
/// The same while the disk is full.
const WASTE_PART_IF_FULL: u64 = 32;
/// Number of dictionaries of earlier files that are tried for a new one.
const TRIED_DICTIONARIES: usize = 8;
/// A dictionary is trained for one in so many files, and after the compression ratio has changed by this part.
const TRAINED_EVERY: u64 = 16;
const RATIO_CHANGE: f64 = 0.125;
/// A write with several times this many bytes, as in a restore, is compressed by up to so many threads.
const PART_BYTES: usize = 1 << 20;
const PARTS_MAX: usize = 4;

/// The files by number. A reader holds the lock from before it finds a pointer until it has the
/// value, so that the file is not removed in between.
pub(super) type OpenFiles = Arc<RwLock<BTreeMap<u64, ValueFile>>>;

pub(super) struct Files {
    dir: PathBuf,
    pub(super) open: OpenFiles,
    /// The last one is that of the file for new values.
    pub(super) records: BTreeMap<u64, FileRecord>,
    /// Files whose records differ from those in the tree.
    changed: BTreeSet<u64>,
    /// For the last file, one for each part of a write; made when they are needed.
    compressors: Vec<Compressor>,
    /// No file is full below this length. Unit: bytes.
    full_min: u64,
    /// What an interrupted flush has left is gone.
    is_tidy: bool,
}

impl Files {
    /// Opens the files that the tree names. Changes nothing.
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
        Ok(Self { dir, open, records, changed, compressors: Vec::new(), full_min, is_tidy: false })
    }

    /// Moves the values of these rows to a file, and leaves pointers in their place.
    pub(super) fn store(&mut self, rows: &mut [&mut Pair]) -> Result<(), EngineError> {
        let number = match self.records.last_key_value() {
            Some((number, record)) if record.len < self.full_len() => *number,
            _ => self.begin_file()?,
        };
        let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
        let parts = (bytes / PART_BYTES).clamp(1, PARTS_MAX);
        while self.compressors.len() < parts {
            let made =
                self.open.read()[&number].dictionary().and_then(|it| Compressor::new(&it.bytes));
            self.compressors.push(made.map_err(failure("write", &self.dir, number))?);
        }
        let split: Vec<_> = rows.iter().map(|(key, value)| (key, SplitRow::of(value))).collect();
        // Compressed first, so that readers wait only for the copying.
        let parts = split.par_chunks(split.len().div_ceil(parts)).zip(&mut self.compressors);
        let compressed = parts.flat_map_iter(|(rows, compressor)| {
            rows.iter().map(|(_, row)| compressor.compress(row.moved(), row.checksum()))
        });
        let compressed: Vec<_> = compressed.collect();
        let record = self.records.get_mut(&number).expect("it is the last one");
        let mut open = self.open.write();
        let file = open.get_mut(&number).expect("each record has its file");
        file.reserve(compressed.iter().map(|it| it.len()));
        let pointers = split.iter().zip(compressed).map(|((key, row), compressed)| {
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

    /// Adds compressed values to files with their dictionaries. Returns the pairs
    /// for the tree.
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
        // The first file has no dictionary, so it ends early.
        if self.records.len() == 1 && self.records.contains_key(&1) {
            return self.full_min / 4;
        }
        let all: u64 = self.records.values().map(|record| record.len).sum();
        (all / FULL_PART).min(FULL_MAX).max(self.full_min)
    }

    /// Begins the file that takes new values from now on. Returns its number.
    pub(super) fn begin_file(&mut self) -> Result<u64, EngineError> {
        let Some((&last, record)) = self.records.last_key_value() else {
            return Ok(self.begin_with(&[]));
        };
        let open = self.open.read();
        let mut known: Vec<&Dictionary> = Vec::new();
        // A dictionary that cannot be read is no candidate. If a row needs it, reading that row fails.
        for dictionary in open.values().rev().filter_map(|file| file.dictionary().ok()) {
            if known.len() == TRIED_DICTIONARIES {
                break;
            } else if known.iter().all(|other| other.id != dictionary.id) {
                known.push(dictionary);
            }
        }
        let chosen = match open[&last].dictionary() {
            Ok(same) if self.is_steady() => Ok(same.bytes.clone()),
            _ => next_dictionary(&open[&last], record.uncompressed, &known),
        };
        drop(open);
        let chosen = chosen.map_err(failure("write", &self.dir, last))?;
        Ok(self.begin_with(&chosen))
    }

    /// Whether the last two files compress alike, so that training a dictionary would likely be in vain. It
    /// takes more CPU than compressing a small file.
    fn is_steady(&self) -> bool {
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
        self.compressors.clear();
        number
    }

    /// Subtracts a removed pointer from the record of its file.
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

    /// The emptiest file that is worth freeing, of those that are not `left`. That is so if moving its
    /// values frees more than it writes, or if all files together waste too much.
    pub(super) fn sparsest(&self, left: &BTreeSet<u64>, is_full: bool) -> Option<u64> {
        let part = if is_full { WASTE_PART_IF_FULL } else { WASTE_PART };
        // A new file may get a dictionary too, so that part is never gained.
        let waste = |it: &FileRecord| it.len.saturating_sub(it.used + DICTIONARY_MAX as u64);
        let files = || self.records.iter().filter(|(n, it)| it.used > 0 && !left.contains(n));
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
        if !std::mem::replace(&mut self.is_tidy, true) {
            self.tidy().map_err(|error| failed("flush", &self.dir, &error))?;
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

    /// Makes the new entries of a file durable, and its name. Returns their length.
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

    /// Removes a file that the tree on disk does not name.
    fn remove(&mut self, number: u64) {
        if self.records.last_key_value().is_some_and(|(last, _)| *last == number) {
            self.compressors.clear();
        }
        self.records.remove(&number);
        let file = self.open.write().remove(&number);
        let path = path_of(&self.dir, number);
        if file.is_some_and(|file| !file.is_new())
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove an unused file");
            self.is_tidy = false;
        }
    }

    /// Removes what lies beyond the records. This waits for the first flush, because a database that
    /// turns out to be damaged or outdated must stay as it is.
    fn tidy(&self) -> io::Result<()> {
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
                Some(file) => file.cut()?,
                None => fs::remove_file(&path)?,
            }
        }
        Ok(())
    }
}

/// Counts a pointer in the record of its file.
pub(super) fn add(record: &mut FileRecord, key: &[u8], location: Location) {
    record.used += entry_len(key, location);
    record.uncompressed += u64::from(location.len);
}

fn failed(doing: &'static str, path: &Path, error: &dyn std::fmt::Display) -> EngineError {
    EngineError { doing, cause: format!("{}: {error}", path.display()) }
}

/// Makes the error for a file.
pub(super) fn failure(
    doing: &'static str,
    dir: &Path,
    number: u64,
) -> impl Fn(io::Error) -> EngineError {
    move |error| failed(doing, &path_of(dir, number), &error)
}
