//! How much memory and disk the member uses without a flag for it, and how the memory is divided. It
//! depends on what the machine has, or the control group of the process.

use std::fs;
use std::path::{Path, PathBuf};

use kelson_config::limits::DEFAULT_QUOTA_BYTES;
use kelson_storage::{Options, volume_bytes};
use procfs::{Current, Meminfo};

/// The part of the available memory that is used without the flag, in quarters. The rest is for other
/// programs and for the files that the kernel keeps in memory.
const QUARTERS: u64 = 3;
/// What queues, caches and the allocator take beside keys and values while writes arrive at full speed.
const WORKING_BYTES: u64 = 1 << 30;
/// Their part of a small limit. With half of 384 MiB, a compaction came close to a container's 512 MiB.
const WORKING_EIGHTHS: u64 = 5;
/// The part of the disk for the database, in fifths: a defragmentation needs the same again, and the
/// log needs some room.
const QUOTA_FIFTHS: u64 = 2;
/// Where the kernel shows control groups.
const GROUPS: &str = "/sys/fs/cgroup";

/// The limit if the flag does not set one; `None` if the system does not tell its memory.
pub(super) fn default_limit() -> Option<u64> {
    let machine = Meminfo::current().ok().map(|info| info.mem_total);
    let own_groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let available = machine.into_iter().chain(group_limit(Path::new(GROUPS), &own_groups)).min()?;
    // Whole MiB are easier to read in the log.
    Some((available / 4 * QUARTERS) >> 20 << 20)
}

/// The lowest memory limit of the control groups that are listed in `own_groups`, and of those around
/// them. In a container, the paths may be those outside of it; then the limit is at the top.
fn group_limit(root: &Path, own_groups: &str) -> Option<u64> {
    let read = |path: PathBuf| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let groups = own_groups.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let path = path.trim_start_matches('/');
        match controllers {
            "" => Some((root.to_owned(), path, "memory.max")),
            "memory" => Some((root.join("memory"), path, "memory.limit_in_bytes")),
            _ => None,
        }
    });
    let limits = groups.flat_map(|(top, path, file)| {
        let levels = Path::new(path).ancestors().map(|level| top.join(level).join(file));
        levels.filter_map(read).collect::<Vec<_>>()
    });
    limits.min()
}

/// The quota if the flag is not set: what the disk has room for, and what the memory holds, so that
/// reads stay fast. Whole GiB, and never less than etcd's default.
pub(super) fn default_quota(data_dir: &Path, memory_limit: u64) -> i64 {
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    quota(volume_bytes(&data_dir), memory_limit)
}

fn quota(volume: u64, memory_limit: u64) -> i64 {
    let bytes = (volume / 5 * QUOTA_FIFTHS).min(memory_limit) >> 30 << 30;
    i64::try_from(bytes).unwrap_or(i64::MAX).max(DEFAULT_QUOTA_BYTES)
}

/// Divides the limit among the parts of the store.
pub(super) fn divide(limit: u64, storage: &mut Options) {
    let working = WORKING_BYTES.clamp(limit / 4, limit / 8 * WORKING_EIGHTHS);
    storage.keys_bytes = i64::try_from(limit - working).unwrap_or(i64::MAX);
    storage.written_bytes = (limit / 16).max(storage.sled_cache_bytes);
    storage.checkpoint_bytes = storage.checkpoint_bytes.min(storage.written_bytes);
    let recent = usize::try_from(limit / 16).unwrap_or(usize::MAX);
    storage.recent_bytes = storage.recent_bytes.min(recent);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_follows_disk_and_memory() {
        let gib = 1 << 30;
        for (volume, memory, expected) in [(2, 64, 2), (20, 64, 8), (500, 12, 12), (500, 1, 2)] {
            assert_eq!(quota(volume * gib, memory * gib), expected << 30, "{volume}, {memory}");
        }
    }

    #[test]
    fn the_lowest_limit_of_all_groups_counts() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().expect("a file in a directory")).expect("creates");
            fs::write(path, text).expect("writes");
        };
        write("a/memory.max", "5000\n");
        write("a/b/memory.max", "max\n");
        write("memory/c/memory.limit_in_bytes", "7000\n");
        let limit = |groups| group_limit(root.path(), groups);
        assert_eq!(limit("0::/a/b\n"), Some(5000));
        assert_eq!(limit("3:cpu,cpuacct:/a\n2:memory:/c\n"), Some(7000));
        assert_eq!(limit("2:memory:/c\n0::/a\n"), Some(5000));
        assert_eq!(limit("0::/\n"), None);
        write("memory.max", "3000\n");
        assert_eq!(limit("0::/outside/of/the/container\n"), Some(3000));
    }
}
