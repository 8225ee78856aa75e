//! Opens byte streams to other members. The server replaces the plain TCP connector with one that
//! also supports TLS.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use http::uri::{Authority, Scheme};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::util::ServiceFn;

/// A byte stream to another member.
pub trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for T {}

/// Connects to a peer URL, with TLS if the URL requires it. The connector applies its own timeout
/// to each step, because a DNS lookup or a handshake may take longer than an election timeout.
pub type PeerConnector =
    Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> + Send + Sync>;

/// Returns a connector that uses plain TCP and supports only `http` URLs.
pub fn plain_connector() -> PeerConnector {
    Arc::new(|url: String| {
        Box::pin(async move {
            let unsuited =
                || io::Error::new(io::ErrorKind::InvalidInput, format!("{url} is not http"));
            let address = url.strip_prefix("http://").ok_or_else(unsuited)?;
            let stream = TcpStream::connect(address.trim_end_matches('/')).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn PeerIo>)
        })
    })
}

/// Connects to a peer URL, for RPCs that do not require the caller's credentials.
///
/// # Errors
/// The connection cannot be established.
#[inline(never)]
pub fn channel_to(
    connect: &PeerConnector,
    url: &str,
) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> {
    let connector = service(connect.clone(), url.to_owned());
    let endpoint = endpoint_for(url);
    Box::pin(async move { endpoint.connect_with_connector(connector).await })
}

/// Returns the HTTP authority (host and port) for RPCs to a peer URL. A proxy may route by it.
pub fn authority_of(url: &str) -> Authority {
    let named = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let authority = named.and_then(|named| named.trim_end_matches('/').parse().ok());
    // The path of a Unix socket is not a valid host.
    authority.unwrap_or_else(|| Authority::from_static("localhost"))
}

/// Returns an endpoint whose RPCs carry the scheme and authority of this peer URL. The endpoint
/// must be used with a custom connector.
pub(crate) fn endpoint_for(url: &str) -> Endpoint {
    let scheme = if url.starts_with("https:") { Scheme::HTTPS } else { Scheme::HTTP };
    let origin = Uri::builder().scheme(scheme).authority(authority_of(url)).path_and_query("/");
    Endpoint::from_static("http://member").origin(origin.build().expect("it has all parts"))
}

/// Returns a channel that connects on its first RPC. This function is not generic, so that the
/// HTTP/2 client is compiled in this crate only.
#[inline(never)]
pub fn lazy_channel(endpoint: &Endpoint, connect: PeerConnector, url: String) -> Channel {
    endpoint.connect_with_connector_lazy(service(connect, url))
}

type Connecting = BoxFuture<'static, io::Result<TokioIo<Box<dyn PeerIo>>>>;

fn service(
    connect: PeerConnector,
    url: String,
) -> ServiceFn<impl FnMut(Uri) -> Connecting + Clone> {
    tower::service_fn(move |_: Uri| connect(url.clone()).map_ok(TokioIo::new).boxed())
}
