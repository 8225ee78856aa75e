//! Free and used disk space, as the file system reports it, and the reserve.
//!
//! Writes of clients must leave the reserve free, and work that frees space may use it. It has a base for
//! the next segment of the log, a checkpoint and the collection of one value file. The persister adds what
//! grows with the state: see `Persister::disk_space`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::StatVfs;

/// Free space below which clients should stop writing. Unit: bytes.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// On larger disks, the size of the disk divided by this should stay free ...
const FREE_SHARE_MIN: u64 = 50;
/// ... but never more than this. What clients write between two checks does not grow with the disk,
/// and a member must not refuse writes while hundreds of gigabytes are free. Unit: bytes.
const FREE_SHARE_MAX: u64 = 1 << 30;
/// On small disks, at most the size of the disk divided by this has to stay free, so that the rest
/// can be used.
const FREE_PART_MAX: u64 = 8;
/// The least base, unless that is more than a third of the disk: segments and value files have a minimum
/// length. Unit: bytes.
const BASE_MIN: u64 = 24 << 20;
/// One step of a copy of the state writes up to 12 MiB and one value. Unit: bytes.
const COPY_STEP_BYTES: u64 = 14 << 20;
/// Free space on the file system that holds the member's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The directory of these files.
    pub dir: PathBuf,
    /// Free bytes of the file system that this user may write.
    pub free_bytes: u64,
    /// Bytes that should stay free.
    pub wanted_bytes: u64,
}

impl DiskSpace {
    /// Returns `None` if the file system does not report its size.
    #[must_use]
    pub fn of(dir: &Path) -> Option<DiskSpace> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        let free_bytes = writable_blocks(dir, &stat).saturating_mul(stat.f_frsize);
        let wanted_bytes = wanted(stat.f_blocks.saturating_mul(stat.f_frsize));
        Some(DiskSpace { dir: dir.to_owned(), free_bytes, wanted_bytes })
    }

    /// How many more bytes have to be free to receive a state of this size.
    #[must_use]
    pub fn lacks_for_state(&self, bytes: u64) -> u64 {
        (bytes + self.wanted_bytes / 2).saturating_sub(self.free_bytes)
    }

    /// Whether clients should stop writing because too little space is free.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.free_bytes < self.wanted_bytes
    }
}

/// ext4 keeps some free blocks for root. On other file systems, nobody may write the blocks that are free
/// but not available.
fn writable_blocks(dir: &Path, stat: &StatVfs) -> u64 {
    const EXT4_MAGIC: u32 = 0xef53;
    // The root of a user namespace is another user for the file system.
    static IS_ROOT: LazyLock<bool> = LazyLock::new(|| {
        let is_own = |map: String| map.split_whitespace().take(2).eq(["0", "0"]);
        rustix::process::geteuid().is_root()
            && fs::read_to_string("/proc/self/uid_map").is_ok_and(is_own)
    });
    let is_ext4 = || rustix::fs::statfs(dir).is_ok_and(|it| it.f_type as u32 == EXT4_MAGIC);
    if !*IS_ROOT || !is_ext4() {
        return stat.f_bavail;
    }
    // ext4 keeps at most 4096 blocks for itself, or a fiftieth of the device, which has more than `f_blocks`.
    // Source: `ext4_set_resv_clusters`.
    let own_blocks = (stat.f_blocks / 40).min(4096);
    stat.f_bavail.max(stat.f_bfree.saturating_sub(own_blocks))
}

/// Disk space that the files below `dir` use. Files that disappear during the count are skipped.
/// Unit: bytes.
pub(crate) fn used_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let own = entries
        .flatten()
        .filter(|entry| !super::dir::is_foreign(&entry.file_name().to_string_lossy()));
    let used = own.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
        // Holes do not count, and neither do blocks behind the end: XFS reserves as much again there
        // while a file that has grown is open. The unit of `blocks` is always 512 bytes.
        Ok(metadata) => (metadata.blocks() * 512).min(metadata.len().next_multiple_of(4096)),
        Err(_) => 0,
    });
    used.sum()
}

/// Free bytes of the file system that holds `dir`, or `u64::MAX` if it does not report them.
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    DiskSpace::of(dir).map_or(u64::MAX, |space| space.free_bytes)
}

/// Size of the file system that holds `dir`, or will hold it once created. `u64::MAX` if the file
/// system does not report its size. Unit: bytes.
#[must_use]
pub fn volume_bytes(dir: &Path) -> u64 {
    let stat = dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok());
    stat.map_or(u64::MAX, |stat| stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// Like [`DiskSpace::is_short`]. False if the file system does not report its size.
pub(crate) fn is_low(dir: &Path) -> bool {
    DiskSpace::of(dir).is_some_and(|space| space.is_short())
}

/// The free space that a copy of the state must leave before each of its steps, because a write to a full
/// disk ends the process. The rest of the reserve is open to it. Unit: bytes.
pub(crate) fn left_by_copies(base: &DiskSpace) -> u64 {
    (base.wanted_bytes / 2).clamp(COPY_STEP_BYTES, FREE_BYTES_MIN)
}

/// Whether a copy of the state in `dir` may do another step.
pub fn has_room_to_copy(dir: &Path) -> bool {
    DiskSpace::of(dir).is_none_or(|space| space.free_bytes >= left_by_copies(&space))
}

/// The most that a row of this length takes in the files. sled rounds a leaf up by a quarter at most.
pub(crate) fn row_bytes(len: usize) -> u64 {
    (len + len / 4 + 32) as u64
}

/// The base of the reserve on a file system of `total` bytes.
fn wanted(total: u64) -> u64 {
    let share = (total / FREE_SHARE_MIN).clamp(FREE_BYTES_MIN, FREE_SHARE_MAX);
    share.min(total / FREE_PART_MAX).max(BASE_MIN.min(total / 3))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Up to 1 GiB: a large disk with gigabytes free is not nearly full.
    #[test]
    fn what_stays_free_grows_with_the_disk() {
        let mib = 1 << 20;
        let gib = 1 << 30;
        assert_eq!(wanted(60 * mib), 20 * mib);
        assert_eq!(wanted(100 * mib), 24 * mib);
        assert_eq!(wanted(2 * gib), 256 * mib);
        assert_eq!(wanted(10 * gib), 256 * mib);
        assert_eq!(wanted(25 * gib), gib / 2);
        assert_eq!(wanted(1_000 * gib), gib);
    }

    #[test]
    fn used_bytes_counts_blocks_of_all_levels() {
        let temp = tempfile::tempdir().expect("temporary directory");
        assert_eq!(used_bytes(temp.path()), 0);
        fs::create_dir(temp.path().join("inner")).expect("creates");
        let file = fs::File::create(temp.path().join("inner/file")).expect("creates");
        file.set_len(1 << 20).expect("makes a hole");
        assert!(used_bytes(temp.path()) < 1 << 20, "a hole takes no space");
        fs::write(temp.path().join("inner/full"), vec![1; 100_000]).expect("writes");
        fs::File::open(temp.path().join("inner/full")).and_then(|f| f.sync_all()).expect("syncs");
        assert!(used_bytes(temp.path()) >= 100_000);
    }

    /// On XFS, NOSPACE came at half of the quota.
    #[test]
    fn blocks_behind_the_end_of_a_file_are_not_used() {
        let temp = tempfile::tempdir().expect("temporary directory");
        let path = temp.path().join("values");
        fs::write(&path, [1; 8192]).expect("writes");
        let file = fs::File::options().write(true).open(&path).expect("opens");
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, 1 << 20)
            .expect("reserves");
        assert_eq!(used_bytes(temp.path()), 8192);
    }
}
