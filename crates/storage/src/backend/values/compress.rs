//! Compresses each value separately, so that a read decompresses only the values that it returns.
//! Content that values have in common goes into the dictionary of their value file. That dictionary
//! is trained on the previous file.

use std::borrow::Cow;
use std::io;

use zstd::zstd_safe::{self, CCtx, CParameter, DictAttachPref};

use super::file::{ValueFile, damaged};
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

/// Compresses the values for one file.
pub(super) struct Compressor {
    context: CCtx<'static>,
    compressed: Vec<u8>,
}

impl Compressor {
    pub(super) fn new(dictionary: &[u8]) -> io::Result<Self> {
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

    /// Returns the bytes to store in the value file: the compressed value with its checksum, or the
    /// unchanged value if compression gains too little.
    pub(super) fn compress<'a>(&mut self, value: &'a [u8], row_checksum: u32) -> Cow<'a, [u8]> {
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
/// `uncompressed_bytes` of values in `file`. The dictionary is empty if the values do not compress.
/// A newly trained dictionary is chosen only if it is clearly better than all `known` dictionaries,
/// because each dictionary stays in memory as long as any value needs it.
pub(super) fn next_dictionary(
    file: &ValueFile,
    uncompressed_bytes: u64,
    known: &[&Dictionary],
) -> io::Result<Vec<u8>> {
    let (samples, sizes) = sample(file, uncompressed_bytes)?;
    // Test first whether the samples compress at all, because training takes far longer. The
    // samples are compressed together, because values that do not compress alone may still resemble
    // each other.
    if matches!(Compressor::new(&[])?.compress(&samples, 0), Cow::Borrowed(_)) {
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
