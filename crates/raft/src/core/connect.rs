//! How a member opens byte streams to the others. The server replaces the plain connector by one
//! that also knows TLS.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint, Uri};

/// A byte stream to another member.
pub trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for T {}

/// Connects to a peer URL, with TLS if the URL requires it. A connection attempt is abandoned after
/// the election timeout.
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
pub async fn channel_to(
    connect: &PeerConnector,
    url: &str,
) -> Result<Channel, tonic::transport::Error> {
    let (connect, target) = (connect.clone(), url.to_owned());
    let connector = tower::service_fn(move |_: Uri| {
        let connecting = connect(target.clone());
        async move { connecting.await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://member").connect_with_connector(connector).await
}
