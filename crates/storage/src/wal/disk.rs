//! The file operations of the log, as traits.
//!
//! [`RealDisk`] makes system calls. [`super::SimDisk`] keeps files in memory, records all calls and
//! fails on demand, so tests can simulate a power cut between any two calls. Implementations do not
//! retry.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Advice, fadvise};

use crate::base::access::Access;

/// The largest folio (group of contiguous pages) that Linux uses for a file in the page cache.
/// Unit: bytes.
const FOLIO_MAX: u64 = 2 << 20;

/// The directory and file operations that the log uses.
///
/// All calls block. None of them is retried by the implementation.
pub trait Disk: Send + Sync + 'static {
    /// Creates a directory and its missing parents (mode 0700), and makes their names durable.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Names of everything in the directory, in no particular order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates an empty file (mode 0600), or empties an existing one.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>>;
    /// Renames a file and replaces any file that has the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes earlier file creations, renames and removals in this directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// One open file of the log.
pub trait LogFile: Send + Sync {
    /// Length in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Reads at most `buffer.len()` bytes and returns how many. 0 means the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes at most `bytes.len()` bytes and returns how many.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    /// Makes everything written so far durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Asks the kernel to drop the file from the page cache, from about `offset` onward. The log
    /// calls this method before it appends at that offset. Long reads and writes leave folios of up
    /// to 2 MiB in the page cache, and Linux accounts a whole folio as written each time the
    /// process changes one byte of it.
    fn drop_cache(&self, _offset: u64) {}
}

/// Writes all bytes, and continues after short writes.
pub(super) fn write_all(file: &dyn LogFile, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = match file.write_at(bytes, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        bytes = &bytes[written..];
        offset += written as u64;
    }
    Ok(())
}

/// Fills the buffer, and continues after short reads. Fails with `UnexpectedEof` if the file ends
/// early.
pub(super) fn read_all(file: &dyn LogFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The local file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let make = || DirBuilder::new().mode(0o700).create(dir);
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        match (make(), parent) {
            (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
                self.create_dir(parent)?;
                make()?;
            }
            (Err(error), _) if error.kind() == io::ErrorKind::AlreadyExists => {}
            (made, _) => made?,
        }
        // A directory's name is stored in its parent. The parent is synced even if the directory
        // existed, because the process that created it may have ended before it synced the parent.
        self.sync_dir(parent.unwrap_or(Path::new(".")))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        Ok(Arc::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        Ok(Arc::new(Access::Write.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        // A segment is renamed only after it has reached its final length, so blocks that the file
        // system has preallocated beyond its end can be released now.
        crate::base::preallocation::release(from);
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// The local file system, for tools that only read the log. Every operation that would modify a
/// file fails.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOnlyDisk;

impl Disk for ReadOnlyDisk {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn create(&self, _: &Path) -> io::Result<Arc<dyn LogFile>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        Ok(Arc::new(File::open(path)?))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
}

impl LogFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        crate::base::sync_delay::wait();
        File::sync_data(self)
    }

    fn drop_cache(&self, offset: u64) {
        // Round the offset down, because Linux does not drop a folio that begins before the given
        // range.
        let start = offset - offset % FOLIO_MAX;
        let _is_only_a_hint = fadvise(self, start, None, Advice::DontNeed);
        // Turn off readahead, which would bring large folios back into the page cache. The log does
        // not need readahead, because it reads whole runs of entries at once.
        let _is_only_a_hint = fadvise(self, 0, None, Advice::Random);
    }
}
