//! Waits without holding up other tasks. Applying and small reads run on async threads, because they almost
//! never wait. Where one has to, its thread first hands its other tasks to another thread.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

/// tokio starts a thread for each call unless one is idle, and a new thread is idle only once it has had a CPU.
/// A series of short calls would start hundreds, so one in so many calls pauses for them.
const CALLS_PER_PAUSE: u32 = 8;
const PAUSE: Duration = Duration::from_micros(20);

static CALLS: AtomicU32 = AtomicU32::new(1);

/// Runs something that may wait for the disk, or take long.
pub fn blocking<T>(wait: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(|| {
            if CALLS.fetch_add(1, Ordering::Relaxed).is_multiple_of(CALLS_PER_PAUSE) {
                std::thread::sleep(PAUSE);
            }
            wait()
        }),
        _ => wait(),
    }
}
