//! After each commit, a leader sends its followers a commit notice: a request without entries that
//! carries the new commit index. The next request with entries carries that index too. So while
//! entries follow each other closely, a notice is delayed and replaced by the next request, unless
//! the follower needs the commit index immediately.

use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use tokio::time::{Instant, Sleep, sleep};

/// The maximum delay of a commit notice (a request that carries only a new commit index). A notice
/// is delayed only if the most recent entry followed the previous notice within this time.
const DELAY_MAX: Duration = Duration::from_millis(2);

/// Passes on `requests`, but delays commit notices, and drops a delayed notice when a later request
/// supersedes it.
pub(super) fn with_notices_merged<T>(
    requests: impl Stream<Item = T>,
    is_notice: impl Fn(&T) -> bool,
    may_wait: impl Fn() -> bool,
) -> impl Stream<Item = T> {
    let mut requests = Box::pin(requests.fuse());
    let mut waiting: Option<(T, Pin<Box<Sleep>>)> = None;
    let mut last_notice: Option<Instant> = None;
    let mut is_burst = false;
    futures::stream::poll_fn(move |context| {
        loop {
            let next = match requests.poll_next_unpin(context) {
                Poll::Ready(next) => next,
                Poll::Pending => {
                    let Some((_, timer)) = &mut waiting else { return Poll::Pending };
                    ready!(timer.poll_unpin(context));
                    None
                }
            };
            let Some(request) = next else {
                return Poll::Ready(waiting.take().map(|(notice, _)| notice));
            };
            let timer = waiting.take().map(|(_, timer)| timer);
            if !is_notice(&request) {
                is_burst = last_notice.is_some_and(|at| at.elapsed() < DELAY_MAX);
                return Poll::Ready(Some(request));
            }
            last_notice = Some(Instant::now());
            if !is_burst || !may_wait() {
                return Poll::Ready(Some(request));
            }
            waiting = Some((request, timer.unwrap_or_else(|| Box::pin(sleep(DELAY_MAX)))));
        }
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::channel::mpsc;

    use super::*;

    /// Runs a script, and returns the requests that were sent. Capital letters are entries, and
    /// lowercase letters are commit notices. `.` lets the delay pass, `!` forbids further delays,
    /// and `$` ends the stream.
    async fn sent(steps: &str) -> String {
        let (sender, receiver) = mpsc::unbounded();
        let may_wait = Cell::new(true);
        let mut requests =
            with_notices_merged(receiver, |it: &char| it.is_lowercase(), || may_wait.get());
        let mut sent = String::new();
        for step in steps.chars() {
            match step {
                '.' => tokio::time::advance(2 * DELAY_MAX).await,
                '!' => may_wait.set(false),
                '$' => sender.close_channel(),
                request => sender.unbounded_send(request).expect("open"),
            }
            sent.extend(std::iter::from_fn(|| requests.next().now_or_never().flatten()));
        }
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_dropped_only_for_a_later_request() {
        for (steps, expected) in [
            ("Aa.Bb.Cc", "AaBbCc"),
            ("AaBbCcDd", "AaBCD"),
            ("AaBbCc.Dd", "AaBCcDd"),
            ("AaBCbc.", "AaBCc"),
            ("AaBb$", "AaBb"),
            ("AaBb!CcDd", "AaBCcDd"),
        ] {
            assert_eq!(sent(steps).await, expected, "{steps}");
        }
    }
}
