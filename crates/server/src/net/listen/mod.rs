//! Sockets and connections: binds the listen URLs, accepts connections within the limit of open
//! files, does TLS handshakes, and serves HTTP/1 and HTTP/2. Each listener is given a handler for
//! its requests.

mod bind;
mod connection;
mod half_close;
mod http2;
mod noted;
mod rules;
mod stream;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Request, Response};
use kelson_config::{Config, Url};
use kelson_net::tls::ServerTls;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::connection::Connection;
pub(crate) use self::half_close::HalfClose;
pub(crate) use self::http2::GrpcSource;
pub(crate) use self::rules::ConnectionRules;
use self::stream::AcceptedStream;
use crate::net::shutdown::Shutdown;

/// Number of file descriptors that client connections cannot use, in addition to those for value
/// files. A database needs 81, and a second database is open while the first is rewritten or a
/// snapshot is received. The log and the connections to other members need the rest.
const RESERVED_FILES: u64 = 268;

/// Client connections may always use at least 1/`FILES_PER_CONNECTION_MAX` of the open file limit,
/// even if [`RESERVED_FILES`] would leave fewer files. More than one connection must be possible,
/// because each client listener already reserves one connection for its next client.
const FILES_PER_CONNECTION_MAX: u64 = 8;

/// Maximum number of concurrent TLS handshakes per listener. Further handshakes wait, so that a
/// burst of new connections leaves CPU time for the established connections.
const HANDSHAKES_MAX: usize = 512;

/// A response of this server.
pub(crate) type HttpResponse = Response<tonic::body::Body>;

/// Marks requests that arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverTls;

/// The common name in the client certificate of a connection. The listener adds it to every request
/// of a connection whose client presented a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientCommonName(pub Arc<str>);

/// Limits the number of open client connections. All client listeners share one limit.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimit(Arc<Semaphore>);

impl ConnectionLimit {
    /// Raises the soft limit of open files to the hard limit, and derives the connection limit from
    /// the result. The connection limit is the number of files that are not reserved, but at least
    /// one for every `FILES_PER_CONNECTION_MAX` files.
    #[must_use]
    pub(crate) fn from_open_files() -> Self {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let limit = getrlimit(Resource::Nofile);
        let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
        let files = match setrlimit(Resource::Nofile, raised) {
            Ok(()) => limit.maximum,
            Err(_) => limit.current,
        };
        let files = files.unwrap_or(u64::from(u32::MAX));
        let connections = usize::try_from(connections_within(files)).unwrap_or(usize::MAX);
        Self(Arc::new(Semaphore::new(connections.min(Semaphore::MAX_PERMITS))))
    }
}

/// How many client connections a limit of open files allows.
fn connections_within(files: u64) -> u64 {
    files
        .saturating_sub(RESERVED_FILES + kelson_storage::open_value_files_max(files))
        .max(files / FILES_PER_CONNECTION_MAX)
}

/// A bound socket.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: ListenSocket,
    tls: Option<Arc<ServerTls>>,
    /// Whether the listener also serves connections without TLS, even if it has a certificate.
    takes_plain: bool,
    url: Url,
}

