//! Counts the bytes of gRPC calls from other members, by the member id that the caller states, and
//! notes the address from which each member calls. The services decide whether a call is allowed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::TryFutureExt;
use http::{Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use kelson_raft::Node;
use kelson_storage::Reader;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::runtime::Handle;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

use super::dial::Dialer;
use crate::clients::job::Job;
use crate::clients::remote::Remote;
use crate::metrics::Metrics;

/// Header with the id of the calling member, in lower-case hexadecimal
/// (crates/raft/src/peers/credentials.rs).
const SENDER: &str = "kelson-from";
/// Header with the cluster id of the calling member, in lower-case hexadecimal.
const CLUSTER: &str = "kelson-cluster";

/// Path prefixes of the short calls, which arrive on the consensus thread and also run there. All
/// other calls may take long, and run on the worker threads.
const BRIEF_CALLS: [&str; 4] = [
    "/kelson.peer.Heartbeats/",
    "/kelson.peer.Peer/",
    "/kelson.peer.Side/Version",
    "/kelson.peer.Watches/",
];

/// The gRPC services for other members.
#[derive(Clone)]
pub(crate) struct PeerGrpcService {
    routes: Routes,
    node: Node,
    dialer: Dialer,
    /// The IP address that was last reported to the dialer for each member id.
    callers: Arc<Mutex<HashMap<u64, IpAddr>>>,
    metrics: Arc<Metrics>,
    /// The runtime for the calls that are not in [`BRIEF_CALLS`].
    workers: Handle,
}

impl PeerGrpcService {
    /// Wraps `routes` so that the bytes of each call are counted.
    #[must_use]
    pub(crate) fn new(routes: Routes, node: Node, dialer: Dialer, metrics: Arc<Metrics>) -> Self {
        let (routes, callers) = (routes.prepare(), Arc::default());
        Self { routes, node, dialer, callers, metrics, workers: Handle::current() }
    }

    /// Reports the IP address of a calling member to the dialer, if the address has changed.
    fn note_caller<B>(&self, sender: u64, request: &Request<B>) {
        let remote = request.extensions().get::<Arc<Remote>>().and_then(|remote| remote.address);
        let Some(address) = remote.map(|address| address.ip().to_canonical()) else { return };
        if self.callers.lock().get(&sender) == Some(&address)
            || id_in(request, CLUSTER) != Some(self.node.ids().0)
        {
            return;
        }
        for (_, url) in self.node.peer_urls().iter().filter(|(id, _)| *id == sender) {
            self.dialer.note_caller(url, address);
            self.callers.lock().insert(sender, address);
        }
    }

    /// Answers one call.
    ///
    /// # Cancel safety
    /// Dropping the future also drops the future of the service.
    pub(crate) async fn call(
        &self,
        request: Request<tonic::body::Body>,
    ) -> Response<tonic::body::Body> {
        let routes = self.routes.clone();
        let sender = id_in(&request, SENDER);
        let counters = sender.map(|id| {
            self.note_caller(id, &request);
            let reader = self.node.reader().clone();
            let metrics = Arc::clone(&self.metrics);
            Arc::new(MemberCounters { id, reader, metrics, found: OnceLock::new() })
                as Arc<dyn FrameObserver>
        });
        let counted = |body, is_request| match counters.clone() {
            Some(counters) => tonic::body::Body::new(CountedBody { body, counters, is_request }),
            None => body,
        };
        let request = request.map(|body| counted(body, true));
        let is_brief = BRIEF_CALLS.iter().any(|path| request.uri().path().starts_with(path));
        let call = routes.oneshot(request).unwrap_or_else(|never| match never {});
        let response = if is_brief {
            call.await
        } else {
            let response = Job::spawn_on(call, &self.workers).await;
            response.unwrap_or_else(|error| Status::from(error).into_http())
        };
        response.map(|body| counted(body, false))
    }
}

fn id_in<B>(request: &Request<B>, header: &str) -> Option<u64> {
    u64::from_str_radix(request.headers().get(header)?.to_str().ok()?, 16).ok()
}

/// The counters of the member that a call names as its sender.
struct MemberCounters {
    id: u64,
    reader: Reader,
    metrics: Arc<Metrics>,
    found: OnceLock<Counters>,
}

struct Counters {
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    failures: IntCounter,
}

impl MemberCounters {
    /// Returns the counters, or `None` if the id is not a member, so that callers cannot create
    /// arbitrary metric labels. The leader's stream may begin before this member has applied the
    /// entry that adds the leader, so the lookup is repeated for each message until it succeeds.
    fn find(&self) -> Option<&Counters> {
        if self.found.get().is_none() {
            self.reader.members().iter().find(|member| member.id == self.id)?;
        }
        Some(self.found.get_or_init(|| {
            let peers = &self.metrics.peers;
            let member = [format!("{:x}", self.id)];
            Counters {
                received_bytes: peers.received_bytes.with_label_values(&member),
                sent_bytes: peers.sent_bytes.with_label_values(&member),
                failures: peers.received_failures.with_label_values(&member),
            }
        }))
    }
}

/// Counts the bytes in the request and response bodies of a call.
trait FrameObserver: Send + Sync {
    fn received(&self, bytes: usize);
    fn sent(&self, bytes: usize);
    /// Records that the request could not be read to its end.
    fn failed(&self);
}

impl FrameObserver for MemberCounters {
    fn received(&self, bytes: usize) {
        self.find().inspect(|counters| counters.received_bytes.inc_by(bytes as u64));
    }

    fn sent(&self, bytes: usize) {
        self.find().inspect(|counters| counters.sent_bytes.inc_by(bytes as u64));
    }

    fn failed(&self) {
        self.find().inspect(|counters| counters.failures.inc());
    }
}

/// A body that reports its bytes to a [`FrameObserver`]. A request body also reports read errors.
struct CountedBody<B> {
    body: B,
    counters: Arc<dyn FrameObserver>,
    is_request: bool,
}

impl<B> Body for CountedBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let bytes = |frame: &Frame<Bytes>| frame.data_ref().map_or(0, Bytes::len);
        match (&frame, self.is_request) {
            (Some(Ok(frame)), true) => self.counters.received(bytes(frame)),
            (Some(Ok(frame)), false) => self.counters.sent(bytes(frame)),
            (Some(Err(_)), true) => self.counters.failed(),
            _ => {}
        }
        Poll::Ready(frame.map(|frame| frame.map_err(|error| Status::from_error(error.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    #[derive(Default)]
    struct Calls(Mutex<Vec<String>>);

    impl FrameObserver for Calls {
        fn received(&self, bytes: usize) {
            self.0.lock().push(format!("received {bytes}"));
        }

        fn sent(&self, bytes: usize) {
            self.0.lock().push(format!("sent {bytes}"));
        }

        fn failed(&self) {
            self.0.lock().push("failed".to_owned());
        }
    }

    #[tokio::test]
    async fn a_request_that_breaks_off_is_a_failure() {
        let calls = Arc::new(Calls::default());
        for is_request in [true, false] {
            let frames = [Ok(Frame::data(Bytes::from_static(b"half"))), Err("reset")];
            let body = StreamBody::new(futures::stream::iter(frames));
            let body = CountedBody { body, counters: calls.clone(), is_request };
            assert!(body.collect().await.is_err());
        }
        assert_eq!(*calls.0.lock(), ["received 4", "failed", "sent 4"]);
    }
}
