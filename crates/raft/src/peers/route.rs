//! Routes an RPC to another member: over the network if that member runs Kelson, or to an
//! in-process adapter if it runs etcd. The adapter translates the RPC, so callers do not need to
//! distinguish the two cases.

use std::error::Error;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use parking_lot::RwLock;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

/// The in-process services that handle the RPCs to a member while that member runs etcd.
pub(crate) type AdapterRoutes = Arc<RwLock<Option<Routes>>>;

/// A metadata key in an error response: the address belongs to a different member than the intended
/// one.
pub(crate) const MISDIALED: &str = "kelson-misdialed";

/// The member at the other end of a route.
pub(crate) trait Target: Send + Sync {
    /// The member's current peer URLs.
    fn urls(&self) -> Vec<String>;
    /// Returns a channel to `url` that connects on its first RPC.
    fn channel(&self, url: &str) -> Channel;
}

/// The path of RPCs to a member: one network connection, or the adapter if the member runs etcd.
#[derive(Clone)]
pub struct Route {
    /// The channel in use; `None` until the first RPC.
    current: Arc<RwLock<Option<Arc<Dialed>>>>,
    target: Arc<dyn Target>,
    adapter: AdapterRoutes,
}

/// A channel and its URL. Each URL needs its own channel, because the RPCs carry the URL's
/// authority.
struct Dialed {
    url: String,
    channel: Channel,
}

impl Route {
    pub(crate) fn new(target: Arc<dyn Target>, adapter: AdapterRoutes) -> Self {
        Route { current: Arc::default(), target, adapter }
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, tonic::transport::Error> {
        let current = self.current.read().clone();
        let dialed = current.unwrap_or_else(|| self.replace(None, self.url_after("")));
        let response = dialed.channel.clone().oneshot(request).await;
        // A connection to the wrong member is healthy, so the channel would keep using it even
        // after the host name resolves to the right address. Replace the channel in that case.
        let is_misdialed = response.as_ref().is_ok_and(|it| it.headers().contains_key(MISDIALED));
        if is_misdialed || response.as_ref().is_err_and(|error| never_sent(error)) {
            let next = self.url_after(&dialed.url);
            if is_misdialed || next != dialed.url {
                self.replace(Some(&dialed), next);
            }
        }
        response
    }

    /// Returns the member's URL after `last`, in round-robin order. Returns an empty string if no
    /// URL is known.
    fn url_after(&self, last: &str) -> String {
        let urls = self.target.urls();
        let next = urls.iter().skip_while(|url| *url != last).nth(1);
        next.or(urls.first()).cloned().unwrap_or_default()
    }

    /// Replaces the channel `old` with a channel to `url`, unless a concurrent RPC has already
    /// replaced it. Returns the current channel.
    fn replace(&self, old: Option<&Arc<Dialed>>, url: String) -> Arc<Dialed> {
        let mut current = self.current.write();
        current.take_if(|current| old.is_some_and(|old| Arc::ptr_eq(old, current)));
        let open = || Arc::new(Dialed { channel: self.target.channel(&url), url });
        Arc::clone(current.get_or_insert_with(open))
    }
}

/// Whether a failed call certainly did not reach the other side.
pub(crate) fn never_sent(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

impl Service<Request<Body>> for Route {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(routes) = self.adapter.read().clone() else {
            return Box::pin(self.clone().send(request));
        };
        Box::pin(async { routes.oneshot(request).await.map_err(|never| match never {}) })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::server::conn::http2::Builder;
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;
    use crate::core::connect::{PeerConnector, PeerIo, endpoint_for, lazy_channel};

    /// A target whose first URL refuses connections. At the other URLs, the response echoes the URI
    /// of the request.
    struct Mirror;

    impl Target for Mirror {
        fn urls(&self) -> Vec<String> {
            ["http://gone:1", "https://m1.example:2380/", "unix://a:0"].map(str::to_owned).into()
        }

        fn channel(&self, url: &str) -> Channel {
            let connect: PeerConnector = Arc::new(|url| {
                let (near, far) = tokio::io::duplex(4096);
                let answer = async |call: Request<_>| {
                    let reply = Response::builder().header("uri", call.uri().to_string());
                    Ok::<_, Infallible>(
                        reply.header(MISDIALED, 1).body(Body::empty()).expect("valid"),
                    )
                };
                let server = Builder::new(TokioExecutor::new());
                let service = hyper::service::service_fn(answer);
                tokio::spawn(server.serve_connection(TokioIo::new(far), service));
                Box::pin(async move {
                    match url.contains("gone") {
                        true => Err(std::io::ErrorKind::ConnectionRefused.into()),
                        false => Ok(Box::new(near) as Box<dyn PeerIo>),
                    }
                })
            });
            lazy_channel(&endpoint_for(url), connect, url.to_owned())
        }
    }

    #[tokio::test]
    async fn urls_take_turns_and_each_call_names_the_one_that_it_takes() {
        let route = Route::new(Arc::new(Mirror), AdapterRoutes::default());
        let call = || route.clone().oneshot(Request::new(Body::empty()));
        assert!(call().await.is_err_and(|error| never_sent(&error)));
        for uri in ["https://m1.example:2380/", "http://localhost/"] {
            assert_eq!(call().await.expect("a reply").headers()["uri"], uri);
        }
    }
}
