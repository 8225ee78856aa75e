//! The DNS lookups that the system's resolver cannot do: SRV records, and all PTR records of an
//! address. Like Go's resolver, this module queries one server at a time, in the order of
//! `/etc/resolv.conf`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use tokio::net::UdpSocket;

use crate::resolv_conf::ResolvConf;

const PORT: u16 = 53;
const NO_SUCH_HOST: &str = "no such host";

/// An SRV record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvRecord {
    /// Lower is preferred.
    priority: u16,
    /// Share of the load among records of equal priority.
    weight: u16,
    /// Port.
    pub port: u16,
    /// Host name without the final dot.
    pub target: String,
}

/// Queries the system's name servers.
pub struct Resolver {
    conf: ResolvConf,
    /// One client for each server, because hickory stops at the first server that refuses.
    servers: Vec<(SocketAddr, TokioResolver)>,
}

impl Resolver {
    /// Follows `/etc/resolv.conf`.
    ///
    /// # Errors
    /// The DNS client cannot be created.
    pub fn from_system() -> io::Result<Self> {
        let read =
            |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        let host_name = read("/proc/sys/kernel/hostname");
        let conf = ResolvConf::parse(&read("/etc/resolv.conf"), host_name.trim());
        let servers = Vec::from_iter(conf.servers.iter().map(|server| (*server, PORT).into()));
        Self::new(conf, &servers)
    }

    fn new(conf: ResolvConf, servers: &[SocketAddr]) -> io::Result<Self> {
        let client = |address: &SocketAddr| {
            let mut server = match conf.uses_tcp {
                true => NameServerConfig::tcp(address.ip()),
                false => NameServerConfig::udp_and_tcp(address.ip()),
            };
            server.connections.iter_mut().for_each(|connection| connection.port = address.port());
            let config = ResolverConfig::from_name_servers(vec![server]);
            let mut builder =
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
            let options = builder.options_mut();
            options.timeout = conf.timeout;
            // The number of retries. `query` repeats whole rounds instead.
            options.attempts = 0;
            options.use_hosts_file = ResolveHosts::Never;
            builder.build().map(|client| (*address, client)).map_err(io::Error::other)
        };
        Ok(Self { servers: servers.iter().map(client).collect::<io::Result<_>>()?, conf })
    }

    /// The answer of the first server that knows whether the absolute `name` has records of this type.
    async fn query(&self, name: Name, kind: RecordType) -> Result<Vec<RData>, String> {
        let mut failure = String::new();
        for (address, server) in
            self.servers.iter().cycle().take(self.conf.attempts * self.servers.len())
        {
            let answer = tokio::select! {
                answer = server.lookup(name.clone(), kind) => answer,
                Err(error) = until_refused(*address), if !self.conf.uses_tcp => Err(error.into()),
            };
            failure = match answer {
                Ok(found) => return Ok(found.answers().iter().map(|it| it.data.clone()).collect()),
                Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                    // An empty answer without a zone may be the referral of a server that does not recurse.
                    if none.response_code == ResponseCode::NXDomain || none.soa.is_some() {
                        return Err(NO_SUCH_HOST.to_owned());
                    }
                    NO_SUCH_HOST.to_owned()
                }
                Err(error) => error.to_string(),
            };
        }
        Err(failure)
    }

    /// Returns all SRV records of `_service._tcp.domain`, preferred ones first. The search list completes
    /// the domain.
    ///
    /// # Errors
    /// No server answered, or the name has no SRV records.
    pub async fn services(&self, service: &str, domain: &str) -> io::Result<Vec<SrvRecord>> {
        let text = format!("_{service}._tcp.{domain}");
        let mut found = Err(NO_SUCH_HOST.to_owned());
        let candidates = self.conf.candidates(&text);
        // A malformed search domain gives no name.
        for name in candidates.iter().filter_map(|name| Name::from_str_relaxed(name).ok()) {
            match self.query(name, RecordType::SRV).await {
                Err(reason) if reason == NO_SUCH_HOST => {}
                result => found = result,
            }
            if found.is_ok() {
                break;
            }
        }
        let found = found.map_err(|reason| io::Error::other(format!("lookup {text}: {reason}")))?;
        let records = found.iter().filter_map(|record| match record {
            RData::SRV(srv) => Some(SrvRecord {
                priority: srv.priority,
                weight: srv.weight,
                port: srv.port,
                target: host(&srv.target),
            }),
            _ => None,
        });
        let mut records = Vec::from_iter(records);
        records.sort();
        Ok(records)
    }

    /// Returns the host names of an address, without final dots.
    ///
    /// # Errors
    /// No server answered, or there is no such name.
    pub(crate) async fn names_of(&self, address: IpAddr) -> io::Result<Vec<String>> {
        let found =
            self.query(Name::from(address), RecordType::PTR).await.map_err(io::Error::other)?;
        let names = found.iter().filter_map(|record| match record {
            RData::PTR(name) => Some(host(name)),
            _ => None,
        });
        Ok(names.collect())
    }
}

