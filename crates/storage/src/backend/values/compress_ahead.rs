//! Compresses the long rows of an import before they reach the database. Another thread can
//! therefore compress while the database waits for the disk. The dictionaries are trained on the
//! rows that they will compress, because those rows are already known.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::compress::{Compressors, RATIO_CHANGE, dictionary_for};
use crate::backend::engine::{CompressedRow, CompressedRows};
use crate::backend::pointer::{Location, SplitRow};
use crate::base::compressed::{CompressedValue, Dictionary};

/// A dictionary is trained again once the length of all values has grown by this factor, because a
/// small beginning is a poor sample. Training is repeated at least every `TRAINED_BYTES_MAX`.
const TRAINED_GROWTH: u64 = 8;
const TRAINED_BYTES_MAX: u64 = 256 << 20;
/// A changed compression ratio causes a training at most once per this many bytes, because training
/// takes as long as compressing about 10 MB.
const TRAINED_BYTES_MIN: u64 = 32 << 20;

pub(crate) struct CompressAhead {
    dictionary: Arc<Dictionary>,
    compressors: Compressors,
    /// The uncompressed length of all values so far.
    bytes: u64,
    /// The value of `bytes` after the batch on which the last training was done.
    trained_at: u64,
    /// The compression ratios of that batch, and of the last batch.
    trained_ratio: f64,
    last_ratio: f64,
}

impl Default for CompressAhead {
    fn default() -> Self {
        Self {
            dictionary: Dictionary::new(Vec::new()),
            compressors: Compressors::default(),
            bytes: 0,
            trained_at: 0,
            trained_ratio: 1.0,
            last_ratio: 1.0,
        }
    }
}

impl CompressAhead {
    /// Converts the pairs of long rows to the form that `Backend::write_compressed` takes.
    pub(crate) fn compress(&mut self, pairs: &[(Bytes, Bytes)]) -> io::Result<CompressedRows> {
        if pairs.is_empty() {
            return Ok(Vec::new());
        }
        let rows = Vec::from_iter(pairs.iter().map(|(_, value)| SplitRow::of(value)));
        let len: usize = rows.iter().map(|row| row.moved().len()).sum();
        self.bytes += len as u64;
        let is_trained = self.is_training_due();
        if is_trained {
            self.dictionary = Dictionary::new(dictionary_for(&rows, &[&self.dictionary])?);
            self.compressors = Compressors::default();
            self.trained_at = self.bytes;
        }
        let stored = self.compressors.compress(&self.dictionary, &rows)?;
        self.last_ratio = stored.iter().map(|it| it.len()).sum::<usize>() as f64 / len as f64;
        if is_trained {
            self.trained_ratio = self.last_ratio;
        }
        let converted = pairs.iter().zip(&rows).zip(stored).map(|(((key, value), row), stored)| {
            let bytes = match stored {
                Cow::Borrowed(unchanged) => value.slice_ref(unchanged),
                Cow::Owned(compressed) => compressed.into(),
            };
            let len = u32::try_from(row.moved().len()).expect("no row has 4 GiB");
            // The database replaces this location when it stores the value.
            let location = Location { file: 0, offset: 0, stored_len: bytes.len() as u32, len };
            let value = CompressedValue { bytes, len, dictionary: self.dictionary.clone() };
            (key.clone(), CompressedRow { pointer: row.pointer(key, location).into(), value })
        });
        Ok(converted.collect())
    }

    fn is_training_due(&self) -> bool {
        let since = self.bytes - self.trained_at;
        let has_changed = (self.last_ratio / self.trained_ratio - 1.0).abs() >= RATIO_CHANGE;
        let interval = if has_changed { TRAINED_BYTES_MIN } else { TRAINED_BYTES_MAX };
        since >= interval || self.bytes >= self.trained_at.saturating_mul(TRAINED_GROWTH)
    }
}
