//! Compares the names in a certificate with a host, by the rules of Go, and with the address that
//! another member connects from, by the rules of etcd. The comparison with the address runs after
//! the handshake, because it may query DNS.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::dns::Resolver;

/// Longest time to resolve all names of a certificate.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the names of the certificate against the address of the connection. A certificate without
/// names is accepted from any address.
///
/// # Errors
/// The reason to refuse the connection.
///
/// # Cancel safety
/// Safe.
pub async fn check_address(certificate: &CertificateDer<'_>, from: IpAddr) -> Result<(), String> {
    let names = names_of(certificate)?;
    let from = from.to_canonical();
    if names.addresses.is_empty() && names.hosts.is_empty() {
        return Ok(());
    }
    if names.addresses.contains(&from) {
        return Ok(());
    }
    if names.hosts.is_empty() {
        let named: Vec<String> = names.addresses.iter().map(IpAddr::to_string).collect();
        return Err(format!("x509: certificate is valid for {}, not {from}", named.join(", ")));
    }
    match tokio::time::timeout(LOOKUP_TIMEOUT, is_one_of(from, &names.hosts)).await {
        Ok(true) => Ok(()),
        Ok(false) => {
            Err(format!("tls: \"{from}\" does not match any of DNSNames {:?}", names.hosts))
        }
        Err(_) => {
            Err(format!("the names {:?} of the certificate take too long to resolve", names.hosts))
        }
    }
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct CertificateNames {
    addresses: Vec<IpAddr>,
    hosts: Vec<String>,
}

impl CertificateNames {
    /// Whether the certificate is valid for a host name or an address. rustls has a rule of its own, which
    /// refuses `*.etcd`. Source: `VerifyHostname` of Go's `crypto/x509`.
    pub(super) fn fit(&self, host: &str) -> bool {
        if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.addresses.iter().any(|own| own.to_canonical() == address.to_canonical());
        }
        let host = host.strip_suffix('.').unwrap_or(host);
        let parent = host.split_once('.').filter(|(first, _)| !first.is_empty());
        self.hosts.iter().any(|own| match (own.strip_prefix("*."), parent) {
            (Some(own), Some((_, parent))) => own.eq_ignore_ascii_case(parent),
            _ => own.eq_ignore_ascii_case(host),
        })
    }

    /// All names, for an error.
    pub(super) fn into_texts(self) -> Vec<String> {
        self.hosts.into_iter().chain(self.addresses.iter().map(IpAddr::to_string)).collect()
    }
}

pub(super) fn names_of(certificate: &CertificateDer<'_>) -> Result<CertificateNames, String> {
    let parsed = X509Certificate::from_der(certificate);
    let (_, parsed) = parsed.map_err(|error| format!("the certificate is unreadable: {error}"))?;
    let extension = parsed.subject_alternative_name();
    let extension = extension.map_err(|error| format!("its names are unreadable: {error}"))?;
    let mut names = CertificateNames::default();
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::DNSName(host) => names.hosts.push((*host).to_owned()),
            GeneralName::IPAddress(bytes) => names.addresses.extend(address_of(bytes)),
            _ => {}
        }
    }
    Ok(names)
}

fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = || <[u8; 4]>::try_from(bytes).ok().map(|b| IpAddr::V4(Ipv4Addr::from(b)));
    let v6 = || <[u8; 16]>::try_from(bytes).ok().map(|b| IpAddr::V6(Ipv6Addr::from(b)));
    v4().or_else(v6)
}

/// Whether a host name resolves to the address, or the address to a name that the certificate has
/// or covers with a wildcard.
async fn is_one_of(address: IpAddr, hosts: &[String]) -> bool {
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let Ok(mut found) = tokio::net::lookup_host((host.as_str(), 0)).await else { continue };
        if found.any(|found| found.ip().to_canonical() == address) {
            return true;
        }
    }
    let listed = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let listed = names_in(&listed, address);
    if listed.iter().any(|name| is_covered(name, hosts)) {
        return true;
    }
    let named = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await;
    match named {
        Ok(Ok(name)) if is_covered(name.trim_end_matches('.'), hosts) => return true,
        // The system's resolver returns only one name, and the address may have more.
        Ok(Ok(_)) => {}
        _ => return false,
    }
    let Ok(resolver) = Resolver::from_system() else { return false };
    let names = resolver.names_of(address).await.unwrap_or_default();
    names.iter().any(|name| is_covered(name, hosts))
}

