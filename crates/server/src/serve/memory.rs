//! How much memory and disk the member uses without a flag for it, and how the memory is divided. It
//! depends on what the machine has, or the control group of the process.

use std::path::Path;

use kelson_config::Config;
use kelson_config::limits::DEFAULT_QUOTA_BYTES;
use kelson_storage::{Options, volume_bytes};
use procfs::{Current, Meminfo};

use crate::groups::Groups;

/// The part of the available memory that is used without the flag, in quarters. The rest is for other
/// programs and for the files that the kernel keeps in memory.
const QUARTERS: u64 = 3;
/// What queues, caches and the allocator take beside keys and values while writes arrive at full speed.
const WORKING_BYTES: u64 = 1 << 30;
/// Their part of a small limit. With half of 384 MiB, a compaction came close to a container's 512 MiB.
const WORKING_EIGHTHS: u64 = 5;
/// What heavy work takes also under a small limit. Values make room for it, because the disk has them too.
const WORKING_MIN: u64 = 352 << 20;
/// Values keep this part of any limit.
const VALUES_PART: u64 = 16;
/// The part of the disk for the database, in fifths: a defragmentation needs the same again, and the
/// log needs some room.
const QUOTA_FIFTHS: u64 = 2;

/// The bytes that `--memory-limit` names, or its default on this machine.
pub fn memory_limit(config: &Config) -> u64 {
    match config.memory_limit.0 {
        0 => default_limit().unwrap_or(i64::MAX as u64),
        bytes => bytes,
    }
}

/// `None` if the system does not tell its memory.
fn default_limit() -> Option<u64> {
    let machine = Meminfo::current().ok().map(|info| info.mem_total);
    let available = machine.into_iter().chain(Groups::own().memory_limit()).min()?;
    // Whole MiB are easier to read in the log.
    Some((available / 4 * QUARTERS) >> 20 << 20)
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
    let values = limit.saturating_sub(WORKING_MIN).max(limit / VALUES_PART);
    storage.values_bytes = i64::try_from(values).unwrap_or(i64::MAX);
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
    fn under_a_small_limit_values_make_room_for_work_and_keys_keep_theirs() {
        for (limit, keys, values) in
            [(256, 96, 16), (384, 144, 32), (512, 192, 160), (1024, 384, 384)]
        {
            let mut storage = Options::new("");
            divide(limit << 20, &mut storage);
            let found = [storage.keys_bytes, storage.values_bytes.min(storage.keys_bytes)];
            assert_eq!(found, [keys << 20, values << 20], "{limit} MiB");
        }
    }
}
