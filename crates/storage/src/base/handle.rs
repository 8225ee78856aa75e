//! Bounds the value files that the process keeps open. The others are opened for each use, until there is room.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2};
use rustix::process::{Resource, getrlimit};

const LIMIT_DIVISOR: u64 = 32;

static KEPT: AtomicU64 = AtomicU64::new(0);

/// How many value files stay open under this limit of open files.
#[must_use]
pub fn open_value_files_max(limit: u64) -> u64 {
    limit / LIMIT_DIVISOR
}

/// A file that exists.
pub(crate) struct Handle(OnceLock<File>);

impl Handle {
    pub(crate) fn new(file: File) -> Self {
        let handle = Self(OnceLock::new());
        handle.keep_if_room(file);
        handle
    }

    fn keep_if_room(&self, file: File) {
        let max = open_value_files_max(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX));
        if KEPT.load(Relaxed) < max {
            // Updating the access time may wait for the disk. Only the owner of the file can turn that off.
            let _ = fcntl_setfl(&file, OFlags::NOATIME);
            KEPT.fetch_add(self.0.set(file).is_ok().into(), Relaxed);
        }
    }

    pub(crate) fn with<T>(
        &self,
        path: &Path,
        work: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        if let Some(file) = self.0.get() {
            return work(file);
        }
        let file = File::options().read(true).write(true).open(path)?;
        let result = work(&file);
        self.keep_if_room(file);
        result
    }

    /// Fills `out` if the page cache has all of it, and returns whether it has. Does not wait for the
    /// disk, except on a file system that cannot tell.
    pub(crate) fn read_cached(&self, offset: u64, out: &mut [u8]) -> bool {
        let (Some(file), len) = (self.0.get(), out.len()) else { return false };
        let read = match preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT)
        {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => pread(file, out, offset),
            other => other,
        };
        read == Ok(len)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        KEPT.fetch_sub(self.0.get().is_some().into(), Relaxed);
    }
}
