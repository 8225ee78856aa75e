//! The JSON gateway: etcd's API over plain HTTP, under `/v3/`. A request body is one JSON value, or
//! several for a method that takes a stream; a response is one value, or one line per message for a
//! method that returns a stream. The gateway only converts between JSON and protobuf. Calls go to
//! the gRPC services in this process, with all their checks, metrics and limits.
//!
//! `routes` maps paths to methods. `values`, `read` and `json` convert messages. `call` calls the
//! services, and `socket` serves the same methods over WebSocket.

mod call;
pub(crate) mod json;
pub(crate) mod read;
mod replies;
pub(crate) mod routes;
mod socket;
mod transcode;
pub(crate) mod values;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use tokio::sync::{Semaphore, oneshot, watch};
use tonic::{Code, Status};

use self::replies::{Replies, Texts};
use self::routes::Route;
use self::transcode::Text;
use self::values::{JsonError, JsonSplitter};
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::{ConnectionBudget, Reservation, SMALL, Use};
use crate::clients::remote::Remote;
use crate::net::grpc_layer::GrpcService;
use crate::net::listen::{HalfClose, HttpResponse};

/// Path prefix of all methods.
const ROOT: &str = "/v3/";

/// The prefix that old clients use.
const OLD_ROOT: &str = "/v3beta/";

/// Maximum number of concurrent WebSocket connections. The listener's connection limit does not
/// include WebSocket connections.
const SOCKETS_MAX: usize = 1024;

/// The chunks of a request body. The stream ends early if the client disconnects.
type BodyChunks = BoxStream<'static, Bytes>;

/// The gateway of a member. Clones share its state.
#[derive(Clone)]
pub(crate) struct Gateway {
    /// The connection whose request this copy of the gateway serves.
    remote: Arc<Remote>,
    /// The gRPC services; `None` until the member can serve clients.
    grpc: watch::Receiver<Option<GrpcService>>,
    /// Maximum length of a JSON value in a request. The limit exceeds the protobuf limit, because
    /// base64 makes bytes a third longer and field names take space.
    value_bytes_max: usize,
    sockets: Arc<Semaphore>,
    /// The threads that parse long requests.
    parsers: BlockingPool,
}

impl Gateway {
    /// Creates a gateway to services that may become available later; requests wait for them.
    /// `message_bytes_max` is the longest request that the services accept.
    #[must_use]
    pub(crate) fn new(
        grpc: watch::Receiver<Option<GrpcService>>,
        message_bytes_max: usize,
    ) -> Self {
        Self {
            remote: Arc::default(),
            grpc,
            value_bytes_max: message_bytes_max.saturating_mul(2),
            sockets: Arc::new(Semaphore::new(SOCKETS_MAX)),
            parsers: BlockingPool::new(),
        }
    }

    /// The part of a path that names a method; `None` if the path is not one of the gateway's.
    #[must_use]
    pub(crate) fn below_root(path: &str) -> Option<&str> {
        path.strip_prefix(ROOT).or_else(|| path.strip_prefix(OLD_ROOT))
    }

    /// Answers one request whose path has the gateway's prefix.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the gRPC call.
    pub(crate) async fn call(&self, request: Request<tonic::body::Body>) -> HttpResponse {
        let remote = request.extensions().get().cloned().unwrap_or_default();
        Self { remote, ..self.clone() }.answer(request).await
    }

    async fn answer(&self, request: Request<tonic::body::Body>) -> HttpResponse {
        let path = Self::below_root(request.uri().path()).unwrap_or_default();
        let Some(route) = routes::find(path) else {
            return error_response(&Status::not_found("Not Found"));
        };
        if socket::is_upgrade_request(&request) {
            return self.upgrade(route, request);
        }
        if request.method() != Method::POST {
            return error_response(&Status::unimplemented("Method Not Allowed"));
        }
        let (parts, body) = request.into_parts();
        if let Some(half_close) = parts.extensions.get::<HalfClose>().filter(|_| route.waits) {
            half_close.take_for_disconnect();
        }
        let has_chunks = route.gives_stream && parts.version == Version::HTTP_11;
        let (chunks, mut disconnected) = body_chunks(body);
        let response = tokio::select! {
            response = self.begin(route, &parts.headers, chunks, has_chunks) => response,
            () = &mut disconnected => Err(Status::cancelled("context canceled")),
        };
        match response {
            Err(status) => error_response(&status),
            Ok(CallResponse::Empty) => Response::new(tonic::body::Body::empty()),
            Ok(CallResponse::Single(text)) => {
                let len = text.json.len();
                let frames = frames(one_line(text), false);
                let mut response = json_response(StatusCode::OK, StreamBody::new(frames));
                response.headers_mut().insert(header::CONTENT_LENGTH, len.into());
                response
            }
            Ok(CallResponse::Stream(lines)) => {
                let frames = frames(lines.take_until(disconnected).boxed(), has_chunks);
                json_response(StatusCode::OK, StreamBody::new(frames))
            }
        }
    }

