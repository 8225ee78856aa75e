//! The readers and writers through which backups are streamed. They compute hashes, or keep the
//! data out of the page cache.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use aws_lc_rs::digest::{Context, Digest, SHA256};
use rustix::fs::{Advice, fadvise};

/// Called with the number of bytes after each step of a long work, so that the caller can pause or,
/// with an error, stop.
pub type AfterBytes<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// Bytes that are synced together. More of them at once would delay the syncs of the log, if it is on
/// the same disk.
const SYNC_BYTES: u64 = 4 << 20;

/// Returns the SHA-256 of the concatenation of `parts`.
pub(super) fn sha256<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Digest {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }
    context.finish()
}

/// Computes size and SHA-256 of what passes.
pub(super) struct Hashed<T> {
    inner: T,
    sha256: Context,
    pub(super) bytes: u64,
}

impl<T> Hashed<T> {
    pub(super) fn new(inner: T) -> Self {
        Self { inner, sha256: Context::new(&SHA256), bytes: 0 }
    }

    fn add(&mut self, passed: &[u8]) {
        self.sha256.update(passed);
        self.bytes += passed.len() as u64;
    }

    pub(super) fn into_inner(self) -> T {
        self.inner
    }

    /// The SHA-256 so far, in hexadecimal digits.
    pub(super) fn sha256(&self) -> String {
        hex::encode(self.sha256.clone().finish())
    }
}

impl<T: Read> Read for Hashed<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.add(&buffer[..read]);
        Ok(read)
    }
}

impl<T: Write> Write for Hashed<T> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(buffer)?;
        self.add(&buffer[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Counts what is written.
pub(super) struct Counted<W>(pub(super) W, pub(super) u64);

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.0.write(buffer).inspect(|written| self.1 += *written as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Creates a file that must not exist yet. Only its owner may read it, because backups contain
/// password hashes.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// A file that is synced in small steps.
#[derive(Debug)]
pub(super) struct SteadyFile {
    file: File,
    unsynced: u64,
}

impl SteadyFile {
    /// See [`create_private`].
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: create_private(path)?, unsynced: 0 })
    }

    /// Syncs what is left.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Lets the next reader get the file from the disk, not from the memory of this machine.
    pub(super) fn forget(&self) {
        let _is_only_a_hint = fadvise(&self.file, 0, None, Advice::DontNeed);
    }
}

impl Write for SteadyFile {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.file.write(buffer)?;
        self.unsynced += written as u64;
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
