//! The allocator, and its settings for a member.

use std::ffi::{c_int, c_long};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay`: how long freed memory stays with the process. No crate exports this name.
const PURGE_DELAY: c_int = 15;
/// Its default. Unit: milliseconds.
const DELAY_MAX: u64 = 1000;
/// The delay is one millisecond for each so many bytes of the memory limit.
const BYTES_PER_MILLISECOND: u64 = 4 << 20;

/// Huge pages are disabled for the heap, although the allocator requests them. A huge page stays in memory
/// even when most of it is free: twice the memory in an empty member, and about a sixth more with a million
/// small values.
#[cfg(target_os = "linux")]
mod huge_pages {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

    static WERE_DISABLED: AtomicBool = AtomicBool::new(false);

    /// The first allocations come before `main`. mimalloc's own constructor has the priority 101.
    // SAFETY: the function makes two system calls, and needs nothing to be initialized.
    #[allow(unsafe_code, reason = "only a constructor runs early enough")]
    #[unsafe(link_section = ".init_array.00100")]
    #[used]
    static CONSTRUCTOR: extern "C" fn() = disable;

    extern "C" fn disable() {
        WERE_DISABLED.store(transparent_huge_pages_are_disabled().unwrap_or(false), Relaxed);
        // If the kernel refuses, the process only uses more memory.
        let _refused = disable_transparent_huge_pages(true);
    }

    pub(super) fn restore() {
        let _refused = disable_transparent_huge_pages(WERE_DISABLED.load(Relaxed));
    }
}

/// Returns to the setting for huge pages that this process has inherited.
pub(crate) fn restore_huge_pages() {
    #[cfg(target_os = "linux")]
    huge_pages::restore();
}

/// Shortens the delay under a small memory limit. What heavy work frees within a second can fill a third
/// of 256 MiB. No delay at all costs half as much processor time again.
#[allow(unsafe_code, reason = "mimalloc offers its settings only as functions of C")]
pub(crate) fn fit_to(memory_limit: u64) {
    unsafe extern "C" {
        fn mi_option_set_default(option: c_int, value: c_long);
    }
    let delay = (memory_limit / BYTES_PER_MILLISECOND).min(DELAY_MAX);
    // SAFETY: the function stores one number, and each value is valid for a thread that reads it meanwhile.
    unsafe { mi_option_set_default(PURGE_DELAY, delay as c_long) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails also if a later mimalloc gives the number to another setting.
    #[test]
    #[allow(unsafe_code, reason = "as for `fit_to`")]
    fn only_a_small_limit_changes_the_delay_of_mimalloc() {
        unsafe extern "C" {
            safe fn mi_option_get(option: c_int) -> c_long;
        }
        assert_eq!(mi_option_get(PURGE_DELAY), 1000);
        for (mib, delay) in [(256, 64), (4096, 1000), (1 << 30, 1000)] {
            fit_to(mib << 20);
            assert_eq!(mi_option_get(PURGE_DELAY), delay, "{mib} MiB");
        }
    }
}
