//! Runs work that may wait for the disk or needs much CPU time on separate threads, away from the
//! workers that answer small requests.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;

/// Most long reads at a time. More would only compete for the CPU and hold more results in memory.
/// Further callers wait, and leave the queue when their client disconnects.
const RUNNING_MAX: usize = 8;

/// Runs closures on blocking threads, a limited number at a time.
#[derive(Clone)]
pub(crate) struct BlockingPool {
    queue: Arc<Mutex<Queue>>,
}

/// The threads take work from it without the help of its caller, who may be parked.
struct Queue {
    /// By the number of arrival.
    waiting: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
    arrivals: u64,
    free_threads: usize,
}

/// Removes work that has not started from the queue when it is dropped.
struct Queued<'a> {
    pool: &'a BlockingPool,
    number: u64,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        // What the work owns is dropped outside the lock.
        let work = self.pool.queue.lock().waiting.remove(&self.number);
        drop(work);
    }
}

impl BlockingPool {
    pub(crate) fn new() -> Self {
        Self::with(RUNNING_MAX)
    }

    /// Uses another limit than the one for reads.
    pub(crate) fn with(running_max: usize) -> Self {
        let queue = Queue { waiting: BTreeMap::new(), arrivals: 0, free_threads: running_max };
        Self { queue: Arc::new(Mutex::new(queue)) }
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
        let _queued = self.start(Box::new(move || drop(sender.send(work()))));
        result.await.map_err(|_| {
            tracing::error!("a blocking read ended unexpectedly");
            Status::internal("read ended unexpectedly")
        })
    }

    fn start(&self, work: Box<dyn FnOnce() + Send>) -> Queued<'_> {
        let mut queue = self.queue.lock();
        queue.arrivals += 1;
        let number = queue.arrivals;
        queue.waiting.insert(number, work);
        if queue.free_threads > 0 {
            queue.free_threads -= 1;
            drop(queue);
            let pool = self.clone();
            tokio::task::spawn_blocking(move || pool.work_until_idle());
        }
        Queued { pool: self, number }
    }

    fn work_until_idle(&self) {
        loop {
            let mut queue = self.queue.lock();
            let Some((_, work)) = queue.waiting.pop_first() else {
                queue.free_threads += 1;
                return;
            };
            drop(queue);
            // Its caller learns of a panic through the lost result.
            drop(catch_unwind(AssertUnwindSafe(work)));
        }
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
    async fn a_panic_is_an_answer() {
        let result: Result<(), Status> = BlockingPool::new().run(|| panic!("on purpose")).await;
        assert_eq!(result.expect_err("panicked").code(), tonic::Code::Internal);
    }
}
