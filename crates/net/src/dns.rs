//! A small DNS client for SRV and PTR records, which the system's resolver calls cannot look up. It
//! queries the servers of `/etc/resolv.conf` by UDP, and by TCP if an answer is truncated. It
//! caches nothing and leaves recursion to the server.
//!
//! The crate hickory-resolver would add more than thirty packages for these two kinds of records.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// Time for one server to answer one query. Source: the default of resolv.conf.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How often all servers are tried. Source: the default of resolv.conf.
const ATTEMPTS: usize = 2;

/// Most name servers that are used. Source: resolv.conf.
const SERVERS_MAX: usize = 3;

/// Largest value of the option `ndots`. Source: resolv.conf.
const NDOTS_MAX: usize = 15;

const PORT: u16 = 53;
const CLASS_IN: u16 = 1;
const TYPE_PTR: u16 = 12;
const TYPE_SRV: u16 = 33;

/// Longest name, in bytes.
const NAME_MAX: usize = 255;

/// An SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvRecord {
    /// Lower is preferred.
    pub priority: u16,
    /// Share of the load among records of equal priority.
    pub weight: u16,
    /// Port.
    pub port: u16,
    /// Host name without the final dot.
    pub target: String,
}

/// Queries the system's name servers.
#[derive(Clone, Debug)]
pub struct Resolver {
    servers: Vec<SocketAddr>,
    /// The domains that complete a name.
    search: Vec<String>,
    /// A name with this many dots is first tried as it is.
    ndots: usize,
}

impl Resolver {
    /// Follows `/etc/resolv.conf`. What it leaves out has the defaults of Go: the server on this machine, and
    /// the domain of its host name.
    ///
    /// # Errors
    /// The file exists and cannot be read.
    pub fn from_system() -> io::Result<Self> {
        let text = match std::fs::read("/etc/resolv.conf") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        let mut resolver = Self::of(&String::from_utf8_lossy(&text));
        if resolver.search.is_empty() {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            resolver.search = domains(host.trim().split_once('.').map(|(_, domain)| domain));
        }
        Ok(resolver)
    }

    /// Uses only this server.
    #[must_use]
    pub fn with_server(server: SocketAddr) -> Self {
        Self { servers: vec![server], ..Self::of("") }
    }

    fn of(text: &str) -> Self {
        let mut servers = Vec::new();
        let mut search = Vec::new();
        let mut ndots = 1;
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse().ok());
                    servers.extend(address.map(|address| SocketAddr::new(address, PORT)));
                }
                Some("domain") => search = domains(words.next()),
                Some("search") => search = domains(words),
                Some("options") => {
                    let mut values =
                        words.filter_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    ndots = values.next_back().unwrap_or(ndots).min(NDOTS_MAX);
                }
                _ => {}
            }
        }
        servers.truncate(SERVERS_MAX);
        if servers.is_empty() {
            servers.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT));
        }
        Self { servers, search, ndots }
    }

    /// The names to try, in this order. A name that ends with a dot is complete.
    fn completions(&self, name: &str) -> Vec<String> {
        if let Some(complete) = name.strip_suffix('.') {
            return vec![complete.to_owned()];
        }
        let mut names: Vec<_> =
            self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let position = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(position, name.to_owned());
        names
    }

    /// Returns all SRV records of `_service._tcp.domain`, preferred ones first. The search list completes
    /// the domain.
    ///
    /// # Errors
    /// No server answered, or the name has no SRV records.
    pub async fn services(&self, service: &str, domain: &str) -> io::Result<Vec<SrvRecord>> {
        let name = format!("_{service}._tcp.{domain}");
        let mut failure = None;
        for complete in self.completions(&name) {
            match self.services_of(&complete).await {
                Ok(found) => return Ok(found),
                // A server that fails says more than a name that does not exist.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, format!("no such host: {name}"))
        }))
    }

    async fn services_of(&self, name: &str) -> io::Result<Vec<SrvRecord>> {
        let answer = self.query(name, TYPE_SRV).await?;
        let mut found: Vec<SrvRecord> = answer.into_iter().filter_map(DnsRecord::srv).collect();
        found.sort();
        if found.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(found)
    }

    /// Returns the host names of an address, without final dots.
    ///
    /// # Errors
    /// No server answered, or there is no such name.
    pub async fn names_of(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let answer = self.query(&reverse_name(address), TYPE_PTR).await?;
        Ok(answer.into_iter().filter_map(DnsRecord::ptr).collect())
    }

    async fn query(&self, name: &str, kind: u16) -> io::Result<Vec<DnsRecord>> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "no name server");
        for _ in 0..ATTEMPTS {
            for server in &self.servers {
                let asked = tokio::time::timeout(TIMEOUT, query_server(*server, name, kind)).await;
                match asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                    Ok(records) => return Ok(records),
                    // "No such name" is a definite answer, so the other servers are not asked.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(error),
                    Err(error) => last = error,
                }
            }
        }
        Err(io::Error::new(last.kind(), format!("lookup {name}: {last}")))
    }
}

