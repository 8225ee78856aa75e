//! Reads values from value files without relying on the tree's records of those files, in order to
//! salvage a damaged state.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;

use super::file::{ValueFile, path_of};
use super::reader::{ValueReader, pointer_in};
use crate::backend::keys;
use crate::base::access::Access;
use crate::base::types::Row;

/// The part of a row that could be recovered from a damaged state.
pub(crate) enum Rescued {
    Whole(Row),
    WithoutValue(Row),
    Nothing,
}

/// Reads the value files of one damaged generation, and opens each file when a pointer first refers
/// to it.
pub(crate) struct SalvageReader {
    reader: ValueReader,
    open: BTreeMap<u64, ValueFile>,
}

impl SalvageReader {
    pub(crate) fn of(generation: &Path) -> Self {
        let reader =
            ValueReader::new(generation.join(super::DIR), Default::default(), Access::Read);
        Self { reader, open: BTreeMap::new() }
    }

    /// Recovers as much as possible of the row that the tree stores as the pair of `key` and
    /// `stored`.
    ///
    /// # Errors
    /// The operating system fails to read a value file.
    pub(crate) fn rescue(&mut self, key: &[u8], stored: &[u8]) -> io::Result<Rescued> {
        let whole = |value| keys::decode_row(key, value).map_or(Rescued::Nothing, Rescued::Whole);
        let pointer = match pointer_in(key, stored) {
            Ok(Some(pointer)) => pointer,
            Ok(None) => return Ok(whole(Bytes::copy_from_slice(stored))),
            Err(_) => return Ok(Rescued::Nothing),
        };
        let number = pointer.location.file;
        if !self.open.contains_key(&number) {
            let dir = &self.reader.dir;
            let len = path_of(dir, number).metadata().map(|file| file.len());
            match len.and_then(|len| ValueFile::open(dir, number, len, Access::Read)) {
                Ok(file) => drop(self.open.insert(number, file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        let error = match self.reader.read(&self.open, key, &pointer) {
            Ok(value) => return Ok(whole(value.into())),
            Err(error) => error,
        };
        if let Some(error) = error.os_error() {
            return Err(error);
        }
        Ok(match keys::parse_row_key(key) {
            Ok((key, tombstone)) if pointer.has_fields() => Rescued::WithoutValue(Row {
                key,
                tombstone,
                kv: Bytes::copy_from_slice(pointer.kept),
            }),
            _ => Rescued::Nothing,
        })
    }
}
