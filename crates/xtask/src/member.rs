//! One member on loopback, for the tests of clients.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kelson_testkit::free_port;

use crate::peers;
use crate::programs::root;

/// Longest wait until a server is ready.
const PATIENCE: Duration = Duration::from_secs(120);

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

/// A server on loopback. It is killed when this is dropped.
pub(crate) struct Server {
    child: Child,
    client_port: u16,
    /// Serves plain HTTP, also if the client port has TLS.
    pub(crate) plain_port: u16,
    transport: Transport,
    log: PathBuf,
}

impl Server {
    /// `ports` are the client port and the peer port. The same ports give the same member and
    /// cluster ids.
    pub(crate) fn start(
        bin: &Path,
        dir: &Path,
        ports: [u16; 2],
        transport: Transport,
    ) -> Result<Server, String> {
        let data = dir.join("data");
        fs::create_dir_all(dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
        Server::start_on(bin, &data, &dir.join("server.log"), ports, transport)
    }

    /// Starts a server on a data directory, which may already hold data.
    pub(crate) fn start_on(
        bin: &Path,
        data: &Path,
        log: &Path,
        [client_port, peer_port]: [u16; 2],
        transport: Transport,
    ) -> Result<Server, String> {
        let peer = format!("http://127.0.0.1:{peer_port}");
        let client = endpoint(transport, client_port);
        let output = fs::File::create(log).map_err(|e| format!("create {}: {e}", log.display()))?;
        let errors = output.try_clone().map_err(|e| format!("share {}: {e}", log.display()))?;
        let mut command = Command::new(bin);
        command
            .arg("--name=default")
            .arg(format!("--data-dir={}", data.display()))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster=default={peer}"));
        let plain_port = match transport {
            Transport::Plain => {
                command.arg(format!("--listen-client-urls={client}"));
                client_port
            }
            Transport::Tls => {
                let (port, pair) = (free_port(), certificate("usual.pem"));
                command
                    .arg(format!("--listen-client-urls={client},http://127.0.0.1:{port}"))
                    .arg(format!("--cert-file={}", pair.display()))
                    .arg(format!("--key-file={}", pair.display()));
                port
            }
        };
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        let child = command.spawn().map_err(|e| format!("start {}: {e}", bin.display()))?;
        Ok(Server { child, client_port, plain_port, transport, log: log.to_path_buf() })
    }

    pub(crate) fn endpoint(&self) -> String {
        endpoint(self.transport, self.client_port)
    }

    /// The authority that clients have to trust, if the server has TLS.
    pub(crate) fn authority(&self) -> Option<PathBuf> {
        (self.transport == Transport::Tls).then(|| certificate("ca.crt"))
    }

    /// The flags with which etcdctl reaches the server.
    pub(crate) fn etcdctl_flags(&self) -> Vec<String> {
        let authority = self.authority().map(|path| format!("--cacert={}", path.display()));
        std::iter::once(format!("--endpoints={}", self.endpoint())).chain(authority).collect()
    }

    /// Waits until `etcdctl endpoint health` succeeds.
    pub(crate) fn wait_ready(&self, peers: &Path) -> Result<(), String> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let mut health = Command::new(peers.join("etcdctl"));
            health.args(["endpoint", "health", "--command-timeout=2s"]);
            let outcome = peers::capture(health.args(self.etcdctl_flags()));
            match outcome {
                Ok(_) => return Ok(()),
                Err(reason) if Instant::now() > deadline => {
                    let log = fs::read_to_string(&self.log).unwrap_or_default();
                    return Err(format!("the server is not healthy: {reason}\n{log}"));
                }
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
            }
        }
    }
}

fn endpoint(transport: Transport, port: u16) -> String {
    let scheme = if transport == Transport::Tls { "https" } else { "http" };
    format!("{scheme}://127.0.0.1:{port}")
}

/// A certificate that the tests of the server keep.
fn certificate(name: &str) -> PathBuf {
    root().join("crates/server/tests/keys/tls").join(name)
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both calls fail only if the server has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
