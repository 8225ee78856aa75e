//! Compresses values one by one, so that a read decompresses only what it returns. What values have in common
//! is in the dictionary of their file, which is learned from the file before it.

use std::borrow::Cow;
use std::io;

use zstd::zstd_safe::{self, CCtx, CParameter, DictAttachPref};

use super::file::{ValueFile, damaged};
use crate::base::compressed::{CHECKSUM_FRAME_LEN, DICTIONARY_MAX, Dictionary, append_checksum};

/// zstd level. Each member compresses each value, and each read decompresses it. This level leaves literals as
/// they are, which halves the time of a read. A pod then takes a quarter more bytes.
const LEVEL: i32 = -1;
/// Shortest repetition that zstd looks for, and the longest that it allows. Both directions take time for each
/// match, and shorter ones save a pod only 2 %. Unit: bytes.
const MATCH_MIN: u32 = 7;
/// A value stays as it is unless compression saves this part of it.
const GAIN_PART: usize = 16;
/// About so many bytes of values make a dictionary. Learning takes time in proportion to them.
const SAMPLE_BYTES: u64 = 1 << 20;
/// Longer values gain little from a dictionary, and are no samples. Unit: bytes.
const SAMPLE_MAX: u32 = 128 << 10;
/// This part of the samples is not learned from, and shows which dictionary compresses best.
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

    /// The bytes for the file: fewer than those of the value, or the value itself.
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

/// Chooses the dictionary for the file after this one, which has about `uncompressed_bytes` of values. It is
/// empty if they do not compress. A new one must be clearly better than the `known` ones, because each
/// stays in memory as long as any value needs it.
pub(super) fn next_dictionary(
    file: &ValueFile,
    uncompressed_bytes: u64,
    known: &[&Dictionary],
) -> io::Result<Vec<u8>> {
    let (samples, sizes) = sample(file, uncompressed_bytes)?;
    // Learning takes far longer than this test. Values that do not compress alone may repeat each other.
    if matches!(Compressor::new(&[])?.compress(&samples, 0), Cow::Borrowed(_)) {
        return Ok(Vec::new());
    }
    let (learned_sizes, test_sizes) = sizes.split_at(sizes.len() - sizes.len() / TEST_PART);
    let (learned, test) = samples.split_at(learned_sizes.iter().sum());
    // Each file has a copy, which must stay small beside its values.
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

/// Values from all parts of a file, one after the other, and their lengths.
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
            // Perhaps no row needs this entry any more. If one does, reading that row fails.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => samples.truncate(start),
            Err(error) => return Err(error),
        }
    }
    Ok((samples, sizes))
}
