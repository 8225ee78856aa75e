//! Keeps a command from filling the disk of its work directory, which may also be the disk of the
//! store.

use std::io;
use std::path::{Path, PathBuf};

use kelson_report::text::human;

/// A tenth of the disk stays free, or this much if that is less. It is four of etcd's log files. Unit: bytes.
const RESERVE_MAX: u64 = 256 << 20;
/// The free space is read again after this much was written. Unit: bytes.
const STEP: u64 = 1 << 20;

/// The free space in a directory.
pub(crate) struct Room {
    dir: PathBuf,
    /// What may be written before the free space is read again. Unit: bytes.
    granted: u64,
}

impl Room {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), granted: 0 }
    }

    /// Fails if the reserve would not remain after so many more bytes.
    pub(crate) fn check(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let reserve = RESERVE_MAX.min(disk.f_blocks * disk.f_frsize / 10);
        // Some file systems report no size.
        if disk.f_blocks == 0 || disk.f_bavail * disk.f_frsize >= reserve.saturating_add(bytes) {
            return Ok(());
        }
        let text =
            format!("less than {} would remain free in {}", human(reserve), self.dir.display());
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Is called for each write.
    pub(crate) fn take(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > self.granted {
            self.granted = bytes.max(STEP);
            self.check(self.granted)?;
        }
        self.granted -= bytes;
        Ok(())
    }
}

/// The text for a file in the work directory that cannot be written.
pub(crate) fn lacks_room(error: io::Error) -> String {
    format!("{error}: choose another --work-dir")
}
