//! One member on loopback, for the tests of clients.

use std::fs;
use std::path::{Path, PathBuf};

use kelson_testkit::member::Member;

use crate::binaries::root;

/// How clients reach a server.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Transport {
    Plain,
    Tls,
}

impl Transport {
    pub(crate) const ALL: [Transport; 2] = [Transport::Plain, Transport::Tls];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Transport::Plain => "plain",
            Transport::Tls => "TLS",
        }
    }
}

/// A member, and how its clients reach it.
pub(crate) struct Server {
    /// Its client port serves plain HTTP, also if clients use TLS.
    pub(crate) member: Member,
    tls_port: Option<u16>,
}

impl Server {
    /// Starts a member on `dir/data`, which may already hold data, and waits until it serves. `ports`
    /// are those for clients and peers. The same ports give the same member and cluster ids.
    pub(crate) fn start(
        bin: &Path,
        dir: &Path,
        [client_port, peer_port]: [u16; 2],
        transport: Transport,
    ) -> Result<Server, String> {
        fs::create_dir_all(dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
        let mut member = Member::in_dir(bin, dir);
        member.name = "default".to_owned();
        member.peer_port = peer_port;
        let tls_port = (transport == Transport::Tls).then_some(client_port);
        match tls_port {
            None => member.client_port = client_port,
            Some(port) => {
                member.add_tls(port, &certificate("usual.pem"));
                member.flags.push(format!("--advertise-client-urls=https://127.0.0.1:{port}"));
            }
        }
        member.try_spawn()?;
        Ok(Server { member, tls_port })
    }

    pub(crate) fn endpoint(&self) -> String {
        self.tls_port.map_or(self.member.endpoint(), |port| format!("https://127.0.0.1:{port}"))
    }

    /// The authority that clients have to trust, if the server has TLS.
    pub(crate) fn authority(&self) -> Option<PathBuf> {
        self.tls_port.map(|_| certificate("ca.crt"))
    }

    /// The flags with which etcdctl reaches the server.
    pub(crate) fn etcdctl_flags(&self) -> Vec<String> {
        let authority = self.authority().map(|path| format!("--cacert={}", path.display()));
        std::iter::once(format!("--endpoints={}", self.endpoint())).chain(authority).collect()
    }
}

/// A certificate that the tests of the server keep.
pub(crate) fn certificate(name: &str) -> PathBuf {
    root().join("crates/server/tests/keys/tls").join(name)
}
