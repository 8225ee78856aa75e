//! The mode in which the files of a member are opened: read-only or read-write.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

/// How existing files are opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Nothing is written, so the files may be on a read-only mount.
    Read,
    /// The caller may write to the files later.
    Write,
}

impl Access {
    /// Opens an existing file.
    ///
    /// # Errors
    /// Returns the operating system's error if the file cannot be opened.
    pub fn open(self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(self == Self::Write).open(path)
    }

    /// Returns the `flock` operation that excludes writers in this mode. Readers take a shared
    /// lock, because NFS grants an exclusive lock only on a file that is open for writing.
    #[must_use]
    pub fn lock(self) -> rustix::fs::FlockOperation {
        match self {
            Self::Read => rustix::fs::FlockOperation::NonBlockingLockShared,
            Self::Write => rustix::fs::FlockOperation::NonBlockingLockExclusive,
        }
    }
}