/// The names of an address in the text of `/etc/hosts`.
fn names_in(text: &str, address: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in text.lines() {
        let mut words = line.split('#').next().unwrap_or(line).split_ascii_whitespace();
        let listed = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        if listed.is_some_and(|listed| listed.to_canonical() == address) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

/// Whether a name is among the host names of a certificate. As in etcd, a wildcard stands for any
/// number of labels.
fn is_covered(name: &str, hosts: &[String]) -> bool {
    let name = name.to_ascii_lowercase();
    hosts.iter().map(|host| host.to_ascii_lowercase()).any(|host| match host.strip_prefix('*') {
        Some(suffix) if suffix.starts_with('.') => name.ends_with(suffix),
        _ => name == host,
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn certificate(names: &[&str]) -> CertificateDer<'static> {
        let names = names.iter().map(ToString::to_string).collect::<Vec<_>>();
        let params = CertificateParams::new(names).expect("parameters");
        let key = KeyPair::generate().expect("a key");
        params.self_signed(&key).expect("a certificate").der().clone()
    }

    #[tokio::test]
    async fn the_address_must_be_in_the_certificate() {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let local = address("127.0.0.1");
        let other = address("192.0.2.7");
        assert_eq!(check_address(&certificate(&[]), other).await, Ok(()));
        let by_address = certificate(&["127.0.0.1", "::1"]);
        assert_eq!(check_address(&by_address, local).await, Ok(()));
        assert_eq!(check_address(&by_address, address("::ffff:127.0.0.1")).await, Ok(()));
        assert_eq!(check_address(&by_address, address("::1")).await, Ok(()));
        assert!(check_address(&by_address, other).await.is_err());
        let by_name = certificate(&["localhost"]);
        assert_eq!(check_address(&by_name, local).await, Ok(()));
        let refused = check_address(&by_name, other).await.expect_err("another address");
        assert!(refused.contains("does not match any of DNSNames"), "{refused}");
    }

    #[test]
    fn a_wildcard_fits_one_label_of_a_host() {
        let names = ["*.etcd", "*.shop.svc", "Exact.example", "10.0.0.1", "::1"];
        let names = names_of(&certificate(&names)).expect("names");
        for host in ["m0.etcd", "M0.ETCD.", "a_b.shop.svc", "exact.example", "10.0.0.1", "[::1]"] {
            assert!(names.fit(host), "{host}");
        }
        for host in ["etcd", ".etcd", "a.m0.etcd", "m0.etcd.other", "a.example", "10.0.0.2", ""] {
            assert!(!names.fit(host), "{host}");
        }
    }

    #[test]
    fn a_wildcard_stands_for_any_number_of_labels() {
        let hosts = ["*.example.com".to_owned(), "m0.etcd".to_owned()];
        for (name, is_one) in [
            ("a.example.com", true),
            ("a.B.Example.COM", true),
            ("example.com", false),
            ("aexample.com", false),
            ("m0.etcd", true),
            ("m1.etcd", false),
        ] {
            assert_eq!(is_covered(name, &hosts), is_one, "{name}");
        }
    }

    #[test]
    fn names_of_the_hosts_file_count() {
        let text =
            "127.0.0.1 localhost\n10.0.0.7\tm7.etcd m7 # 10.0.0.8 m8\n::ffff:10.0.0.7 again\n";
        let address = "10.0.0.7".parse().expect("an address");
        assert_eq!(names_in(text, address), ["m7.etcd", "m7", "again"]);
    }
}
