//! URLs that members listen on and advertise: scheme, host and port, nothing else. They are parsed
//! by etcd's rules, and errors have the text that etcd users know. Host names are resolved only to
//! compare two sets of URLs.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};
use std::{fmt, io};

use super::invalid::InvalidValue;

/// How long the lookup of a host name is repeated while it fails. DNS may not know a member yet
/// that starts for the first time. Source: etcd.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(30);

/// Pause between two lookups of a host name.
const LOOKUP_RETRY: Duration = Duration::from_millis(500);

/// Transport of a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// TCP without TLS.
    Http,
    /// TCP with TLS.
    Https,
    /// A Unix socket without TLS.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

/// One listen or advertise URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    /// The text as given. URLs are sorted and compared by it, as in etcd.
    text: String,
    scheme: Scheme,
    /// Host without brackets; for Unix sockets the whole path.
    host: String,
    port: u16,
}

impl Url {
    /// Parses one URL.
    ///
    /// # Errors
    /// etcd's error text for a wrong scheme, a missing port or a path.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        let scheme_error = || {
            let is_quoted = text.starts_with(['"', '\'', '\u{201c}', '\u{201e}', '\u{2018}']);
            let hint = if is_quoted { " (remove the quotes)" } else { "" };
            format!("URL scheme must be http, https, unix, or unixs: {text}{hint}")
        };
        let (scheme, rest) = text.split_once("://").ok_or_else(scheme_error)?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(scheme_error().into()),
        };
        if matches!(scheme, Scheme::Unix | Scheme::Unixs) {
            return Ok(Self { text: text.to_owned(), scheme, host: rest.to_owned(), port: 0 });
        }
        if rest.contains(['/', '?', '#']) {
            return Err(format!("URL must not contain a path: {text}").into());
        }
        let form = || format!("URL address does not have the form \"host:port\": {text}");
        let (host, port) = split_host_port(rest).ok_or_else(form)?;
        let port = port.parse().map_err(|_| form())?;
        Ok(Self { text: text.to_owned(), scheme, host: host.to_owned(), port })
    }

    /// Scheme.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Host without brackets, or the path of a Unix socket. Empty means all addresses.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// TCP port; 0 for Unix sockets.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether the URL uses TLS.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// Whether the URL names a Unix socket.
    #[must_use]
    pub fn is_unix(&self) -> bool {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs)
    }

    /// Checks that the server may bind to this URL. As in etcd, the host must be an IP address,
    /// `localhost` or a Unix socket: a DNS name may resolve to several addresses or to another
    /// machine.
    ///
    /// # Errors
    /// `expected IP in URL for binding (<url>)` for any other host.
    pub fn check_bindable(&self) -> Result<(), InvalidValue> {
        let is_fine = self.is_unix()
            || self.host.is_empty()
            || self.host == "localhost"
            || self.host.split('%').next().is_some_and(|host| host.parse::<IpAddr>().is_ok());
        let refusal = || format!("expected IP in URL for binding ({self})").into();
        is_fine.then_some(()).ok_or_else(refusal)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Splits `host:port` or `[v6]:port`. An IPv6 address without brackets is refused.
fn split_host_port(text: &str) -> Option<(&str, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, tail) = rest.split_once(']')?;
        return Some((host, tail.strip_prefix(':')?));
    }
    let (host, port) = text.rsplit_once(':')?;
    (!host.contains(':')).then_some((host, port))
}

/// Whether two lists name the same endpoints. The URLs are first compared as text, then after host
/// names are resolved, because one list may contain names and the other addresses. A name may have
/// several addresses, of which one has to match.
///
/// This blocks for up to [`LOOKUP_WAIT_MAX`] if a name does not resolve.
#[must_use]
pub(super) fn same_endpoints(left: &[Url], right: &[Url]) -> bool {
    same_by(left, right, |url| (url.host(), url.port()).to_socket_addrs().map(Iterator::collect))
}

/// [`same_endpoints`] with `look_up` to resolve the host of a URL.
fn same_by(
    left: &[Url],
    right: &[Url],
    look_up: impl Fn(&Url) -> io::Result<Vec<SocketAddr>>,
) -> bool {
    if left.len() != right.len() {
        return false;
    }
    let sorted = |urls: &[Url]| {
        let mut texts: Vec<String> = urls.iter().map(ToString::to_string).collect();
        texts.sort();
        texts
    };
    if sorted(left) == sorted(right) {
        return true;
    }
    let deadline = Instant::now() + LOOKUP_WAIT_MAX;
    let resolved = |urls: &[Url]| -> Option<Vec<Endpoint>> {
        urls.iter().map(|url| resolve(url, deadline, &look_up)).collect()
    };
    let (Some(left), Some(right)) = (resolved(left), resolved(right)) else { return false };
    let meets = |one: &Endpoint, other: &Endpoint| {
        one.0 == other.0 && one.1.iter().any(|address| other.1.contains(address))
    };
    left.iter().all(|one| right.iter().any(|other| meets(one, other)))
        && right.iter().all(|one| left.iter().any(|other| meets(one, other)))
}

