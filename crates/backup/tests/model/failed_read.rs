//! Makes one file of a repository unreadable for a while.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// The file is back when this is dropped.
pub(crate) struct FailedRead {
    path: PathBuf,
    content: Vec<u8>,
}

impl FailedRead {
    /// The file is listed, with a size of 0, and each read ends with EIO.
    pub(crate) fn of_file(path: &Path) -> Self {
        Self::link(path, Path::new("/proc/self/mem"))
    }

    /// The listing ends with ELOOP.
    pub(crate) fn of_listing(path: &Path) -> Self {
        Self::link(path, path)
    }

    fn link(path: &Path, to: &Path) -> Self {
        let content = fs::read(path).expect("reads");
        fs::remove_file(path).and_then(|()| symlink(to, path)).expect("a link");
        Self { path: path.to_owned(), content }
    }
}

impl Drop for FailedRead {
    fn drop(&mut self) {
        // The leader may have removed or replaced it.
        if self.path.is_symlink() {
            fs::remove_file(&self.path)
                .and_then(|()| fs::write(&self.path, &self.content))
                .expect("writes");
        }
    }
}
