//! Corrects single flipped bits in a copy of sled's files. A leaf holds the tables and many rows, and the
//! metadata lead to all leaves, so one bit there would cost far more than one value. Their CRC-32 tells which
//! bit it is. A wrong correction fails the checksums of Kelson's pairs.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use super::sled::slabs;

/// The polynomial of CRC-32, with its bits reversed.
const POLYNOMIAL: u32 = 0xedb8_8320;
/// sled changes each checksum by this, so that zeros do not pass.
const MASK: u32 = 0xaf;
/// A frame of the metadata begins with its length in six bytes, and their checksum in two.
const HEAD_BYTES: usize = 8;

/// Copies the leaves and the metadata of the database in `from` to the new directory `to`.
pub(crate) fn copy_mended(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to.join("slabs"))?;
    fs::create_dir_all(to.join("metadata"))?;
    for (slot_bytes, slab) in slabs(from) {
        let mut input = BufReader::new(File::open(slab.path())?);
        let mut output = BufWriter::new(File::create(to.join("slabs").join(slab.file_name()))?);
        let mut slot = Vec::new();
        while input.by_ref().take(slot_bytes).read_to_end(&mut slot)? > 0 {
            mend(&mut slot);
            output.write_all(&slot)?;
            slot.clear();
        }
        output.flush()?;
    }
    let entries = match fs::read_dir(from.join("metadata")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            let mut bytes = fs::read(entry.path())?;
            mend_frames(&mut bytes);
            fs::write(to.join("metadata").join(entry.file_name()), bytes)?;
        }
    }
    Ok(())
}

fn mend_frames(mut rest: &mut [u8]) {
    let len_in = |head: u64| {
        let is_sound = crc32fast::hash(&head.to_le_bytes()[..6]) as u16 == (head >> 48) as u16;
        is_sound.then_some((head << 16 >> 16) as usize)
    };
    while let Some(head) = rest.first_chunk().map(|head| u64::from_le_bytes(*head)) {
        let len = len_in(head).or_else(|| (0..64).find_map(|bit| len_in(head ^ 1 << bit)));
        let split = len.and_then(|len| rest.split_at_mut_checked(HEAD_BYTES + len + 4));
        let Some((frame, later)) = split else { return };
        mend(frame);
        rest = later;
    }
}

/// Flips the one bit, if there is one, that keeps a block from matching the checksum at its end.
fn mend(block: &mut [u8]) {
    let Some((data, stored)) = block.split_last_chunk_mut::<4>() else { return };
    let actual = crc32fast::hash(data) ^ MASK;
    let difference = actual ^ u32::from_le_bytes(*stored);
    if difference.count_ones() <= 1 {
        *stored = actual.to_le_bytes();
        return;
    }
    // The difference that the last bit makes, and then that of each bit before it.
    let mut effect = POLYNOMIAL;
    for bit in (0..data.len() * 8).rev() {
        if effect == difference {
            data[bit / 8] ^= 1 << (bit % 8);
            return;
        }
        effect = effect >> 1 ^ if effect & 1 == 1 { POLYNOMIAL } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_single_bit_of_two_frames_is_corrected() {
        let frame = |len: u64| {
            let check = u64::from(crc32fast::hash(&len.to_le_bytes()[..6]) as u16);
            let mut frame = (check << 48 | len).to_le_bytes().to_vec();
            frame.extend((0..len).map(|at| at as u8));
            frame.extend((crc32fast::hash(&frame) ^ MASK).to_le_bytes());
            frame
        };
        let sound = [frame(40), frame(3)].concat();
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            mend_frames(&mut bytes);
            assert_eq!(bytes, sound, "bit {bit}");
        }
        let mut rng = fastrand::Rng::with_seed(1);
        for len in 0..200 {
            mend_frames(&mut Vec::from_iter((0..len).map(|_| rng.u8(..))));
        }
    }
}
