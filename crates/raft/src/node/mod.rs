//! The server's interface to a running member. [`Node`] starts consensus and its background tasks,
//! and delegates each method to the module that implements it. This file covers the member's
//! lifecycle; each other file in this directory has the methods for one concern of the server.

mod disk;
mod ending;
mod failover;
mod membership;
pub(crate) mod opened;
mod parts;
mod peers;
mod requests;
mod scheduling;
mod start;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kelson_api::Error;
use kelson_storage::log::Log;
use kelson_storage::{DataDir, Identity, Reader};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub use self::ending::Ending;
use self::ending::Waiting;
pub use self::failover::FailoverState;
use self::opened::{Hooks, Opened};
use crate::core::config::NodeConfig;
use crate::core::error::StartError;
use crate::core::progress::Progress;
use crate::hooks::{PeerAdapter, SecondLog};
use crate::membership::campaign::Campaign;
use crate::membership::changes::MembershipChanger;
use crate::membership::succession::Succession;
use crate::membership::transfer::LeadershipTransfer;
use crate::peers::Peers;
use crate::requests::forward::Forwarder;
use crate::requests::proposer::Proposer;
use crate::requests::read_index::LeadershipCheck;
use crate::requests::reads::ReadBarriers;
use crate::snapshot::Transfers;
use crate::snapshot::purge::Retention;
use crate::storage::state_machine::{Raft, SharedStore};
use crate::storage::status::Status;
use crate::transport::forwarded::Forwarded;
use crate::transport::heartbeats::Heartbeats;
use crate::transport::pipeline::Pipeline;

/// Pause before a starting member retries its read barrier (the wait until it has applied all
/// committed entries).
const READY_RETRY: Duration = Duration::from_millis(50);

/// A member of a cluster. Clones are handles to the same member.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft,
    store: SharedStore,
    log: Log,
    reader: Reader,
    proposer: Arc<Proposer>,
    reads: Arc<ReadBarriers>,
    leadership_check: Arc<LeadershipCheck>,
    progress: Arc<Progress>,
    peers: Peers,
    forwarder: Forwarder,
    membership_changer: Arc<MembershipChanger>,
    campaign: Campaign,
    heartbeats: Heartbeats,
    pipeline: Pipeline,
    forwarded: Arc<Forwarded>,
    leadership_transfer: LeadershipTransfer,
    succession: Arc<Succession>,
    adapter: Arc<dyn PeerAdapter>,
    transfers: Transfers,
    status: watch::Receiver<Status>,
    stopping: Arc<AtomicBool>,
    consensus_watch: Mutex<Option<JoinHandle<()>>>,
    election_timeout: Duration,
    timeout: Duration,
    identity: Identity,
    member_id: u64,
    storage_uuid: [u8; 16],
    /// Set only while the data directory still belongs to etcd.
    waiting: Option<Waiting>,
    /// The copy of the log in etcd's format, if the member had one at startup, and the task that
    /// maintains it.
    second_log: Option<(Arc<dyn SecondLog>, JoinHandle<()>)>,
    /// Holds the lock on the data directory. The `consensus_watch` task holds another reference.
    data_dir: Mutex<Option<Arc<DataDir>>>,
}

