//! Looks up SRV and PTR records, which the C library cannot do.

use std::io;
use std::net::IpAddr;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::{Name, RData};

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
pub struct Resolver(TokioResolver);

impl Resolver {
    /// Follows `/etc/resolv.conf`.
    ///
    /// # Errors
    /// The file cannot be read, or names no server.
    pub fn from_system() -> io::Result<Self> {
        let resolver = TokioResolver::builder_tokio().and_then(|builder| builder.build());
        let unusable = |error| io::Error::other(format!("cannot use /etc/resolv.conf: {error}"));
        resolver.map(Self).map_err(unusable)
    }

    /// Returns all SRV records of `_service._tcp.domain`, preferred ones first. The search list completes
    /// the domain.
    ///
    /// # Errors
    /// No server answered, or the name has no SRV records.
    pub async fn services(&self, service: &str, domain: &str) -> io::Result<Vec<SrvRecord>> {
        let text = format!("_{service}._tcp.{domain}");
        let failed = |reason: String| io::Error::other(format!("lookup {text}: {reason}"));
        let name = Name::from_str_relaxed(&text).map_err(|error| failed(error.to_string()))?;
        let found = self.0.srv_lookup(name).await.map_err(|error| {
            let is_unknown = error.is_no_records_found();
            failed(if is_unknown { "no such host".to_owned() } else { error.to_string() })
        })?;
        let records = found.answers().iter().filter_map(|record| match &record.data {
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
        let found = self.0.reverse_lookup(Name::from(address)).await.map_err(io::Error::other)?;
        let names = found.answers().iter().filter_map(|record| match &record.data {
            RData::PTR(name) => Some(host(name)),
            _ => None,
        });
        Ok(names.collect())
    }
}

fn host(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_owned()
}

#[cfg(test)]
pub(crate) mod tests {
    use hickory_resolver::config::{NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;
    use hickory_resolver::proto::op::Message;
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::{PTR, SRV};
    use tokio::net::UdpSocket;

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(format!("{text}.")).expect("a name")
    }

    pub(crate) fn srv(priority: u16, port: u16, target: &str) -> RData {
        RData::SRV(SRV::new(priority, 0, port, name(target)))
    }

    /// A resolver whose only name server runs in this test, and knows these records.
    pub(crate) async fn knowing(known: Vec<(&'static str, RData)>) -> Resolver {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
        let address = socket.local_addr().expect("an address");
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                let mut reply = Message::from_vec(&buffer[..len]).expect("a query").into_response();
                let asked = reply.queries[0].name().clone();
                for (_, data) in known.iter().filter(|(of, _)| name(of) == asked) {
                    reply.answers.push(Record::from_rdata(asked.clone(), 9, data.clone()));
                }
                socket.send_to(&reply.to_vec().expect("a message"), from).await.expect("sent");
            }
        });
        let mut server = NameServerConfig::udp(address.ip());
        server.connections[0].port = address.port();
        let config = ResolverConfig::from_name_servers(vec![server]);
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        Resolver(builder.build().expect("a resolver"))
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