#[derive(Debug)]
enum ListenSocket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Binds one listen URL. `tls` is used if the URL requires TLS.
    ///
    /// # Errors
    /// The address is in use or does not belong to this machine, a name does not resolve, or the
    /// URL requires TLS but there is no certificate.
    pub(crate) fn bind(
        url: &Url,
        config: &Config,
        tls: Option<&Arc<ServerTls>>,
    ) -> io::Result<Self> {
        let socket = if url.is_unix() {
            // The socket file of a dead process would prevent binding.
            let _was_absent = std::fs::remove_file(url.host());
            ListenSocket::Unix(UnixListener::bind(url.host())?)
        } else {
            ListenSocket::Tcp(bind::bind_tcp(url, config)?)
        };
        Ok(Self { socket, tls: acceptor(url, tls)?, takes_plain: !url.is_tls(), url: url.clone() })
    }

    /// Binds all URLs like [`Listener::bind`]. Two URLs may name the same TCP address, one with TLS
    /// and one without. The first byte of each connection then determines whether the connection
    /// uses TLS.
    ///
    /// # Errors
    /// The errors of [`Listener::bind`], together with the URL that failed.
    pub(crate) fn bind_all(
        urls: &[Url],
        config: &Config,
        tls: Option<&Arc<ServerTls>>,
    ) -> Result<Vec<Self>, (Url, io::Error)> {
        let mut bound: Vec<Self> = Vec::with_capacity(urls.len());
        for url in urls {
            let failed = |error| (url.clone(), error);
            match bound.iter_mut().find(|other| other.has_address_of(url)) {
                Some(other) => other.join(url, tls).map_err(failed)?,
                None => bound.push(Self::bind(url, config, tls).map_err(failed)?),
            }
        }
        Ok(bound)
    }

    fn has_address_of(&self, url: &Url) -> bool {
        let is_tcp = !self.url.is_unix() && !url.is_unix();
        is_tcp && (self.url.host(), self.url.port()) == (url.host(), url.port()) && url.port() != 0
    }

    fn join(&mut self, url: &Url, tls: Option<&Arc<ServerTls>>) -> io::Result<()> {
        self.takes_plain |= !url.is_tls();
        if let Some(tls) = acceptor(url, tls)? {
            self.tls = Some(tls);
        }
        Ok(())
    }

    /// Returns two flags: whether the listener serves connections without TLS, and whether it
    /// serves connections with TLS.
    #[must_use]
    pub(crate) fn serves(&self) -> (bool, bool) {
        (self.takes_plain, self.tls.is_some())
    }

    /// Returns the URL to which the listener was bound.
    #[must_use]
    pub(crate) fn url(&self) -> &Url {
        &self.url
    }

    /// The bound address; `None` for a Unix socket.
    #[must_use]
    pub(crate) fn local_addr(&self) -> Option<SocketAddr> {
        match &self.socket {
            ListenSocket::Tcp(listener) => listener.local_addr().ok(),
            ListenSocket::Unix(_) => None,
        }
    }

    /// Accepts and serves connections until the shutdown begins, then returns. Open connections
    /// continue until they are drained or closed. `grpc` provides the services for the fast path.
    pub(crate) async fn serve<H, F>(
        self,
        rules: ConnectionRules,
        limit: Option<ConnectionLimit>,
        shutdown: Shutdown,
        grpc: Option<GrpcSource>,
        handler: H,
    ) where
        H: Fn(Request<tonic::body::Body>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = HttpResponse> + Send + 'static,
    {
        let handler = Arc::new(move |request| Box::pin(handler(request)) as BoxFuture<'static, _>);
        self.serve_boxed(rules, limit, shutdown, grpc, handler).await;
    }

    async fn serve_boxed(
        self,
        rules: ConnectionRules,
        limit: Option<ConnectionLimit>,
        shutdown: Shutdown,
        grpc: Option<GrpcSource>,
        handler: Arc<
            dyn Fn(Request<tonic::body::Body>) -> BoxFuture<'static, HttpResponse> + Send + Sync,
        >,
    ) {
        let handler = move |request| handler(request);
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        loop {
            let (stream, permit) = tokio::select! {
                biased;
                () = shutdown.begun() => break,
                accepted = self.accept(limit.as_ref()) => accepted,
            };
            let connection = Connection {
                handshakes: Arc::clone(&handshakes),
                tls: self.tls.clone(),
                takes_plain: self.takes_plain,
                rules: rules.clone(),
                grpc: grpc.clone(),
                shutdown: shutdown.clone(),
                handler: handler.clone(),
                _permit: permit,
            };
            tokio::spawn(connection.run(stream));
        }
        if let ListenSocket::Unix(_) = self.socket {
            let _was_absent = std::fs::remove_file(self.url.host());
        }
    }

    /// Accepts the next connection. After an error, this method logs it and retries: either a
    /// single connection was reset, or the process has no free file descriptors and can only wait.
    async fn accept(
        &self,
        limit: Option<&ConnectionLimit>,
    ) -> (AcceptedStream, Option<OwnedSemaphorePermit>) {
        let permit = match limit {
            None => None,
            Some(ConnectionLimit(permits)) => Arc::clone(permits).acquire_owned().await.ok(),
        };
        loop {
            let accepted = match &self.socket {
                ListenSocket::Tcp(listener) => {
                    listener.accept().await.map(|(s, _)| AcceptedStream::tcp(s))
                }
                ListenSocket::Unix(listener) => {
                    listener.accept().await.map(|(s, _)| AcceptedStream::Unix(s))
                }
            };
            match accepted {
                Ok(stream) => return (stream, permit),
                Err(error) => {
                    tracing::warn!(%error, url = %self.url, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
    }
}

/// Returns the TLS settings for a URL; `None` if it does not use TLS.
fn acceptor(url: &Url, tls: Option<&Arc<ServerTls>>) -> io::Result<Option<Arc<ServerTls>>> {
    if !url.is_tls() {
        return Ok(None);
    }
    let text = || format!("{url} asks for TLS, but there is no certificate");
    let missing = || io::Error::new(io::ErrorKind::InvalidInput, text());
    tls.cloned().map(Some).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_is_let_go_within_a_moment_is_had() {
        let is_had = || {
            let held = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
            let address = held.local_addr().expect("an address");
            let url = Url::parse(&format!("http://{address}")).expect("a URL");
            let release = std::thread::spawn(move || {
                std::thread::sleep(Duration::from_millis(100));
                drop(held);
            });
            let bound = Listener::bind(&url, &Config::default(), None);
            release.join().expect("the holder");
            bound.is_ok()
        };
        // If the machine stalls, the address may become free too late, so the test tries three
        // times.
        assert!((0..3).any(|_| is_had()));
    }

    #[test]
    fn a_low_limit_of_open_files_leaves_connections_for_several_clients() {
        assert_eq!(connections_within(256), 32);
        assert_eq!(connections_within(300), 37);
        assert_eq!(connections_within(1024), 724);
    }
}
