//! Decodes the files of sled 1.0.0-alpha.124. sled rewrites its metadata whenever it opens a
//! database, and has no read-only mode, so a reader that must change nothing cannot use sled
//! itself.
//!
//! - `metadata/` has a snapshot and logs. Each file is a sequence of frames, and each frame is a
//!   compressed list of records that say where a leaf is stored.
//! - `slabs/N` is an array of slots of N bytes. A slot holds one compressed leaf.
//!
//! Frames and slots end with a CRC-32. The checksum can also locate a single flipped bit, which
//! [`mend`] then corrects. If a correction is wrong, the checksums of Kelson's own pairs detect
//! that.

use std::io::Read;

use super::Stored;

/// The polynomial of CRC-32, with its bits reversed.
const POLYNOMIAL: u32 = 0xedb8_8320;
/// sled applies this mask to each checksum, so that a block of zeros is invalid.
const MASK: u32 = 0xaf;
/// The length of a frame's header, which holds the frame's length in six bytes and a checksum of
/// that length in two bytes.
const HEAD_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
const SLABS: u8 = 78;

/// The position of a leaf in the slabs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    /// The size of the slot in bytes, which is also the name of the slab file that contains the
    /// slot.
    pub(super) bytes: u64,
    pub(super) number: u64,
}

/// One record of sled's metadata, which says where a leaf is now stored, or that the leaf was
/// freed.
pub(super) struct Record {
    pub(super) leaf_id: u64,
    pub(super) collection: u64,
    /// `None` if the leaf was freed.
    pub(super) slot: Option<Slot>,
    pub(super) low_key: Stored,
}

/// The pairs of one key range, in key order.
pub(super) struct Leaf {
    pub(super) low_key: Stored,
    /// The first key after the range. `None` in the last leaf.
    pub(super) end: Option<Stored>,
    pub(super) pairs: Vec<(Stored, Stored)>,
    /// The number of times that this leaf has been modified.
    pub(super) version: u64,
}

/// The slot size of a slab: four sizes for each power of two up to 64 KiB, and about two above
/// that.
fn slot_bytes(slab: u8) -> Option<u64> {
    Some(match u64::from(slab) {
        slab @ ..=40 => (4 + slab % 4) << (4 + slab / 4),
        slab @ 41..=44 => (slab - 38) << 15,
        _ if slab >= SLABS => return None,
        slab => (2 + (slab - 45) % 2) << (17 + (slab - 45) / 2),
    })
}

/// Whether a block matches the checksum at its end.
pub(super) fn is_intact(block: &[u8]) -> bool {
    let parts = block.split_last_chunk::<CHECKSUM_BYTES>();
    parts.is_some_and(|(data, stored)| crc32fast::hash(data) ^ MASK == u32::from_le_bytes(*stored))
}

/// Corrects a single-bit error in a block that ends with its checksum. The block is left unchanged
/// if it is intact, or if no single flipped bit explains the mismatch.
pub(super) fn mend(block: &mut [u8]) {
    let Some((data, stored)) = block.split_last_chunk_mut::<CHECKSUM_BYTES>() else { return };
    let actual = crc32fast::hash(data) ^ MASK;
    let difference = actual ^ u32::from_le_bytes(*stored);
    if difference.count_ones() <= 1 {
        *stored = actual.to_le_bytes();
        return;
    }
    // `effect` is the change of the checksum that flipping one bit causes. The loop computes it for
    // the last bit first, and then for each earlier bit.
    let mut effect = POLYNOMIAL;
    for bit in (0..data.len() * 8).rev() {
        if effect == difference {
            data[bit / 8] ^= 1 << (bit % 8);
            return;
        }
        effect = effect >> 1 ^ if effect & 1 == 1 { POLYNOMIAL } else { 0 };
    }
}

fn head_of(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().map(|head| u64::from_le_bytes(*head))
}

/// Returns the total length of the frame with the header `head`, or `None` if the header fails its
/// checksum.
fn frame_len(head: u64) -> Option<usize> {
    let is_valid = crc32fast::hash(&head.to_le_bytes()[..6]) as u16 == (head >> 48) as u16;
    is_valid.then_some(HEAD_BYTES + (head << 16 >> 16) as usize + CHECKSUM_BYTES)
}

/// The intact frame at the start of `bytes`.
fn frame_at(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(..frame_len(head_of(bytes)?)?).filter(|frame| is_intact(frame))
}

/// Returns the frames of a file that precede the first invalid frame. sled treats an invalid frame
/// as a torn write, and also stops there.
pub(super) fn frames(mut file: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || frame_at(file).inspect(|frame| file = &file[frame.len()..]))
}

