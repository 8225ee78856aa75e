//! Why a running member cannot go on.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::core::config::NodeConfig;
use crate::hooks::PendingFiles;
use crate::storage::log_store::WriteBarrier;

/// The result of a member that has ended by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The cluster has removed it.
    Removed,
    /// Its data are an old copy, or lost: see `Node::outdated_error`.
    Outdated,
    /// It was made from the files of an etcd, and its cluster now needs it. It writes nothing until
    /// the process starts again, which moves etcd's files aside. It needs no shutdown before that.
    Restart,
}

/// A member that runs beside the files of an etcd, until its cluster needs it.
pub(super) struct Waiting {
    pub(super) barrier: Arc<WriteBarrier>,
    takeover: Mutex<Option<Box<dyn PendingFiles>>>,
    before_restart: Arc<dyn Fn() + Send + Sync>,
}

impl Waiting {
    pub(super) fn new(takeover: Box<dyn PendingFiles>, config: &NodeConfig) -> Self {
        let before_restart = Arc::clone(&config.before_restart);
        Self { barrier: Arc::default(), takeover: Mutex::new(Some(takeover)), before_restart }
    }

    /// Waits until a waiting member has a vote or an entry to write. For any other it never returns.
    pub(super) async fn needed(waiting: Option<&Self>) {
        match waiting {
            Some(waiting) => waiting.barrier.needed().await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn allow_restart(&self) {
        (self.before_restart)();
        self.takeover.lock().iter().for_each(|files| files.allow());
    }

    /// Unlocks etcd's database.
    pub(super) fn release_files(&self) {
        drop(self.takeover.lock().take());
    }
}