fn domains<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let domains = words.into_iter().map(|word| word.trim_end_matches('.'));
    domains.filter(|domain| !domain.is_empty()).map(str::to_owned).collect()
}

async fn query_server(server: SocketAddr, name: &str, kind: u16) -> io::Result<Vec<DnsRecord>> {
    let id = random_id();
    let query = encode(id, name, kind)?;
    let any: SocketAddr =
        if server.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut buffer = vec![0; 65_535];
    loop {
        let len = socket.recv(&mut buffer).await?;
        match decode(&buffer[..len], id, name, kind) {
            Ok(DnsAnswer::Records(records)) => return Ok(records),
            Ok(DnsAnswer::Truncated) => return query_by_tcp(server, &query, id, name, kind).await,
            Ok(DnsAnswer::None(text)) => return Err(io::Error::new(io::ErrorKind::NotFound, text)),
            Ok(DnsAnswer::Failed(text)) => return Err(io::Error::other(text)),
            // Not an answer to this query; the right one may still arrive.
            Err(MalformedMessage) => {}
        }
    }
}

async fn query_by_tcp(
    server: SocketAddr,
    query: &[u8],
    id: u16,
    name: &str,
    kind: u16,
) -> io::Result<Vec<DnsRecord>> {
    let mut stream = TcpStream::connect(server).await?;
    let len = u16::try_from(query.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&len.to_be_bytes()[..], query].concat()).await?;
    let len = stream.read_u16().await?;
    let mut buffer = vec![0; usize::from(len)];
    stream.read_exact(&mut buffer).await?;
    match decode(&buffer, id, name, kind) {
        Ok(DnsAnswer::Records(records)) => Ok(records),
        Ok(DnsAnswer::None(text)) => Err(io::Error::new(io::ErrorKind::NotFound, text)),
        Ok(DnsAnswer::Failed(text)) => Err(io::Error::other(text)),
        Ok(DnsAnswer::Truncated) | Err(MalformedMessage) => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Returns a query id that an attacker cannot guess. `RandomState` supplies the randomness.
fn random_id() -> u16 {
    use std::hash::{BuildHasher, Hasher};
    let hash = std::collections::hash_map::RandomState::new().build_hasher().finish();
    (hash & 0xffff) as u16
}

fn reverse_name(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let octets = address.octets();
            let nibbles = octets.iter().rev().map(|o| format!("{:x}.{:x}.", o & 15, o >> 4));
            nibbles.collect::<String>() + "ip6.arpa"
        }
    }
}

/// Encodes a query that asks for recursion.
fn encode(id: u16, name: &str, kind: u16) -> io::Result<Vec<u8>> {
    let mut message = Vec::with_capacity(512);
    message.extend_from_slice(&id.to_be_bytes());
    message.extend_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    let bad_name = || io::Error::new(io::ErrorKind::InvalidInput, format!("bad name {name:?}"));
    if name.len() > NAME_MAX - 2 {
        return Err(bad_name());
    }
    for label in name.split('.') {
        if label.is_empty() || label.len() > 63 {
            return Err(bad_name());
        }
        message.push(label.len() as u8);
        message.extend_from_slice(label.as_bytes());
    }
    message.push(0);
    message.extend_from_slice(&kind.to_be_bytes());
    message.extend_from_slice(&CLASS_IN.to_be_bytes());
    Ok(message)
}

