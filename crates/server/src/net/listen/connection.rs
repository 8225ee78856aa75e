//! Serves one accepted connection: performs the TLS handshake, checks the client's certificate, and
//! handles the requests.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kelson_http2::frame::PREFACE;
use kelson_net::tls::ServerTls;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::unconstrained;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::body::Body;

use super::half_close::HalfClose;
use super::http2::{Client, GOAWAY_TIMEOUT, GrpcSource, Http2Server};
use super::noted::NotedWriter;
use super::rules::ConnectionRules;
use super::stream::{AcceptedStream, TLS_HANDSHAKE};
use super::{ClientCommonName, HttpResponse};
use crate::clients::remote::Remote;
use crate::net::shutdown::Shutdown;

/// Maximum duration of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest wait for the first byte on an address that serves both TLS and plain connections.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(30);

/// A socket with or without TLS. The socket is used as a trait object, so that the HTTP servers are
/// compiled only once.
trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// An accepted connection, with the settings and the request handler of its listener.
pub(super) struct Connection<H> {
    pub(super) handshakes: Arc<Semaphore>,
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) takes_plain: bool,
    pub(super) rules: ConnectionRules,
    pub(super) grpc: Option<GrpcSource>,
    pub(super) shutdown: Shutdown,
    pub(super) handler: H,
    /// The connection's share of the connection limit, which is released when the connection ends.
    pub(super) _permit: Option<OwnedSemaphorePermit>,
}

