//! A queue with a limit in bytes. An item that is larger than the limit is still accepted if the
//! queue is empty.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

const ITEMS_MAX: usize = 4096;

pub(crate) struct Sender<T> {
    items: mpsc::Sender<(T, OwnedSemaphorePermit)>,
    bytes: Arc<Semaphore>,
    bytes_max: u32,
}

pub(crate) struct Receiver<T>(mpsc::Receiver<(T, OwnedSemaphorePermit)>);

pub(crate) fn channel<T>(bytes_max: u32) -> (Sender<T>, Receiver<T>) {
    let (items, receiver) = mpsc::channel(ITEMS_MAX);
    let bytes = Arc::new(Semaphore::new(bytes_max as usize));
    (Sender { items, bytes, bytes_max }, Receiver(receiver))
}

impl<T> Sender<T> {
    /// Drops an item that does not fit, and returns false then.
    pub(crate) fn offer(&self, item: T, bytes: usize) -> bool {
        let room = self.bytes.clone().try_acquire_many_owned(self.charge(bytes));
        room.is_ok_and(|room| self.items.try_send((item, room)).is_ok())
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.items.is_closed()
    }

    fn charge(&self, bytes: usize) -> u32 {
        bytes.min(self.bytes_max as usize) as u32
    }
}

impl<T> Receiver<T> {
    pub(crate) async fn next(&mut self) -> Option<T> {
        Some(self.0.recv().await?.0)
    }

    pub(crate) fn waiting(&mut self) -> Option<T> {
        Some(self.0.try_recv().ok()?.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_above_the_limit_fits_only_into_an_empty_queue() {
        let (sender, mut receiver) = channel(10);
        assert!(sender.offer('a', 6) && !sender.offer('b', 5) && !sender.offer('c', 99));
        assert_eq!(receiver.waiting(), Some('a'));
        assert!(sender.offer('c', 99) && !sender.offer('d', 1));
    }
}
