//! Moves a long-lived gRPC stream to a connection of its own with plain frames, which takes far less CPU time
//! for each message than HTTP/2. To both ends it remains one stream.
//!
//! 1. The stream begins as gRPC, with all checks of the caller. The response's metadata offers a random token.
//! 2. If the stream lasts, the caller connects again, names the token, and upgrades from HTTP/1.1. Each side
//!    sends a keepalive, because a proxy may pass the upgrade and nothing after it.
//! 3. The caller ends its gRPC requests, and sends another keepalive and all further requests as frames.
//! 4. At that keepalive, the receiver ends its gRPC replies, and sends all further ones as frames.
//!
//! Each side reads the gRPC stream to its end before the first frame, so no message is lost, overtaken or
//! delayed. A stream stays on gRPC if an older member makes no offer, or if step 2 fails.
//!
//! Both sides send keepalives, and only the caller gives a connection up. A receiver that waits in vain for
//! the caller's bytes sends none, so that the caller also notices a connection that fails in one direction.

mod caller;
mod codec;
mod receiver;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use tokio::time::Instant;
use tonic::Status;

pub(crate) use self::caller::Move;
use self::codec::Frame;
pub(crate) use self::receiver::Offers;
pub use self::receiver::{FrameObserver, is_frames_request};
use crate::core::ticker::Clock;
use crate::peers::Peers;

/// The metadata key of the token, and the protocol of the upgrade.
const FRAMES: &str = "kelson-frames";
/// The request for the upgrade has the path `/SERVICE/TOKEN`.
const SERVICE: &str = "kelson.peer.Frames";

#[derive(Clone)]
pub(crate) struct Timing {
    clock: Arc<Clock>,
    election_timeout: Duration,
}

impl Timing {
    pub(crate) fn of(peers: &Peers) -> Self {
        let clock = Arc::clone(&peers.binaries().progress.clock);
        Self { clock, election_timeout: peers.election_timeout() }
    }

    /// A shorter stream is not worth a connection.
    fn move_delay(&self) -> Duration {
        self.election_timeout / 10
    }

    /// Each side sends a keepalive at each multiple of this, unless it has just sent a message. A receiver does
    /// so also while it reads no requests.
    fn keepalive_interval(&self) -> Duration {
        self.election_timeout
    }

    /// After this silence, the connection counts as broken. It outlasts lost packets on a long line, where a
    /// new connection would take seconds, and needs a name server.
    fn timeout(&self) -> Duration {
        self.election_timeout * 3
    }

    fn ticks(&self, period: Duration) -> Pin<Box<impl Stream<Item = ()> + Send + use<>>> {
        Box::pin(futures::stream::unfold(self.clock.ticker(period), |mut ticker| async {
            ticker.tick().await;
            Some(((), ticker))
        }))
    }
}

/// The frames of these messages, with keepalives while `is_connected` holds. A failure ends the frames without
/// `End`, which closes the connection. The caller learns the reason with its next call.
fn with_keepalives<T>(
    mut messages: impl Stream<Item = Result<T, Status>> + Unpin,
    timing: Timing,
    is_connected: impl Fn() -> bool,
) -> impl Stream<Item = Frame<T>> {
    let interval = timing.keepalive_interval();
    let mut ticks = timing.ticks(interval);
    let mut last_message = Instant::now();
    futures::stream::poll_fn(move |context| match messages.poll_next_unpin(context) {
        Poll::Ready(Some(Ok(message))) => {
            last_message = Instant::now();
            Poll::Ready(Some(Frame::Message(message)))
        }
        Poll::Ready(Some(Err(_))) => Poll::Ready(None),
        Poll::Ready(None) => Poll::Ready(Some(Frame::End)),
        Poll::Pending => {
            while ticks.poll_next_unpin(context).is_ready() {
                if last_message.elapsed() > interval / 4 && is_connected() {
                    return Poll::Ready(Some(Frame::Keepalive));
                }
            }
            Poll::Pending
        }
    })
}

/// The items until `connecting` yields a connection. `resume` then gets that and the remaining items.
fn until_connected<T: Send + 'static, C>(
    items: BoxStream<'static, T>,
    connecting: impl Future<Output = Option<C>> + Send + 'static,
    resume: impl FnOnce(C, BoxStream<'static, T>),
) -> impl Stream<Item = T> {
    let mut state = Some((items, connecting.boxed().fuse(), resume));
    futures::stream::poll_fn(move |context| {
        let Some((mut items, mut connecting, resume)) = state.take() else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(Some(connection)) = connecting.poll_unpin(context) {
            resume(connection, items);
            return Poll::Ready(None);
        }
        let next = items.poll_next_unpin(context);
        if !matches!(next, Poll::Ready(None)) {
            state = Some((items, connecting, resume));
        } else if let Poll::Ready(Some(connection)) = connecting.poll_unpin(context) {
            // Polling the items has made the connection ready, and its other end waits for their end.
            resume(connection, futures::stream::empty().boxed());
        }
        next
    })
}
