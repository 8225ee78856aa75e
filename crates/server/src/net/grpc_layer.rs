//! Wraps every gRPC call of a client: counts calls, messages and bytes, and enforces the caller's
//! deadline. This layer reads the gRPC message headers but not the messages, and does not change
//! the responses of the services.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use http::{HeaderMap, HeaderValue, Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use prometheus::IntCounter;
use tokio::time::Sleep;
use tonic::codegen::StdError;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::clients::Activity;
use crate::clients::budget::CHUNK;
use crate::clients::call::Call;
use crate::clients::remote::Remote;
use crate::metrics::Metrics;
use crate::net::counted_call::{CountedCall, Counters};
use crate::net::fast_path::{FastPathService, trailers};
use crate::net::shutdown::Shutdown;

/// Maximum number of distinct `client-api-version` values that get their own metric label. Further
/// values are counted as `unknown`, so that clients cannot grow the metrics registry.
const CLIENT_VERSIONS_MAX: usize = 16;

/// All gRPC services, with metrics and deadlines.
#[derive(Clone)]
pub(crate) struct GrpcService {
    routes: Routes,
    fast_path: Arc<dyn FastPathService>,
    counters: Arc<Counters>,
    client_versions: Arc<parking_lot::Mutex<Vec<String>>>,
}

impl GrpcService {
    /// Wraps `routes`. `fast_path` serves the most frequent methods without going through `routes`.
    /// Unary calls that take longer than `slow` are logged.
    #[must_use]
    pub(crate) fn new(
        (routes, fast_path): (Routes, Arc<dyn FastPathService>),
        metrics: Arc<Metrics>,
        shutdown: Shutdown,
        slow: Duration,
    ) -> Self {
        let routes = routes.prepare();
        let counters = Arc::new(Counters { metrics, activity: Arc::default(), shutdown, slow });
        Self { routes, fast_path, counters, client_versions: Arc::default() }
    }

    /// Records the calls in `activity`, and enforces the memory budget of `activity` on clients.
    #[must_use]
    pub(crate) fn recording_in(mut self, activity: Arc<Activity>) -> Self {
        Arc::make_mut(&mut self.counters).activity = activity;
        self
    }

    pub(crate) fn activity(&self) -> &Arc<Activity> {
        &self.counters.activity
    }

    /// Returns the service for the calls that bypass the router.
    pub(crate) fn fast_path(&self) -> &dyn FastPathService {
        &*self.fast_path
    }

    /// Starts counting a call. Returns `None` if `path` is not a method that has metrics.
    pub(crate) fn count(&self, path: &str, call: Arc<Call>) -> Option<CountedCall> {
        CountedCall::start(&self.counters, path, call)
    }

