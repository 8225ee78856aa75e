//! Compresses each value separately, so that a read decompresses only the values that it returns.
//! Content that values have in common goes into the dictionary of their value file. That dictionary
//! is trained on the previous file.

use std::borrow::Cow;
use std::io;

use rayon::prelude::*;
use zstd::zstd_safe::{self, CCtx, CParameter, DictAttachPref};

use super::file::{ValueFile, damaged};
use crate::backend::pointer::SplitRow;
use crate::base::compressed::{CHECKSUM_FRAME_LEN, DICTIONARY_MAX, Dictionary, append_checksum};

/// The zstd compression level. Speed matters, because every member compresses every value, and
/// every read decompresses it. This level does not entropy-code literals, which halves the time of
/// a read, and makes a compressed Kubernetes pod a quarter larger.
const LEVEL: i32 = -1;
/// The minimum match length for zstd, set to the highest value that zstd allows. Each match costs
/// time in both compression and decompression, and shorter matches would shrink a Kubernetes pod by
/// only 2 %. Unit: bytes.
const MATCH_MIN: u32 = 7;
/// A value is stored uncompressed unless compression saves more than its length divided by this
/// number.
const GAIN_PART: usize = 16;
/// The approximate number of sample bytes on which a dictionary is trained. Training time is
/// proportional to this number.
const SAMPLE_BYTES: u64 = 1 << 20;
/// Values longer than this are not used as training samples, because they gain little from a
/// dictionary. Unit: bytes.
const SAMPLE_MAX: u32 = 128 << 10;
/// One in this many samples is held out from training, and is used to test which dictionary
/// compresses best.
const TEST_PART: usize = 5;
/// A large write is compressed in parallel, with one thread per `PART_BYTES` of values and at most
/// `PARTS_MAX` threads.
const PART_BYTES: usize = 1 << 20;
const PARTS_MAX: usize = 4;
/// The relative change of the compression ratio at which a new dictionary is trained.
pub(super) const RATIO_CHANGE: f64 = 0.125;

/// The compressors for one dictionary, one for each parallel part of a write. They are created on
/// demand.
#[derive(Default)]
pub(super) struct Compressors(Vec<Compressor>);

impl Compressors {
    /// Returns the bytes to store for each row: the compressed value with its checksum, or the
    /// unchanged value if compression gains too little. `dictionary` must be the same in each call.
    pub(super) fn compress<'a>(
        &mut self,
        dictionary: &Dictionary,
        rows: &[SplitRow<'a>],
    ) -> io::Result<Vec<Cow<'a, [u8]>>> {
        let bytes: usize = rows.iter().map(|row| row.moved().len()).sum();
        let parts = (bytes / PART_BYTES).clamp(1, PARTS_MAX);
        while self.0.len() < parts {
            self.0.push(Compressor::new(&dictionary.bytes)?);
        }
        let parts = rows.par_chunks(rows.len().div_ceil(parts)).zip(&mut self.0);
        let compressed = parts.flat_map_iter(|(rows, compressor)| {
            rows.iter().map(|row| compressor.compress(row.moved(), row.checksum()))
        });
        Ok(compressed.collect())
    }
}

struct Compressor {
    context: CCtx<'static>,
    compressed: Vec<u8>,
}

impl Compressor {
    fn new(dictionary: &[u8]) -> io::Result<Self> {
        let unusable = || damaged("its dictionary cannot be used");
        let mut context = CCtx::create();
        // By default, zstd copies the tables of the dictionary for each value above 8 KiB.
        let attach = CParameter::ForceAttachDict(DictAttachPref::ForceAttach);
        for parameter in
            [CParameter::CompressionLevel(LEVEL), CParameter::MinMatch(MATCH_MIN), attach]
        {
            context.set_parameter(parameter).map_err(|_| unusable())?;
        }
        context.load_dictionary(dictionary).map_err(|_| unusable())?;
        Ok(Self { context, compressed: Vec::new() })
    }

    fn compress<'a>(&mut self, value: &'a [u8], row_checksum: u32) -> Cow<'a, [u8]> {
        let compressed = &mut self.compressed;
        compressed.clear();
        compressed.shrink_to(SAMPLE_MAX as usize);
        compressed.reserve(zstd_safe::compress_bound(value.len()));
        let result = self.context.compress2(compressed, value);
        let len = compressed.len() + CHECKSUM_FRAME_LEN;
        if result.is_err() || len >= value.len() - value.len() / GAIN_PART {
            return Cow::Borrowed(value);
        }
        append_checksum(compressed, row_checksum);
        Cow::Owned(compressed.clone())
    }
}