impl<H, F> Connection<H>
where
    H: Fn(Request<Body>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = HttpResponse> + Send + 'static,
{
    pub(super) async fn run(self, stream: AcceptedStream) {
        let _open = self.shutdown.connection();
        let peer_name = stream.peer_name();
        let address = stream.address();
        let Some(tls) = &self.tls else {
            return self.serve(Box::new(stream), address, None, false).await;
        };
        // The connection waits for its first byte before it takes a handshake permit, so that
        // clients that send nothing cannot use up the permits.
        let timeout = if self.takes_plain { FIRST_BYTE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
        let is_tls = match tokio::time::timeout(timeout, stream.first_byte()).await {
            Ok(Ok(Some(first))) => first == TLS_HANDSHAKE,
            // Load balancers and probes open a connection only to test the port, so this is not
            // logged.
            Ok(Ok(None) | Err(_)) => return,
            Err(_) if self.takes_plain => return,
            Err(_) => return self.log_rejected(&peer_name, "the TLS handshake took too long"),
        };
        if !is_tls && self.takes_plain {
            return self.serve(Box::new(stream), address, None, false).await;
        }
        if !is_tls {
            let error = "tls: first record does not look like a TLS handshake; the client has to use \
                         https";
            return self.log_rejected(&peer_name, error);
        }
        let handshake = async {
            // This cannot fail, because the semaphore is never closed.
            let _permit = self.handshakes.acquire().await;
            let mut settings = tls.current().await;
            if self.rules.refuses_http2() {
                // With the ALPN order reversed, a health probe that offers both protocols gets
                // HTTP/1.
                Arc::make_mut(&mut settings).alpn_protocols.reverse();
            }
            TlsAcceptor::from(settings).accept(stream).await
        };
        let rejected = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => match self.check(&stream, address).await {
                Ok(()) => {
                    let name = client_name(&stream);
                    return self.serve(Box::new(stream), address, name, true).await;
                }
                Err(error) => error,
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the TLS handshake took too long".to_owned(),
        };
        self.log_rejected(&peer_name, &rejected);
    }

    fn log_rejected(&self, peer_name: &str, error: &str) {
        tracing::warn!(
            "remote-addr" = peer_name,
            error,
            "rejected connection on {} endpoint",
            self.rules.endpoint
        );
    }

    /// Checks the client's certificate against the address of the connection.
    async fn check(
        &self,
        stream: &TlsStream<AcceptedStream>,
        address: Option<SocketAddr>,
    ) -> Result<(), String> {
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        match (shown, address) {
            (Some(certificate), Some(address)) if self.rules.checks_addresses => {
                kelson_net::tls::check_address(certificate, address.ip()).await
            }
            _ => Ok(()),
        }
    }

    async fn serve(
        &self,
        stream: Box<dyn Socket>,
        address: Option<SocketAddr>,
        common_name: Option<ClientCommonName>,
        is_tls: bool,
    ) {
        let remote = Arc::new(Remote::new(address, common_name.clone().map(|name| name.0)));
        let client = Client { common_name, is_tls, remote };
        let mut stream = stream;
        let begun = tokio::select! {
            begun = first_bytes(&mut stream) => begun,
            () = self.shutdown.begun() => return,
        };
        match begun {
            Ok((_, true)) if self.rules.refuses_http2() => {}
            Ok((received, true)) => self.serve_http2(stream, &received, client).await,
            Ok((received, false)) => {
                let (reader, writer) = tokio::io::split(stream);
                let reader = std::io::Cursor::new(received).chain(reader);
                let remote = Arc::clone(&client.remote);
                let shutdown = self.shutdown.clone();
                let writer = NotedWriter { writer, remote, _open: shutdown.connection(), shutdown };
                // The future is boxed, because most connections use HTTP/2 and would otherwise
                // reserve its memory for nothing.
                Box::pin(self.serve_http1(tokio::io::join(reader, writer), client)).await;
            }
            Err(error) => tracing::debug!(%error, "connection ended"),
        }
    }

    async fn serve_http2<S>(&self, stream: S, received: &[u8], client: Client)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let limits = self.rules.http2_limits(client.is_tls);
        let grpc = self.grpc.clone();
        let handler = self.handler.clone();
        let closing = Arc::clone(&client.remote.closing);
        let mut server = Http2Server::new(stream, received, limits, client, grpc, handler);
        tokio::select! {
            () = unconstrained(&mut server) => {}
            () = closing.notified() => return,
            () = self.rules.until_http2_is_refused() => return,
            () = self.shutdown.begun() => {
                server.shut_down(self.shutdown.clone());
                tokio::select! {
                    () = unconstrained(&mut server) => {}
                    () = self.shutdown.closed() => return,
                }
            }
        }
        // Closing a socket while the client is still sending discards the data that the client has
        // not read yet, so the remaining input is drained first.
        let Some((mut stream, is_protocol_error)) = server.into_unread() else { return };
        let read_rest = async {
            stream.shutdown().await?;
            while stream.read(&mut vec![0; 4096]).await? > 0 {
                self.shutdown.note_traffic();
            }
            std::io::Result::Ok(())
        };
        tokio::select! {
            _ = read_rest => {}
            () = tokio::time::sleep(GOAWAY_TIMEOUT), if is_protocol_error => {}
            () = self.shutdown.closed() => {}
        }
    }

    async fn serve_http1<S>(&self, stream: S, client: Client)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let handler = self.handler.clone();
        let closing = Arc::clone(&client.remote.closing);
        let half_close = HalfClose::default();
        let stream = half_close.stream(stream);
        let service = service_fn(move |request: Request<Incoming>| {
            half_close.begin_request();
            let mut request = request.map(|body| Body::new(half_close.request(body)));
            client.describe(request.extensions_mut());
            request.extensions_mut().insert(half_close.clone());
            let answer = handler(request);
            let half_close = half_close.clone();
            async move { Ok::<_, Infallible>(answer.await.map(|body| half_close.response(body))) }
        });
        let mut builder = http1::Builder::new();
        // The header timeout is disabled, because hyper counts the idle time between two requests
        // as time for reading the next request's headers.
        builder.header_read_timeout(None);
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        let mut connection = std::pin::pin!(connection);
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = closing.notified() => Ok(()),
            () = self.shutdown.begun() => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection.as_mut() => ended,
                    () = self.shutdown.closed() => Ok(()),
                }
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "connection ended");
        }
    }
}

/// Reads until the bytes show whether the client uses HTTP/2. Returns the bytes that were read, and
/// true for HTTP/2.
async fn first_bytes<S: AsyncRead + Unpin>(stream: &mut S) -> std::io::Result<(Vec<u8>, bool)> {
    let mut received = Vec::with_capacity(PREFACE.len());
    while stream.read_buf(&mut received).await? > 0 {
        let len = received.len().min(PREFACE.len());
        if received[..len] != PREFACE[..len] {
            return Ok((received, false));
        }
        if len == PREFACE.len() {
            return Ok((received, true));
        }
    }
    Ok((received, false))
}

/// Returns the common name of the client's certificate, which the handshake has verified.
fn client_name(stream: &TlsStream<AcceptedStream>) -> Option<ClientCommonName> {
    let shown = stream.get_ref().1.peer_certificates()?.first()?;
    kelson_net::tls::common_name(shown).map(|name| ClientCommonName(name.into()))
}
