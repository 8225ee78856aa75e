//! Answers a client of HTTP/1 that closes its sending side after its request, as `nc` does. hyper takes
//! the end of input for a disconnect, and so it is for calls that wait. So hyper learns of it when the
//! response is sent, or as soon as the exchange has to wait for more input or further messages.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// What the end of input means for one connection. Its requests have this among their extensions.
#[derive(Clone, Default)]
pub(crate) struct HalfClose(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    owed: Owed,
    /// Set while the end of input is held back.
    reader: Option<Waker>,
    /// The task that has last waited for a request's body. It may be another one than that of the connection.
    waiter: Option<Waker>,
}

/// What comes before the end of input.
#[derive(Clone, Copy, Default, PartialEq)]
enum Owed {
    #[default]
    Nothing,
    Response,
    Flush,
}

impl HalfClose {
    pub(super) fn begin_request(&self) {
        self.0.lock().owed = Owed::Response;
    }

    /// The end of input cancels the current request.
    pub(crate) fn take_for_disconnect(&self) {
        self.0.lock().release();
    }

    pub(super) fn stream<S>(&self, stream: S) -> HalfClosing<S> {
        HalfClosing { stream, half_close: self.clone() }
    }

    pub(super) fn request<B>(&self, body: B) -> ExchangedBody<B> {
        ExchangedBody { body, half_close: self.clone(), is_response: false }
    }

    pub(super) fn response<B>(&self, body: B) -> ExchangedBody<B> {
        ExchangedBody { body, half_close: self.clone(), is_response: true }
    }
}

impl State {
    fn release(&mut self) {
        self.owed = Owed::Nothing;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// The body of a request or of its response.
pub(super) struct ExchangedBody<B> {
    body: B,
    half_close: HalfClose,
    is_response: bool,
}

impl<B: Body + Unpin> Body for ExchangedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        let mut state = self.half_close.0.lock();
        if frame.is_pending() && state.reader.is_some() {
            state.release();
        } else if frame.is_pending() && !self.is_response {
            state.waiter = Some(context.waker().clone());
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for ExchangedBody<B> {
    fn drop(&mut self) {
        let mut state = self.half_close.0.lock();
        if self.is_response && state.owed == Owed::Response {
            state.owed = Owed::Flush;
        }
    }
}

/// A socket that holds the end of its input back.
pub(super) struct HalfClosing<S> {
    stream: S,
    half_close: HalfClose,
}

impl<S: AsyncRead + Unpin> AsyncRead for HalfClosing<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        let has_ended = match &read {
            Ok(()) => room > 0 && buffer.remaining() == room,
            // TLS without its alert `close_notify`.
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        let mut state = self.half_close.0.lock();
        if has_ended && state.owed != Owed::Nothing {
            if state.reader.replace(context.waker().clone()).is_none()
                && let Some(waiter) = state.waiter.take()
            {
                waiter.wake();
            }
            return Poll::Pending;
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HalfClosing<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(context));
        let mut state = self.half_close.0.lock();
        if state.owed == Owed::Flush {
            state.release();
        }
        Poll::Ready(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
