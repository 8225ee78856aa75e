//! Opens connections to the endpoints of a cluster: TCP or Unix socket, with TLS if the endpoint or
//! the flags ask for it. An endpoint is written as for etcd's Go client, a URL or just HOST:PORT.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use kelson_config::{Config, TlsSettings};
use kelson_net::tls::{ClientTls, TlsError};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::uri::Authority;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status};

use super::greeting::{CLOSED, Greeted};

/// Longest wait for one connection. Source: the shortest connect timeout of gRPC for Go.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// A page is cut off here. The metrics of etcd have less than 1 MiB.
const PAGE_BYTES_MAX: u64 = 64 << 20;

/// Shortest time between two pings. Servers end connections that ping more often.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A byte stream to a server, with TLS or without.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A connection that adds the auth token to each request.
pub type AuthenticatedChannel = InterceptedService<Channel, AuthToken>;

/// The auth token of all requests. It is replaced when it has expired.
#[derive(Clone, Default)]
pub struct AuthToken(Arc<Mutex<Option<MetadataValue<Ascii>>>>);

impl AuthToken {
    /// Replaces the token. Returns false if it cannot be sent in a header.
    pub(crate) fn set(&self, token: &str) -> bool {
        let token = if token.is_empty() { None } else { Some(token.parse()) };
        let Ok(token) = token.transpose() else { return false };
        *self.0.lock() = token;
        true
    }

    /// The token, if there is one.
    pub(crate) fn get(&self) -> Option<String> {
        let token = self.0.lock();
        token.as_ref().and_then(|token| token.to_str().ok()).map(ToOwned::to_owned)
    }
}

impl Interceptor for AuthToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &*self.0.lock() {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// TLS as the flags of a command ask for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// Client certificate; empty if there is none.
    pub cert: String,
    /// Private key of `cert`.
    pub key: String,
    /// Trusted CAs; empty means those of the system.
    pub cacert: String,
    /// The name that the server's certificate must have; empty means the host of the endpoint.
    pub server_name: String,
    /// Endpoints without `http://` or `https://` use TLS.
    pub is_default: bool,
    /// The server's certificate is not verified.
    pub skip_verify: bool,
}

/// Opens connections with the TLS settings of one cluster.
#[derive(Clone)]
pub struct Connector {
    options: TlsOptions,
    /// Read when an endpoint first needs it.
    tls: Arc<Mutex<Option<Arc<ClientTls>>>>,
    ping_interval: Duration,
    ping_timeout: Duration,
}

/// The version of HTTP for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Http1,
    Http2,
}

/// Where an endpoint listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    target: Target,
    /// Whether the endpoint uses TLS; `None` if the flags decide that.
    is_tls: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    /// Host and port.
    Tcp(String),
    /// Path of a socket.
    Unix(String),
}

impl Address {
    /// Reads an endpoint. Source: the package `endpoint` of etcd's Go client.
    pub fn parse(endpoint: &str) -> Address {
        let endpoint = endpoint.trim();
        for (scheme, is_tls) in [("unixs:", Some(true)), ("unix:", None)] {
            if let Some(path) = endpoint.strip_prefix(scheme) {
                let path = path.strip_prefix("//").unwrap_or(path);
                return Address { target: Target::Unix(path.to_owned()), is_tls };
            }
        }
        let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "https" => Some(true),
            "http" => Some(false),
            _ => None,
        };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let host = authority.rsplit('@').next().unwrap_or_default();
        // `:2379` is a port of this machine.
        let is_local = host.strip_prefix(':').is_some_and(|port| port.parse::<u16>().is_ok());
        let host = if is_local { format!("localhost{host}") } else { host.to_owned() };
        Address { target: Target::Tcp(host), is_tls }
    }

    /// The host for the header `:authority`. For a socket it is the name of the file, as in etcd's
    /// Go client, if the header can have it.
    pub fn authority(&self) -> &str {
        match &self.target {
            Target::Tcp(host) => host,
            Target::Unix(path) => {
                let name = path.rsplit('/').next().unwrap_or_default();
                if Authority::try_from(name).is_ok() { name } else { "localhost" }
            }
        }
    }
}

