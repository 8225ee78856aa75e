//! Connections between members over turmoil's simulated network: the connector that `kelson_raft`
//! dials with, and the server that accepts the connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::{FutureExt, TryFutureExt};
use http::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use kelson_raft::{Node, PeerConnector, PeerIo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt;
use turmoil::net::{TcpListener, TcpStream};

/// The port on which members listen.
pub(super) const PORT: u16 = 2380;
/// The port of a member whose peer URL was changed.
pub(super) const MOVED_PORT: u16 = 2381;

/// As in the server.
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Connects to URLs of the form `http://host:port`.
pub(super) fn connector() -> PeerConnector {
    Arc::new(|url: String| {
        Box::pin(async move {
            let address = url.trim_start_matches("http://").to_owned();
            let connecting = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address));
            Ok(Box::new(connecting.await??) as Box<dyn PeerIo>)
        })
    })
}

/// The same, but each change of `resets` breaks the open connections.
pub(super) fn resettable_connector(resets: watch::Sender<()>) -> PeerConnector {
    let connect = connector();
    Arc::new(move |url| {
        let connecting = connect(url);
        let mut resets = resets.subscribe();
        let reset = async move { drop(resets.changed().await) }.boxed().fuse();
        Box::pin(async move {
            Ok(Box::new(Resettable { stream: connecting.await?, reset }) as Box<dyn PeerIo>)
        })
    })
}

/// What was written before a reset still arrives, but its answer does not.
struct Resettable {
    stream: Box<dyn PeerIo>,
    reset: Fuse<BoxFuture<'static, ()>>,
}

impl Resettable {
    fn stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut Box<dyn PeerIo>>> {
        if self.reset.is_terminated() || self.reset.poll_unpin(context).is_ready() {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for Resettable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Resettable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream(context)?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream(context)?.poll_shutdown(context)
    }
}

/// Serves the member that runs on this host until the host stops.
pub(super) async fn serve(routes: Routes, port: u16) -> turmoil::Result {
    let routes = routes.prepare();
    let answer = move |request| routes.clone().oneshot(request);
    serve_http(port, move |request| answer(request).unwrap_or_else(|never| match never {})).await
}

/// Serves the members that run Kelson and those that run etcd on one port.
pub(super) async fn serve_with_etcd(node: Node) -> turmoil::Result {
    let routes = node.peer_routes().prepare();
    serve_http(PORT, move |request| {
        let node = node.clone();
        let routes = routes.clone();
        async move {
            if request.uri().path().starts_with("/raft") {
                return node.answer_etcd(request).await;
            }
            routes.oneshot(request).await.unwrap_or_else(|never| match never {})
        }
    })
    .await
}

/// Serves HTTP/1 and HTTP/2.
pub(super) async fn serve_http<F: Future<Output = Response<Body>> + Send + 'static>(
    port: u16,
    answer: impl Fn(Request<Body>) -> F + Clone + Send + 'static,
) -> turmoil::Result {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    loop {
        let stream = TokioIo::new(listener.accept().await?.0);
        let answer = answer.clone();
        let service = hyper::service::service_fn(move |request: Request<_>| {
            let response = answer(request.map(Body::new));
            async { Ok::<_, io::Error>(response.await) }
        });
        tokio::spawn(async {
            Builder::new(TokioExecutor::new()).serve_connection(stream, service).await
        });
    }
}
