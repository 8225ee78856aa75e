//! Binds a TCP address by the same rules as Go, so that etcd's listen flags accept the same clients
//! in Kelson as in etcd.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use kelson_config::{Config, Url};
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};

/// How long binding is retried while the address is in use. Linux holds the listening sockets of a
/// killed process for some milliseconds after it is reaped, and a supervisor may restart it faster
/// than that.
const ADDRESS_WAIT_MAX: Duration = Duration::from_secs(1);

/// Pause between two attempts to bind.
const ADDRESS_RETRY: Duration = Duration::from_millis(10);

/// Length of the queue of connections that wait to be accepted. The kernel limits the length to
/// `net.core.somaxconn`.
const BACKLOG: u32 = 4096;

/// Binds the address of a URL. Retries for up to [`ADDRESS_WAIT_MAX`] while the address is in use.
pub(super) fn bind_tcp(url: &Url, config: &Config) -> io::Result<TcpListener> {
    let mut address = resolve(url)?;
    // A dual-stack socket would take the port away from a listen URL of the other address family.
    let is_shared = shares_port(address, config);
    if address.ip().is_unspecified() && !is_shared {
        let any =
            if maps_ipv4() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        address.set_ip(any);
    }
    let bind = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { ipv6_socket(is_shared)? };
        socket.set_reuseaddr(true)?;
        socket.set_reuseport(config.socket_reuse_port)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let deadline = Instant::now() + ADDRESS_WAIT_MAX;
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(ADDRESS_RETRY);
            }
            result => return result,
        }
    }
}

/// Converts an IPv4-mapped IPv6 address such as `::ffff:10.0.0.1` into a plain IPv4 address.
pub(super) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Resolves the host of a URL. If the host has several addresses, an IPv4 address is preferred.
fn resolve(url: &Url) -> io::Result<SocketAddr> {
    let host = if url.host().is_empty() { "::" } else { url.host() };
    let addresses: Vec<SocketAddr> = (host, url.port()).to_socket_addrs()?.map(canonical).collect();
    let ipv4 = addresses.iter().find(|address| address.is_ipv4());
    Ok(*ipv4.or(addresses.first()).ok_or(io::ErrorKind::AddrNotAvailable)?)
}

/// Returns whether any listen URL has the same port as `address`, but the other address family.
fn shares_port(address: SocketAddr, config: &Config) -> bool {
    let lists = [
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
        &config.listen_peer_urls,
    ];
    let urls = lists.into_iter().flatten().filter(|url| !url.is_unix() && url.port() != 0);
    let mut others = urls.filter(|url| url.port() == address.port()).flat_map(resolve);
    others.any(|other| other.is_ipv4() != address.is_ipv4())
}

/// Creates an IPv6 socket. `IPV6_V6ONLY` is always set explicitly, because `net.ipv6.bindv6only`
/// changes its default.
fn ipv6_socket(is_ipv6_only: bool) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(is_ipv6_only)?;
    Ok(socket)
}

/// Returns whether the kernel supports IPv6 sockets that also accept IPv4 clients.
fn maps_ipv4() -> bool {
    let loopback = SocketAddr::new(IpAddr::V6(Ipv4Addr::LOCALHOST.to_ipv6_mapped()), 0);
    ipv6_socket(false).and_then(|socket| socket.bind(loopback)).is_ok()
}