impl Connector {
    /// Reads the files that the options name, so that an invalid one is reported at once.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn new(options: TlsOptions) -> Result<Connector, TlsError> {
        let names_files =
            [&options.cert, &options.key, &options.cacert].iter().any(|f| !f.is_empty());
        let tls = if names_files { Some(Arc::new(client_tls(&options)?)) } else { None };
        Ok(Connector {
            options,
            tls: Arc::new(Mutex::new(tls)),
            ping_interval: PING_INTERVAL_MIN,
            ping_timeout: PING_INTERVAL_MIN,
        })
    }

    /// Ends a connection if a ping stays without an answer.
    pub(crate) fn with_pings(self, interval: Duration, timeout: Duration) -> Connector {
        Connector { ping_interval: interval.max(PING_INTERVAL_MIN), ping_timeout: timeout, ..self }
    }

    /// Returns a channel that connects with its first request, and again after a failure.
    ///
    /// # Errors
    /// The address has no valid host.
    pub fn channel(&self, address: &Address) -> Result<Channel, String> {
        let endpoint = self.endpoint(address)?;
        let connector = self.clone();
        let address = address.clone();
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let connector = connector.clone();
            let address = address.clone();
            async move { connector.open(&address, Protocol::Http2).await.map(TokioIo::new) }
        })))
    }

    /// Returns a connected channel, as soon as the server has answered on it. Only then it is sure
    /// that the server accepts the client's certificate, and no request is lost because it does not.
    ///
    /// # Errors
    /// Why there is no connection, for the user.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub(crate) async fn connect(&self, address: &Address) -> Result<Channel, String> {
        let endpoint = self.endpoint(address)?;
        let connector = self.clone();
        let address = address.clone();
        let (sender, greeting) = oneshot::channel();
        let sender = Arc::new(Mutex::new(Some(sender)));
        let connecting = endpoint.connect_with_connector(tower::service_fn(move |_: Uri| {
            let connector = connector.clone();
            let address = address.clone();
            let sender = Arc::clone(&sender);
            async move {
                let stream = connector.open(&address, Protocol::Http2).await?;
                // A later connection of the same channel finds no sender.
                let sender = sender.lock().take();
                Ok::<_, io::Error>(TokioIo::new(Greeted::new(stream, sender)))
            }
        }));
        let channel = connecting.await.map_err(|error| innermost(&error))?;
        match tokio::time::timeout(CONNECT_TIMEOUT, greeting).await {
            Ok(greeting) => greeting.unwrap_or_else(|_| Err(CLOSED.to_owned()))?,
            Err(_) => return Err("the server accepts connections, but does not answer".to_owned()),
        }
        Ok(channel)
    }

    fn endpoint(&self, address: &Address) -> Result<Endpoint, String> {
        // The connector chooses address and transport. This URL only provides the host name.
        let endpoint = Endpoint::from_shared(format!("http://{}", address.authority()));
        let endpoint =
            endpoint.and_then(|it| it.user_agent(format!("kelson/{}", env!("CARGO_PKG_VERSION"))));
        let endpoint =
            endpoint.map_err(|_| format!("{:?} is not HOST:PORT", address.authority()))?;
        // The windows have fixed sizes: to adapt them, the client would send a ping with each burst of
        // data, and etcd ends connections that ping so often.
        Ok(endpoint
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.ping_timeout)
            .keep_alive_while_idle(false))
    }

    /// Reads a page of the server, such as `/metrics`.
    ///
    /// # Errors
    /// The endpoint cannot be reached, or does not answer with text.
    pub async fn page(&self, address: &Address, path: &str) -> io::Result<String> {
        ask_for_page(self.open(address, Protocol::Http1).await?, address.authority(), path, "")
            .await
    }

    /// Opens a connection for HTTP/2, without a client on it.
    ///
    /// # Errors
    /// The endpoint cannot be reached, or refuses TLS.
    pub async fn open_http2(&self, address: &Address) -> io::Result<Box<dyn Socket>> {
        self.open(address, Protocol::Http2).await
    }

    async fn open(&self, address: &Address, protocol: Protocol) -> io::Result<Box<dyn Socket>> {
        let opening = async {
            match &address.target {
                Target::Unix(path) => {
                    let stream = UnixStream::connect(path).await?;
                    // A certificate cannot name the path of a socket.
                    self.encrypt(address, protocol, "localhost", stream).await
                }
                Target::Tcp(host) => {
                    let name = host.rsplit_once(':').map(|(name, _)| name.trim_matches(['[', ']']));
                    let name = name.ok_or_else(|| {
                        let text = format!("{host:?} has no port; write {host}:2379");
                        io::Error::new(io::ErrorKind::InvalidInput, text)
                    })?;
                    let stream = crate::proxy::connect(host).await?;
                    stream.set_nodelay(true)?;
                    self.encrypt(address, protocol, name, stream).await
                }
            }
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, opening).await {
            Ok(opened) => opened,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    async fn encrypt<S: Socket + 'static>(
        &self,
        address: &Address,
        protocol: Protocol,
        host: &str,
        stream: S,
    ) -> io::Result<Box<dyn Socket>> {
        if !address.is_tls.unwrap_or(self.options.is_default) {
            return Ok(Box::new(stream));
        }
        let name = match self.options.server_name.as_str() {
            "" => host,
            name => name,
        };
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let mut config = self.tls()?.current().await;
        if protocol == Protocol::Http1 {
            Arc::make_mut(&mut config).alpn_protocols.clear();
        }
        Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?))
    }

    fn tls(&self) -> io::Result<Arc<ClientTls>> {
        let mut tls = self.tls.lock();
        if let Some(tls) = &*tls {
            return Ok(Arc::clone(tls));
        }
        let made = Arc::new(client_tls(&self.options).map_err(io::Error::other)?);
        *tls = Some(Arc::clone(&made));
        Ok(made)
    }
}

