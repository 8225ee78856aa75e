//! A proxy to a server with TLS for clients that have none: it takes plain connections on a port of
//! its own and passes each on over TLS. So every client of the tests can use a server with TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_testkit::free_port;
use kelson_testkit::member::Member;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::binaries::root;

/// How a client of HTTP/2 begins. All others use HTTP/1.1.
const PREFACE: &[u8] = b"PRI";

/// The path of a certificate that the tests of the server keep. `usual.pem` is one for loopback
/// with its key, and `ca.crt` is the authority that signed it.
pub fn certificate(name: &str) -> PathBuf {
    root().join("crates/server/tests/keys/tls").join(name)
}

/// Starts a member with TLS on one more port. Returns the port of a proxy to that one, too.
pub fn start_behind_proxy(binary: &Path, flags: &[String]) -> (Member, u16) {
    let mut member = Member::new(binary, flags);
    let port = free_port();
    member.add_tls(port, &certificate("usual.pem"));
    member.spawn();
    (member, open_proxy(port))
}

/// Opens a proxy to the TLS port of a server on loopback, and returns the proxy's port. It stays open
/// until the process ends.
///
/// # Panics
///
/// If the port or the certificate cannot be used.
pub fn open_proxy(server_port: u16) -> u16 {
    let proxy_port = free_port();
    let listener = std::net::TcpListener::bind(("127.0.0.1", proxy_port)).expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(certificate("ca.crt")).expect("a certificate");
    roots.add(authority).expect("an authority");
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_root_certificates(roots)
        .with_no_client_auth();
    // A thread of its own, because scripts block theirs while a server restarts.
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let listener = TcpListener::from_std(listener).expect("a listener");
            while let Ok((client, _)) = listener.accept().await {
                // A server that is away closes the connection, as it would without the proxy.
                tokio::spawn(pass_on(client, server_port, config.clone()));
            }
        });
    });
    proxy_port
}

async fn pass_on(
    mut client: TcpStream,
    server_port: u16,
    mut config: ClientConfig,
) -> std::io::Result<()> {
    let mut begin = [0; PREFACE.len()];
    let length = client.peek(&mut begin).await?;
    let protocol = if begin[..length] == *PREFACE { "h2" } else { "http/1.1" };
    config.alpn_protocols = vec![protocol.into()];
    let server = TcpStream::connect(("127.0.0.1", server_port)).await?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    let name = ServerName::try_from("127.0.0.1").expect("an address");
    let mut server = TlsConnector::from(Arc::new(config)).connect(name, server).await?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}
