//! Snapshots, as openraft uses them. The state on disk serves as its own snapshot, so building one
//! copies nothing. A transfer reads the store as of one log index and sends it in chunks, so
//! neither side holds it in memory. The storage crate defines the contents of the chunks.

pub(crate) mod blocking_throttle;
mod catch_up;
pub(crate) mod donor;
pub(crate) mod incoming;
mod outgoing;
pub(crate) mod purge;
mod receive;
pub(crate) mod repair;
mod send;
pub(crate) mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::peer::TransferPosition;
use kelson_storage::Reader;
use kelson_storage::log::Log;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::peers::link::{Direction, Link};
use crate::snapshot::incoming::IncomingSnapshots;
use receive::Reception;

pub(crate) use catch_up::catch_up;
#[cfg(test)]
pub(crate) use outgoing::header;
pub use receive::install;
pub(crate) use receive::receive;
pub(crate) use send::{send, send_instead_of_raise};

/// Maximum number of snapshots sent at a time. They compete with clients for disk and network.
const CONCURRENT_SENDS: usize = 2;
/// The sender and the receiver both abort a transfer after this time without a chunk.
pub const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Snapshot transfers from and to this member. Clones share them.
#[derive(Clone)]
pub struct Transfers {
    reader: Reader,
    log: Log,
    send_slots: Arc<Semaphore>,
    /// The log index of each outgoing transfer, including queued transfers, by transfer id. The log
    /// after that index must be kept.
    outgoing: Arc<Mutex<BTreeMap<u64, u64>>>,
    next_id: Arc<AtomicU64>,
    /// The highest index up to which a purge of the log was requested.
    purge_target: Arc<AtomicU64>,
    /// The snapshot that is being received.
    pub incoming: IncomingSnapshots,
    /// The newest incoming transfer, which its sender can resume after a broken connection.
    resumable: Arc<Mutex<Option<Reception>>>,
    is_simulated: bool,
}

/// A guard that prevents the log after a transfer's index from being purged until the guard is
/// dropped.
pub struct KeptLog {
    transfers: Transfers,
    id: u64,
}

impl Drop for KeptLog {
    fn drop(&mut self) {
        self.transfers.outgoing.lock().remove(&self.id);
    }
}

impl Transfers {
    pub(crate) fn new(reader: Reader, log: Log, is_simulated: bool) -> Transfers {
        Transfers {
            reader,
            log,
            send_slots: Arc::new(Semaphore::new(CONCURRENT_SENDS)),
            outgoing: Arc::default(),
            next_id: Arc::default(),
            purge_target: Arc::default(),
            incoming: IncomingSnapshots::new(),
            resumable: Arc::default(),
            is_simulated,
        }
    }

    /// The lowest index after which a receiver still needs the log.
    pub(crate) fn lowest_needed_index(&self) -> Option<u64> {
        self.outgoing.lock().values().min().copied()
    }

    /// The position at which the sender can resume the incoming transfer, if there is one.
    pub(crate) fn incoming_position(&self) -> Option<TransferPosition> {
        self.resumable.lock().as_ref()?.position()
    }

    /// Makes new transfers wait until the returned permit is dropped.
    #[cfg(test)]
    pub(crate) async fn occupy_send_slots(&self) -> tokio::sync::OwnedSemaphorePermit {
        let all = self.send_slots.clone().acquire_many_owned(CONCURRENT_SENDS as u32);
        all.await.expect("the semaphore is never closed")
    }

    /// Keeps the entries after `index` from being purged, until the result is dropped.
    pub fn keep_log_after(&self, index: u64) -> KeptLog {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.outgoing.lock().insert(id, index);
        KeptLog { transfers: self.clone(), id }
    }
}

/// Updates the counters of the link when a transfer begins and when it ends in any way.
pub struct CountedTransfer<'a> {
    link: &'a Link,
    direction: Direction,
    begun: Instant,
    /// Whether the transfer has succeeded.
    pub is_done: bool,
}

impl<'a> CountedTransfer<'a> {
    /// Counts a transfer over `link` as running, until the result is dropped.
    pub fn begin(link: &'a Link, direction: Direction) -> Self {
        link.note_snapshot_started(direction);
        CountedTransfer { link, direction, begun: Instant::now(), is_done: false }
    }
}

impl Drop for CountedTransfer<'_> {
    fn drop(&mut self) {
        let took = self.is_done.then(|| self.begun.elapsed());
        self.link.note_snapshot_ended(self.direction, took);
    }
}
