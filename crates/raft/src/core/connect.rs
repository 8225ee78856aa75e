//! How a member opens byte streams to the others. The server replaces the plain connector by one
//! that also knows TLS.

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

/// Connects to a peer URL, with TLS if the URL requires it. It limits the time of each step
/// itself, because a lookup or a handshake may take longer than an election timeout.
pub type PeerConnector =
    Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> + Send + Sync>;

/// Plain TCP, for `http` URLs only.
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

/// Connects to a peer URL, for the calls that need no identity.
///
/// # Errors
/// Nobody answers there.
#[inline(never)]
pub fn channel_to(
    connect: &PeerConnector,
    url: &str,
) -> BoxFuture<'static, Result<Channel, tonic::transport::Error>> {
    let connector = service(connect.clone(), url.to_owned());
    let endpoint = endpoint_for(url);
    Box::pin(async move { endpoint.connect_with_connector(connector).await })
}

/// The host and port that calls to a peer URL name, because a proxy may route by them.
pub fn authority_of(url: &str) -> Authority {
    let named = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let authority = named.and_then(|named| named.trim_end_matches('/').parse().ok());
    // The path of a socket is no host.
    authority.unwrap_or_else(|| Authority::from_static("localhost"))
}

/// An endpoint whose calls name this peer URL. It needs a connector.
pub(crate) fn endpoint_for(url: &str) -> Endpoint {
    let scheme = if url.starts_with("https:") { Scheme::HTTPS } else { Scheme::HTTP };
    let origin = Uri::builder().scheme(scheme).authority(authority_of(url)).path_and_query("/");
    Endpoint::from_static("http://member").origin(origin.build().expect("it has all parts"))
}

/// A channel that connects with its first call. It is not generic, so that the HTTP/2 client is
/// compiled in this crate only.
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
