//! Runs work that may wait for the disk or needs much CPU time on separate threads, away from the
//! workers that answer small requests. Connections share the threads fairly by the time that their
//! work takes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use kelson_raft::fair::{Capacity, FairQueue, Flow, Held, Ticket};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

use super::budget::ConnectionBudget;

/// One connection runs one long read for each CPU at a time, within these limits. More would hold
/// more results in memory, and would delay each wakeup of the threads that serve small requests.
/// Further callers wait, and leave the queue when their client disconnects.
const RUNNING_MIN: usize = 2;
const RUNNING_MAX: usize = 8;
/// The minimum cost of a piece of work in the fair queue. Unit: microseconds.
const COST_MIN: usize = 100;
/// The number of queued items that are examined to find one that may start. The work of a lightly
/// loaded connection is near the front of the queue.
const CANDIDATES_MAX: usize = 64;

type Work = Box<dyn FnOnce() + Send>;

/// Runs closures on blocking threads, a limited number at a time. Clones share the threads.
#[derive(Clone)]
pub(crate) struct BlockingPool {
    queue: Arc<Mutex<Queue>>,
    /// The connection to which the work of this handle is charged, or `None` for the member's own
    /// work.
    connection: Option<Arc<ConnectionBudget>>,
}

/// The threads take work from this queue themselves, because the task that queued the work may be
/// blocked by flow control.
struct Queue {
    waiting: FairQueue<Work>,
    /// The flow (connection and client) of the work on each busy thread.
    running: Vec<Flow>,
    /// The limits on the number of threads. Work cannot be preempted, so some threads are held in
    /// reserve for connections that have no running work.
    threads: Capacity,
}

impl Queue {
    /// Takes the next work that may start, and counts it as running.
    fn start_next(&mut self) -> Option<(Flow, Work)> {
        let may_start = |flow: Flow| {
            let connection = self.running.iter().filter(|other| **other == flow).count();
            let client = self.running.iter().filter(|other| other.client == flow.client).count();
            self.threads.admits(self.running.len() + 1, Held { connection, client })
        };
        let (ticket, flow, _) =
            self.waiting.iter().take(CANDIDATES_MAX).find(|(_, flow, _)| may_start(*flow))?;
        self.running.push(flow);
        Some((flow, self.waiting.take(ticket)?))
    }
}

/// Removes work that has not started from the queue when it is dropped.
struct Queued<'a> {
    pool: &'a BlockingPool,
    ticket: Ticket,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        // The values that the work owns are dropped outside the lock.
        let work = self.pool.queue.lock().waiting.cancel(self.ticket);
        drop(work);
    }
}

impl BlockingPool {
    pub(crate) fn new() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self::of(Capacity { common: cpus.clamp(RUNNING_MIN, RUNNING_MAX), reserve: RUNNING_MAX })
    }

    /// Creates a pool in which one connection may use `running_max` threads, and all together twice
    /// as many.
    pub(crate) fn with(running_max: usize) -> Self {
        Self::of(Capacity { common: running_max, reserve: running_max })
    }

    fn of(threads: Capacity) -> Self {
        let queue = Queue { waiting: FairQueue::default(), running: Vec::new(), threads };
        Self { queue: Arc::new(Mutex::new(queue)), connection: None }
    }

    /// Returns a handle whose work is charged to `connection`.
    pub(crate) fn for_connection(&self, connection: &Arc<ConnectionBudget>) -> Self {
        Self { queue: Arc::clone(&self.queue), connection: Some(Arc::clone(connection)) }
    }

    /// Whether work of this handle's connection is waiting for a thread.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.queue.lock().waiting.backlog(self.flow()).connection > 0
    }

    fn flow(&self) -> Flow {
        self.connection.as_ref().map_or(Flow::MEMBER, |connection| connection.flow())
    }

    /// Runs `work` and returns its result.
    ///
    /// # Errors
    /// `Internal` if the work panicked.
    ///
    /// # Cancel safety
    /// Dropping the future before the work has started drops the work. Later, the work runs to its
    /// end and counts toward the limit until then, but its result is lost.
    pub(crate) async fn run<T, F>(&self, work: F) -> Result<T, Status>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        let connection = self.connection.clone();
        let _queued = self.start(Box::new(move || {
            let start = Instant::now();
            let result = work();
            if let Some(connection) = connection {
                connection.read_micros.store(start.elapsed().as_micros() as usize, Relaxed);
            }
            drop(sender.send(result));
        }));
        result.await.map_err(|_| {
            tracing::error!("a blocking read ended unexpectedly");
            Status::internal("read ended unexpectedly")
        })
    }

    fn start(&self, work: Work) -> Queued<'_> {
        let cost = self.connection.as_ref().map_or(0, |it| it.read_micros.load(Relaxed));
        let mut queue = self.queue.lock();
        let ticket = queue.waiting.push(self.flow(), cost.max(COST_MIN), work);
        let first = queue.start_next();
        drop(queue);
        if first.is_some() {
            let queue = Arc::clone(&self.queue);
            tokio::task::spawn_blocking(move || work_until_idle(&queue, first));
        }
        Queued { pool: self, ticket }
    }
}

