//! The global memory allocator, and its settings for a running member.

use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PURGE_INTERVAL_MIN: Duration = Duration::from_millis(50);
const PURGE_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// The interval is one millisecond for each so many bytes of the memory limit.
const BYTES_PER_MILLISECOND: u64 = 4 << 20;

/// mimalloc disables huge pages for the process, and other programs must not inherit that. A huge page stays in
/// memory even when most of it is free: twice the memory in an empty member, and about a sixth more with a million
/// small values.
#[cfg(target_os = "linux")]
mod huge_pages {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

    static WERE_DISABLED: AtomicBool = AtomicBool::new(false);

    /// This runs before mimalloc's own constructor, which has the priority 101.
    // SAFETY: the function makes one system call, and needs nothing to be initialized.
    #[allow(unsafe_code, reason = "only a constructor runs early enough")]
    #[unsafe(link_section = ".init_array.00100")]
    #[used]
    static CONSTRUCTOR: extern "C" fn() = remember;

    extern "C" fn remember() {
        WERE_DISABLED.store(transparent_huge_pages_are_disabled().unwrap_or(false), Relaxed);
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

/// Gives freed memory back to the system at intervals, which are shorter under a small memory limit. By itself,
/// mimalloc does so only after many allocations, and what heavy work frees meanwhile can fill a third of 256 MiB.
/// Doing it at each free costs half as much processor time again.
#[allow(unsafe_code, reason = "the crate does not export this function of mimalloc")]
pub(crate) fn fit_to(memory_limit: u64) {
    unsafe extern "C" {
        // SAFETY: it has no arguments, and any thread may call it at any time.
        safe fn mi_arenas_purge();
    }
    let interval = Duration::from_millis(memory_limit / BYTES_PER_MILLISECOND);
    let interval = interval.clamp(PURGE_INTERVAL_MIN, PURGE_INTERVAL_MAX);
    let purge = move || {
        loop {
            std::thread::sleep(interval);
            mi_arenas_purge();
        }
    };
    // If the system refuses threads, the start of the runtime reports that next.
    let _refused = std::thread::Builder::new().name("purger".into()).spawn(purge);
}
