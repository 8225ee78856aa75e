//! Limits the number of value files that the process keeps open. A file beyond the limit is opened
//! anew for each use, until closing another file makes room for it.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use rustix::fs::{OFlags, fcntl_setfl, fstatfs};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2};
use rustix::process::{Resource, getrlimit};

use super::access::Access;
use super::blocking::blocking;

const LIMIT_DIVISOR: u64 = 32;
/// The `f_type` that `statfs` reports for tmpfs (`TMPFS_MAGIC`).
const TMPFS: i128 = 0x0102_1994;

static KEPT: AtomicU64 = AtomicU64::new(0);

/// Returns the maximum number of value files that stay open, given the process's `limit` on open
/// files.
#[must_use]
pub fn open_value_files_max(limit: u64) -> u64 {
    limit / LIMIT_DIVISOR
}

/// A handle to an existing value file. The handle keeps the file open if the limit on open value
/// files allows it.
pub(crate) struct Handle {
    file: OnceLock<File>,
    access: Access,
    /// True if the file is on tmpfs, where a read never waits for a disk.
    is_on_tmpfs: bool,
    /// True if the file system does not support `RWF_NOWAIT`, and so cannot report whether a read
    /// would block. Examples are overlayfs, ZFS and FUSE.
    lacks_nowait: AtomicBool,
}

/// Whether the reader of a value may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Never,
    /// The read may block, but only on a file system that cannot report whether the data is in the
    /// page cache. On other file systems a cache miss fails, and the caller reads the value through
    /// the persister.
    IfUnknown,
}

impl Handle {
    pub(crate) fn new(file: File, access: Access) -> Self {
        let is_on_tmpfs = fstatfs(&file).is_ok_and(|stat| i128::from(stat.f_type) == TMPFS);
        let handle = Self {
            file: OnceLock::new(),
            access,
            is_on_tmpfs,
            lacks_nowait: AtomicBool::new(false),
        };
        handle.keep_if_room(file);
        handle
    }

    fn keep_if_room(&self, file: File) {
        let max = open_value_files_max(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX));
        if KEPT.load(Relaxed) < max {
            // Updating the access time may block on the disk, so turn it off. The error is ignored,
            // because only the owner of the file may set this flag.
            let _ = fcntl_setfl(&file, OFlags::NOATIME);
            KEPT.fetch_add(self.file.set(file).is_ok().into(), Relaxed);
        }
    }

    pub(crate) fn with<T>(
        &self,
        path: &Path,
        work: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        if let Some(file) = self.file.get() {
            return work(file);
        }
        let file = self.access.open(path)?;
        let result = work(&file);
        self.keep_if_room(file);
        result
    }

    /// Fills `out` from the page cache, starting at `offset`. Returns false if the page cache does
    /// not hold all of the requested bytes.
    pub(crate) fn read_cached(&self, offset: u64, out: &mut [u8], wait: Wait) -> bool {
        let Some(file) = self.file.get() else { return false };
        let len = out.len();
        if self.is_on_tmpfs {
            return pread(file, out, offset) == Ok(len);
        }
        if !self.lacks_nowait.load(Relaxed) {
            match preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.lacks_nowait.store(true, Relaxed),
                read => return read == Ok(len),
            }
        }
        wait == Wait::IfUnknown && blocking(|| pread(file, out, offset)) == Ok(len)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        KEPT.fetch_sub(self.file.get().is_some().into(), Relaxed);
    }
}
