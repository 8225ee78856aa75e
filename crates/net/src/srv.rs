//! `--discovery-srv`: finds the members of a new cluster by SRV records, `_etcd-server-ssl._tcp`
//! for https and `_etcd-server._tcp` for http. The records hold no member names, so the other
//! members are numbered. Member ids depend only on the URLs and are therefore the same on all
//! members.

use std::net::SocketAddr;

use kelson_config::{Config, Scheme, Url};

use crate::dns::{Resolver, SrvRecord};

/// Why discovery failed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct DiscoveryError(pub String);

/// Name and peer URLs of each initial member.
pub type InitialMembers = Vec<(String, Vec<String>)>;

/// Finds the members as the flags say.
///
/// # Errors
/// Neither service name has records, or this member is not among them.
pub async fn discover(
    config: &Config,
    resolver: &Resolver,
) -> Result<InitialMembers, DiscoveryError> {
    let mut members = InitialMembers::new();
    let mut failures = Vec::new();
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut next_name = 0;
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{service}{suffix}");
        let found = match resolver.services(&service, &config.discovery_srv).await {
            Ok(found) => members_of(config, scheme, &found, &mut next_name).await,
            Err(error) => Err(error.to_string()),
        };
        match found {
            Ok(found) => join(&mut members, found),
            Err(error) => {
                tracing::info!(service, error, "no members in SRV records of this kind");
                failures.push(format!("{service}: {error}"));
            }
        }
    }
    if members.is_empty() {
        let text = failures.join("; ");
        return Err(DiscoveryError(format!("couldn't resolve during SRV discovery ({text})")));
    }
    if !members.iter().any(|(name, _)| *name == config.name) {
        let text = format!("cannot find local etcd member \"{}\" in SRV records", config.name);
        return Err(DiscoveryError(text));
    }
    Ok(members)
}

/// Adds members to those that are known. A member may have URLs of both kinds.
fn join(members: &mut InitialMembers, found: InitialMembers) {
    for (name, urls) in found {
        match members.iter_mut().find(|(known, _)| *known == name) {
            Some((_, known)) => known.extend(urls),
            None => members.push((name, urls)),
        }
    }
}

/// Makes members of the records for one scheme.
///
/// # Errors
/// This member is among them, but advertises a URL with the other scheme. As in etcd, none of these
/// records counts then.
async fn members_of(
    config: &Config,
    scheme: &str,
    found: &[SrvRecord],
    next_name: &mut usize,
) -> Result<InitialMembers, String> {
    let mut members = InitialMembers::new();
    for srv in found {
        let address = addresses(&srv.target, srv.port).await;
        let own = own_url(config, srv, &address).await;
        if let Some(url) = own
            && matches!(url.scheme(), Scheme::Https) != (scheme == "https")
        {
            let text = format!("bootstrap at {url} from DNS for {scheme}://{}", srv.target);
            return Err(format!("{text}: the schemes differ"));
        }
        let name = match own {
            Some(_) => config.name.clone(),
            None => {
                *next_name += 1;
                (*next_name - 1).to_string()
            }
        };
        let url = format!("{scheme}://{}:{}", srv.target, srv.port);
        tracing::info!(name, url, "got bootstrap from DNS");
        join(&mut members, vec![(name, vec![url])]);
    }
    Ok(members)
}

/// Returns the advertised URL that the record refers to: one with the same host, or one that
/// resolves to the same address.
async fn own_url<'a>(config: &'a Config, srv: &SrvRecord, found: &[SocketAddr]) -> Option<&'a Url> {
    for url in &config.initial_advertise_peer_urls {
        let is_same = url.port() == srv.port && url.host().eq_ignore_ascii_case(&srv.target);
        if is_same || addresses(url.host(), url.port()).await.iter().any(|a| found.contains(a)) {
            return Some(url);
        }
    }
    None
}

/// Resolves a host name; empty if that fails.
async fn addresses(host: &str, port: u16) -> Vec<SocketAddr> {
    tokio::net::lookup_host((host, port)).await.map(Iterator::collect).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::tests::{knowing, srv};

    fn config(arguments: &[&str]) -> Config {
        let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
        match kelson_config::load(&arguments, []).expect("settings") {
            kelson_config::Invocation::Run(loaded) => loaded.config,
            other => panic!("expected settings, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn this_member_is_found_by_its_address_and_others_are_numbered() {
        let plain = "_etcd-server-blue._tcp.example.com";
        let secure = "_etcd-server-ssl-blue._tcp.example.com";
        let resolver = knowing(vec![
            (plain, srv(0, 2380, "127.0.0.2")),
            (plain, srv(0, 2381, "localhost")),
            (plain, srv(0, 2382, "127.0.0.3")),
            // These records name this member, too, but with a scheme that it does not advertise.
            (secure, srv(0, 2380, "127.0.0.4")),
            (secure, srv(0, 2381, "localhost")),
        ])
        .await;
        let mut flags = vec![
            "--name=me",
            "--initial-advertise-peer-urls=http://127.0.0.1:2381",
            "--discovery-srv=example.com",
            "--discovery-srv-name=blue",
        ];
        let members = discover(&config(&flags), &resolver).await.expect("found");
        let url = |text: &str| vec![text.to_owned()];
        let expected = [
            ("1".to_owned(), url("http://127.0.0.2:2380")),
            ("me".to_owned(), url("http://localhost:2381")),
            ("2".to_owned(), url("http://127.0.0.3:2382")),
        ];
        assert_eq!(members, expected);

        flags[1] = "--initial-advertise-peer-urls=http://127.0.0.1:9999";
        let error = discover(&config(&flags), &resolver).await.expect_err("a stranger");
        assert_eq!(error.0, "cannot find local etcd member \"me\" in SRV records");
        flags[3] = "--discovery-srv-name=red";
        let error = discover(&config(&flags), &resolver).await.expect_err("no records");
        assert!(error.0.starts_with("couldn't resolve during SRV discovery"), "{error}");
    }
}
