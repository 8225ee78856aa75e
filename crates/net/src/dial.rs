//! Opens byte streams to members by URL: TCP or Unix socket, with TLS if the URL's scheme requires
//! it.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kelson_config::{Config, TlsSettings, Url};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};
use tokio::sync::OnceCell;
use tokio::task::{JoinSet, spawn_blocking};
use tokio_rustls::TlsConnector;

use crate::tls::{ClientTls, TlsError};

/// Longest wait for a connection, unless the election timeout is longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Longest TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A quiet TCP connection is probed after this time, and then at this interval.
const TCP_KEEPALIVE: Duration = Duration::from_secs(10);

/// How long the addresses of a name may take before the address of the member's last call is dialed, too.
const CALLER_DELAY: Duration = Duration::from_millis(250);
/// The time for that address after a refusal. The refusal reports a crashed leader, so it must not wait long.
const CALLER_TIME_AFTER_REFUSAL: Duration = Duration::from_millis(50);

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
    client_tls: OnceCell<ClientTls>,
    /// The address from which connections leave; `None` = the system chooses.
    source: Option<IpAddr>,
    /// By the host name and the port of each member.
    callers: Mutex<HashMap<(String, u16), Caller>>,
}

/// The addresses from which a member has called.
#[derive(Clone, Copy)]
struct Caller {
    last: IpAddr,
    /// The address that the member has left for the last one.
    former: Option<IpAddr>,
}

impl Dialer {
    /// Reads the files that the settings name, so that an invalid one prevents the start.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn new(config: &Config, settings: &TlsSettings) -> Result<Self, TlsError> {
        Self::from_source(config, settings, None)
    }

    /// The same for the connections of a member to the others, which leave from [`source_address`].
    ///
    /// # Errors
    /// As [`Dialer::new`].
    pub fn of_member(config: &Config, settings: &TlsSettings) -> Result<Self, TlsError> {
        Self::from_source(config, settings, source_address(config))
    }

    fn from_source(
        config: &Config,
        settings: &TlsSettings,
        source: Option<IpAddr>,
    ) -> Result<Self, TlsError> {
        let names_files = !settings.cert_file.is_empty() || !settings.trusted_ca_file.is_empty();
        let needs_tls = names_files && uses_peer_tls(config);
        let client_tls = needs_tls.then(|| ClientTls::new(settings, config)).transpose()?;
        let client_tls = OnceCell::new_with(client_tls);
        let config = config.clone();
        let settings = settings.clone();
        let shared = Arc::new(DialSettings {
            config,
            settings,
            client_tls,
            source,
            callers: Mutex::default(),
        });
        Ok(Self { shared })
    }

    /// Records that the member with this URL has called from `address`. After a member has restarted at a new
    /// address, as a pod does, its name may resolve to the old address for minutes.
    pub fn note_caller(&self, url: &str, address: IpAddr) {
        let Ok(url) = Url::parse(url.trim_end_matches('/')) else { return };
        // A call from loopback comes through a local proxy, or from a member that needs no DNS.
        if url.host().parse::<IpAddr>().is_err() && !address.is_loopback() {
            let mut callers = self.shared.callers.lock();
            let key = (url.host().to_owned(), url.port());
            let caller = callers.entry(key).or_insert(Caller { last: address, former: None });
            if caller.last != address {
                // A host with two address families calls from both without having moved.
                caller.former =
                    Some(caller.last).filter(|last| last.is_ipv4() == address.is_ipv4());
                caller.last = address;
            }
        }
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
        let stream = self.connect(url.host(), url.port()).await?;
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
        let connector = TlsConnector::from(self.client_tls().await?.current().await);
        Ok(Box::new(in_time(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await?))
    }

    async fn client_tls(&self) -> io::Result<&ClientTls> {
        let shared = Arc::clone(&self.shared);
        let read = move || ClientTls::new(&shared.settings, &shared.config);
        let reading = async { spawn_blocking(read).await?.map_err(io::Error::other) };
        self.shared.client_tls.get_or_try_init(|| reading).await
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let DialSettings { config, source, callers, .. } = &*self.shared;
        let limit = CONNECT_TIMEOUT.max(config.election());
        let caller = callers.lock().get(&(host.to_owned(), port)).copied();
        let Some(Caller { last, former }) = caller else {
            return first_to_accept(lookup_host((host, port)).await?, *source, limit).await;
        };
        let to_caller = || in_time(limit, connect_from(*source, (last, port).into()));
        let by_name = async {
            let addresses = Vec::from_iter(lookup_host((host, port)).await?);
            let has = |ip| addresses.iter().any(|address| address.ip() == ip);
            // The name is provably stale, and another member may accept connections at the old address.
            if former.is_some_and(has)
                && !has(last)
                && let Ok(stream) = to_caller().await
            {
                return Ok(stream);
            }
            first_to_accept(addresses.into_iter(), *source, limit).await
        };
        or_caller(by_name, to_caller(), limit).await
    }
}

