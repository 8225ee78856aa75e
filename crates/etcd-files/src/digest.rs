//! Checks the SHA-256 digest at the end of a snapshot file, in a file or in a stream.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};

use super::EtcdFileError;

/// Length of the digest at the end of a snapshot file.
const DIGEST_LEN: usize = 32;
/// etcd's tools assume a digest if the file length divided by this number leaves a remainder of
/// `DIGEST_LEN`.
const SECTOR: u64 = 512;
/// The size of one read, which is small enough to stay in the CPU cache. Unit: bytes.
const READ_BYTES: usize = 256 << 10;

/// Result of checking the digest at the end of a snapshot file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DigestCheck {
    /// The digest matches the file.
    Fits,
    /// There is no digest: the file was copied from a data directory.
    Missing,
    /// The digest does not match: the file is not what was saved.
    Differs {
        /// The digest at the end of the file.
        expected: [u8; 32],
        /// The digest computed from the file.
        found: [u8; 32],
    },
}

/// Hashes a snapshot file of unknown length while its bytes pass.
pub struct DigestChecker {
    hash: Context,
    /// The last `DIGEST_LEN` bytes, which are not hashed yet, because they may be the digest.
    held: Vec<u8>,
    len: u64,
}

impl Default for DigestChecker {
    fn default() -> Self {
        Self { hash: Context::new(&SHA256), held: Vec::new(), len: 0 }
    }
}

impl DigestChecker {
    /// Adds the next bytes of the file.
    pub fn add(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        let (front, back) = bytes.split_at(bytes.len().saturating_sub(DIGEST_LEN));
        let released = (self.held.len() + back.len()).saturating_sub(DIGEST_LEN);
        self.hash.update(self.held.drain(..released).as_slice());
        self.hash.update(front);
        self.held.extend_from_slice(back);
    }

    /// Returns the result for a file that ends here.
    #[must_use]
    pub fn finish(self) -> DigestCheck {
        if !is_len_with_digest(self.len) {
            return DigestCheck::Missing;
        }
        let expected: [u8; 32] = self.held.try_into().expect("the file has at least 32 bytes");
        let found = self.hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
        if found == expected { DigestCheck::Fits } else { DigestCheck::Differs { expected, found } }
    }
}

impl Write for DigestChecker {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.add(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_len_with_digest(len: u64) -> bool {
    len % SECTOR == DIGEST_LEN as u64
}

/// Whether a file has the length of a saved snapshot, which no database of a member has.
#[must_use]
pub fn has_digest(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| is_len_with_digest(file.len()))
}

/// Checks the digest at the end of a snapshot file. Reads the whole file, if it has a digest.
///
/// # Errors
/// The file cannot be read.
pub fn check_digest(path: &Path) -> Result<DigestCheck, EtcdFileError> {
    let failed = |error| EtcdFileError::io("read", path, error);
    let file = File::open(path).map_err(|error| EtcdFileError::io("open", path, error))?;
    if !is_len_with_digest(file.metadata().map_err(failed)?.len()) {
        return Ok(DigestCheck::Missing);
    }
    let mut checker = DigestChecker::default();
    io::copy(&mut BufReader::with_capacity(READ_BYTES, file), &mut checker).map_err(failed)?;
    Ok(checker.finish())
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn the_result_does_not_depend_on_how_the_bytes_arrive() {
        let content = Vec::from_iter((0..1024_u32).map(|n| (n % 251) as u8));
        let sound = [&content[..], &Sha256::digest(&content)].concat();
        for step in (1..70).chain([1024, 2000]) {
            let check = |file: &[u8]| {
                let mut checker = DigestChecker::default();
                file.chunks(step).for_each(|bytes| checker.add(bytes));
                checker.finish()
            };
            assert_eq!(check(&sound), DigestCheck::Fits, "steps of {step}");
            assert_eq!(check(&content), DigestCheck::Missing, "steps of {step}");
            for at in [0, 1023, 1024, 1055] {
                let mut damaged = sound.clone();
                damaged[at] ^= 1;
                assert!(matches!(check(&damaged), DigestCheck::Differs { .. }), "{step}, {at}");
            }
        }
    }
}