/// A record of the requested type.
#[derive(Clone, Debug, PartialEq, Eq)]
enum DnsRecord {
    Srv(SrvRecord),
    Ptr(String),
}

impl DnsRecord {
    fn srv(self) -> Option<SrvRecord> {
        if let Self::Srv(srv) = self { Some(srv) } else { None }
    }

    fn ptr(self) -> Option<String> {
        if let Self::Ptr(name) = self { Some(name) } else { None }
    }
}

#[derive(Debug, PartialEq)]
enum DnsAnswer {
    Records(Vec<DnsRecord>),
    /// The answer is truncated because it is too long for UDP.
    Truncated,
    /// There is no such name, or it has no such records.
    None(String),
    /// The server could not resolve the name.
    Failed(String),
}

/// The message is not an answer to the query.
#[derive(Debug, PartialEq)]
struct MalformedMessage;

fn decode(message: &[u8], id: u16, asked: &str, kind: u16) -> Result<DnsAnswer, MalformedMessage> {
    let mut cursor = Cursor { message, at: 0 };
    let got = cursor.u16()?;
    let flags = cursor.u16()?;
    let questions = cursor.u16()?;
    let answers = cursor.u16()?;
    cursor.skip(4)?;
    if got != id || flags & 0x8000 == 0 || questions != 1 {
        return Err(MalformedMessage);
    }
    let name = cursor.name()?;
    let of_kind = cursor.u16()?;
    cursor.skip(2)?;
    if !name.eq_ignore_ascii_case(asked) || of_kind != kind {
        return Err(MalformedMessage);
    }
    match flags & 15 {
        0 => {}
        3 => return Ok(DnsAnswer::None(format!("no such host: {asked}"))),
        code => return Ok(DnsAnswer::Failed(format!("the name server answers with code {code}"))),
    }
    if flags & 0x0200 != 0 {
        return Ok(DnsAnswer::Truncated);
    }
    let mut records = Vec::new();
    for _ in 0..answers {
        cursor.name()?;
        let of_kind = cursor.u16()?;
        let class = cursor.u16()?;
        cursor.skip(4)?;
        let len = usize::from(cursor.u16()?);
        let end = cursor.at.checked_add(len).filter(|end| *end <= message.len());
        let end = end.ok_or(MalformedMessage)?;
        if class == CLASS_IN && of_kind == kind {
            records.push(cursor.record(kind)?);
        }
        cursor.at = end;
    }
    Ok(DnsAnswer::Records(records))
}

/// Reads a message from start to end. Every read is checked against the length of the message.
struct Cursor<'a> {
    message: &'a [u8],
    at: usize,
}

