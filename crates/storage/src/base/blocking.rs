//! Waits without holding up other tasks. Applying and small reads run on async threads, because they almost
//! never wait. Where one has to, its thread first hands its other tasks to another thread.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs something that may wait for the disk.
pub(crate) fn blocking<T>(wait: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
        _ => wait(),
    }
}
