//! Linearizable reads. The read barrier waits until the local state contains every write that was
//! acknowledged before the read began; the caller then reads the data itself. One task serves all
//! waiting readers with a single round: a leader asks a quorum (`read_index`), a follower asks the
//! leader. The only voter of a cluster needs no round if it has applied everything it has
//! committed, see `Progress::sole_voter_read_index`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::Error;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use crate::core::progress::Progress;
use crate::requests::forward::{Forwarder, ReadIndexClient};
use crate::requests::read_index::{ConsensusStopped, LeadershipCheck, wait_for_sleeping_save};
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;

/// Pause before a failed round is repeated. Source: etcd.
const RETRY: Duration = Duration::from_millis(500);
/// Maximum number of readers that wait for the next round.
const WAITING_MAX: usize = 65_536;

type BarrierResult = Result<u64, Error>;

#[derive(Default)]
struct ReaderQueue {
    waiting: Vec<oneshot::Sender<BarrierResult>>,
    is_closed: bool,
}

/// The read barriers of this member: the queue of waiting readers, and the components that obtain a
/// read index for them.
pub(crate) struct ReadBarriers {
    queue: Mutex<ReaderQueue>,
    arrived: Notify,
    progress: Arc<Progress>,
    leadership_check: Arc<LeadershipCheck>,
    status: watch::Receiver<Status>,
    timeout: Duration,
    failed: AtomicU64,
    slow: AtomicU64,
}

impl ReadBarriers {
    pub(crate) fn new(
        progress: Arc<Progress>,
        leadership_check: Arc<LeadershipCheck>,
        status: watch::Receiver<Status>,
        timeout: Duration,
    ) -> Arc<ReadBarriers> {
        Arc::new(ReadBarriers {
            queue: Mutex::default(),
            arrived: Notify::new(),
            progress,
            leadership_check,
            status,
            timeout,
            failed: AtomicU64::new(0),
            slow: AtomicU64::new(0),
        })
    }

    /// Waits until everything acknowledged before the call is applied, and returns that index.
    /// Cancel safe.
    pub(crate) async fn barrier(&self) -> BarrierResult {
        if let Some(index) = self.progress.sole_voter_read_index()
            && index <= self.progress.applied()
        {
            wait_for_sleeping_save().await;
            return Ok(index);
        }
        if self.progress.disk.is_exhausted() {
            return Err(Error::NoLeader);
        }
        let start = Instant::now();
        // The future is boxed, because its state would otherwise enlarge the future of every RPC
        // that may read.
        let barrier = Box::pin(self.wait_for_round()).await;
        if barrier.is_err() {
            self.failed.fetch_add(1, Ordering::Relaxed);
        } else if start.elapsed() > self.timeout / 2 {
            self.slow.fetch_add(1, Ordering::Relaxed);
        }
        barrier
    }

    /// The number of barriers that failed since start, and of those that took more than half the
    /// timeout.
    pub(crate) fn failed_and_slow(&self) -> (u64, u64) {
        (self.failed.load(Ordering::Relaxed), self.slow.load(Ordering::Relaxed))
    }

    async fn wait_for_round(&self) -> BarrierResult {
        let (sender, receiver) = oneshot::channel();
        {
            let mut queue = self.queue.lock();
            if queue.is_closed {
                return Err(Error::Stopped);
            }
            if queue.waiting.len() >= WAITING_MAX {
                return Err(Error::TooManyRequests);
            }
            queue.waiting.push(sender);
        }
        self.arrived.notify_one();
        match tokio::time::timeout(self.timeout, receiver).await {
            Ok(Ok(barrier)) => barrier,
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::Timeout),
        }
    }

    pub(crate) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        for reader in queue.waiting.drain(..) {
            reader.send(Err(Error::Stopped)).ok();
        }
        drop(queue);
        self.arrived.notify_one();
        self.leadership_check.close();
    }

    /// Runs rounds until [`ReadBarriers::close`].
    pub(crate) async fn run(self: Arc<Self>, raft: Raft, forwarder: Forwarder) {
        let mut source = ReadIndexSource { raft, forwarder, client: None };
        loop {
            self.arrived.notified().await;
            let readers = {
                let mut queue = self.queue.lock();
                if queue.is_closed {
                    return;
                }
                std::mem::take(&mut queue.waiting)
            };
            if readers.is_empty() {
                continue;
            }
            let barrier = self.round(&mut source, &readers).await;
            for reader in readers {
                // Sending fails if the reader has given up.
                reader.send(barrier).ok();
            }
        }
    }

    async fn round(
        &self,
        source: &mut ReadIndexSource,
        readers: &[oneshot::Sender<BarrierResult>],
    ) -> BarrierResult {
        let mut status = self.status.clone();
        while readers.iter().any(|reader| !reader.is_closed()) {
            let other_leader = {
                let status = status.borrow_and_update();
                status.leader.filter(|_| !status.is_leader)
            };
            let attempt = async {
                let barrier = self.try_round(source, other_leader).await;
                if barrier.is_none() {
                    tokio::time::sleep(RETRY).await;
                }
                barrier
            };
            tokio::select! {
                biased;
                barrier = attempt => {
                    if let Some(barrier) = barrier {
                        return barrier;
                    }
                }
                // Retry with the next leader immediately. A round has no side effects, so it is
                // safe to repeat.
                changed = status.changed() => {
                    if changed.is_err() {
                        return Err(Error::Stopped);
                    }
                }
            }
        }
        Err(Error::Timeout)
    }

    /// Gets a read index from `leader`, or from a quorum if that is `None`, and waits until it is
    /// applied. Returns `None` if leadership was not confirmed.
    async fn try_round(
        &self,
        source: &mut ReadIndexSource,
        leader: Option<u64>,
    ) -> Option<BarrierResult> {
        let index = match leader {
            Some(leader) => self.ask_leader(source, leader).await?,
            None => match self.leadership_check.read_index(&source.raft, None).await {
                Ok(index) => index?,
                Err(ConsensusStopped) => return Some(Err(Error::Stopped)),
            },
        };
        Some(self.wait_until_applied(&source.raft, index).await)
    }

    /// Asks the leader for a read index; `None` = the leader could not confirm that it leads.
    async fn ask_leader(&self, source: &mut ReadIndexSource, leader: u64) -> Option<u64> {
        let open_client = source.client.take().filter(|client| client.leader == leader);
        // The stream is kept only if it has no unanswered request.
        if let Some(mut client) = open_client
            && let Ok(index) = client.read_index(self.progress.voted_term()).await
        {
            source.client = Some(client);
            return index;
        }
        let mut client = source.forwarder.open_read_index(leader).await?;
        let index = client.read_index(self.progress.voted_term()).await.ok()?;
        source.client = Some(client);
        index
    }

    /// Waits until `index` is applied locally, and returns it.
    async fn wait_until_applied(&self, raft: &Raft, index: u64) -> BarrierResult {
        if self.progress.applied() >= index {
            return Ok(index);
        }
        // openraft's indexes start at 0.
        let waiting = raft.wait(Some(self.timeout));
        match waiting.applied_index_at_least(Some(index - 1), "a read").await {
            Ok(_) => Ok(index),
            Err(openraft::metrics::WaitError::Timeout(..)) => Err(Error::Timeout),
            Err(openraft::metrics::WaitError::ShuttingDown) => Err(Error::Stopped),
        }
    }
}

/// The handles with which a round obtains its read index from the leader or from a quorum.
struct ReadIndexSource {
    raft: Raft,
    forwarder: Forwarder,
    /// The stream to the leader that was most recently asked for a read index.
    client: Option<ReadIndexClient>,
}
