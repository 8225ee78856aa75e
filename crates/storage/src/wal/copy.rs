//! A second log that must have each operation on disk before that counts as durable. A thread of its own
//! syncs it, so that the writer waits for both disks at the same time.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;

/// The second log. Its owner gives it each operation before the first log gets that.
pub trait LogCopy: Send + Sync {
    /// False for good once nothing relies on the copy any more.
    fn is_kept(&self) -> bool;
    /// Returns when all that it has got is on disk, or when it is no longer kept.
    fn sync(&self);
}

pub(super) struct CopySyncer {
    pub(super) copy: Arc<dyn LogCopy>,
    requests: Sender<()>,
    synced: Mutex<Receiver<()>>,
}

impl CopySyncer {
    /// Starts the thread, which ends when this is dropped.
    pub(super) fn start(copy: Arc<dyn LogCopy>) -> io::Result<Self> {
        let (requests, requested) = channel();
        let (has_synced, synced) = channel();
        let threads_copy = Arc::clone(&copy);
        std::thread::Builder::new().name("log-copy".to_owned()).spawn(move || {
            requested.iter().try_for_each(|()| {
                threads_copy.sync();
                has_synced.send(())
            })
        })?;
        Ok(Self { copy, requests, synced: Mutex::new(synced) })
    }

    pub(super) fn begin(&self) {
        self.requests.send(()).expect("the thread of the copy is running");
    }

    pub(super) fn wait(&self) {
        self.synced.lock().recv().expect("the thread of the copy is running");
    }
}
