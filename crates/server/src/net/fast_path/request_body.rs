//! A channel that passes the body of a request from its connection to the service that reads it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};
use parking_lot::Mutex;
use tonic::Status;

/// A service that reads the body in another task wakes the connection after reading this many
/// bytes, so that the connection can reopen the client's flow control window.
const REPORTED_BYTES: usize = 64 * 1024;

/// Creates a request body and the sender that fills it. `connection` is woken when the service has
/// read more than [`REPORTED_BYTES`] of the body.
pub(crate) fn channel(connection: Waker) -> (BodySender, RequestBody) {
    let state =
        State { bytes: BytesMut::new(), end: End::Missing, reader: None, consumed: 0, connection };
    let state = Arc::new(Mutex::new(state));
    (BodySender(Arc::clone(&state)), RequestBody(state))
}

struct State {
    /// Received bytes that the service has not read yet. The flow control windows limit their
    /// number. The bytes share one buffer: if each frame were stored separately, a client that
    /// sends single bytes would use far more memory than the windows allow.
    bytes: BytesMut,
    end: End,
    reader: Option<Waker>,
    /// The number of bytes that the service has read since the previous call of `take_consumed`.
    consumed: usize,
    connection: Waker,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Missing,
    Complete,
    /// The client has canceled the call or has disconnected.
    Broken,
}

/// The sending side of a request body. If the sender is dropped before the body is complete, the
/// reader gets an error.
pub(crate) struct BodySender(Arc<Mutex<State>>);

impl BodySender {
    pub(crate) fn push(&self, bytes: &[u8], is_end: bool) {
        let mut state = self.0.lock();
        state.bytes.extend_from_slice(bytes);
        if is_end {
            state.end = End::Complete;
        }
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Returns the number of bytes that the service has read since the previous call of this
    /// method.
    pub(crate) fn take_consumed(&self) -> usize {
        std::mem::take(&mut self.0.lock().consumed)
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        if state.end == End::Missing {
            state.end = End::Broken;
        }
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

/// The receiving side of a request body, which the service reads.
pub(crate) struct RequestBody(Arc<Mutex<State>>);

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.0.lock();
        if !state.bytes.is_empty() {
            let chunk = std::mem::take(&mut state.bytes).freeze();
            state.consumed += chunk.len();
            if state.consumed > REPORTED_BYTES {
                state.connection.wake_by_ref();
            }
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        match state.end {
            End::Complete => Poll::Ready(None),
            End::Broken => Poll::Ready(Some(Err(Status::cancelled("context canceled")))),
            End::Missing => {
                state.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.lock();
        state.bytes.is_empty() && state.end == End::Complete
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn a_body_arrives_whole() {
        let (sender, mut body) = channel(Waker::noop().clone());
        let reader = tokio::spawn(async move {
            let mut all = Vec::new();
            while let Some(frame) = body.frame().await {
                all.extend(frame.expect("complete").into_data().expect("data"));
            }
            all
        });
        for part in [&b"one"[..], b"", b"two"] {
            tokio::task::yield_now().await;
            sender.push(part, false);
        }
        sender.push(b"", true);
        assert_eq!(reader.await.expect("read"), b"onetwo");
        assert_eq!(sender.take_consumed(), 6);
        assert_eq!(sender.take_consumed(), 0);
    }

    #[tokio::test]
    async fn a_canceled_call_breaks_its_body_off() {
        let (sender, mut body) = channel(Waker::noop().clone());
        sender.push(b"one", false);
        drop(sender);
        assert!(body.frame().await.is_some_and(|frame| frame.is_ok()));
        let error = body.frame().await.expect("an error").expect_err("broken");
        assert_eq!(error.code(), tonic::Code::Cancelled);
    }
}