/// Chooses the dictionary for the value file that follows `file`, by sampling the roughly
/// `uncompressed_bytes` of values in `file`. See [`choose_dictionary`].
pub(super) fn next_dictionary(
    file: &ValueFile,
    uncompressed_bytes: u64,
    known: &[&Dictionary],
) -> io::Result<Vec<u8>> {
    let (samples, sizes) = sample(file, uncompressed_bytes)?;
    choose_dictionary(&samples, &sizes, known)
}

/// Chooses a dictionary for the values of these rows. See [`choose_dictionary`].
pub(super) fn dictionary_for(rows: &[SplitRow<'_>], known: &[&Dictionary]) -> io::Result<Vec<u8>> {
    let values = rows.iter().map(SplitRow::moved).filter(|it| it.len() <= SAMPLE_MAX as usize);
    let bytes: usize = values.clone().map(<[u8]>::len).sum();
    let samples = Vec::from_iter(values.step_by((bytes / SAMPLE_BYTES as usize).max(1)));
    choose_dictionary(&samples.concat(), &Vec::from_iter(samples.iter().map(|it| it.len())), known)
}

/// Chooses a dictionary for values like the concatenated `samples`, whose lengths are `sizes`. The
/// dictionary is empty if the values do not compress. A newly trained dictionary is chosen only if
/// it is clearly better than all `known` dictionaries, because each dictionary stays in memory as
/// long as any value needs it.
fn choose_dictionary(
    samples: &[u8],
    sizes: &[usize],
    known: &[&Dictionary],
) -> io::Result<Vec<u8>> {
    // Test first whether the samples compress at all, because training takes far longer. The
    // samples are compressed together, because values that do not compress alone may still resemble
    // each other.
    if matches!(Compressor::new(&[])?.compress(samples, 0), Cow::Borrowed(_)) {
        return Ok(Vec::new());
    }
    let (learned_sizes, test_sizes) = sizes.split_at(sizes.len() - sizes.len() / TEST_PART);
    let (learned, test) = samples.split_at(learned_sizes.iter().sum());
    // Every value file stores a copy of its dictionary, so the dictionary must stay small relative
    // to the file's values.
    let len = DICTIONARY_MAX.min(samples.len() / 16);
    let new = zstd::dict::from_continuous(learned, learned_sizes, len).unwrap_or_default();
    let compressed_len = |dictionary: &[u8]| {
        let mut compressor = Compressor::new(dictionary).ok()?;
        let mut rest = test;
        test_sizes
            .iter()
            .map(|size| Some(compressor.compress(rest.split_off(..*size)?, 0).len()))
            .sum::<Option<usize>>()
    };
    let new_len = compressed_len(&new).unwrap_or(test.len());
    let tried = known.iter().filter_map(|it| Some((compressed_len(&it.bytes)?, &it.bytes)));
    let best = tried.min_by_key(|(len, _)| *len).filter(|(len, _)| *len > 0);
    let best = best.filter(|(len, _)| len - len / GAIN_PART <= new_len);
    Ok(best.map_or(new, |(_, bytes)| bytes.clone()))
}

/// Samples values evenly from the whole file. Returns the concatenated samples and their lengths.
fn sample(file: &ValueFile, uncompressed_bytes: u64) -> io::Result<(Vec<u8>, Vec<usize>)> {
    let stride = (uncompressed_bytes.max(file.len()) / SAMPLE_BYTES).max(1);
    let mut samples = Vec::new();
    let mut sizes = Vec::new();
    let mut at = file.first_entry()?;
    let mut passed = 0;
    while let Some(entry) = file.entry(at)?
        && (samples.len() as u64) < 2 * SAMPLE_BYTES
    {
        let location = entry.location;
        let start = samples.len();
        at = entry.end();
        passed += u64::from(location.len);
        if location.len > SAMPLE_MAX || start as u64 * stride > passed {
            continue;
        }
        match file.read_value(location, &mut samples) {
            Ok(()) => sizes.push(location.len as usize),
            // Skip a damaged entry, which may no longer be in use. If a row does refer to the
            // entry, reading that row reports the damage.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => samples.truncate(start),
            Err(error) => return Err(error),
        }
    }
    Ok((samples, sizes))
}
