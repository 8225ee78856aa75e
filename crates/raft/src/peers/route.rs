//! Where a call to another member goes: over the network if that member is Kelson, and to a service in
//! this process if it is etcd. That service translates the call, so no caller needs to know which it is.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use parking_lot::RwLock;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

/// The services that stand for a member while it runs etcd.
pub(crate) type AdapterRoutes = Arc<RwLock<Option<Routes>>>;

/// Metadata of a refusal: another member than the wanted one has this address.
pub(crate) const MISDIALED: &str = "kelson-misdialed";

/// One connection to a member, or its adapter.
#[derive(Clone)]
pub struct Route {
    channel: Arc<RwLock<Channel>>,
    open: Arc<dyn Fn() -> Channel + Send + Sync>,
    adapter: AdapterRoutes,
}

impl Route {
    /// `open` makes a channel that dials the member's URLs of that time.
    pub(crate) fn new(
        open: impl Fn() -> Channel + Send + Sync + 'static,
        adapter: AdapterRoutes,
    ) -> Self {
        Route { channel: Arc::new(RwLock::new(open())), open: Arc::new(open), adapter }
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, tonic::transport::Error> {
        let channel = self.channel.read().clone();
        let response = channel.oneshot(request).await?;
        // The connection is sound, so the channel would keep it after the right URL has become known.
        if response.headers().contains_key(MISDIALED) {
            *self.channel.write() = (self.open)();
        }
        Ok(response)
    }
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
