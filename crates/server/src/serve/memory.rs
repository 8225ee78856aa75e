//! Computes the default memory limit and quota from the resources of the machine or of the
//! process's control group, and divides the memory among the parts of the store.

use std::path::Path;

use kelson_config::groups::Groups;
use kelson_config::limits::DEFAULT_QUOTA_BYTES;
use kelson_config::{Config, memory};
use kelson_storage::{Options, volume_bytes};

/// Values are cached in memory while they and the keys together take less than this many eighths of
/// the memory limit. Unlike the memory that is set aside for a deletion, cached values are in use
/// at the same time as the memory of queues and clients.
const VALUES_EIGHTHS: u64 = 3;
/// The memory, in bytes, that is left free for heavy work such as state transfers and backups, even
/// under a small memory limit. It is taken from the value cache, because values can be read from
/// disk.
const WORKING_MIN: u64 = 352 << 20;
/// The value cache always gets at least 1/`VALUES_PART` of the memory limit.
const VALUES_PART: u64 = 16;
/// Each queue and cache of the store gets `(limit - WITHOUT_QUEUES) / QUEUE_PART` bytes, and at
/// least `QUEUE_MIN`. Under a small memory limit, larger queues would not fit once the keys have
/// filled their share.
const QUEUE_PART: u64 = 16;
const WITHOUT_QUEUES: u64 = 128 << 20;
const QUEUE_MIN: u64 = 8 << 20;
/// The share of the disk that the default quota gives the database, in fifths. A defragmentation
/// needs the same again, and the log needs some room.
const QUOTA_FIFTHS: u64 = 2;

/// The bytes that `--memory-limit` names, or its default on this machine.
pub fn memory_limit(config: &Config) -> u64 {
    match config.memory_limit.0 {
        0 => memory::default_limit(memory::available(&Groups::own())),
        bytes => bytes,
    }
}

/// Returns the quota for a member without `--quota-backend-bytes`. The database must fit the disk,
/// and also the memory so that reads stay fast. The result is rounded down to whole GiB, and is
/// never less than etcd's default.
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
    storage.keys_bytes = i64::try_from(memory::keys_bytes(limit)).unwrap_or(i64::MAX);
    let values =
        limit.saturating_sub(WORKING_MIN).clamp(limit / VALUES_PART, limit / 8 * VALUES_EIGHTHS);
    storage.values_bytes = i64::try_from(values).unwrap_or(i64::MAX);
    let queue = (limit.saturating_sub(WITHOUT_QUEUES) / QUEUE_PART).max(QUEUE_MIN);
    storage.written_bytes = queue;
    storage.sled_cache_bytes = storage.sled_cache_bytes.min(queue);
    storage.checkpoint_bytes = storage.checkpoint_bytes.min(queue);
    storage.recent_bytes = storage.recent_bytes.min(usize::try_from(queue).unwrap_or(usize::MAX));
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

    /// If cached values filled a small limit, too little memory would remain for a state transfer
    /// beside backups and expensive clients.
    #[test]
    fn under_a_small_limit_values_make_room_for_work_and_keys_keep_theirs() {
        for (limit, keys, values) in
            [(64, 16, 4), (256, 120, 16), (384, 200, 32), (512, 280, 160), (1024, 600, 384)]
        {
            let mut storage = Options::new("");
            divide(limit << 20, &mut storage);
            let found = [storage.keys_bytes, storage.values_bytes.min(storage.keys_bytes)];
            assert_eq!(found, [keys << 20, values << 20], "{limit} MiB");
        }
    }
}
