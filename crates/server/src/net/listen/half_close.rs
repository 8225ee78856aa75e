//! Supports HTTP/1 clients that close their sending side after the request, as `nc` does. hyper
//! treats the end of input as a disconnect, which is correct only for calls that wait. This module
//! therefore hides the end of input from hyper until the response is sent, or until the exchange
//! has to wait for more input or for further response messages.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Controls when the end of input of one connection is reported to hyper. Each request of the
/// connection has this value among its extensions.
#[derive(Clone, Default)]
pub(crate) struct HalfClose(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    owed: Owed,
    /// The task that reads the socket. This field is set while the end of input is hidden from
    /// hyper.
    reader: Option<Waker>,
    /// The task that most recently waited for a request body. This task may differ from the task of
    /// the connection.
    waiter: Option<Waker>,
}

/// The output that must be completed before hyper is told that the client has closed its sending
/// side.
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

    /// Treats the end of input as a disconnect, which cancels the current request.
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

/// A socket that delays reporting the end of its input until [`HalfClose`] allows it.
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
            // A TLS client closed the connection without sending the `close_notify` alert.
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
