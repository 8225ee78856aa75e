//! The callers that wait for the result of their command, by request id. The proposer adds them,
//! the local apply answers them, and a caller that stops waiting removes itself. All operations
//! take a short lock and do no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_storage::Outcome;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::core::propose_error::ProposeError;

/// The result for a caller.
pub(crate) type ProposalResult = Result<(Outcome, ProposalTimes), ProposeError>;

/// How long each phase of a command took after the command had left the proposer's queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProposalTimes {
    /// The time until a quorum had the command on disk and this member began to apply it.
    pub replication: Duration,
    /// The time spent applying the command's log entry.
    pub apply: Duration,
}

struct Waiter {
    answer: oneshot::Sender<ProposalResult>,
    deadline: Instant,
    /// When the command was submitted to consensus, if it was. From then on, its outcome is unknown
    /// until it is applied.
    proposed_at: Option<Instant>,
    /// The number of leader changes seen when the caller arrived.
    leader_changes: u64,
}

impl Waiter {
    /// Answers the caller without a result. If the command is still in the queue, it is never
    /// proposed, because the proposer drops commands without a waiting caller.
    fn give_up(self, reason: Error) {
        let error = match self.proposed_at.is_some() {
            true => ProposeError::Unknown(reason),
            false => ProposeError::NotProposed(reason),
        };
        // Sending fails if the caller has stopped waiting.
        drop(self.answer.send(Err(error)));
    }
}

/// The callers that are waiting for a result, ordered by request id. Request ids increase with
/// time, so the first waiter is also the first to expire. The proposer's admission control limits
/// the number of waiters.
#[derive(Default)]
pub struct Waiters {
    by_request: Mutex<BTreeMap<u64, Waiter>>,
}

impl Waiters {
    pub(crate) fn add(
        &self,
        request_id: u64,
        deadline: Instant,
        leader_changes: u64,
    ) -> oneshot::Receiver<ProposalResult> {
        let (answer, receiver) = oneshot::channel();
        let waiter = Waiter { answer, deadline, proposed_at: None, leader_changes };
        self.by_request.lock().insert(request_id, waiter);
        receiver
    }

    /// The number of waiting callers.
    pub(crate) fn len(&self) -> usize {
        self.by_request.lock().len()
    }

    /// Whether one of these callers still waits.
    pub fn has_any(&self, request_ids: &[u64]) -> bool {
        let waiters = self.by_request.lock();
        request_ids.iter().any(|id| waiters.contains_key(id))
    }

    /// Removes a caller that stopped waiting.
    pub(crate) fn remove(&self, request_id: u64) {
        self.by_request.lock().remove(&request_id);
    }

    /// Marks the commands of these items as proposed. Removes the items whose callers are gone; the
    /// proposer must not propose them.
    pub(crate) fn mark_proposed<T>(&self, items: &mut Vec<T>, request_id: impl Fn(&T) -> u64) {
        let now = Instant::now();
        let mut waiters = self.by_request.lock();
        items.retain(|item| match waiters.get_mut(&request_id(item)) {
            Some(waiter) => {
                waiter.proposed_at = Some(now);
                true
            }
            None => false,
        });
    }

    /// Marks commands that consensus did not accept as not proposed.
    pub(crate) fn mark_unproposed(&self, request_ids: impl Iterator<Item = u64>) {
        let mut waiters = self.by_request.lock();
        for id in request_ids {
            if let Some(waiter) = waiters.get_mut(&id) {
                waiter.proposed_at = None;
            }
        }
    }

