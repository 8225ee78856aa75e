//! Opens connections to other members and counts the bytes that they transfer. The raft crate
//! decides when to connect.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use kelson_config::{Config, TlsSettings};
use kelson_net::dial::{self, Stream};
use kelson_net::tls::TlsError;
use kelson_raft::{PeerConnector, PeerIo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::metrics::peers::{Traffic, TrafficByUrl};

/// Opens outgoing connections with one set of TLS settings. Clones share the loaded TLS files.
#[derive(Clone)]
pub(crate) struct Dialer {
    inner: dial::Dialer,
    traffic: TrafficByUrl,
}

impl Dialer {
    /// Creates a dialer. The TLS files that `settings` names are read immediately, so that an
    /// invalid file prevents startup.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub(crate) fn new(config: &Config, settings: &TlsSettings) -> Result<Self, TlsError> {
        Ok(Self { inner: dial::Dialer::new(config, settings)?, traffic: TrafficByUrl::default() })
    }

    /// Creates a dialer for connections to other members, with the peer TLS settings of `config`.
    ///
    /// # Errors
    /// As [`Dialer::new`].
    pub(crate) fn of_member(config: &Config) -> Result<Self, TlsError> {
        let inner = dial::Dialer::of_member(config, &config.peer_tls)?;
        Ok(Self { inner, traffic: TrafficByUrl::default() })
    }

    /// Counts the transferred bytes in `traffic`.
    #[must_use]
    pub(crate) fn counting(self, traffic: TrafficByUrl) -> Self {
        Self { traffic, ..self }
    }

    /// Records the IP address from which the member with this peer URL has called. See
    /// [`dial::Dialer::note_caller`].
    pub(crate) fn note_caller(&self, url: &str, address: std::net::IpAddr) {
        self.inner.note_caller(url, address);
    }

    /// Returns the connector that the raft crate needs.
    #[must_use]
    pub(crate) fn connector(&self) -> PeerConnector {
        let dialer = self.clone();
        Arc::new(move |url| {
            let dialer = dialer.clone();
            let connecting: BoxFuture<'static, io::Result<Box<dyn PeerIo>>> =
                Box::pin(async move {
                    let stream = dialer.inner.open(&url).await?;
                    let traffic = dialer.traffic.for_url(&url);
                    Ok(Box::new(CountedStream { stream, traffic }) as Box<dyn PeerIo>)
                });
            connecting
        })
    }

    /// Opens a stream to a URL: `http`, `https`, `unix` or `unixs`.
    ///
    /// # Errors
    /// The URL is malformed, none of its addresses accepts the connection in time, or the TLS
    /// handshake fails.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub(crate) async fn open(&self, url: &str) -> io::Result<Box<dyn PeerIo>> {
        Ok(Box::new(self.inner.open(url).await?))
    }
}

/// A stream that counts its bytes.
struct CountedStream {
    stream: Box<dyn Stream>,
    traffic: Arc<Traffic>,
}

impl AsyncRead for CountedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.traffic.received(buffer.filled().len() - before);
        polled
    }
}

impl AsyncWrite for CountedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.traffic.sent(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, bytes))?;
        self.traffic.sent(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