    /// Starts the call and waits for its first message.
    async fn begin(
        &self,
        route: &'static Route,
        headers: &HeaderMap,
        chunks: BodyChunks,
        has_chunks: bool,
    ) -> Result<CallResponse, Status> {
        let metadata = call::metadata(headers)?;
        let service = self.service().await?;
        let connection_budget = Arc::clone(service.activity().connection_budget(&self.remote));
        let values = JsonSplitter::new(self.value_bytes_max);
        let reservation = connection_budget.reserve(Use::Transfer);
        let parsers = self.parsers.for_connection(&connection_budget);
        let mut reader =
            RequestReader { route, chunks, values, reservation, connection_budget, parsers };
        let path = &route.grpc_path;
        let response = if route.takes_stream {
            call::call(&service, path, metadata, &self.remote, reader.messages()).await
        } else {
            let message = reader.message().await?.unwrap_or_default();
            call::call(&service, path, metadata, &self.remote, stream::iter([message])).await
        };
        let mut replies = Replies::new(route, response, Arc::clone(service.activity()), has_chunks);
        let Some(first) = replies.next().await? else { return Ok(CallResponse::Empty) };
        if !route.gives_stream && first.is_last {
            // The status of the call follows its only message, so the response is read to its end.
            while replies.next().await?.is_some() {}
            return Ok(CallResponse::Single(first));
        }
        Ok(CallResponse::Stream(one_line(first).chain(replies.rest()).boxed()))
    }

    /// Whether the member serves clients.
    pub(crate) fn is_ready(&self) -> bool {
        self.grpc.borrow().is_some()
    }

    /// Waits until the member serves clients.
    pub(crate) async fn service(&self) -> Result<GrpcService, Status> {
        let mut grpc = self.grpc.clone();
        let ready = grpc.wait_for(Option::is_some).await;
        // An error means that the sender is gone: the process is stopping before the member has
        // started.
        let service = ready.ok().and_then(|service| service.clone());
        service.ok_or_else(|| kelson_api::Error::Stopped.into())
    }

    /// Answers a WebSocket handshake and serves the connection in a new task.
    fn upgrade(&self, route: &'static Route, request: Request<tonic::body::Body>) -> HttpResponse {
        let Ok(permit) = Arc::clone(&self.sockets).try_acquire_owned() else {
            return error_response(&Status::unavailable("too many WebSocket connections"));
        };
        let (response, headers) = match socket::accept(&request) {
            Ok(accepted) => accepted,
            Err(code) => return handshake_error(code),
        };
        let gateway = self.clone();
        let bytes_max = self.value_bytes_max;
        let closing = Arc::clone(&self.remote.closing);
        tokio::spawn(socket::run(request, bytes_max, permit, closing, move |chunks| {
            gateway.lines(route, headers, chunks)
        }));
        response
    }

    /// Runs a call for a WebSocket, and returns its whole response as lines, whether or not the
    /// method returns a stream.
    fn lines(self, route: &'static Route, headers: HeaderMap, chunks: BodyChunks) -> Texts {
        let response = async move { self.begin(route, &headers, chunks, true).await };
        stream::once(response)
            .flat_map(|response| match response {
                Err(status) => one_line(Text::whole(json::of_failed_call(&status))),
                Ok(CallResponse::Empty) => stream::empty().boxed(),
                Ok(CallResponse::Single(text)) => one_line(text),
                Ok(CallResponse::Stream(lines)) => lines,
            })
            .boxed()
    }
}

fn one_line(text: Text) -> Texts {
    stream::iter([Ok(text)]).boxed()
}

/// The form of a call's response, which is known once its first message has arrived.
enum CallResponse {
    /// The call ended without a message.
    Empty,
    /// The only response message, as JSON.
    Single(Text),
    /// The lines of a streaming response, or the parts of a long unary response.
    Stream(Texts),
}

/// Reads protobuf messages from a JSON request body.
struct RequestReader {
    route: &'static Route,
    chunks: BodyChunks,
    values: JsonSplitter,
    /// The memory reservation for the buffer of `values`.
    reservation: Reservation,
    connection_budget: Arc<ConnectionBudget>,
    parsers: BlockingPool,
}

/// Runs `work`, which reads `len` bytes of JSON. Long work runs on the threads that connections share
/// fairly, so that it does not delay the small requests of other clients.
async fn parse<T: Send + 'static>(
    parsers: &BlockingPool,
    len: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    if len <= SMALL { Ok(work()) } else { parsers.run(work).await }
}

