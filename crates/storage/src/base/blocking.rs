//! Runs blocking work without stalling other async tasks. Applying entries and small reads run on
//! tokio's worker threads, because they almost never block. When such an operation does have to
//! block, its thread first hands its other tasks over to another thread.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

/// One in this many calls of `blocking` sleeps briefly. tokio starts a new thread for each call
/// unless a thread is idle, and a new thread becomes idle only after it has been scheduled. Without
/// the sleep, a series of short calls would start hundreds of threads.
const CALLS_PER_PAUSE: u32 = 8;
const PAUSE: Duration = Duration::from_micros(20);

static CALLS: AtomicU32 = AtomicU32::new(1);

/// Runs `wait`, which may block on the disk or take a long time, without stalling the other tasks
/// of this thread.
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
