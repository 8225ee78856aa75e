//! Free and used disk space as the file system reports it, and the reserve: the space that is kept
//! free for the member's own work.
//!
//! Client writes must leave the reserve free, whereas work that frees space may use it. The base of
//! the reserve, which depends only on the size of the disk, covers the next log segment, one
//! checkpoint, and the garbage collection of one value file. The persister adds an amount that
//! grows with the state; see `Persister::disk_space`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::StatVfs;

/// Free space below which clients should stop writing. Unit: bytes.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// On a large disk, the base of the reserve (the space that client writes must leave free) is the
/// size of the disk divided by this number.
const FREE_SHARE_MIN: u64 = 50;
/// The upper limit for the base of the reserve (the space that client writes must leave free). The
/// amount that clients write between two checks does not grow with the disk, and a member must not
/// refuse writes while hundreds of gigabytes are free. Unit: bytes.
const FREE_SHARE_MAX: u64 = 1 << 30;
/// On a small disk, the base of the reserve (the space that client writes must leave free) is at
/// most the size of the disk divided by this number, so that most of the disk remains usable.
const FREE_PART_MAX: u64 = 8;
/// The lower limit for the base of the reserve (the space that client writes must leave free). A
/// lower limit is needed because log segments and value files have a minimum length. The limit is
/// capped at a third of the disk. Unit: bytes.
const BASE_MIN: u64 = 24 << 20;
/// The free space needed for one step of copying the state. A step writes up to 12 MiB plus one
/// value. Unit: bytes.
const COPY_STEP_BYTES: u64 = 14 << 20;
/// Free space on the file system that holds the member's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The directory whose file system was measured.
    pub dir: PathBuf,
    /// Free bytes of the file system that this user may write.
    pub free_bytes: u64,
    /// The size of the reserve: the number of bytes that client writes should leave free.
    pub wanted_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `dir`. Returns `None` if the file system does not report
    /// its size.
    #[must_use]
    pub fn of(dir: &Path) -> Option<DiskSpace> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        let free_bytes = writable_blocks(dir, &stat).saturating_mul(stat.f_frsize);
        let wanted_bytes = wanted(stat.f_blocks.saturating_mul(stat.f_frsize));
        Some(DiskSpace { dir: dir.to_owned(), free_bytes, wanted_bytes })
    }

    /// Returns how many more bytes must be freed before a state of size `bytes` can be received, or
    /// 0 if there is enough room.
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

/// Returns the number of free blocks that this process may write. On ext4, root may also use the
/// blocks that are reserved for root. On other file systems, no user may write blocks that are free
/// but not reported as available.
fn writable_blocks(dir: &Path, stat: &StatVfs) -> u64 {
    const EXT4_MAGIC: u32 = 0xef53;
    // Root inside a user namespace is an ordinary user to the file system, so check the UID mapping
    // too.
    static IS_ROOT: LazyLock<bool> = LazyLock::new(|| {
        let is_own = |map: String| map.split_whitespace().take(2).eq(["0", "0"]);
        rustix::process::geteuid().is_root()
            && fs::read_to_string("/proc/self/uid_map").is_ok_and(is_own)
    });
    let is_ext4 = || rustix::fs::statfs(dir).is_ok_and(|it| it.f_type as u32 == EXT4_MAGIC);
    if !*IS_ROOT || !is_ext4() {
        return stat.f_bavail;
    }
    // ext4 reserves for its own use a fiftieth of the device, but at most 4096 blocks (see
    // `ext4_set_resv_clusters`). The device is larger than `f_blocks`, so a fortieth of `f_blocks`
    // is used here.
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
        // Neither holes nor blocks beyond the end of the file count as used. While a growing file
        // is open, XFS preallocates up to the file's own size beyond its end. The unit of `blocks`
        // is always 512 bytes.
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

/// Returns the free space that must remain before each step of copying the state, because a write
/// to a full disk ends the process. The copy may use the rest of the space that client writes must
/// leave free. Unit: bytes.
pub(crate) fn left_by_copies(base: &DiskSpace) -> u64 {
    (base.wanted_bytes / 2).clamp(COPY_STEP_BYTES, FREE_BYTES_MIN)
}

/// Returns true if the disk that holds `dir` has enough free space for another step of copying the
/// state.
pub fn has_room_to_copy(dir: &Path) -> bool {
    DiskSpace::of(dir).is_none_or(|space| space.free_bytes >= left_by_copies(&space))
}

/// Returns an upper bound for the disk space that a row of `len` bytes takes. sled rounds the size
/// of a leaf up by at most a quarter.
pub(crate) fn row_bytes(len: usize) -> u64 {
    (len + len / 4 + 32) as u64
}

/// Returns how many bytes client writes must leave free on a file system of `total` bytes, before
/// the persister adds an amount that grows with the state.
fn wanted(total: u64) -> u64 {
    let share = (total / FREE_SHARE_MIN).clamp(FREE_BYTES_MIN, FREE_SHARE_MAX);
    share.min(total / FREE_PART_MAX).max(BASE_MIN.min(total / 3))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reserve stops growing at 1 GiB, because a large disk with gigabytes free is not nearly
    /// full.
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

    /// If XFS's preallocated blocks counted as used, the NOSPACE alarm would be raised at half of
    /// the quota.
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
