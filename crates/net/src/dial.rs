//! Opens byte streams to members by URL: TCP or Unix socket, with TLS if the URL says so.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kelson_config::{Config, TlsSettings, Url};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::tls::{ClientTls, TlsError};

/// Longest wait for a connection to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A quiet TCP connection is probed after this time, and then at this interval.
const TCP_KEEPALIVE: Duration = Duration::from_secs(10);

/// A byte stream, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens connections with the TLS settings of one side. Clones share the loaded files.
#[derive(Clone)]
pub struct Dialer {
    shared: Arc<DialSettings>,
}

struct DialSettings {
    config: Config,
    settings: TlsSettings,
    /// `None` until the first TLS connection, unless [`Dialer::new`] has already read the files.
    client_tls: Mutex<Option<Arc<ClientTls>>>,
}

impl Dialer {
    /// Reads the files that the settings name, so that an invalid one prevents the start.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn new(config: &Config, settings: &TlsSettings) -> Result<Self, TlsError> {
        let names_files = !settings.cert_file.is_empty() || !settings.trusted_ca_file.is_empty();
        let needs_tls = names_files && uses_peer_tls(config);
        let client_tls =
            needs_tls.then(|| ClientTls::new(settings, config).map(Arc::new)).transpose()?;
        let client_tls = Mutex::new(client_tls);
        let config = config.clone();
        let settings = settings.clone();
        let shared = Arc::new(DialSettings { config, settings, client_tls });
        Ok(Self { shared })
    }

    /// Opens a stream to a URL: `http`, `https`, `unix` or `unixs`.
    ///
    /// # Errors
    /// The URL is malformed, no address accepts in time, or the TLS handshake fails.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn open(&self, url: &str) -> io::Result<Box<dyn Stream>> {
        let invalid = |text| io::Error::new(io::ErrorKind::InvalidInput, text);
        let url = Url::parse(url.trim_end_matches('/')).map_err(invalid)?;
        if url.is_unix() {
            let stream = in_time(CONNECT_TIMEOUT, UnixStream::connect(url.host())).await?;
            // A certificate cannot name the path of a socket.
            return self.encrypt(&url, "localhost", stream).await;
        }
        let stream = connect(url.host(), url.port()).await?;
        self.encrypt(&url, url.host(), stream).await
    }

    async fn encrypt<S: Stream + 'static>(
        &self,
        url: &Url,
        name: &str,
        stream: S,
    ) -> io::Result<Box<dyn Stream>> {
        if !url.is_tls() {
            return Ok(Box::new(stream));
        }
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let connector = TlsConnector::from(self.client_tls()?.current());
        Ok(Box::new(in_time(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await?))
    }

    fn client_tls(&self) -> io::Result<Arc<ClientTls>> {
        let mut client_tls = self.shared.client_tls.lock();
        if let Some(client_tls) = &*client_tls {
            return Ok(Arc::clone(client_tls));
        }
        let DialSettings { settings, config, .. } = &*self.shared;
        let made = Arc::new(ClientTls::new(settings, config).map_err(io::Error::other)?);
        *client_tls = Some(Arc::clone(&made));
        Ok(made)
    }
}

/// Whether a peer URL uses TLS. As in etcd, certificates are ignored if none does.
fn uses_peer_tls(config: &Config) -> bool {
    let urls = config.listen_peer_urls.iter().chain(&config.initial_advertise_peer_urls);
    urls.clone().any(Url::is_tls) || config.initial_cluster.contains("https://")
}

/// Connects to the first address of a host that accepts.
async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    for address in tokio::net::lookup_host((host, port)).await? {
        match in_time(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                let probes = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
                let probes = probes.with_interval(TCP_KEEPALIVE);
                SockRef::from(&stream).set_tcp_keepalive(&probes)?;
                return Ok(stream);
            }
            // A refusal shows that the process has ended, even if a later address has no route.
            Err(_) if failure.kind() == io::ErrorKind::ConnectionRefused => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn in_time<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