/// Sends a GET request with this body, and returns the whole response.
///
/// # Errors
/// The connection fails, or the response is no text.
pub async fn ask_for_page(
    mut stream: impl Socket,
    host: &str,
    path: &str,
    body: &str,
) -> io::Result<String> {
    // With HTTP 1.0, the page comes as a whole and ends with the connection.
    let length = body.len();
    let request =
        format!("GET {path} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut page = Vec::new();
    let mut stream = stream.take(PAGE_BYTES_MAX);
    while !has_announced_length(&page) && stream.read_buf(&mut page).await? > 0 {}
    String::from_utf8(page).map_err(io::Error::other)
}

/// Whether a response is complete before its connection ends. etcd's peer port may wait 5 s with that.
fn has_announced_length(page: &[u8]) -> bool {
    let Some(end) = page.windows(4).position(|bytes| bytes == b"\r\n\r\n") else { return false };
    let head = String::from_utf8_lossy(&page[..end]).to_ascii_lowercase();
    let length =
        head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    length.is_some_and(|length: usize| page.len() - (end + 4) >= length)
}

fn client_tls(options: &TlsOptions) -> Result<ClientTls, TlsError> {
    let settings = TlsSettings {
        cert_file: options.cert.clone(),
        key_file: options.key.clone(),
        // With `auto_tls` and without a CA file, any certificate is accepted.
        trusted_ca_file: if options.skip_verify { String::new() } else { options.cacert.clone() },
        auto_tls: options.skip_verify,
        ..TlsSettings::default()
    };
    ClientTls::new(&settings, &Config::default())
}

/// The innermost cause of an error, which is the most specific one.
fn innermost(error: &tonic::transport::Error) -> String {
    let mut cause = error.source();
    while let Some(next) = cause.and_then(std::error::Error::source) {
        cause = Some(next);
    }
    cause.map_or_else(|| error.to_string(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_by_etcds_client() {
        let tcp = |host: &str, is_tls| Address { target: Target::Tcp(host.to_owned()), is_tls };
        let unix = |path: &str, is_tls| Address { target: Target::Unix(path.to_owned()), is_tls };
        let cases = [
            ("127.0.0.1:2379", tcp("127.0.0.1:2379", None)),
            (" https://a:1/ ", tcp("a:1", Some(true))),
            ("http://[::1]:2379", tcp("[::1]:2379", Some(false))),
            (":2379", tcp("localhost:2379", None)),
            ("HTTP://:2379?a#b", tcp("localhost:2379", Some(false))),
            ("https://user:p@ss@a:1/b@c", tcp("a:1", Some(true))),
            ("unix:///run/a.sock", unix("/run/a.sock", None)),
            ("unixs://localhost:m1", unix("localhost:m1", Some(true))),
            ("unix:a.sock", unix("a.sock", None)),
        ];
        for (endpoint, address) in cases {
            assert_eq!(Address::parse(endpoint), address, "{endpoint}");
        }
    }

    /// A proxy or a member's log can tell sockets apart by this name.
    #[test]
    fn the_authority_of_a_socket_is_its_file_name() {
        for (endpoint, authority) in [
            ("https://a:1", "a:1"),
            ("unix:localhost:20000", "localhost:20000"),
            ("unixs:///run/etcd/m1.sock", "m1.sock"),
            ("unix:///run/my socket", "localhost"),
        ] {
            assert_eq!(Address::parse(endpoint).authority(), authority, "{endpoint}");
        }
    }

    /// A command whose certificate the server revokes must wait for another endpoint, and not fail
    /// with its first request.
    #[tokio::test]
    async fn a_server_that_closes_connections_is_not_connected() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let refusing = async {
            loop {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let _client_is_gone = stream.read_u8().await;
            }
        };
        let connector = Connector::new(TlsOptions::default()).expect("no files");
        let address = Address::parse(&format!("127.0.0.1:{port}"));
        tokio::select! {
            connected = connector.connect(&address) => assert!(connected.is_err()),
            () = refusing => {}
        }
    }
}
