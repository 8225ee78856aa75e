//! URLs of members, and connections to them. With `--tls`, clients and members use TLS, with
//! certificates that the run makes.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use hyper_util::rt::TokioIo;
use kelson_fabric as fabric;
use kelson_testkit::certs::Authority;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Error};
use tonic::{GrpcMethod, Request, Status};

/// Unset without `--tls`.
static TLS: OnceLock<Tls> = OnceLock::new();

struct Tls {
    client: Arc<ClientConfig>,
    member_flags: Vec<String>,
}

/// Unset without users.
pub(crate) static TOKENS: OnceLock<Tokens> = OnceLock::new();

pub(crate) struct Tokens {
    pub(crate) root: AsciiMetadataValue,
    /// For keys, watches and leases.
    pub(crate) load: AsciiMetadataValue,
}

pub(crate) type Channel = InterceptedService<tonic::transport::Channel, Login>;

/// Adds the token that a call needs.
#[derive(Clone)]
pub(crate) struct Login;

impl Interceptor for Login {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(tokens) = TOKENS.get() {
            let is_of_load = request.extensions().get::<GrpcMethod>().is_some_and(|call| {
                let service = call.service().trim_start_matches("etcdserverpb.");
                matches!(service, "KV" | "Watch" | "Lease") && call.method() != "Compact"
            });
            let token = if is_of_load { &tokens.load } else { &tokens.root };
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// Number of addresses that a network has for its slots.
const ADDRESSES: usize = 254;

/// Whether peer URLs have names, and whether they lead to proxies. Set before the first member starts.
pub(crate) static HAS_NAMES: AtomicBool = AtomicBool::new(false);
pub(crate) static HAS_PROXIES: AtomicBool = AtomicBool::new(false);

pub(crate) const CLIENT_PORT: u16 = 2379;
pub(crate) const PEER_PORT: u16 = 2380;
/// Where a member listens behind its proxy.
pub(crate) const PROXIED_PORT: u16 = 2381;

fn url(host: impl Display, port: u16) -> String {
    let scheme = if TLS.get().is_some() { "https" } else { "http" };
    format!("{scheme}://{host}:{port}")
}

/// The URL on which a member listens for clients.
pub(crate) fn client_url(member: usize) -> String {
    url(fabric::address(member), CLIENT_PORT)
}

/// The URL at which its peers call a member.
pub(crate) fn peer_url(member: usize) -> String {
    match HAS_NAMES.load(Relaxed) {
        true => url(fabric::host_name(member), PEER_PORT),
        false => url(fabric::address(member), PEER_PORT),
    }
}

/// The URL on which a member listens for its peers.
pub(crate) fn listen_peer_url(member: usize) -> String {
    url(fabric::address(member), if HAS_PROXIES.load(Relaxed) { PROXIED_PORT } else { PEER_PORT })
}

/// The settings of a connection to a member.
pub(crate) fn endpoint(member: usize) -> Endpoint {
    Endpoint::from_shared(client_url(member)).expect("an address is a valid URI").tcp_nodelay(true)
}

/// A channel that connects on first use.
pub(crate) fn channel(member: usize, endpoint: Endpoint) -> Channel {
    Channel::new(anonymous(member, endpoint), Login)
}

/// The same without a token.
pub(crate) fn anonymous(member: usize, endpoint: Endpoint) -> tonic::transport::Channel {
    match TLS.get() {
        None => endpoint.connect_lazy(),
        Some(tls) => {
            endpoint.connect_with_connector_lazy(tower::service_fn(move |_| connect(member, tls)))
        }
    }
}

/// Connects a channel.
pub(crate) async fn connected(member: usize, endpoint: Endpoint) -> Result<Channel, Error> {
    let channel = match TLS.get() {
        None => endpoint.connect().await,
        Some(tls) => {
            let connector = tower::service_fn(move |_| connect(member, tls));
            endpoint.connect_with_connector(connector).await
        }
    };
    Ok(Channel::new(channel?, Login))
}

async fn connect(member: usize, tls: &Tls) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
    let address = fabric::address(member);
    // `client.rs` concludes from this text that no request was sent, as from that of tonic.
    let refused =
        |error: io::Error| io::Error::new(error.kind(), format!("tcp connect error: {error}"));
    let stream = TcpStream::connect((address, CLIENT_PORT)).await.map_err(refused)?;
    stream.set_nodelay(true)?;
    let name = ServerName::IpAddress(std::net::IpAddr::V4(address).into());
    TlsConnector::from(tls.client.clone()).connect(name, stream).await.map(TokioIo::new)
}

/// Makes certificates in a folder, unless there are some, and lets all connections from now on use
/// TLS. Returns the flags for the members.
pub(crate) fn use_tls(dir: &Path) -> io::Result<Vec<String>> {
    if let Some(tls) = TLS.get() {
        return Ok(tls.member_flags.clone());
    }
    let root = Authority::new("jepsen authority");
    let mut names: Vec<String> =
        (0..ADDRESSES).map(|slot| fabric::address(slot).to_string()).collect();
    if HAS_NAMES.load(Relaxed) {
        names.extend((0..ADDRESSES).map(fabric::host_name));
    }
    let (member, key) = root.issue("member", &names.join(","), 2);

    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(root.pem.as_bytes()).map_err(io::Error::other)?)
        .map_err(io::Error::other)?;
    let mut client = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_root_certificates(roots)
        .with_no_client_auth();
    client.alpn_protocols = vec![b"h2".to_vec()];

    let write = |name: &str, text: String| {
        let path = dir.join(name);
        std::fs::write(&path, text).map(|()| path.display().to_string())
    };
    let authority = write("ca.crt", root.pem)?;
    let certificate = write("member.crt", member)?;
    let key = write("member.key", key)?;
    let member_flags = vec![
        format!("--cert-file={certificate}"),
        format!("--key-file={key}"),
        format!("--peer-cert-file={certificate}"),
        format!("--peer-key-file={key}"),
        format!("--peer-trusted-ca-file={authority}"),
        "--peer-client-cert-auth".to_owned(),
    ];
    Ok(TLS.get_or_init(|| Tls { client: Arc::new(client), member_flags }).member_flags.clone())
}
