//! Accepts one incoming snapshot at a time, for the receiving side of `snapshot`. A newer transfer
//! cancels the older one, so that a sender that lost power or its network cannot block the next
//! leader.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tonic::Status;

use crate::core::types::Vote;

/// Coordinates the incoming snapshot transfers. Clones share the same state.
#[derive(Clone)]
pub struct IncomingSnapshots {
    /// The vote of the leader that sent the newest transfer, and the number of transfers so far.
    newest: watch::Sender<(Option<Vote>, u64)>,
    slot: Arc<Mutex<()>>,
}

/// The exclusive slot for an incoming transfer. No other transfer begins until the slot is dropped.
pub struct IncomingSlot {
    _held: OwnedMutexGuard<()>,
}

/// One incoming transfer.
pub struct IncomingSnapshot {
    number: u64,
    newest: watch::Receiver<(Option<Vote>, u64)>,
}

impl IncomingSnapshots {
    pub(crate) fn new() -> IncomingSnapshots {
        IncomingSnapshots { newest: watch::Sender::new((None, 0)), slot: Arc::default() }
    }

    /// Cancels the transfer in progress.
    pub(crate) fn cancel(&self) {
        self.newest.send_modify(|(_, count)| *count += 1);
    }

    /// Cancels the previous transfer and waits until it has released its files.
    ///
    /// # Errors
    /// `Aborted`: a later leader has already sent a snapshot, or a newer transfer arrived during
    /// the wait.
    ///
    /// # Cancel safety
    /// Safe. The previous transfer is canceled in any case.
    pub async fn begin(&self, leader: Vote) -> Result<(IncomingSnapshot, IncomingSlot), Status> {
        let mut newest = self.newest.subscribe();
        let mut number = None;
        self.newest.send_if_modified(|(known, count)| {
            // A deposed leader must not cancel its successor's transfer.
            if known.is_some_and(|known| leader < known) {
                return false;
            }
            *known = Some(leader);
            *count += 1;
            number = Some(*count);
            true
        });
        let number = number.ok_or_else(|| Status::aborted("a later leader has sent its state"))?;
        newest.mark_unchanged();
        let mut snapshot = IncomingSnapshot { number, newest };
        let held = tokio::select! {
            biased;
            canceled = snapshot.canceled() => return Err(canceled),
            held = self.slot.clone().lock_owned() => held,
        };
        Ok((snapshot, IncomingSlot { _held: held }))
    }
}

impl IncomingSnapshot {
    /// Waits until a newer transfer cancels this one, and returns the error for its sender.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn canceled(&mut self) -> Status {
        let number = self.number;
        // The channel's sender lives as long as the member. If the member is gone, end this
        // transfer too.
        drop(self.newest.wait_for(|(_, newest)| *newest != number).await);
        Status::aborted("a newer transfer of the state has begun, or the member stops")
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn vote(term: u64) -> Vote {
        Vote::new_committed(term, term)
    }

    #[tokio::test]
    async fn the_newest_goes_before_and_waits_for_the_room() {
        let snapshots = IncomingSnapshots::new();
        let (mut first, slot) = snapshots.begin(vote(2)).await.expect("nobody else is there");
        assert!(first.canceled().now_or_never().is_none());

        let mut second = Box::pin(snapshots.begin(vote(2)));
        assert!(second.as_mut().now_or_never().is_none(), "the first still has its files");
        assert!(first.canceled().now_or_never().is_some(), "the first was not told");

        let mut third = Box::pin(snapshots.begin(vote(3)));
        assert!(third.as_mut().now_or_never().is_none());
        assert!(second.await.is_err(), "it came before the third");
        drop(slot);
        let (mut third, _slot) = third.await.expect("its turn");
        assert!(third.canceled().now_or_never().is_none());
    }

    #[tokio::test]
    async fn a_deposed_leader_ends_nothing() {
        let snapshots = IncomingSnapshots::new();
        let (mut snapshot, _slot) = snapshots.begin(vote(3)).await.expect("nobody else is there");
        assert!(snapshots.begin(vote(2)).await.is_err());
        assert!(snapshot.canceled().now_or_never().is_none());
    }
}
