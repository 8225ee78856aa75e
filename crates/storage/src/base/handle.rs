//! Bounds the value files that the process keeps open. The others are opened for each use, until there is room.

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
/// `TMPFS_MAGIC` of `statfs`.
const TMPFS: i128 = 0x0102_1994;

static KEPT: AtomicU64 = AtomicU64::new(0);

/// How many value files stay open under this limit of open files.
#[must_use]
pub fn open_value_files_max(limit: u64) -> u64 {
    limit / LIMIT_DIVISOR
}

/// A file that exists.
pub(crate) struct Handle {
    file: OnceLock<File>,
    access: Access,
    /// No read waits, because there is no disk.
    is_on_tmpfs: bool,
    /// The file system cannot say whether a read would wait, as overlayfs, ZFS and FUSE.
    lacks_nowait: AtomicBool,
}

/// Whether the reader of a value may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Never,
    /// Only where the file system cannot tell. Elsewhere the persister reads what the page cache lacks.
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
            // Updating the access time may wait for the disk. Only the owner of the file can turn that off.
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

    /// Fills `out` if the page cache has all of it, and returns whether it has.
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
