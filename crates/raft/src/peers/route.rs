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
pub(crate) type StandIn = Arc<RwLock<Option<Routes>>>;

/// One connection to a member, or its stand-in.
#[derive(Clone)]
pub struct Route {
    pub(crate) channel: Channel,
    pub(crate) stand_in: StandIn,
}

impl Service<Request<Body>> for Route {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(routes) = self.stand_in.read().clone() else {
            return Box::pin(self.channel.call(request));
        };
        Box::pin(async { routes.oneshot(request).await.map_err(|never| match never {}) })
    }
}