/// Returns the file without its damage: single flipped bits are corrected, and other invalid bytes
/// are left out.
pub(super) fn mend_frames(mut file: &[u8]) -> Vec<u8> {
    let mut mended = Vec::with_capacity(file.len());
    while let Some(head) = head_of(file) {
        let len = frame_len(head).or_else(|| (0..64).find_map(|bit| frame_len(head ^ 1 << bit)));
        let mut frame = len.and_then(|len| file.get(..len)).unwrap_or_default().to_vec();
        mend(&mut frame);
        let next = if is_intact(&frame) {
            mended.extend_from_slice(&frame);
            Some(frame.len())
        } else {
            (1..file.len()).find(|at| frame_at(&file[*at..]).is_some())
        };
        file = next.map_or(&[], |at| &file[at..]);
    }
    mended
}

/// The records of a frame from [`frames`]. `None` if the frame is malformed.
pub(super) fn decode_frame(frame: &[u8]) -> Option<Vec<Record>> {
    parse_records(&decompress(&frame[HEAD_BYTES..])?)
}

/// The leaf in a slot. `None` if the slot is damaged.
pub(super) fn decode_slot(slot: &[u8]) -> Option<Leaf> {
    parse_leaf(&is_intact(slot).then(|| decompress(slot))??)
}

fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    let mut decoder = zstd::stream::read::Decoder::with_buffer(bytes).ok()?.single_frame();
    decoder.read_to_end(&mut plain).ok().map(|_| plain)
}

fn take_number(rest: &mut &[u8]) -> Option<u64> {
    head_of(rest.split_off(..8)?)
}

fn take_bytes(rest: &mut &[u8]) -> Option<Stored> {
    let len = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..len).map(Stored::from)
}

fn parse_records(mut rest: &[u8]) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    while !rest.is_empty() {
        let leaf_id = take_number(&mut rest)?;
        let collection = take_number(&mut rest)?;
        // The first byte of a leaf's encoded location is the number of the slab plus one.
        let location = take_number(&mut rest)?;
        let slot = match ((location >> 56) as u8).checked_sub(1) {
            Some(slab) => Some(Slot { bytes: slot_bytes(slab)?, number: location << 8 >> 8 }),
            None => None,
        };
        records.push(Record { leaf_id, collection, slot, low_key: take_bytes(&mut rest)? });
    }
    Some(records)
}

fn parse_leaf(mut rest: &[u8]) -> Option<Leaf> {
    let rest = &mut rest;
    let low_key = take_bytes(rest)?;
    let end = if *rest.split_off_first()? == 0 { None } else { Some(take_bytes(rest)?) };
    // This release of sled has a field for the length of a common key prefix, but always leaves it
    // at 0.
    take_number(rest).filter(|prefix_len| *prefix_len == 0)?;
    let pairs = (0..take_number(rest)?).map(|_| Some((take_bytes(rest)?, take_bytes(rest)?)));
    let pairs = pairs.collect::<Option<_>>()?;
    let _memory_bytes = take_number(rest)?;
    Some(Leaf { low_key, end, pairs, version: take_number(rest)? })
}

/// Body of the fuzz target.
pub(crate) fn fuzz(data: &[u8]) {
    frames(&mend_frames(data)).for_each(|frame| drop(decode_frame(frame)));
    drop((decode_slot(data), parse_records(data), parse_leaf(data)));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::backend::engine::Backend;
    use crate::backend::engine::sled::{SledBackend, slabs};

    fn frame(len: u64) -> Vec<u8> {
        let check = u64::from(crc32fast::hash(&len.to_le_bytes()[..6]) as u16);
        let mut frame = (check << 48 | len).to_le_bytes().to_vec();
        frame.extend((0..len).map(|at| at as u8));
        frame.extend((crc32fast::hash(&frame) ^ MASK).to_le_bytes());
        frame
    }

    #[test]
    fn each_single_bit_of_two_frames_is_corrected() {
        let sound = [frame(40), frame(3)].concat();
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(frames(&bytes).count() < 2, "bit {bit}");
            assert_eq!(mend_frames(&bytes), sound, "bit {bit}");
        }
    }

    #[test]
    fn a_zeroed_frame_costs_no_other_frame() {
        let file = [frame(9), vec![0; 100], frame(3)].concat();
        assert_eq!(frames(&file).count(), 1);
        assert_eq!(mend_frames(&file), [frame(9), frame(3)].concat());
    }

    #[test]
    fn the_slot_sizes_are_the_names_of_the_files_that_sled_creates() {
        let temp = tempfile::tempdir().expect("a directory");
        Box::new(SledBackend::open(temp.path(), 1 << 20).expect("opens")).close();
        let created = BTreeSet::from_iter(slabs(temp.path()).map(|(bytes, _)| bytes));
        assert!((0..=u8::MAX).filter_map(slot_bytes).eq(created));
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic() {
        let mut rng = fastrand::Rng::with_seed(1);
        for len in 0..400 {
            // Generate mostly zeros, so that some of the length fields are small enough to be
            // valid.
            let mut byte = || if rng.u8(..8) == 0 { rng.u8(..12) } else { 0 };
            fuzz(&Vec::from_iter((0..len).map(|_| byte())));
        }
    }
}