fn work_until_idle(queue: &Mutex<Queue>, mut next: Option<(Flow, Work)>) {
    while let Some((flow, work)) = next {
        // The caller detects a panic, because the sender of the result is dropped.
        drop(catch_unwind(AssertUnwindSafe(work)));
        let mut queue = queue.lock();
        if let Some(position) = queue.running.iter().position(|other| *other == flow) {
            queue.running.swap_remove(position);
        }
        next = queue.start_next();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_parked_caller_keeps_no_permit() {
        let pool = BlockingPool::with(1);
        let (open, gate) = std::sync::mpsc::channel::<()>();
        let mut first = Box::pin(pool.run(move || gate.recv()));
        let mut parked = Box::pin(pool.run(|| ()));
        assert!(
            futures::poll!(&mut first).is_pending() && futures::poll!(&mut parked).is_pending()
        );
        drop(open);
        let served = tokio::time::timeout(std::time::Duration::from_secs(20), pool.run(|| 7)).await;
        assert_eq!(served.expect("no stall").expect("no panic"), 7);
    }

    #[tokio::test]
    async fn no_more_than_the_bound_run_at_once() {
        let blocking = BlockingPool::new();
        let running = Arc::new(AtomicUsize::new(0));
        let tasks = (0..4 * RUNNING_MAX).map(|_| {
            let blocking = blocking.clone();
            let running = Arc::clone(&running);
            tokio::spawn(async move {
                blocking
                    .run(move || {
                        let seen = running.fetch_add(1, Ordering::SeqCst) + 1;
                        std::thread::sleep(std::time::Duration::from_millis(2));
                        running.fetch_sub(1, Ordering::SeqCst);
                        seen
                    })
                    .await
            })
        });
        for seen in futures::future::join_all(tasks).await {
            assert!(seen.expect("task").expect("work") <= RUNNING_MAX);
        }
    }

    #[tokio::test]
    async fn a_connection_that_holds_all_threads_delays_no_other_one() {
        let pool = BlockingPool::new();
        let [flood, modest] = [(); 2].map(|()| pool.for_connection(&Arc::default()));
        let gate = Arc::new(std::sync::OnceLock::new());
        let blocked = (0..100).map(|_| {
            let gate = Arc::clone(&gate);
            flood.run(move || *gate.wait())
        });
        let mut blocked = futures::future::join_all(blocked);
        assert!(futures::poll!(&mut blocked).is_pending() && flood.is_backlogged());
        let served =
            tokio::time::timeout(std::time::Duration::from_secs(20), modest.run(|| 7)).await;
        gate.set(()).expect("opens");
        assert_eq!(served.expect("no stall").expect("no panic"), 7);
    }

    #[tokio::test]
    async fn a_panic_is_an_answer() {
        let result: Result<(), Status> = BlockingPool::new().run(|| panic!("on purpose")).await;
        assert_eq!(result.expect_err("panicked").code(), tonic::Code::Internal);
    }
}