impl Node {
    /// Starts a member on its open files.
    ///
    /// A member that is the only voter of its cluster has become leader and applied its log when
    /// this returns, unless it must first listen for other members (`NodeConfig::sole_voter_wait`).
    /// In a cluster of several members this returns at once, so that the caller can serve
    /// [`Node::peer_routes`] to the others; use [`Node::ready`] to wait.
    ///
    /// The member runs until [`Node::shutdown`]. Dropping all handles does not stop it.
    #[inline(never)]
    pub fn start(
        config: NodeConfig,
        opened: Opened,
        hooks: Hooks,
    ) -> BoxFuture<'static, Result<(Node, Reader), StartError>> {
        // The body of an `async fn` would be compiled in each caller's crate, and openraft with it.
        Box::pin(async move {
            let volume =
                config.simulated.is_none().then(|| kelson_storage::volume_bytes(&config.data_dir));
            let retention = Retention::keeping(config.snapshot_catchup_entries);
            let retention = retention.on_volume(volume.unwrap_or(u64::MAX));
            Self::start_with(config, opened, hooks, retention).await
        })
    }

    /// Waits until this member has a leader and has applied everything that was committed at that
    /// time, so that reads after a restart do not see an older state than before. Waits
    /// indefinitely while there is no quorum.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn ready(&self) -> Result<(), Error> {
        loop {
            match self.read_barrier().await {
                Ok(_) => return Ok(()),
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(_) => tokio::time::sleep(READY_RETRY).await,
            }
        }
    }

    /// Waits until this member cannot continue, and returns the reason.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn ended(&self) -> Ending {
        let mut removed = self.removed();
        let mut outdated = self.outdated();
        let ending = tokio::select! {
            _ = removed.wait_for(|removed| *removed) => Ending::Removed,
            _ = outdated.wait_for(|outdated| *outdated) => Ending::Outdated,
            () = Waiting::needed(self.inner.waiting.as_ref()) => Ending::Restart,
        };
        if let (Ending::Restart, Some(waiting)) = (ending, &self.inner.waiting) {
            waiting.allow_restart();
        }
        ending
    }

    /// Returns a watch that becomes true when this member learns that it was permanently removed
    /// from the cluster. The member should then stop.
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.inner.peers.removed().subscribe()
    }

    /// Returns a watch that becomes true when this member is fenced (barred from the cluster),
    /// because its data directory is an old copy or has been emptied. The member must then stop.
    pub fn outdated(&self) -> watch::Receiver<bool> {
        self.inner.peers.fenced()
    }

    /// The error that explains why the member must stop, once [`Self::outdated`] is true.
    pub fn outdated_error(&self) -> StartError {
        self.inner.peers.fence_error()
    }

    /// Whether this member was started from the files of an etcd, and is waiting for a leader or an
    /// election. When either occurs, the member ends with [`Ending::Restart`].
    pub fn waits_for_majority(&self) -> bool {
        self.inner.waiting.is_some()
    }

    /// Random id of the data directory, created with it. The member publishes it along with its
    /// name, so that other members notice if it returns with an empty directory.
    pub fn storage_uuid(&self) -> [u8; 16] {
        self.inner.storage_uuid
    }

    /// The locked data directory; `None` after shutdown.
    pub fn data_dir(&self) -> Option<Arc<DataDir>> {
        self.inner.data_dir.lock().clone()
    }

    /// Read access to this member's state.
    pub fn reader(&self) -> &Reader {
        &self.inner.reader
    }

    /// This member's log, for statistics.
    pub fn log(&self) -> &Log {
        &self.inner.log
    }

    /// Stops the member: waiting callers get `Stopped`, consensus ends, the state is checkpointed a
    /// last time, and the log is closed. Other handles can still read the state.
    pub async fn shutdown(self) {
        let inner = self.inner;
        inner.stopping.store(true, Ordering::SeqCst);
        inner.proposer.close();
        inner.reads.close();
        inner.adapter.close();
        inner.transfers.incoming.cancel();
        inner.waiting.iter().for_each(|waiting| waiting.barrier.close());
        if let Err(error) = inner.raft.shutdown().await {
            tracing::warn!(%error, "consensus did not stop cleanly");
        }
        close(&inner.store, &inner.log).await;
        if let Some((second_log, keeping)) = &inner.second_log {
            keeping.abort();
            second_log.close();
        }
        let consensus_watch = inner.consensus_watch.lock().take();
        if let Some(Err(error)) = futures::future::OptionFuture::from(consensus_watch).await {
            tracing::warn!(%error, "the task that watches consensus failed");
        }
        // Release the directory lock, so that a new member can start there even if handles remain.
        drop(inner.data_dir.lock().take());
        inner.waiting.iter().for_each(Waiting::release_files);
    }
}

/// Closes the log, and then writes the last checkpoint. In the other order, the checkpoint could
/// wait forever for entries that the log cannot write, because the disk is full.
async fn close(store: &SharedStore, log: &Log) {
    let store = store.lock().take();
    let log = log.clone();
    let closing = tokio::task::spawn_blocking(move || {
        log.shutdown();
        if let Some(store) = store {
            store.shutdown();
        }
    });
    if let Err(error) = closing.await {
        tracing::error!(%error, "the last checkpoint failed");
    }
}
