//! Bounds the value files that the process keeps open. The others are opened for each use.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rustix::process::{Resource, getrlimit};

const LIMIT_DIVISOR: u64 = 32;

static KEPT: AtomicU64 = AtomicU64::new(0);

/// How many value files stay open under this limit of open files.
#[must_use]
pub fn open_value_files_max(limit: u64) -> u64 {
    limit / LIMIT_DIVISOR
}

/// A file that exists.
pub(super) struct Handle(Option<File>);

impl Handle {
    pub(super) fn new(file: File) -> Self {
        let max = open_value_files_max(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX));
        let file = (KEPT.load(Relaxed) < max).then_some(file);
        KEPT.fetch_add(file.is_some().into(), Relaxed);
        Self(file)
    }

    pub(super) fn with<T>(
        &self,
        path: &Path,
        work: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        match &self.0 {
            Some(file) => work(file),
            None => work(&File::options().read(true).write(true).open(path)?),
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        KEPT.fetch_sub(self.0.is_some().into(), Relaxed);
    }
}
