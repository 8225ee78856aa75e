//! Runs work that may wait for the disk or needs much CPU time on separate threads, away from the
//! workers that answer small requests.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::Status;

/// Most long reads at a time. More would only compete for the CPU and hold more results in memory.
/// Further callers wait, and leave the queue when their client disconnects.
const RUNNING_MAX: usize = 8;

/// Runs closures on blocking threads, a limited number at a time.
#[derive(Clone)]
pub(crate) struct BlockingPool {
    running: Arc<Semaphore>,
}

impl BlockingPool {
    pub(crate) fn new() -> Self {
        Self::with(RUNNING_MAX)
    }

    /// Uses another limit than the one for reads.
    pub(crate) fn with(running_max: usize) -> Self {
        Self { running: Arc::new(Semaphore::new(running_max)) }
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
        let permit = Arc::clone(&self.running).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let task = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        task.await.map_err(|error| {
            tracing::error!(%error, "a blocking read ended unexpectedly");
            Status::internal("read ended unexpectedly")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn no_more_than_the_bound_run_at_once() {
        let blocking = BlockingPool::new();
        let running = Arc::new(AtomicUsize::new(0));
        let tasks = (0..4 * RUNNING_MAX).map(|_| {
            let (blocking, running) = (blocking.clone(), Arc::clone(&running));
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
