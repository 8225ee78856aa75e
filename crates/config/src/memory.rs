//! Determines the memory budget of a member, and the share of that budget for its keys.

use crate::groups::Groups;

/// The part of the available memory that is used without the flag, in quarters. The rest is for other
/// programs and for the files that the kernel keeps in memory.
const QUARTERS: u64 = 3;
/// What the process takes without data or clients, with the least sizes of its queues and caches.
const BASE_BYTES: u64 = 64 << 20;
/// The part of the rest for keys and leases, in eighths.
const KEYS_EIGHTHS: u64 = 5;
/// Keys keep this part of any limit.
const KEYS_PART_MIN: u64 = 4;

/// What the machine has, or the control groups allow. Unit: bytes.
#[must_use]
pub fn available(groups: &Groups) -> u64 {
    // A system call, because `/proc/meminfo` may be hidden.
    let info = rustix::system::sysinfo();
    let machine = info.totalram * u64::from(info.mem_unit);
    groups.memory_limit().map_or(machine, |group| group.min(machine))
}

/// The default of `--memory-limit`. Whole MiB are easier to read in the log.
#[must_use]
pub fn default_limit(available: u64) -> u64 {
    (available / 4 * QUARTERS) >> 20 << 20
}

/// The room for keys and leases within a limit. Beyond it, the member raises NOSPACE.
#[must_use]
pub fn keys_bytes(limit: u64) -> u64 {
    (limit.saturating_sub(BASE_BYTES) / 8 * KEYS_EIGHTHS).max(limit / KEYS_PART_MIN)
}