/// Scheme of a URL, and the addresses of its host with the port, or the path of a Unix socket.
type Endpoint = (Scheme, Vec<String>);

/// Resolves the host of a URL; `None` if that still fails at the deadline.
fn resolve(
    url: &Url,
    deadline: Instant,
    look_up: impl Fn(&Url) -> io::Result<Vec<SocketAddr>>,
) -> Option<Endpoint> {
    if url.is_unix() {
        return Some((url.scheme, vec![url.host.clone()]));
    }
    loop {
        match look_up(url) {
            Ok(found) => {
                return Some((url.scheme, found.iter().map(ToString::to_string).collect()));
            }
            Err(_) if Instant::now() < deadline => std::thread::sleep(LOOKUP_RETRY),
            Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_what_manifests_contain() {
        for text in [
            "http://localhost:2379",
            "https://10.0.0.1:2380",
            "https://[::1]:2379",
            "http://0.0.0.0:4001",
            "unix:///run/etcd.sock",
            "unixs://etcd.sock",
            "http://:2379",
        ] {
            let url = Url::parse(text).expect(text);
            assert_eq!(url.to_string(), text);
            assert_eq!(url.check_bindable(), Ok(()));
        }
        assert_eq!(Url::parse("https://[::1]:2379").expect("a URL").host(), "::1");
        assert_eq!(Url::parse("unix:///run/etcd.sock").expect("a URL").host(), "/run/etcd.sock");
    }

    #[test]
    fn refuses_with_the_known_texts() {
        let cases = [
            ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
            (
                "\"http://a:1\"",
                "URL scheme must be http, https, unix, or unixs: \"http://a:1\" (remove the quotes)",
            ),
            ("ftp://a:1", "URL scheme must be http, https, unix, or unixs: ftp://a:1"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://a:1/x", "URL must not contain a path: http://a:1/x"),
            ("http://::1:1", "URL address does not have the form \"host:port\": http://::1:1"),
            ("http://a:x", "URL address does not have the form \"host:port\": http://a:x"),
        ];
        for (text, error) in cases {
            assert_eq!(Url::parse(text), Err(error.into()));
        }
        assert_eq!(
            Url::parse("http://example.com:2379").expect("a URL").check_bindable(),
            Err("expected IP in URL for binding (http://example.com:2379)".into())
        );
    }

    #[test]
    fn names_and_addresses_of_one_host_are_the_same_endpoint() {
        let url = |text: &str| vec![Url::parse(text).expect("a URL")];
        let name = url("http://localhost:2380");
        let resolved = ("localhost", 2380).to_socket_addrs().expect("localhost").next();
        let address = url(&format!("http://{}", resolved.expect("an address")));
        assert!(same_endpoints(&name, &address));
        assert!(!same_endpoints(&name, &url("https://localhost:2380")));
        assert!(!same_endpoints(&name, &url("http://localhost:2381")));
    }

    #[test]
    fn any_address_of_a_host_matches_once_its_name_is_known() {
        let urls = |texts: &[&str]| -> Vec<Url> {
            texts.iter().map(|text| Url::parse(text).expect("a URL")).collect()
        };
        let is_known = std::cell::Cell::new(false);
        let look_up = |url: &Url| -> io::Result<Vec<SocketAddr>> {
            let hosts = match url.host() {
                "a.example" if !is_known.replace(true) => {
                    return Err(io::ErrorKind::NotFound.into());
                }
                "a.example" => vec!["::1", "127.0.0.1"],
                host => vec![host],
            };
            let address = |host: &str| SocketAddr::new(host.parse().expect("an IP"), url.port());
            Ok(hosts.into_iter().map(address).collect())
        };
        let names = urls(&["http://a.example:1", "http://127.0.0.2:1"]);
        assert!(same_by(&names, &urls(&["http://127.0.0.2:1", "http://127.0.0.1:1"]), look_up));
        assert!(is_known.get());
        assert!(!same_by(&names, &urls(&["http://127.0.0.1:1", "http://[::1]:1"]), look_up));
        assert!(!same_by(&names, &urls(&["http://127.0.0.2:1", "http://127.0.0.1:2"]), look_up));
    }
}