    /// Whether a request is gRPC rather than plain HTTP.
    #[must_use]
    pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
        let content_type = request.headers().get(http::header::CONTENT_TYPE);
        request.version() == http::Version::HTTP_2
            && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
    }

    /// Answers one call.
    ///
    /// # Cancel safety
    /// If the client resets the stream, the future is dropped. This also drops the future of the
    /// service and counts the call as canceled.
    pub(crate) async fn call<B>(&self, mut request: Request<B>) -> Response<tonic::body::Body>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<StdError>,
    {
        let path = request.uri().path().to_owned();
        let remote = request.extensions().get::<Arc<Remote>>().cloned().unwrap_or_default();
        let call = self
            .activity()
            .begin(&remote, |name| request.headers().get(name).map(HeaderValue::as_bytes));
        let kv_method = path.strip_prefix("/etcdserverpb.KV/");
        call.takes_chunks
            .store(matches!(kv_method, Some("Range" | "Put" | "DeleteRange" | "Txn")), Relaxed);
        request.extensions_mut().insert(Arc::clone(&call));
        let Some(call) = self.count(&path, Arc::clone(&call)) else {
            let status = Some(Status::cancelled(""));
            let mut end = UncountedCall { activity: self.activity(), call, path, status };
            let answer = self.routes.clone().oneshot(request.map(tonic::body::Body::new)).await;
            let response = answer.unwrap_or_else(|never| match never {});
            end.status = Status::from_header_map(response.headers());
            return response;
        };
        let version = request.headers().get("client-api-version").map(HeaderValue::as_bytes);
        self.client_counter(call.method.kind, version).inc();
        let timeout = request.headers().get("grpc-timeout");
        let deadline = timeout.and_then(|value| timeout_in(value.as_bytes()));
        let received = self.counters.metrics.network_client_grpc_received_bytes.clone();
        let messages = call.method.received.clone();
        let request = request.map(|body| {
            tonic::body::Body::new(CountedRequest {
                body,
                counter: MessageCounter::default(),
                messages,
                bytes: received,
                call: Arc::clone(&call.call),
                arrived: 0,
            })
        });
        let response = self.routes.clone().oneshot(request);
        let shared = Arc::clone(&call.call);
        let response = response.map(move |Ok(response)| {
            response.map(|body| shared.notes().body.take().unwrap_or(body))
        });
        let timer = deadline.map(|limit| Box::pin(tokio::time::sleep(limit)));
        let mut response = match deadline {
            None => response.await,
            // The caller has already given up, so the call is not started.
            Some(Duration::ZERO) => deadline_exceeded().into_http(),
            Some(limit) => match tokio::time::timeout(limit, response).await {
                Ok(response) => response,
                Err(_) => deadline_exceeded().into_http(),
            },
        };
        response.extensions_mut().insert(Arc::clone(&call.call));
        // A response without messages has its status in the headers, and has no trailers.
        let end = end_in(response.headers());
        let mut body =
            CountedResponse { body: None, counter: MessageCounter::default(), call, timer };
        if let Some(end) = end {
            body.call.finish(end.err().as_ref());
        }
        response.map(|inner| {
            body.body = Some(inner);
            tonic::body::Body::new(body)
        })
    }

    /// The counter of calls from clients with this API version.
    pub(crate) fn client_counter(&self, kind: &str, version: Option<&[u8]>) -> IntCounter {
        let kind = if kind == "unary" { "unary" } else { "stream" };
        let requests = &self.counters.metrics.server_client_requests;
        let version = version.and_then(|value| std::str::from_utf8(value).ok());
        let Some(version) = version.filter(|text| !text.is_empty()) else {
            return requests.with_label_values(&[kind, "unknown"]);
        };
        let mut known = self.client_versions.lock();
        if !known.iter().any(|text| text == version) {
            if known.len() >= CLIENT_VERSIONS_MAX || version.len() > 16 {
                return requests.with_label_values(&[kind, "unknown"]);
            }
            known.push(version.to_owned());
        }
        drop(known);
        requests.with_label_values(&[kind, version])
    }
}

pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Returns the result of a call if these headers contain a gRPC status. A code that is out of range
/// counts as `Unknown`.
fn end_in(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let status = Status::from_header_map(headers)?;
    Some(if status.code() == Code::Ok { Ok(()) } else { Err(status) })
}

/// A call that has no metrics, because its method is either specific to Kelson or unknown. Dropping
/// this value still reports the end of the call to the audit log.
struct UncountedCall<'a> {
    activity: &'a Activity,
    call: Arc<Call>,
    path: String,
    status: Option<Status>,
}

impl Drop for UncountedCall<'_> {
    fn drop(&mut self) {
        if let Some(audit) = &self.activity.audit {
            let method = self.path.rsplit('/').next().unwrap_or_default();
            audit.end(&self.call, method, self.status.as_ref());
        }
    }
}

/// Parses a `grpc-timeout` header, which has up to eight digits and a unit. Returns `None` if the
/// header is malformed.
pub(crate) fn timeout_in(value: &[u8]) -> Option<Duration> {
    let text = std::str::from_utf8(value).ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let value = (digits.len() <= 8).then(|| digits.parse::<u64>().ok())??;
    Some(match unit {
        "H" => Duration::from_secs(value * 3600),
        "M" => Duration::from_secs(value * 60),
        "S" => Duration::from_secs(value),
        "m" => Duration::from_millis(value),
        "u" => Duration::from_micros(value),
        "n" => Duration::from_nanos(value),
        _ => return None,
    })
}

/// Counts the messages in a gRPC byte stream. Each message is preceded by a flag byte and four
/// bytes of length.
#[derive(Default)]
struct MessageCounter {
    header: [u8; 5],
    header_len: usize,
    body_left: usize,
}

impl MessageCounter {
    fn is_between_messages(&self) -> bool {
        self.header_len == 0 && self.body_left == 0
    }

    /// Returns how many bytes of the most recent message have arrived so far.
    fn arrived(&self) -> usize {
        let [_, a, b, c, d] = self.header;
        if self.header_len > 0 {
            0
        } else {
            u32::from_be_bytes([a, b, c, d]) as usize - self.body_left
        }
    }