/// Prefers the connection by name, because the source of a call may be a gateway. Reports the failure by name.
async fn or_caller<T>(
    by_name: impl Future<Output = io::Result<T>>,
    to_caller: impl Future<Output = io::Result<T>>,
    limit: Duration,
) -> io::Result<T> {
    let (mut by_name, mut to_caller) = (std::pin::pin!(by_name), std::pin::pin!(to_caller));
    let delayed = async {
        tokio::time::sleep(CALLER_DELAY).await;
        (&mut to_caller).await
    };
    let failure = tokio::select! {
        dialed = &mut by_name => match dialed {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        },
        dialed = delayed => return match dialed {
            Ok(stream) => Ok(stream),
            Err(_) => by_name.await,
        },
    };
    let is_refused = failure.kind() == io::ErrorKind::ConnectionRefused;
    let limit = if is_refused { CALLER_TIME_AFTER_REFUSAL } else { limit };
    in_time(limit, to_caller).await.map_err(|_| failure)
}

/// With the feature gate `SetMemberLocalAddr`: the first advertised peer address that is neither loopback nor
/// unspecified. As in etcd, names do not count.
#[must_use]
pub fn source_address(config: &Config) -> Option<IpAddr> {
    let urls = config.initial_advertise_peer_urls.iter();
    let mut addresses = urls.filter_map(|url| url.host().parse::<IpAddr>().ok());
    let address = addresses.find(|address| !address.is_loopback() && !address.is_unspecified());
    address.filter(|_| config.feature_gates.enabled("SetMemberLocalAddr"))
}

/// Whether a peer URL uses TLS. As in etcd, certificates are ignored if none does.
fn uses_peer_tls(config: &Config) -> bool {
    let urls = config.listen_peer_urls.iter().chain(&config.initial_advertise_peer_urls);
    urls.clone().any(Url::is_tls) || config.initial_cluster.contains("https://")
}

/// Dials all addresses at once. A firewall that drops one family of them then costs no time.
async fn first_to_accept(
    addresses: impl Iterator<Item = SocketAddr>,
    source: Option<IpAddr>,
    limit: Duration,
) -> io::Result<TcpStream> {
    let mut dials =
        JoinSet::from_iter(addresses.map(|to| in_time(limit, connect_from(source, to))));
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    while let Some(dialed) = dials.join_next().await {
        match dialed? {
            Ok(stream) => return Ok(stream),
            // A refusal shows that the process has ended, even if another address has no route.
            Err(_) if failure.kind() == io::ErrorKind::ConnectionRefused => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn connect_from(source: Option<IpAddr>, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0)).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot call {address} from {source}: {error}"))
        })?;
    }
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    let probes = TcpKeepalive::new().with_time(TCP_KEEPALIVE).with_interval(TCP_KEEPALIVE);
    SockRef::from(&stream).set_tcp_keepalive(&probes)?;
    Ok(stream)
}

async fn in_time<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_address_delays_no_other_and_the_source_is_kept() {
        let [silent, open] = [(); 2].map(|()| {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
            socket.listen(1).expect("it listens")
        });
        let addresses = [&silent, &open].map(|it| it.local_addr().expect("an address"));
        // With a full queue, the kernel drops further attempts.
        let fill = || std::net::TcpStream::connect_timeout(&addresses[0], CONNECT_TIMEOUT / 4);
        let _queued = Vec::from_iter(std::iter::from_fn(|| fill().ok()));
        let source = IpAddr::from([127, 0, 0, 9]);
        let dialing = first_to_accept(addresses.into_iter(), Some(source), Duration::MAX);
        let stream = in_time(30 * CONNECT_TIMEOUT, dialing).await.expect("a connection");
        assert_eq!(stream.peer_addr().expect("an address"), addresses[1]);
        assert_eq!(open.accept().await.expect("a caller").1.ip(), source);
    }

    #[test]
    fn the_source_is_the_first_advertised_address_that_others_can_see() {
        let urls = ["name", "127.0.0.1", "0.0.0.0", "[2001:db8::1]", "192.0.2.1"];
        let urls = urls.map(|host| Url::parse(&format!("http://{host}:2380")).expect("a URL"));
        let mut config = Config { initial_advertise_peer_urls: urls.into(), ..Config::default() };
        assert_eq!(source_address(&config), None);
        config.feature_gates.set("SetMemberLocalAddr", true).expect("a gate");
        assert_eq!(source_address(&config), "2001:db8::1".parse().ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_address_of_the_last_call_counts_only_if_the_name_leads_nowhere() {
        use io::ErrorKind::{ConnectionRefused, TimedOut};
        let after = async |millis, result: Result<&'static str, io::ErrorKind>| {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            result.map_err(io::Error::from)
        };
        let (name, caller) = (Ok("name"), Ok("caller"));
        for (by_name, to_caller, expected, millis) in [
            ((200, name), (0, caller), name, 200),
            ((400, name), (0, Err(ConnectionRefused)), name, 400),
            ((1000, Err(TimedOut)), (10, caller), caller, 260),
            ((0, Err(ConnectionRefused)), (10, caller), caller, 10),
            ((0, Err(ConnectionRefused)), (9000, caller), Err(ConnectionRefused), 50),
        ] {
            let begun = tokio::time::Instant::now();
            let (by_name, to_caller) =
                (after(by_name.0, by_name.1), after(to_caller.0, to_caller.1));
            let dialed = or_caller(by_name, to_caller, CONNECT_TIMEOUT).await;
            assert_eq!(
                (dialed.map_err(|it| it.kind()), begun.elapsed().as_millis()),
                (expected, millis)
            );
        }
    }
}