/// Fails as soon as the host says that nothing listens at this UDP port. Only a connected socket learns that, and
/// hickory's sockets are not connected. A name server ignores the empty datagram.
async fn until_refused(server: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(server).await?;
    socket.send(&[]).await?;
    socket.recv(&mut [0]).await.map(drop)
}

fn host(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_owned()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use hickory_resolver::proto::op::Message;
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::{PTR, SRV};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(format!("{text}.")).expect("a name")
    }

    pub(crate) fn srv(priority: u16, port: u16, target: &str) -> RData {
        RData::SRV(SRV::new(priority, 0, port, name(target)))
    }

    /// A resolver whose only name server runs in this test, and knows these records.
    pub(crate) async fn knowing(known: Vec<(&'static str, RData)>) -> Resolver {
        let server = server(known, ResponseCode::NXDomain, Duration::ZERO).await;
        Resolver::new(ResolvConf::parse("", ""), &[server]).expect("a resolver")
    }

    /// Starts a name server that answers after a `delay`, and gives `unknown` for names that it does not know.
    async fn server(
        known: Vec<(&'static str, RData)>,
        unknown: ResponseCode,
        delay: Duration,
    ) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let address = socket.local_addr().expect("an address");
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                let Ok(query) = Message::from_vec(&buffer[..len]) else { continue };
                let mut reply = query.into_response();
                let asked = reply.queries[0].name().clone();
                for (_, data) in known.iter().filter(|(of, _)| name(of) == asked) {
                    reply.answers.push(Record::from_rdata(asked.clone(), 9, data.clone()));
                }
                if reply.answers.is_empty() {
                    reply.metadata.response_code = unknown;
                }
                tokio::time::sleep(delay).await;
                socket.send_to(&reply.to_vec().expect("a message"), from).await.expect("sent");
            }
        });
        address
    }

    #[tokio::test]
    async fn the_first_server_that_knows_the_answer_decides() {
        use ResponseCode::{NXDomain, NoError, NotImp, Refused, ServFail};
        let known = vec![("_s._tcp.site.a.test", srv(0, 2380, "m.a.test"))];
        let own = server(known, NXDomain, Duration::from_millis(50)).await;
        let finds = async |servers: &[SocketAddr]| {
            let conf = ResolvConf::parse("search .b.test c.test\\032d.test a.test", "");
            Resolver::new(conf, servers).expect("a resolver").services("s", "site").await.is_ok()
        };
        let closed =
            UdpSocket::bind("127.0.0.1:0").await.and_then(|it| it.local_addr()).expect("a port");
        let resolver = Resolver::new(ResolvConf::parse("options timeout:3600", ""), &[closed, own]);
        resolver.expect("a resolver").services("s", "site.a.test").await.expect("it does not wait");
        for code in [NXDomain, NoError, NotImp, Refused, ServFail] {
            let faster = server(Vec::new(), code, Duration::ZERO).await;
            assert!(finds(&[own, faster]).await, "{code}");
            assert_eq!(finds(&[faster, own]).await, code != NXDomain, "{code}");
        }
    }

    #[tokio::test]
    async fn services_come_by_priority_and_names_without_their_dot() {
        let resolver = knowing(vec![
            ("_s._tcp.example.com", srv(1, 2380, "b.example.com")),
            ("_s._tcp.example.com", srv(0, 2381, "a.example.com")),
            ("7.2.0.192.in-addr.arpa", RData::PTR(PTR(name("c.example.com")))),
        ])
        .await;
        let found = resolver.services("s", "example.com.").await.expect("found");
        let found = Vec::from_iter(found.iter().map(|srv| (srv.port, srv.target.as_str())));
        assert_eq!(found, [(2381, "a.example.com"), (2380, "b.example.com")]);
        let error = resolver.services("t", "example.com").await.expect_err("unknown");
        assert_eq!(error.to_string(), "lookup _t._tcp.example.com: no such host");
        let names = resolver.names_of([192, 0, 2, 7].into()).await.expect("found");
        assert_eq!(names, ["c.example.com"]);
    }
}
