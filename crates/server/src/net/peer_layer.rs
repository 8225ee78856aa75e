//! Counts the bytes of gRPC calls from other members, by the member id that the caller states. The
//! services decide whether a call is allowed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use kelson_storage::Reader;
use prometheus::IntCounter;
use tonic::Status;
use tonic::service::Routes;
use tower::ServiceExt;

use crate::metrics::Metrics;
use crate::metrics::peers::PeerMetrics;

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
        let text = request.headers().get(SENDER).and_then(|value| value.to_str().ok());
        let sender = text.and_then(|text| u64::from_str_radix(text, 16).ok());
        let request = request.map(|body| {
            self.counted(body, sender, |peers, member| {
                let failures = peers.received_failures.with_label_values(&[member]);
                (peers.received_bytes.with_label_values(&[member]), Some(failures))
            })
        });
        let response = routes.oneshot(request).await.unwrap_or_else(|never| match never {});
        response.map(|body| {
            self.counted(body, sender, |peers, member| {
                (peers.sent_bytes.with_label_values(&[member]), None)
            })
        })
    }

    /// Ids that are no members are ignored, so that callers cannot create metric labels. The leader's
    /// stream may begin before the entry that names the leader is applied, so each frame asks again.
    fn counted(
        &self,
        body: tonic::body::Body,
        sender: Option<u64>,
        counters: fn(&PeerMetrics, &str) -> Counters,
    ) -> tonic::body::Body {
        let Some(id) = sender else { return body };
        let reader = self.reader.clone();
        let metrics = Arc::clone(&self.metrics);
        let find = move || {
            let is_known = reader.members().iter().any(|member| member.id == id);
            is_known.then(|| counters(&metrics.peers, &format!("{id:x}")))
        };
        tonic::body::Body::new(CountedBody { body, counters: None, find: Box::new(find) })
    }
}

/// Of bytes, and of bodies that could not be read to their end.
type Counters = (IntCounter, Option<IntCounter>);

/// A body that counts its bytes, and that it could not be read to its end.
struct CountedBody<B> {
    body: B,
    counters: Option<Counters>,
    find: Box<dyn Fn() -> Option<Counters> + Send>,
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
        if self.counters.is_none() {
            self.counters = (self.find)();
        }
        match (&frame, &self.counters) {
            (Some(Ok(frame)), Some((bytes, _))) => {
                bytes.inc_by(frame.data_ref().map_or(0, Bytes::len) as u64);
            }
            (Some(Err(_)), Some((_, Some(failures)))) => failures.inc(),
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

    #[tokio::test]
    async fn a_request_that_breaks_off_is_a_failure() {
        let counter = |name: &str| IntCounter::new(name, "for the test").expect("a name");
        let (bytes, failures) = (counter("bytes"), counter("failures"));
        let frames = [Ok(Frame::data(Bytes::from_static(b"half"))), Err("reset")];
        let body = StreamBody::new(futures::stream::iter(frames));
        let counters = Some((bytes.clone(), Some(failures.clone())));
        let mut body =
            CountedBody { body, counters: None, find: Box::new(move || counters.clone()) };
        assert!(body.frame().await.is_some_and(|frame| frame.is_ok()));
        assert_eq!((bytes.get(), failures.get()), (4, 0));
        assert!(body.frame().await.is_some_and(|frame| frame.is_err()));
        assert_eq!((bytes.get(), failures.get()), (4, 1));
    }
}
