//! A pipeline of two stages for bulk work: a thread of its own produces items, while the calling
//! thread consumes them. A bounded queue between the stages limits the memory.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

/// Runs `produce` on a new thread with the given name, and `consume` on the calling thread. At most
/// `depth` items wait between the two. Sending fails once `consume` has returned, and `produce`
/// must then return too. Returns both results. This call blocks.
///
/// # Errors
/// The system refuses the thread.
pub fn pipeline<T: Send, P: Send, C>(
    name: &str,
    depth: usize,
    produce: impl FnOnce(SyncSender<T>) -> P + Send,
    consume: impl FnOnce(Receiver<T>) -> C,
) -> io::Result<(P, C)> {
    std::thread::scope(|threads| {
        let (sender, items) = sync_channel(depth);
        let producer = std::thread::Builder::new().name(name.into());
        let producer = producer.spawn_scoped(threads, move || produce(sender))?;
        let consumed = consume(items);
        let produced = producer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((produced, consumed))
    })
}
