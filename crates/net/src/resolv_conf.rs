//! Reads `/etc/resolv.conf` by the rules of Go's resolver, which etcd uses. Parsing never fails: an
//! invalid line is ignored, and a missing setting gets its default.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

const SERVERS_MAX: usize = 3;
const NDOTS_MAX: usize = 15;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ResolvConf {
    pub(crate) servers: Vec<IpAddr>,
    search: Vec<String>,
    /// A name with this many dots is tried as it is before the search domains are tried.
    ndots: usize,
    /// The time for one query to one server.
    pub(crate) timeout: Duration,
    /// The number of rounds through the servers.
    pub(crate) attempts: usize,
    pub(crate) uses_tcp: bool,
}

impl ResolvConf {
    /// The domain of `host_name` is the default search domain.
    pub(crate) fn parse(text: &str, host_name: &str) -> Self {
        let mut conf = Self {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            uses_tcp: false,
        };
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") => conf.servers.extend(words.next().and_then(address_in)),
                Some("domain") => conf.search = words.take(1).map(str::to_owned).collect(),
                Some("search") => conf.search = words.map(str::to_owned).collect(),
                Some("options") => words.for_each(|option| conf.set(option)),
                _ => {}
            }
        }
        conf.servers.truncate(SERVERS_MAX);
        if conf.servers.is_empty() {
            conf.servers = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        }
        conf.search.retain(|domain| domain != ".");
        if conf.search.is_empty() {
            conf.search.extend(host_name.split_once('.').map(|(_, domain)| domain.to_owned()));
        }
        conf
    }

    fn set(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        let digits = value.split(|it: char| !it.is_ascii_digit()).next().unwrap_or_default();
        let number = digits.parse::<u16>().unwrap_or(0);
        match name {
            "ndots" => self.ndots = NDOTS_MAX.min(number.into()),
            "timeout" => self.timeout = Duration::from_secs(number.max(1).into()),
            "attempts" => self.attempts = number.max(1).into(),
            "use-vc" | "usevc" | "tcp" => self.uses_tcp = true,
            _ => {}
        }
    }

    /// The absolute names to try for a name, in order.
    pub(crate) fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let completed = |domain: &String| format!("{name}.{}.", domain.trim_end_matches('.'));
        let mut names = Vec::from_iter(self.search.iter().map(completed));
        let is_first = name.matches('.').count() >= self.ndots;
        names.insert(if is_first { 0 } else { names.len() }, format!("{name}."));
        names
    }
}

/// An IPv6 address may be followed by its zone.
fn address_in(word: &str) -> Option<IpAddr> {
    word.split('%').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_makes_no_sense_is_ignored() {
        let text = "; a\r\n# nameserver 192.0.2.9\r\nnameserver\r\nnameserver name.test\r\nsortlist x\r\n\
                    nameserver 192.0.2.1 # ours\r\n nameserver\t192.0.2.2\r\nsearch old.test\r\n\
                    search . a.test b.test.\r\noptions ndots:2x rotate timeout:x attempts:3 use-vc\r\n";
        let conf = ResolvConf::parse(text, "host.c.test");
        assert_eq!(conf.servers, [IpAddr::from([192, 0, 2, 1]), [192, 0, 2, 2].into()]);
        assert_eq!((conf.timeout.as_secs(), conf.attempts, conf.uses_tcp), (1, 3, true));
        assert_eq!(conf.candidates("x.y"), ["x.y.a.test.", "x.y.b.test.", "x.y."]);
        assert_eq!(conf.candidates("x.y.z"), ["x.y.z.", "x.y.z.a.test.", "x.y.z.b.test."]);
        assert_eq!(conf.candidates("x."), ["x."]);
        assert_eq!(ResolvConf::parse("", "host.c.test").candidates("x"), ["x.c.test.", "x."]);
    }

    #[test]
    fn any_text_gives_a_usable_configuration() {
        let words =
            ["nameserver", "search", "domain", "options", "ndots:", "attempts:", "timeout:"];
        let words =
            [&words[..], &["99999999999", "0", "::1", "%", ".", "é", " ", " ", "\n"]].concat();
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..2000 {
            let text = String::from_iter((0..30).map(|_| words[rng.usize(..words.len())]));
            let conf = ResolvConf::parse(&text, "");
            assert!((1..=SERVERS_MAX).contains(&conf.servers.len()), "{text:?}");
            assert!(
                conf.attempts > 0 && conf.candidates("x").contains(&"x.".to_owned()),
                "{text:?}"
            );
        }
    }
}
