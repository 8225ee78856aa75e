//! The reasons why a running member cannot continue.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::core::config::NodeConfig;
use crate::hooks::PendingFiles;
use crate::storage::log_store::WriteBarrier;

/// The reason why a member has stopped without being asked to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The member was removed from the cluster.
    Removed,
    /// The member's data is an old copy or was lost; see `Node::outdated_error`.
    Outdated,
    /// The member was started from the files of an etcd, and now has a vote or an entry to write.
    /// The member writes nothing until a restart of the process moves etcd's files aside. No
    /// shutdown is needed before the restart.
    Restart,
}

/// The state of a member whose data directory still belongs to etcd. The member waits until it has
/// a first vote or entry to write.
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

    /// Waits until the member has a vote or an entry to write. Never returns if `waiting` is
    /// `None`.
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