    /// Answers the callers of one entry, in order. Callers that are gone are skipped.
    pub(crate) fn complete(
        &self,
        outcomes: impl Iterator<Item = (u64, Outcome)>,
        apply_start: Instant,
    ) {
        let apply = apply_start.elapsed();
        let mut answers = Vec::new();
        {
            let mut waiters = self.by_request.lock();
            // After a restart, entries are applied that have no waiting callers.
            if waiters.is_empty() {
                return;
            }
            for (id, outcome) in outcomes {
                if let Some(waiter) = waiters.remove(&id) {
                    let replication = apply_start - waiter.proposed_at.unwrap_or(apply_start);
                    answers.push((waiter.answer, (outcome, ProposalTimes { replication, apply })));
                }
            }
        }
        for (answer, outcome) in answers {
            // Sending fails if the caller has stopped waiting.
            drop(answer.send(Ok(outcome)));
        }
    }

    /// Returns `error` to the callers with these request ids.
    pub fn fail(&self, request_ids: impl Iterator<Item = u64>, error: ProposeError) {
        let mut waiters = self.by_request.lock();
        for id in request_ids {
            if let Some(waiter) = waiters.remove(&id) {
                drop(waiter.answer.send(Err(error)));
            }
        }
    }

    /// Fails all callers.
    pub(crate) fn fail_all(&self, reason: Error) {
        for waiter in std::mem::take(&mut *self.by_request.lock()).into_values() {
            waiter.give_up(reason);
        }
    }

    /// Fails the callers whose deadline has passed. Only a command that was never submitted to
    /// consensus gets the error that clients may retry. Returns the next deadline.
    pub(crate) fn expire(&self, now: Instant, leader_changes: u64) -> Option<Instant> {
        let mut waiters = self.by_request.lock();
        while let Some(first) = waiters.first_entry() {
            if first.get().deadline > now {
                return Some(first.get().deadline);
            }
            let waiter = first.remove();
            let is_proposed = waiter.proposed_at.is_some();
            let reason = match (is_proposed, waiter.leader_changes == leader_changes) {
                (false, _) => Error::ProposalNotAccepted,
                (true, true) => Error::Timeout,
                (true, false) => Error::TimeoutLeaderFailure,
            };
            waiter.give_up(reason);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use ProposeError::{NotProposed, Unknown};

    fn failure(answer: &mut oneshot::Receiver<ProposalResult>) -> Option<ProposeError> {
        answer.try_recv().ok()?.err()
    }

    #[test]
    fn expiry_tells_proposed_from_waiting() {
        let waiters = Waiters::default();
        let now = Instant::now();
        let mut proposed = waiters.add(1, now, 5);
        let mut queued = waiters.add(2, now, 5);
        let mut later = waiters.add(3, now + Duration::from_secs(60), 5);
        let mut items = vec![1, 9];
        waiters.mark_proposed(&mut items, |id| *id);
        assert_eq!(items, [1], "nobody waits for 9");
        waiters.expire(now, 5);
        assert_eq!(failure(&mut proposed), Some(Unknown(Error::Timeout)));
        assert_eq!(failure(&mut queued), Some(NotProposed(Error::ProposalNotAccepted)));
        assert!(later.try_recv().is_err(), "its time is not up");
        let mut last = waiters.add(4, now + Duration::from_secs(60), 5);
        waiters.mark_proposed(&mut vec![4], |id| *id);
        waiters.fail_all(Error::Stopped);
        assert_eq!(failure(&mut later), Some(NotProposed(Error::Stopped)));
        assert_eq!(failure(&mut last), Some(Unknown(Error::Stopped)));
    }

    #[test]
    fn a_lost_leader_shows_in_the_error() {
        let waiters = Waiters::default();
        let now = Instant::now();
        let mut proposed = waiters.add(1, now, 5);
        let mut refused = waiters.add(2, now, 5);
        waiters.mark_proposed(&mut vec![1, 2], |id| *id);
        waiters.mark_unproposed([2].into_iter());
        waiters.expire(now, 6);
        assert_eq!(failure(&mut proposed), Some(Unknown(Error::TimeoutLeaderFailure)));
        assert_eq!(failure(&mut refused), Some(NotProposed(Error::ProposalNotAccepted)));
    }
}
