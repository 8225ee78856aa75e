//! One accepted connection: its TLS handshake, the check of the client, and its requests.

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

/// Longest TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest wait for the first byte on an address that serves both TLS and plain connections.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(30);

/// With or without TLS. As a trait object, it lets the HTTP servers be compiled once.
trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// An accepted connection, with all it needs.
pub(super) struct Connection<H> {
    pub(super) handshakes: Arc<Semaphore>,
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) takes_plain: bool,
    pub(super) rules: ConnectionRules,
    pub(super) grpc: Option<GrpcSource>,
    pub(super) shutdown: Shutdown,
    pub(super) handler: H,
    /// Released when the connection ends.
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
        // The connection waits for the first byte before it takes one of the permits for
        // handshakes, so that silent clients cannot use them up.
        let timeout = if self.takes_plain { FIRST_BYTE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
        let is_tls = match tokio::time::timeout(timeout, stream.first_byte()).await {
            Ok(Ok(Some(first))) => first == TLS_HANDSHAKE,
            // Load balancers and probes only open a connection to see whether that works.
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
                // A probe that offers both protocols then gets HTTP/1.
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
                // In a box, because most connections use HTTP/2 and would only carry its memory.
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
        // A socket that is closed while the client still sends drops what the client has yet to read.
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
        // hyper counts the time between two requests as time for the headers of the next one.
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

/// Reads until it is clear whether the client uses HTTP/2. Returns what was read.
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
