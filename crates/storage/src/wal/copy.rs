//! Support for a second log (the copy) that must also have an operation on disk before the
//! operation counts as durable. A separate thread syncs the copy, so that the two syncs run in
//! parallel.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;

/// A second log that is synced together with the raft log. The owner of the copy must write each
/// operation to the copy before it submits the operation to the raft log.
pub trait LogCopy: Send + Sync {
    /// Returns true while the copy is still needed. Once this method returns false, it never
    /// returns true again.
    fn is_kept(&self) -> bool;
    /// Blocks until everything written to the copy is durable, or until the copy is no longer
    /// needed.
    fn sync(&self);
}

pub(super) struct CopySyncer {
    pub(super) copy: Arc<dyn LogCopy>,
    requests: Sender<()>,
    synced: Mutex<Receiver<()>>,
}

impl CopySyncer {
    /// Starts the thread that syncs `copy`. The thread exits when the returned value is dropped.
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
