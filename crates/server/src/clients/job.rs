//! A response is polled only while its client reads. Work that holds or waits for a resource that
//! clients share therefore runs as a separate task, which flow control cannot suspend.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// A task that runs whether or not its result is awaited. Dropping the job cancels the task.
pub(crate) struct Job<T> {
    result: oneshot::Receiver<T>,
    task: AbortHandle,
}

impl<T: Send + 'static> Job<T> {
    pub(crate) fn spawn(work: impl Future<Output = T> + Send + 'static) -> Self {
        Self::spawn_on(work, &Handle::current())
    }

    pub(crate) fn spawn_on(
        work: impl Future<Output = T> + Send + 'static,
        runtime: &Handle,
    ) -> Self {
        let (sender, result) = oneshot::channel();
        let work: BoxFuture<'static, ()> = Box::pin(work.map(|result| drop(sender.send(result))));
        Self { result, task: runtime.spawn(work).abort_handle() }
    }

    /// Polls `work` once, and spawns a task only if it is not finished. This suits work that
    /// usually completes immediately.
    pub(crate) async fn run(mut work: BoxFuture<'static, T>) -> Result<T, kelson_api::Error> {
        match futures::poll!(&mut work) {
            Poll::Ready(result) => Ok(result),
            Poll::Pending => Self::spawn(work).await,
        }
    }
}

impl<T> Future for Job<T> {
    /// The error is `Stopped` if the work has panicked or the runtime is shutting down.
    type Output = Result<T, kelson_api::Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(ready!(self.result.poll_unpin(context)).map_err(|_| kelson_api::Error::Stopped))
    }
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}
