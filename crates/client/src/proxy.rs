//! Opens a TCP connection, through the proxy in `HTTPS_PROXY` unless `NO_PROXY` exempts the
//! endpoint. As in gRPC for Go, `HTTPS_PROXY` also applies to endpoints without TLS.

use std::io;
use std::net::IpAddr;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use tokio::net::TcpStream;
use tonic::transport::Uri;
use tower::ServiceExt;

/// Connects to HOST:PORT.
pub(crate) async fn connect(endpoint: &str) -> io::Result<TcpStream> {
    let proxy = variable("HTTPS_PROXY");
    if proxy.is_empty() || is_exempt(endpoint, &variable("NO_PROXY")) {
        return TcpStream::connect(endpoint).await;
    }
    let target = Uri::try_from(format!("https://{endpoint}")).map_err(io::Error::other)?;
    // The value is not shown, because it may have a password.
    let proxy = Matcher::builder().https(proxy).build_lossy().intercept(&target);
    let proxy = proxy.ok_or_else(|| io::Error::other("HTTPS_PROXY is not http://HOST:PORT"))?;
    let mut plain = HttpConnector::new();
    plain.enforce_http(false);
    let mut tunnel = Tunnel::new(proxy.uri().clone(), plain);
    if let Some(login) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(login.clone());
    }
    let opened = tunnel.oneshot(target).await.map_err(|error| {
        io::Error::other(format!(
            "proxy {} of HTTPS_PROXY: {error}; NO_PROXY exempts hosts",
            proxy.uri()
        ))
    })?;
    Ok(opened.into_inner())
}

fn variable(name: &str) -> String {
    let values = [name, &name.to_ascii_lowercase()].map(std::env::var);
    values.into_iter().flatten().find(|value| !value.is_empty()).unwrap_or_default()
}

/// The rules of [`Matcher`] know no ports and exempt no loopback. Source: Go's package `httpproxy`.
fn is_exempt(endpoint: &str, list: &str) -> bool {
    let endpoint = endpoint.to_ascii_lowercase();
    let list = list.to_ascii_lowercase();
    let (host, port) = split_port(&endpoint);
    let address = host.parse::<IpAddr>().ok().map(|address| address.to_canonical());
    let names_it = |entry: &str| {
        let (name, only_port) = split_port(entry);
        let is_host = match (address, name.split_once('/')) {
            (Some(address), Some((network, bits))) => {
                is_within(address, network, bits) == Some(true)
            }
            (Some(address), None) => name.parse() == Ok(address),
            (None, _) => match name.strip_prefix("*.").or(name.strip_prefix('.')) {
                Some(domain) => host.ends_with(&format!(".{domain}")),
                None => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
            },
        };
        entry == "*" || is_host && (only_port.is_empty() || only_port == port)
    };
    host == "localhost"
        || address.is_some_and(|address| address.is_loopback())
        || list.split(',').map(str::trim).any(names_it)
}

/// The port is empty if there is none, as in `::1`.
fn split_port(text: &str) -> (&str, &str) {
    match text.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (host.trim_matches(['[', ']']), port)
        }
        _ => (text, ""),
    }
}

fn is_within(address: IpAddr, network: &str, bits: &str) -> Option<bool> {
    let same_bits = match (address, network.parse().ok()?) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(same_bits >= bits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_exempt_as_in_go() {
        for (list, exempt, proxied) in [
            ("", "localhost:1 127.0.0.2:1 [::1]:1", "a:1 a.:1 10.0.0.1:1"),
            ("x, *", "a:1 10.0.0.1:1", ""),
            ("Shop.svc", "shop.svc:1 m0.SHOP.svc:1", "myshop.svc:1"),
            (".shop.svc,*.etcd", "m0.shop.svc:1 m0.etcd:1", "shop.svc:1 etcd:1"),
            (
                "a:1,10.0.0.1:1,[fd00::1]:1",
                "a:1 10.0.0.1:1 [fd00::1]:1",
                "a:2 10.0.0.1:2 [fd00::1]:2",
            ),
            (
                "10.0.0.0/23,fd00::/8,fe80::7",
                "10.0.1.9:1 [fd12::1]:1 [fe80::7]:1",
                "10.0.2.1:1 [fe80::8]:1",
            ),
            ("0.0.1", "", "10.0.0.1:1"),
        ] {
            assert!(exempt.split_whitespace().all(|it| is_exempt(it, list)), "{list}");
            assert!(!proxied.split_whitespace().any(|it| is_exempt(it, list)), "{list}");
        }
    }
}
