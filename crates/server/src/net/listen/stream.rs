//! An accepted socket, TCP or Unix, before and after its TLS handshake.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use super::bind::canonical;

/// First byte of a TLS handshake. No HTTP request begins with it.
pub(super) const TLS_HANDSHAKE: u8 = 0x16;

/// TCP keepalive probes start after a connection has been idle for this long, and repeat at the
/// same interval.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// Maximum number of unsent bytes that the kernel buffers for a client. Without this limit the
/// kernel buffers megabytes, and a client that reads slowly but steadily appears stalled for many
/// seconds.
const UNSENT_MAX: u32 = 256 << 10;

/// An accepted stream.
pub(super) enum AcceptedStream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl AcceptedStream {
    pub(super) fn tcp(stream: TcpStream) -> Self {
        let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE);
        let options = stream
            .set_nodelay(true)
            .and_then(|()| SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_MAX))
            .and_then(|()| SockRef::from(&stream).set_tcp_keepalive(&keepalive));
        if let Err(error) = options {
            tracing::debug!(%error, "cannot set options of a connection");
        }
        Self::Tcp(stream)
    }

    /// Waits for the first byte without consuming it. Returns `None` if the client disconnects
    /// first. For a Unix socket, this method returns [`TLS_HANDSHAKE`] immediately, because the URL
    /// alone determines whether the socket uses TLS.
    pub(super) async fn first_byte(&self) -> io::Result<Option<u8>> {
        // This code uses `peek`, because `readable` may return before there is anything to read.
        let mut first = [0];
        match self {
            Self::Tcp(stream) => Ok((stream.peek(&mut first).await? == 1).then_some(first[0])),
            Self::Unix(_) => Ok(Some(TLS_HANDSHAKE)),
        }
    }

    /// The client's address; `None` for a Unix socket.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(stream) => stream.peer_addr().ok().map(canonical),
            Self::Unix(_) => None,
        }
    }

    pub(super) fn peer_name(&self) -> String {
        match self {
            Self::Tcp(_) => self.address().map_or_else(String::new, |address| address.to_string()),
            Self::Unix(_) => "@".to_owned(),
        }
    }
}

impl AsyncRead for AcceptedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for AcceptedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Self::Unix(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(context, buffers),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