impl RequestReader {
    /// The next message; `None` at the end of the body.
    async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        let value = loop {
            let mut values = std::mem::replace(&mut self.values, JsonSplitter::new(0));
            let (next, values) =
                parse(&self.parsers, values.unchecked(), || (values.next(), values)).await?;
            self.values = values;
            if let Some(value) = next.map_err(malformed)? {
                break value;
            }
            match self.chunks.next().await {
                Some(chunk) => {
                    self.connection_budget.note_progress();
                    self.values.push(&chunk);
                    if !self.reservation.try_set(self.values.memory()) {
                        return Err(self.connection_budget.refuse());
                    }
                }
                None => match self.values.end().map_err(malformed)? {
                    Some(value) => break value,
                    None => return Ok(None),
                },
            }
        };
        let input = &self.route.input;
        let message = parse(&self.parsers, value.len(), move || read::to_protobuf(input, &value));
        let message = message.await?;
        self.reservation.set(self.values.memory());
        message.map(Some)
    }

    /// Returns all request messages as a stream. As in etcd, an unreadable message ends the request
    /// stream, but not the call.
    fn messages(self) -> impl Stream<Item = Bytes> + Send + 'static {
        stream::unfold(self, |mut reader| async move {
            match reader.message().await {
                Ok(message) => message.map(|message| (message, reader)),
                Err(status) => {
                    tracing::debug!(%status, "a request of a stream cannot be read");
                    None
                }
            }
        })
    }
}

fn malformed(fault: JsonError) -> Status {
    let code = match fault {
        JsonError::TooLarge(..) => Code::ResourceExhausted,
        _ => Code::InvalidArgument,
    };
    Status::new(code, fault.to_string())
}

/// Returns the chunks of a request body, and a future that resolves if the client disconnects
/// before the end of the body. Without that future, a streaming response that has nothing to send
/// would not notice the disconnect.
fn body_chunks(body: tonic::body::Body) -> (BodyChunks, BoxFuture<'static, ()>) {
    let (disconnect_sender, disconnected) = oneshot::channel();
    let reading = (body.into_data_stream(), disconnect_sender);
    let chunks = stream::unfold(reading, |(mut body, disconnect_sender)| async move {
        match body.next().await? {
            Ok(chunk) => Some((chunk, (body, disconnect_sender))),
            Err(_) => {
                let _answered = disconnect_sender.send(());
                None
            }
        }
    });
    let disconnected = async move {
        if disconnected.await.is_err() {
            // The client sent the whole body.
            std::future::pending().await
        }
    };
    (chunks.boxed(), disconnected.boxed())
}

/// Splits the response texts into short frames, which let the HTTP/2 connection notice that a slow
/// client is still reading. With `has_chunks`, the texts are not split, because each frame becomes
/// an HTTP/1.1 chunk whose boundaries the client sees.
fn frames(texts: Texts, has_chunks: bool) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    let len_max = if has_chunks { usize::MAX } else { SMALL };
    let frames = texts.map_ok(move |text| {
        let mut rest = Bytes::from_owner(text);
        let next = move || (!rest.is_empty()).then(|| rest.split_to(rest.len().min(len_max)));
        stream::iter(std::iter::from_fn(next).map(|bytes| Ok(Frame::data(bytes))))
    });
    frames.try_flatten()
}

fn json_response<B>(code: StatusCode, body: B) -> HttpResponse
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tonic::codegen::StdError>,
{
    let mut response = Response::new(tonic::body::Body::new(body));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if code == StatusCode::OK {
        let grpc = HeaderValue::from_static("application/grpc");
        headers.insert("grpc-metadata-content-type", grpc);
    }
    response
}

/// The response to a call that failed before its first message.
fn error_response(status: &Status) -> HttpResponse {
    let mut response =
        json_response(http_code(status.code()), Full::new(json::of_failed_call(status).into()));
    if status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, text);
    }
    response
}

fn handshake_error(code: StatusCode) -> HttpResponse {
    let text = code.canonical_reason().unwrap_or_default();
    let mut response =
        Response::new(tonic::body::Body::new(Full::new(Bytes::from(format!("{text}\n")))));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The HTTP status for a gRPC code. Source: grpc-gateway.
fn http_code(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // The client has disconnected. The `http` crate has no constant for this status.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_become_those_of_http() {
        let told = |code| http_code(Code::from_i32(code)).as_u16();
        let codes: Vec<u16> = (0..17).map(told).collect();
        let expected =
            [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
        assert_eq!(codes, expected);
    }

    #[test]
    fn old_paths_are_known() {
        assert_eq!(Gateway::below_root("/v3/kv/put"), Some("kv/put"));
        assert_eq!(Gateway::below_root("/v3beta/kv/put"), Some("kv/put"));
        assert_eq!(Gateway::below_root("/v3/"), Some(""));
        assert_eq!(Gateway::below_root("/v3"), None);
        assert_eq!(Gateway::below_root("/health"), None);
    }
}
