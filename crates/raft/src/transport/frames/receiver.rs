//! The side that answers the stream.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kelson_api::Message;
use parking_lot::Mutex;
use tokio::io::WriteHalf;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;

use super::codec::{self, Frame, ReadWait, Reader};
use super::{FRAMES, SERVICE, Timing, until_connected, with_keepalives};

type Messages<T> = BoxStream<'static, Result<T, Status>>;
type Observer = Option<Arc<dyn FrameObserver>>;
type Connection = TokioIo<Upgraded>;
/// The task that answers the first keepalive, and returns the connection.
type Upgrade = JoinHandle<Option<(Connection, Observer)>>;

/// What the replies of a stream need after its move.
struct ReplySide {
    connection: WriteHalf<Connection>,
    observer: Observer,
    read_wait: ReadWait,
}

/// Counts the messages of a stream that has moved. A server may put an `Arc` of it into the extensions of a
/// request for which [`is_frames_request`] holds.
pub trait FrameObserver: Send + Sync {
    /// A request of this size has arrived.
    fn received(&self, bytes: usize);
    /// A reply of this size leaves.
    fn sent(&self, bytes: usize);
    /// The requests could not be read to their end.
    fn failed(&self);
}

/// Whether this request over HTTP/1.1 is for the routes of `Node::peer_routes`, with upgrades enabled.
pub fn is_frames_request<B>(request: &Request<B>) -> bool {
    request.headers().get(header::UPGRADE).is_some_and(|protocol| protocol == FRAMES)
}

/// The streams that may still move, and the service that takes their connections. Clones share them.
#[derive(Clone)]
pub(crate) struct Offers {
    by_token: Arc<Mutex<BTreeMap<u128, oneshot::Sender<Upgrade>>>>,
    timing: Timing,
}

impl Offers {
    pub(crate) fn new(timing: Timing) -> Self {
        Self { by_token: Arc::default(), timing }
    }

    /// Answers a gRPC stream, and offers to move it. `answer` sees the requests of the whole stream. After
    /// the move, `stopped` ends it.
    pub(crate) fn serve<Q: Message + Default + 'static, R: Message + 'static>(
        &self,
        over_grpc: impl Stream<Item = Result<Q, Status>> + Send + 'static,
        stopped: BoxFuture<'static, ()>,
        answer: impl FnOnce(Messages<Q>) -> tonic::Response<Messages<R>>,
    ) -> tonic::Response<Messages<R>> {
        let (connected, mut connection) = oneshot::channel();
        let (has_moved, moved) = oneshot::channel();
        let timing = self.timing.clone();
        let rest = async move {
            let upgrade = connection.try_recv().ok()?;
            timeout(timing.timeout(), take_over(upgrade, has_moved)).await.ok()?
        };
        let rest = rest.map(stream::iter).flatten_stream().flatten();
        let timing = self.timing.clone();
        let mut response = answer(over_grpc.chain(rest).boxed()).map(|replies| {
            let resume = move |side, rest| {
                let writing = write_replies(side, rest, timing);
                tokio::spawn(futures::future::select(writing.boxed(), stopped).map(drop).boxed());
            };
            until_connected(replies, moved.map(Result::ok), resume).boxed()
        });
        let mut random = [0; 16];
        if getrandom::fill(&mut random).is_ok() {
            let token = u128::from_ne_bytes(random);
            let mut by_token = self.by_token.lock();
            by_token.retain(|_, stream| !stream.is_closed());
            by_token.insert(token, connected);
            let text = format!("{token:x}").parse().expect("hex digits are ASCII");
            response.metadata_mut().insert(FRAMES, text);
        }
        response
    }

    fn accept(&self, mut request: Request<Body>) -> Option<()> {
        let (_, token) = request.uri().path().rsplit_once('/')?;
        let token = u128::from_str_radix(token, 16).ok().filter(|_| is_frames_request(&request))?;
        let upgrade = request.extensions_mut().remove::<OnUpgrade>()?;
        let stream = self.by_token.lock().remove(&token)?;
        let observer = request.extensions_mut().remove();
        let answering = async move {
            let mut connection = TokioIo::new(upgrade.await.ok()?);
            codec::read_keepalive(&mut connection).await.ok()?;
            codec::write_keepalive(&mut connection).await.ok()?;
            Some((connection, observer))
        };
        let answering = timeout(self.timing.timeout(), answering).map(|it| it.ok().flatten());
        stream.send(tokio::spawn(answering.boxed())).ok()
    }
}

/// Returns the requests that come as frames; `None` if the caller has not moved after all.
async fn take_over<Q: Message + Default + 'static>(
    upgrade: Upgrade,
    has_moved: oneshot::Sender<ReplySide>,
) -> Option<Messages<Q>> {
    let (mut connection, observer) = upgrade.await.ok()??;
    codec::read_keepalive(&mut connection).await.ok()?;
    let (read_half, write_half) = tokio::io::split(connection);
    let reader = Reader::new(read_half);
    let read_wait = reader.wait.clone();
    let side = ReplySide { connection: write_half, observer: observer.clone(), read_wait };
    has_moved.send(side).ok()?;
    let requests = stream::try_unfold(reader, |mut reader| async {
        loop {
            match reader.next::<Q>().await? {
                Frame::Message(request) => return Ok(Some((request, reader))),
                Frame::Keepalive => {}
                Frame::End => return Ok(None),
            }
        }
    });
    let count = move |request: &Result<Q, Status>| match (&observer, request) {
        (Some(observer), Ok(request)) => observer.received(request.encoded_len()),
        (Some(observer), Err(_)) => observer.failed(),
        (None, _) => {}
    };
    Some(requests.inspect(count).boxed())
}

async fn write_replies<R: Message>(side: ReplySide, replies: Messages<R>, timing: Timing) {
    let ReplySide { connection, observer, read_wait } = side;
    let replies = replies.inspect_ok(move |reply| {
        observer.as_ref().inspect(|observer| observer.sent(reply.encoded_len()));
    });
    let limit = timing.timeout();
    let frames = with_keepalives(replies, timing, move || !read_wait.exceeds(limit));
    drop(codec::write(connection, frames).await);
}

impl NamedService for Offers {
    const NAME: &'static str = SERVICE;
}

impl tower::Service<Request<Body>> for Offers {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_FOUND;
        if self.accept(request).is_some() {
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(FRAMES));
        }
        ready(Ok(response))
    }
}
