//! A proxy that changes a member at a chosen moment of the mirror's work, or delays a method.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::free_port;
use kelson_testkit::member::Member;
use kelson_tests::request;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::transport::Channel;

/// The value of each key that the proxy writes.
pub(super) const VALUE: &str = "of somebody else";

pub(super) enum Change {
    Put(&'static str),
    Revoke(i64),
}

/// Starts a proxy that makes the changes just before the first call of a method. Returns its URL.
pub(super) fn before(method: &'static str, changes: &'static [Change], member: &Member) -> String {
    start(method, changes, Duration::ZERO, member)
}

/// Starts a proxy that delays each call of a method. Returns its URL.
pub(super) fn slow(method: &'static str, delay: Duration, member: &Member) -> String {
    start(method, &[], delay, member)
}

fn start(
    method: &'static str,
    changes: &'static [Change],
    delay: Duration,
    member: &Member,
) -> String {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let member = member.channel();
    let meddler = Meddler { member, method, changes, delay, has_changed: Arc::default() };
    tokio::spawn(tonic::transport::Server::builder().serve(address, meddler));
    format!("http://{address}")
}

#[derive(Clone)]
struct Meddler {
    member: Channel,
    method: &'static str,
    changes: &'static [Change],
    delay: Duration,
    has_changed: Arc<AtomicBool>,
}

impl Change {
    pub(super) async fn make(&self, member: Channel) {
        match *self {
            Change::Put(key) => {
                KvClient::new(member).put(request::put(key, VALUE)).await.unwrap();
            }
            Change::Revoke(id) => {
                LeaseClient::new(member).lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
            }
        }
    }
}

impl Service<http::Request<Body>> for Meddler {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut member = self.member.clone();
        let is_method = request.uri().path().rsplit('/').next() == Some(self.method);
        let is_first = is_method && !self.has_changed.swap(true, Ordering::Relaxed);
        let changes = if is_first { self.changes } else { &[] };
        let delay = if is_method { self.delay } else { Duration::ZERO };
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            for change in changes {
                change.make(member.clone()).await;
            }
            std::future::poll_fn(|context| member.poll_ready(context)).await?;
            member.call(request).await
        })
    }
}
