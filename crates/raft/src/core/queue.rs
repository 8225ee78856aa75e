//! A queue with a limit in bytes. An item that is larger than the limit fits into an empty queue.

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

    /// Waits until the item fits. Returns false if the receiver is gone.
    pub(crate) async fn send(&self, item: T, bytes: usize) -> bool {
        match self.bytes.clone().acquire_many_owned(self.charge(bytes)).await {
            Ok(room) => self.items.send((item, room)).await.is_ok(),
            Err(_) => false,
        }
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
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_sender_waits_for_room_but_not_for_a_receiver_that_is_gone() {
        let (sender, mut receiver) = channel(10);
        assert!(sender.send('a', 6).await && !sender.offer('b', 5));
        let mut large = pin!(sender.send('c', 99));
        assert_eq!(large.as_mut().now_or_never(), None);
        assert_eq!(receiver.waiting(), Some('a'));
        assert_eq!(large.now_or_never(), Some(true));
        let mut late = pin!(sender.send('d', 1));
        assert_eq!(late.as_mut().now_or_never(), None);
        drop(receiver);
        assert_eq!(late.now_or_never(), Some(false));
    }
}