impl Cursor<'_> {
    fn skip(&mut self, bytes: usize) -> Result<(), MalformedMessage> {
        self.at = self.at.checked_add(bytes).ok_or(MalformedMessage)?;
        if self.at > self.message.len() { Err(MalformedMessage) } else { Ok(()) }
    }

    fn u8(&mut self) -> Result<u8, MalformedMessage> {
        let byte = *self.message.get(self.at).ok_or(MalformedMessage)?;
        self.at += 1;
        Ok(byte)
    }

    fn u16(&mut self) -> Result<u16, MalformedMessage> {
        Ok(u16::from_be_bytes([self.u8()?, self.u8()?]))
    }

    fn record(&mut self, kind: u16) -> Result<DnsRecord, MalformedMessage> {
        if kind == TYPE_PTR {
            return Ok(DnsRecord::Ptr(self.name()?));
        }
        let priority = self.u16()?;
        let weight = self.u16()?;
        let port = self.u16()?;
        Ok(DnsRecord::Srv(SrvRecord { priority, weight, port, target: self.name()? }))
    }

    /// Reads a name, which may end in a pointer to an earlier one. A pointer must lead further back
    /// than all before it, so a malicious message cannot cause an endless loop.
    fn name(&mut self) -> Result<String, MalformedMessage> {
        let mut name = String::new();
        let mut after = None;
        let mut earliest = self.at;
        loop {
            let len = self.u8()?;
            match len & 0xc0 {
                0 if len == 0 => break,
                0 => {
                    let end = self.at + usize::from(len);
                    let label = self.message.get(self.at..end).ok_or(MalformedMessage)?;
                    let label = std::str::from_utf8(label).map_err(|_| MalformedMessage)?;
                    if !name.is_empty() {
                        name.push('.');
                    }
                    name.push_str(label);
                    self.at = end;
                }
                0xc0 => {
                    let target = usize::from(len & 0x3f) << 8 | usize::from(self.u8()?);
                    after.get_or_insert(self.at);
                    if target >= earliest {
                        return Err(MalformedMessage);
                    }
                    earliest = target;
                    self.at = target;
                }
                _ => return Err(MalformedMessage),
            }
            if name.len() > NAME_MAX {
                return Err(MalformedMessage);
            }
        }
        self.at = after.unwrap_or(self.at);
        Ok(name)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds an answer with these SRV records.
    fn answer(query: &[u8], flags: u16, records: &[(u16, u16, u16, &str)]) -> Vec<u8> {
        let mut message = query.to_vec();
        message[2..4].copy_from_slice(&(0x8180 | flags).to_be_bytes());
        message[6..8].copy_from_slice(&(records.len() as u16).to_be_bytes());
        for (priority, weight, port, target) in records {
            message.extend_from_slice(&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 9]);
            let mut data = Vec::new();
            for number in [priority, weight, port] {
                data.extend_from_slice(&number.to_be_bytes());
            }
            for label in target.split('.') {
                data.push(label.len() as u8);
                data.extend_from_slice(label.as_bytes());
            }
            data.push(0);
            message.extend_from_slice(&(data.len() as u16).to_be_bytes());
            message.extend_from_slice(&data);
        }
        message
    }

    /// Records of a name: priority, weight, port, target.
    type Records = (&'static str, Vec<(u16, u16, u16, &'static str)>);

    /// A name server that knows these SRV records and answers by UDP and TCP on the same port.
    pub(crate) async fn serve(known: Vec<Records>, cuts_udp: bool) -> SocketAddr {
        let (socket, listener) = loop {
            let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
            let address = socket.local_addr().expect("an address");
            // Another process may already use this port for TCP.
            if let Ok(listener) = tokio::net::TcpListener::bind(address).await {
                break (socket, listener);
            }
        };
        let address = socket.local_addr().expect("an address");
        let reply = move |query: &[u8]| {
            let name = Cursor { message: query, at: 12 }.name().expect("a name");
            match known.iter().find(|(of, _)| *of == name) {
                Some((_, records)) => answer(query, 0, records),
                None => answer(query, 3, &[]),
            }
        };
        let by_udp = reply.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                // The resolver must ignore an answer with the wrong id.
                let mut stray = by_udp(&buffer[..len]);
                stray[0] ^= 0xff;
                let _ = socket.send_to(&stray, from).await;
                let right = if cuts_udp {
                    answer(&buffer[..len], 0x200, &[])
                } else {
                    by_udp(&buffer[..len])
                };
                let _ = socket.send_to(&right, from).await;
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let len = stream.read_u16().await.expect("a length");
                let mut query = vec![0; usize::from(len)];
                stream.read_exact(&mut query).await.expect("a query");
                let message = reply(&query);
                let framed = [&(message.len() as u16).to_be_bytes()[..], &message].concat();
                stream.write_all(&framed).await.expect("written");
            }
        });
        address
    }

    #[tokio::test]
    async fn services_come_by_udp_and_by_tcp_when_cut() {
        for cuts_udp in [false, true] {
            let name = "_etcd-server._tcp.example.com";
            let records = vec![(1, 0, 2380, "b.example.com"), (0, 5, 2381, "a.example.com")];
            let resolver = Resolver::with_server(serve(vec![(name, records)], cuts_udp).await);
            let found = resolver.services("etcd-server", "example.com.").await.expect("found");
            let found: Vec<_> = found.iter().map(|srv| (srv.port, srv.target.as_str())).collect();
            assert_eq!(found, [(2381, "a.example.com"), (2380, "b.example.com")]);
            let error = resolver.services("other", "example.com").await.expect_err("unknown");
            assert!(cuts_udp || error.kind() == io::ErrorKind::NotFound, "{error}");
        }
    }

    #[test]
    fn damaged_answers_are_refused_and_never_followed_for_ever() {
        let query = encode(7, "_s._tcp.d", TYPE_SRV).expect("a query");
        let whole = answer(&query, 0, &[(1, 2, 3, "host.d"), (4, 5, 6, "other.d")]);
        assert!(decode(&whole, 7, "_s._tcp.d", TYPE_SRV).is_ok());
        assert_eq!(decode(&whole, 8, "_s._tcp.d", TYPE_SRV), Err(MalformedMessage));
        assert_eq!(decode(&whole, 7, "_x._tcp.d", TYPE_SRV), Err(MalformedMessage));
        for len in 0..whole.len() {
            assert_eq!(
                decode(&whole[..len], 7, "_s._tcp.d", TYPE_SRV),
                Err(MalformedMessage),
                "{len}"
            );
        }
        // Any corrupt byte may change the result, but decoding must end without a panic.
        for at in 0..whole.len() {
            for value in [0, 1, 0x3f, 0xc0, 0xff] {
                let mut bad = whole.clone();
                bad[at] = value;
                let _any = decode(&bad, 7, "_s._tcp.d", TYPE_SRV);
            }
        }
        let mut turning = query.clone();
        turning[12..14].copy_from_slice(&[0xc0, 12]);
        assert_eq!(Cursor { message: &turning, at: 12 }.name(), Err(MalformedMessage));
    }

    #[test]
    fn servers_come_from_the_systems_file() {
        let of = |text: &str| Resolver::of(text).servers;
        let found = of("# c\nsearch x\nnameserver 192.0.2.1\nnameserver ::1\nnameserver bad\n");
        assert_eq!(found, ["192.0.2.1:53".parse().expect("one"), "[::1]:53".parse().expect("two")]);
        assert_eq!(of(""), ["127.0.0.1:53".parse().expect("one")]);
    }

    #[tokio::test]
    async fn the_search_list_completes_a_domain() {
        let known = |name, port| (name, vec![(0, 0, port, "host")]);
        let known = vec![
            known("_s._tcp.etcd", 1),
            known("_s._tcp.etcd.b.local", 2),
            known("_s._tcp.short.b.local", 3),
        ];
        let servers = vec![serve(known, false).await];
        for (file, domain, port) in [
            ("search a.local b.local.\noptions ndots:5", "etcd", Some(2)),
            ("search a.local b.local\noptions ndots:5", "etcd.", Some(1)),
            ("search a.local b.local", "etcd", Some(1)),
            ("search a.local\ndomain b.local", "short", Some(3)),
            ("domain b.local\nsearch a.local", "short", None),
        ] {
            let resolver = Resolver { servers: servers.clone(), ..Resolver::of(file) };
            let found = resolver.services("s", domain).await.ok();
            assert_eq!(found.map(|found| found[0].port), port, "{file} {domain}");
        }
    }

    #[test]
    fn addresses_turn_into_names() {
        let of = |text: &str| reverse_name(text.parse().expect("an address"));
        assert_eq!(of("192.0.2.7"), "7.2.0.192.in-addr.arpa");
        assert!(of("2001:db8::1").starts_with("1.0.0.0.") && of("::1").ends_with(".ip6.arpa"));
        assert!(of("2001:db8::1").ends_with("8.b.d.0.1.0.0.2.ip6.arpa"));
    }
}