    /// Returns the number of messages whose header ends in these bytes.
    fn count(&mut self, mut bytes: &[u8]) -> u64 {
        let mut messages = 0;
        while !bytes.is_empty() {
            if self.body_left > 0 {
                let skip = self.body_left.min(bytes.len());
                self.body_left -= skip;
                bytes.advance(skip);
                continue;
            }
            let take = (self.header.len() - self.header_len).min(bytes.len());
            self.header[self.header_len..self.header_len + take].copy_from_slice(&bytes[..take]);
            self.header_len += take;
            bytes.advance(take);
            if self.header_len == self.header.len() {
                let [_, a, b, c, d] = self.header;
                self.body_left = u32::from_be_bytes([a, b, c, d]) as usize;
                self.header_len = 0;
                messages += 1;
            }
        }
        messages
    }
}

/// Counts the messages and bytes of a request.
struct CountedRequest<B> {
    body: B,
    counter: MessageCounter,
    messages: IntCounter,
    bytes: IntCounter,
    call: Arc<Call>,
    /// The largest number of bytes that have arrived for any one message. tonic keeps a buffer of
    /// that size.
    arrived: usize,
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for CountedRequest<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.bytes.inc_by(data.len() as u64);
            let messages = self.counter.count(data);
            self.messages.inc_by(messages);
            let arrived = self.counter.arrived().max(data.len());
            if arrived > self.arrived.max(CHUNK) {
                self.arrived = arrived;
                self.call.reserve_request(arrived)?;
            }
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Counts the messages and bytes of a response, and reads the status code from its trailers.
struct CountedResponse {
    body: Option<tonic::body::Body>,
    counter: MessageCounter,
    call: CountedCall,
    /// Ends the call at its deadline.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Body for CountedResponse {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        // The deadline ends the call only between two messages, because Go's client does not read
        // trailers that interrupt a message.
        let is_late = !body.is_end_stream()
            && this.counter.is_between_messages()
            && this.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(context).is_ready());
        let frame = if is_late {
            this.body = None;
            Some(Ok(trailers(deadline_exceeded())))
        } else {
            ready!(Pin::new(body).poll_frame(context))
        };
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    this.call.sent(this.counter.count(data), data.len());
                } else if let Some(end) = frame.trailers_ref().and_then(end_in) {
                    this.timer = None;
                    this.call.finish(end.err().as_ref());
                }
            }
            Some(Err(status)) => this.call.finish(Some(status)),
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_counted_however_they_are_cut() {
        let mut bytes = Vec::new();
        for len in [0u32, 3, 300] {
            bytes.push(0);
            bytes.extend(len.to_be_bytes());
            bytes.extend(vec![7; len as usize]);
        }
        for size in [1, 2, 4, 5, 7, 64, bytes.len()] {
            let mut counter = MessageCounter::default();
            let total: u64 = bytes.chunks(size).map(|part| counter.count(part)).sum();
            assert_eq!(total, 3, "cut into {size}");
        }
    }

    #[test]
    fn timeouts_follow_the_grpc_grammar() {
        let of = |text: &str| timeout_in(text.as_bytes());
        assert_eq!(of("100m"), Some(Duration::from_millis(100)));
        assert_eq!(of("99999999S"), Some(Duration::from_secs(99_999_999)));
        assert_eq!(of("1H"), Some(Duration::from_secs(3600)));
        for bad in ["", "S", "100", "123456789S", "1x", "-1S"] {
            assert_eq!(of(bad), None, "{bad}");
        }
    }

    #[test]
    fn codes_out_of_range_are_unknown() {
        let mut headers = HeaderMap::new();
        let code_of = |headers: &HeaderMap| Some(end_in(headers)?.err()?.code() as usize);
        assert_eq!(code_of(&headers), None);
        headers.insert("grpc-status", HeaderValue::from_static("14"));
        assert_eq!(code_of(&headers), Some(14));
        headers.insert("grpc-status", HeaderValue::from_static("99"));
        assert_eq!(code_of(&headers), Some(2));
    }

    #[test]
    fn a_dropped_call_is_counted_as_canceled_once() {
        let metrics = Arc::new(Metrics::new(false));
        let shutdown = Shutdown::default();
        let slow = Duration::from_secs(60);
        let activity = Arc::default();
        let counters =
            Arc::new(Counters { metrics: Arc::clone(&metrics), activity, shutdown, slow });
        let path = "/etcdserverpb.Watch/Watch";
        drop(CountedCall::start(&counters, path, Arc::default()).expect("a known path"));
        let mut call = CountedCall::start(&counters, path, Arc::default()).expect("a known path");
        call.finish(None);
        drop(call);
        let method = metrics.grpc.method(path).expect("a known path");
        assert_eq!(method.started.get(), 2);
        assert_eq!(method.handled[Code::Cancelled as usize].get(), 1);
        assert_eq!(method.handled[0].get(), 1);
        assert!(CountedCall::start(&counters, "/x/Y", Arc::default()).is_none());
    }
}
