//! A queue that drops what does not fit, as etcd's do: Raft repeats what matters.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

const ITEMS_MAX: usize = 4096;
/// A larger item fits into an empty queue.
const BYTES_MAX: usize = 64 << 20;

pub(super) struct Sender<T> {
    items: mpsc::Sender<(T, OwnedSemaphorePermit)>,
    bytes: Arc<Semaphore>,
}

pub(super) struct Receiver<T>(mpsc::Receiver<(T, OwnedSemaphorePermit)>);

pub(super) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let (items, receiver) = mpsc::channel(ITEMS_MAX);
    (Sender { items, bytes: Arc::new(Semaphore::new(BYTES_MAX)) }, Receiver(receiver))
}

impl<T> Sender<T> {
    /// Returns false if the item is dropped.
    pub(super) fn offer(&self, item: T, bytes: usize) -> bool {
        let room = self.bytes.clone().try_acquire_many_owned(bytes.min(BYTES_MAX) as u32);
        room.is_ok_and(|room| self.items.try_send((item, room)).is_ok())
    }

    pub(super) fn is_open(&self) -> bool {
        !self.items.is_closed()
    }
}

impl<T> Receiver<T> {
    pub(super) async fn next(&mut self) -> Option<T> {
        Some(self.0.recv().await?.0)
    }

    pub(super) fn waiting(&mut self) -> Option<T> {
        Some(self.0.try_recv().ok()?.0)
    }
}
