//! Records when a client receives bytes over HTTP/1 or a WebSocket. Such a client does not count as
//! stalled, and a member that is stopping waits for it. Progress is visible only at the socket,
//! because hyper buffers 400 kB.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;

use crate::clients::remote::Remote;
use crate::net::shutdown::{RequestGuard, Shutdown};

pub(super) struct NotedWriter<W> {
    pub(super) writer: W,
    pub(super) remote: Arc<Remote>,
    pub(super) shutdown: Shutdown,
    /// Makes a graceful shutdown wait for the socket. The guard is stored here because a WebSocket
    /// outlives the task of its connection.
    pub(super) _open: RequestGuard,
}

impl<W: AsyncWrite + Unpin> AsyncWrite for NotedWriter<W> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.writer).poll_write_vectored(context, buffers))?;
        self.remote.note_progress();
        if *self.shutdown.stopping().borrow() {
            self.shutdown.note_traffic();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.writer.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}
