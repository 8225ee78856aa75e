//! Runs blocking disk work outside the async runtime. Sending and receiving a snapshot takes
//! seconds or minutes, so it runs in steps on a thread of its own.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tonic::Status;

/// Runs work that may block on the disk. In a simulation it runs on the calling thread, so that
/// nothing happens at an unpredictable time.
///
/// # Errors
/// The work panicked.
///
/// # Cancel safety
/// Dropping the future does not stop the work.
pub async fn blocking<T: Send + 'static>(
    is_simulated: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_simulated { Ok(work()) } else { tokio::task::spawn_blocking(work).await }
}

type Step<T> = Box<dyn FnOnce(&mut T) + Send>;

/// A value that is processed in steps by blocking closures. When the worker is dropped, it finishes
/// the current step and then drops the value.
pub(crate) enum BackgroundWorker<T> {
    /// The steps run on a dedicated thread.
    Thread(Sender<Step<T>>),
    /// The steps run on the calling thread. Used in simulations.
    Inline(Arc<Mutex<T>>),
}

impl<T: Send + 'static> BackgroundWorker<T> {
    /// Takes the value and starts the thread.
    ///
    /// # Errors
    /// `ResourceExhausted`: the thread could not be started.
    pub(crate) fn start(mut value: T, is_simulated: bool) -> Result<Self, Status> {
        if is_simulated {
            return Ok(BackgroundWorker::Inline(Arc::new(Mutex::new(value))));
        }
        let (steps, waiting) = channel::<Step<T>>();
        let thread = std::thread::Builder::new().name("snapshot".to_owned()).spawn(move || {
            for step in waiting {
                step(&mut value);
            }
        });
        thread.map_err(|error| Status::resource_exhausted(format!("no thread: {error}")))?;
        Ok(BackgroundWorker::Thread(steps))
    }

    /// Runs the next step and waits for its result.
    ///
    /// # Errors
    /// `Internal`: the work panicked.
    ///
    /// # Cancel safety
    /// If the future is dropped, the step still runs and its result is discarded.
    pub(crate) async fn step<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut T) -> R + Send + 'static,
    ) -> Result<R, Status> {
        let is_gone = || Status::internal("the thread that handles the snapshot is gone");
        match self {
            BackgroundWorker::Thread(steps) => {
                let (sender, receiver) = oneshot::channel();
                let step = move |value: &mut T| drop(sender.send(work(value)));
                steps.send(Box::new(step)).map_err(|_| is_gone())?;
                receiver.await.map_err(|_| is_gone())
            }
            BackgroundWorker::Inline(value) => {
                let value = value.clone();
                let step = blocking(true, move || work(&mut value.lock()));
                step.await.map_err(|_| is_gone())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn steps_work_on_the_same_thing_and_drop_it_at_the_end() {
        for is_simulated in [false, true] {
            let (sender, dropped) = channel::<u64>();
            let work = BackgroundWorker::start((0, sender), is_simulated).expect("a thread");
            for expected in 1..4 {
                let step = |(count, _): &mut (u64, Sender<u64>)| {
                    *count += 1;
                    *count
                };
                assert_eq!(work.step(step).await.expect("it works"), expected);
            }
            drop(work);
            assert!(dropped.recv().is_err(), "the sender was dropped, and nothing was sent");
        }
    }
}
