//! Turns I/O errors into ordinary data damage, for `--skip-damaged`. This module builds a view of a
//! member's directory, which has a symbolic link to each fully readable file, and a copy of each
//! other file with zeros in place of its bad blocks. The checksums then detect those blocks like
//! any other damage.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use super::recover::SET_ASIDE;
use crate::base::error::{OpenError, is_bad_block};

/// The granularity at which the kernel reads a file and reports read errors. Unit: bytes.
const BLOCK_BYTES: u64 = 4096;
const READ_BYTES: usize = 1 << 20;

/// Creates the directory `to` as a readable view of the directory `from`. Returns the paths below
/// `from` that have bad blocks. A file or directory that cannot be read at all is left out of the
/// view. This call blocks.
///
/// # Errors
/// A file cannot be read for another reason, or the view cannot be written.
pub fn readable_view(from: &Path, to: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let mut unreadable = Vec::new();
    add(from, to, &mut unreadable)?;
    Ok(unreadable)
}

fn add(from: &Path, to: &Path, unreadable: &mut Vec<PathBuf>) -> Result<(), OpenError> {
    let mut children = Vec::new();
    match add_one(from, to, &mut children) {
        Ok(Readable::Whole) => {}
        Ok(Readable::Partly) => unreadable.push(from.to_owned()),
        Err(error) if is_bad_block(&error) => unreadable.push(from.to_owned()),
        // Skip a dangling symbolic link.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(OpenError::io("copy", from, error)),
    }
    children.retain(|name| !name.to_string_lossy().starts_with(SET_ASIDE));
    children.iter().try_for_each(|name| add(&from.join(name), &to.join(name), unreadable))
}

#[derive(Debug, PartialEq, Eq)]
enum Readable {
    Whole,
    Partly,
}

/// Adds one file or directory to the view. A directory is created empty, and the names of its
/// entries are appended to `children`.
fn add_one(from: &Path, to: &Path, children: &mut Vec<PathBuf>) -> io::Result<Readable> {
    let about = fs::metadata(from)?;
    if about.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            if !super::dir::is_foreign(&name.to_string_lossy()) {
                children.push(name.into());
            }
        }
    } else if about.is_file() {
        let file = File::open(from)?;
        let read_at = |buffer: &mut [u8], offset| file.read_at(buffer, offset);
        let mut has_bytes = false;
        let note = |_: &[u8], _| {
            has_bytes = true;
            Ok(())
        };
        if read_blocks(read_at, about.len(), note)? == Readable::Partly {
            if has_bytes {
                let copy = File::create_new(to)?;
                copy.set_len(about.len())?;
                read_blocks(read_at, about.len(), |bytes, offset| {
                    copy.write_all_at(bytes, offset)
                })?;
            }
            return Ok(Readable::Partly);
        }
        symlink(std::path::absolute(from)?, to)?;
    }
    Ok(Readable::Whole)
}

/// Passes each readable part of a file of `len` bytes to `each`, with its offset.
fn read_blocks(
    read_at: impl Fn(&mut [u8], u64) -> io::Result<usize>,
    len: u64,
    mut each: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<Readable> {
    let mut buffer = vec![0; READ_BYTES];
    let mut wanted = READ_BYTES;
    let mut offset = 0;
    let mut readable = Readable::Whole;
    loop {
        match read_at(&mut buffer[..wanted], offset) {
            Ok(0) => return Ok(readable),
            Ok(read) => {
                each(&buffer[..read], offset)?;
                offset += read as u64;
                wanted = READ_BYTES.min(2 * wanted);
            }
            Err(error) if !is_bad_block(&error) => return Err(error),
            // A long read may fail as a whole, so only a read of one block proves which block is
            // bad.
            Err(_) if wanted > BLOCK_BYTES as usize => wanted = BLOCK_BYTES as usize,
            Err(_) => {
                offset = (offset + 1).next_multiple_of(BLOCK_BYTES);
                readable = Readable::Partly;
            }
        }
        if offset >= len && readable == Readable::Partly {
            return Ok(readable);
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn only_the_bad_blocks_are_left_out() {
        let len = 600 * BLOCK_BYTES + 7;
        for bad in [&[][..], &[0], &[1, 2, 300], &[599, 600]] {
            let read_at = |buffer: &mut [u8], offset: u64| {
                let end = len.min(offset + buffer.len() as u64);
                let blocks = offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
                let is_bad = bad.iter().any(|block| blocks.contains(block));
                if is_bad { Err(Errno::IO.into()) } else { Ok((end - offset) as usize) }
            };
            let mut copied = vec![false; len as usize];
            let readable = read_blocks(read_at, len, |bytes, offset| {
                copied[offset as usize..][..bytes.len()].fill(true);
                Ok(())
            });
            assert_eq!(readable.expect("reads") == Readable::Whole, bad.is_empty());
            for (number, block) in (0..).zip(copied.chunks(BLOCK_BYTES as usize)) {
                assert!(block.iter().all(|is_copied| *is_copied != bad.contains(&number)));
            }
        }
        assert!(read_blocks(|_, _| Err(Errno::NOMEM.into()), len, |_, _| Ok(())).is_err());
    }
}
