//! A response is polled only while its client reads. So whatever holds or queues for something that
//! clients share runs as a task of its own, which flow control cannot park.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// Work that goes on whether or not its result is awaited. Dropping it cancels the work.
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

    /// For work that is mostly done at once, and then needs no task.
    pub(crate) async fn run(mut work: BoxFuture<'static, T>) -> Result<T, kelson_api::Error> {
        match futures::poll!(&mut work) {
            Poll::Ready(result) => Ok(result),
            Poll::Pending => Self::spawn(work).await,
        }
    }
}

impl<T> Future for Job<T> {
    /// `Stopped` if the work has panicked or the runtime ends.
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
