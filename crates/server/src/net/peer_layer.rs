//! Counts the bytes of gRPC calls from other members, by the member id that the caller states. The
//! services decide whether a call is allowed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http::{HeaderMap, Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use kelson_storage::Reader;
use prometheus::IntCounter;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::metrics::Metrics;

/// Header with the id of the calling member, in lower-case hexadecimal (crates/raft/src/peers/mod.rs).
const SENDER: &str = "kelson-from";

/// The gRPC services for other members.
#[derive(Clone)]
pub(crate) struct PeerGrpcService {
    routes: Routes,
    reader: Reader,
    metrics: Arc<Metrics>,
}

impl PeerGrpcService {
    /// Wraps `routes` in the counters. `reader` knows the members.
    #[must_use]
    pub(crate) fn new(routes: Routes, reader: Reader, metrics: Arc<Metrics>) -> Self {
        Self { routes: routes.prepare(), reader, metrics }
    }

    /// Answers one call.
    ///
    /// # Cancel safety
    /// Dropping the future drops that of the service.
    pub(crate) async fn call(
        &self,
        request: Request<tonic::body::Body>,
    ) -> Response<tonic::body::Body> {
        let routes = self.routes.clone();
        let Some(member) = self.sender(request.headers()) else {
            let answer = routes.oneshot(request.map(tonic::body::Body::new)).await;
            return answer.unwrap_or_else(|never| match never {});
        };
        let peers = &self.metrics.peers;
        let bytes = peers.received_bytes.with_label_values(&[&member]);
        let failures = Some(peers.received_failures.with_label_values(&[&member]));
        let request =
            request.map(|body| tonic::body::Body::new(CountedBody { body, bytes, failures }));
        let answer = routes.oneshot(request).await;
        let bytes = peers.sent_bytes.with_label_values(&[&member]);
        let response = answer.unwrap_or_else(|never| match never {});
        let failures = None;
        response.map(|body| tonic::body::Body::new(CountedBody { body, bytes, failures }))
    }

    /// Returns the id of the caller if it is a member. Other ids are ignored, so that callers
    /// cannot create metric labels.
    fn sender(&self, headers: &HeaderMap) -> Option<String> {
        let text = headers.get(SENDER)?.to_str().ok()?;
        let id = u64::from_str_radix(text, 16).ok()?;
        let known = self.reader.members().iter().any(|member| member.id == id);
        known.then(|| format!("{id:x}"))
    }
}

/// A body that counts its bytes, and that it could not be read to its end.
struct CountedBody<B> {
    body: B,
    bytes: IntCounter,
    failures: Option<IntCounter>,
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
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.bytes.inc_by(data.remaining() as u64);
        }
        if let (Some(Err(_)), Some(failures)) = (&frame, &self.failures) {
            failures.inc();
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

    #[tokio::test]
    async fn a_request_that_breaks_off_is_a_failure() {
        let counter = |name: &str| IntCounter::new(name, "for the test").expect("a name");
        let (bytes, failures) = (counter("bytes"), counter("failures"));
        let frames = [Ok(Frame::data(Bytes::from_static(b"half"))), Err("reset")];
        let body = StreamBody::new(futures::stream::iter(frames));
        let (all, broken) = (bytes.clone(), Some(failures.clone()));
        let mut body = CountedBody { body, bytes: all, failures: broken };
        assert!(body.frame().await.is_some_and(|frame| frame.is_ok()));
        assert_eq!((bytes.get(), failures.get()), (4, 0));
        assert!(body.frame().await.is_some_and(|frame| frame.is_err()));
        assert_eq!((bytes.get(), failures.get()), (4, 1));
    }
}
