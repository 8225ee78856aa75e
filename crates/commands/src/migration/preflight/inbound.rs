//! Checks whether the other members can connect to this member. etcd keeps serving even if only its
//! outgoing connections work, so a firewall in front of its peer port can go unnoticed. Kelson
//! needs both directions.
//!
//! Each member keeps connections open to every etcd member that it can reach, so the kernel's
//! socket table shows which members can connect.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kelson_config::{Config, Url};
use procfs::net::{TcpNetEntry, TcpState};

use super::answers::Answers;
use super::cluster::Cluster;

/// The addresses that are connected to the peer ports. `None` if the kernel does not show these ports.
/// Call it before this command connects to them itself.
pub(super) fn callers(config: &Config) -> Option<BTreeSet<IpAddr>> {
    let urls = &config.listen_peer_urls;
    let tables = [procfs::net::tcp(), procfs::net::tcp6()].into_iter().flatten().flatten();
    let is_peer_port =
        |it: &TcpNetEntry| urls.iter().any(|url| url.port() == it.local_address.port());
    let sockets = Vec::from_iter(tables.filter(is_peer_port));
    let is_shown = sockets.iter().any(|socket| socket.state == TcpState::Listen);
    let connected = sockets.iter().filter(|socket| socket.state == TcpState::Established);
    let callers = connected.map(|socket| socket.remote_address.ip().to_canonical());
    (is_shown && !urls.iter().any(Url::is_unix)).then(|| callers.collect())
}

pub(super) async fn check(
    config: &Config,
    cluster: &Cluster,
    callers: &BTreeSet<IpAddr>,
    answers: &mut Answers,
) {
    let others = Vec::from_iter(cluster.reached.iter().filter(|(it, _)| it.name != config.name));
    let mut addresses = Vec::new();
    for (_, url) in &others {
        let Ok(url) = Url::parse(url) else { return };
        let Ok(found) = tokio::net::lookup_host((url.host(), url.port())).await else { return };
        addresses.push(found.map(|address| address.ip().to_canonical()).collect());
    }
    for index in absent(&addresses, callers) {
        let text = format!(
            "{} has no connection to the peer port of this etcd. etcd works without that \
             connection, but Kelson would not serve here",
            others[index].0.shown()
        );
        let fix = "Let the firewall admit connections from each other member to the peer URL of \
            this member.";
        answers.no("members", text, fix);
    }
}

/// Which of the members with these addresses cannot be among the callers. An unknown caller may be any of
/// them, behind a proxy or a translation of addresses.
fn absent(members: &[BTreeSet<IpAddr>], callers: &BTreeSet<IpAddr>) -> Vec<usize> {
    let is_known = |caller| members.iter().any(|addresses| addresses.contains(caller));
    // A process may call from any address of its own machine, and so for all members there.
    if !callers.iter().all(|caller| is_known(caller) && !caller.is_loopback()) {
        return Vec::new();
    }
    (0..members.len()).filter(|index| members[*index].is_disjoint(callers)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_absent_only_if_no_caller_can_be_it() {
        let set = |hosts: &[u8]| hosts.iter().map(|host| IpAddr::from([10, 0, 0, *host])).collect();
        let members = [set(&[2]), set(&[3, 4])];
        assert_eq!(absent(&members, &set(&[])), [0, 1]);
        assert_eq!(absent(&members, &set(&[4])), [0]);
        assert_eq!(absent(&members, &set(&[2, 3])), [0; 0]);
        assert_eq!(absent(&members, &set(&[2, 99])), [0; 0], "a gateway");
    }
}
