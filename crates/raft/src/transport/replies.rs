//! Decides when a follower sends its replies on a replication stream. After each commit the leader
//! sends a request without entries, and the reply to that request is identical to the previous
//! reply. No write waits for such a reply, but it would wake the leader, so it is delayed until the
//! next reply that differs.

use std::collections::VecDeque;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use tokio::time::{Instant, sleep};

/// Passes on `replies` in order, but delays a reply that repeats the previous one until a different
/// reply follows. The delay is at most `timeout`, because the leader closes a stream on which a
/// request stays unanswered.
pub(super) fn with_repeats_held<T: Clone + PartialEq, E>(
    replies: impl Stream<Item = Result<T, E>>,
    timeout: Duration,
) -> impl Stream<Item = Result<T, E>> {
    let mut replies = Box::pin(replies.fuse());
    let mut timer = Box::pin(sleep(timeout));
    let mut waiting = VecDeque::new();
    let mut last = None;
    let mut is_held = false;
    futures::stream::poll_fn(move |context| {
        while is_held || waiting.is_empty() {
            let next = match replies.poll_next_unpin(context) {
                Poll::Pending if is_held => {
                    ready!(timer.poll_unpin(context));
                    None
                }
                next => ready!(next),
            };
            let Some(reply) = next else {
                is_held = false;
                break;
            };
            let before = std::mem::replace(&mut last, reply.as_ref().ok().cloned());
            is_held = last.is_some() && last == before;
            if is_held && waiting.is_empty() {
                timer.as_mut().reset(Instant::now() + timeout);
            }
            waiting.push_back(reply);
        }
        Poll::Ready(waiting.pop_front())
    })
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn take_ready<S: Stream + Unpin>(replies: &mut S) -> Vec<S::Item> {
        std::iter::from_fn(|| replies.next().now_or_never().flatten()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_repeated_reply_leaves_with_the_next_one_or_at_the_end() {
        let (sender, receiver) = mpsc::unbounded();
        let mut replies = with_repeats_held(receiver, TIMEOUT);
        let steps: [(Result<u8, ()>, &[_]); 7] = [
            (Ok(1), &[Ok(1)]),
            (Ok(1), &[]),
            (Ok(1), &[]),
            (Ok(2), &[Ok(1), Ok(1), Ok(2)]),
            (Ok(2), &[]),
            (Err(()), &[Ok(2), Err(())]),
            (Err(()), &[Err(())]),
        ];
        for (reply, sent) in steps {
            sender.unbounded_send(reply).expect("open");
            assert_eq!(take_ready(&mut replies), sent, "after {reply:?}");
        }
        let ending = futures::stream::iter([Ok::<u8, ()>(1), Ok(1)]);
        assert_eq!(take_ready(&mut with_repeats_held(ending, TIMEOUT)), [Ok(1), Ok(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn further_repeats_do_not_prolong_the_wait() {
        let (sender, receiver) = mpsc::unbounded::<Result<u8, ()>>();
        let mut replies = with_repeats_held(receiver, TIMEOUT);
        for sent in [1, 0, 0, 3, 0, 0, 3] {
            sender.unbounded_send(Ok(1)).expect("open");
            assert_eq!(take_ready(&mut replies).len(), sent);
            tokio::time::advance(TIMEOUT * 3 / 5).await;
        }
    }
}
