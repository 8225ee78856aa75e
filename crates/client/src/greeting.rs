//! Detects the first bytes that a server sends on a connection. In TLS 1.3, a client cannot know
//! before then whether the server has accepted its certificate.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

/// Why there is no answer.
pub(crate) const CLOSED: &str = "the server closed the connection";

/// Nothing, or why there is no answer.
pub(crate) type Greeting = Result<(), String>;

/// A connection that reports the first answer.
pub(crate) struct Greeted<S> {
    stream: S,
    first: Option<oneshot::Sender<Greeting>>,
}

impl<S> Greeted<S> {
    pub(crate) fn new(stream: S, first: Option<oneshot::Sender<Greeting>>) -> Greeted<S> {
        Greeted { stream, first }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Greeted<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut this.stream).poll_read(context, buffer));
        if let Some(first) = this.first.take() {
            let _nobody_waits = first.send(match &read {
                Ok(()) if buffer.filled().len() > before => Ok(()),
                Ok(()) => Err(CLOSED.to_owned()),
                Err(error) => Err(error.to_string()),
            });
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Greeted<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}
