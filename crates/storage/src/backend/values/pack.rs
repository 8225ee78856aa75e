//! Packs values one by one, so that a read unpacks only what it returns. What values have in common
//! is in the dictionary of their file, which is learned from the file before it.

use std::borrow::Cow;
use std::io;

use zstd::zstd_safe::{self, CCtx, CDict};

use super::file::{ValueFile, damaged};
use crate::base::packed::{CHECKSUM_FRAME_LEN, DICTIONARY_MAX, Dictionary, append_checksum};

/// zstd level: the fastest, because each member packs each value.
const LEVEL: i32 = 1;
/// A value stays as it is unless packing saves this part of it.
const GAIN_PART: usize = 16;
/// About so many bytes of values make a dictionary. Learning takes time in proportion to them.
const SAMPLE_BYTES: u64 = 1 << 20;
/// Longer values gain little from a dictionary, and are no samples. Unit: bytes.
const SAMPLE_MAX: u32 = 128 << 10;
/// This part of the samples is not learned from, and shows which dictionary packs best.
const TRIAL_PART: usize = 5;

/// Packs the values for one file.
pub(super) struct Packer {
    context: CCtx<'static>,
    /// `None` packs faster than an empty dictionary.
    dictionary: Option<CDict<'static>>,
    packed: Vec<u8>,
}

impl Packer {
    pub(super) fn new(dictionary: &[u8]) -> io::Result<Self> {
        let prepare = || {
            CDict::try_create(dictionary, LEVEL)
                .ok_or_else(|| damaged("its dictionary cannot be used"))
        };
        let dictionary = (!dictionary.is_empty()).then(prepare).transpose()?;
        Ok(Self { context: CCtx::create(), dictionary, packed: Vec::new() })
    }

    /// The bytes for the file: fewer than those of the value, or the value itself.
    pub(super) fn pack<'a>(&mut self, value: &'a [u8], row_checksum: u32) -> Cow<'a, [u8]> {
        let packed = &mut self.packed;
        packed.clear();
        packed.shrink_to(SAMPLE_MAX as usize);
        packed.reserve(zstd_safe::compress_bound(value.len()));
        let result = match &self.dictionary {
            Some(dictionary) => self.context.compress_using_cdict(packed, value, dictionary),
            None => self.context.compress(packed, value, LEVEL),
        };
        let len = packed.len() + CHECKSUM_FRAME_LEN;
        if result.is_err() || len >= value.len() - value.len() / GAIN_PART {
            return Cow::Borrowed(value);
        }
        append_checksum(packed, row_checksum);
        Cow::Owned(packed.clone())
    }
}

/// Chooses the dictionary for the file after this one, which has about `unpacked_bytes` of values. It is
/// empty if they do not pack. A new one must be clearly better than the `known` ones, because each
/// stays in memory as long as any value needs it.
pub(super) fn next_dictionary(
    file: &ValueFile,
    unpacked_bytes: u64,
    known: &[&Dictionary],
) -> io::Result<Vec<u8>> {
    let (samples, sizes) = sample(file, unpacked_bytes)?;
    // Learning takes far longer than this trial. Values that do not pack alone may repeat each other.
    if matches!(Packer::new(&[])?.pack(&samples, 0), Cow::Borrowed(_)) {
        return Ok(Vec::new());
    }
    let (learned_sizes, trial_sizes) = sizes.split_at(sizes.len() - sizes.len() / TRIAL_PART);
    let (learned, trial) = samples.split_at(learned_sizes.iter().sum());
    // Each file has a copy, which must stay small beside its values.
    let len = DICTIONARY_MAX.min(samples.len() / 16);
    let new = zstd::dict::from_continuous(learned, learned_sizes, len).unwrap_or_default();
    let packed_len = |dictionary: &[u8]| {
        let (mut packer, mut rest) = (Packer::new(dictionary).ok()?, trial);
        trial_sizes
            .iter()
            .map(|size| Some(packer.pack(rest.split_off(..*size)?, 0).len()))
            .sum::<Option<usize>>()
    };
    let new_len = packed_len(&new).unwrap_or(trial.len());
    let tried = known.iter().filter_map(|it| Some((packed_len(&it.bytes)?, &it.bytes)));
    let best = tried.min_by_key(|(len, _)| *len).filter(|(len, _)| *len > 0);
    let best = best.filter(|(len, _)| len - len / GAIN_PART <= new_len);
    Ok(best.map_or(new, |(_, bytes)| bytes.clone()))
}

/// Values from all parts of a file, one after the other, and their lengths.
fn sample(file: &ValueFile, unpacked_bytes: u64) -> io::Result<(Vec<u8>, Vec<usize>)> {
    let stride = (unpacked_bytes.max(file.len()) / SAMPLE_BYTES).max(1);
    let (mut samples, mut sizes) = (Vec::new(), Vec::new());
    let (mut at, mut passed) = (file.first_entry()?, 0);
    while let Some(entry) = file.entry(at)?
        && (samples.len() as u64) < 2 * SAMPLE_BYTES
    {
        let (location, start) = (entry.location, samples.len());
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
