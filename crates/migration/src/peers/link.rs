//! The connections to one etcd member. An etcd member opens a stream to each other member, and
//! receives that member's messages as the endless body of the HTTP response. Without such a stream,
//! each message is sent as a POST request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, broadcast};
use tonic::Status;
use tonic::body::Body;

use super::member::{Local, PEER_URLS, RECEIVER, is_supported};
use super::message::{Frames, Message};
use super::queue;
use crate::etcd_http::{self, Answer, Connection};

/// etcd ends a stream after this silence, and sends something three times as often.
pub(super) const SILENCE: Duration = Duration::from_secs(5);
/// A queue of messages drops what exceeds this, as etcd's do: Raft repeats what matters.
pub(super) const QUEUE_BYTES: u32 = 64 << 20;
/// Answers that may arrive before those who wait for them have looked.
const ANSWERS_MAX: usize = 1024;
/// Connections that stay open for later calls.
const IDLE_MAX: usize = 8;

/// What is at a member's peer URLs.
pub(super) enum Found {
    /// An etcd, and its messages.
    Stream(Box<(Connection, Frames<Incoming>)>),
    /// An etcd that does not know this member yet.
    Etcd,
    /// Kelson, or an etcd that cannot be used.
    Other,
    Nothing,
}

/// One member that runs etcd, or may do so.
pub(super) struct EtcdLink {
    pub(super) id: u64,
    pub(super) local: Arc<Local>,
    /// The stream that the etcd has opened.
    stream: Mutex<Option<queue::Sender<Bytes>>>,
    posts: queue::Sender<Bytes>,
    idle: Mutex<Vec<Connection>>,
    answers: broadcast::Sender<Arc<Message>>,
    /// Whether an etcd has answered the last attempt to open a stream.
    pub(super) is_found: AtomicBool,
    /// The last verdict of the admission rule on its list of members.
    pub(super) is_admitted: Mutex<Option<bool>>,
    /// Ends the pause before the next attempt.
    pub(super) has_called: Notify,
    pub(super) is_sending_snapshot: AtomicBool,
    /// A term that this member leads, and the highest index that the etcd has acknowledged in it.
    matched: Mutex<(u64, u64)>,
}

/// The answers that arrive after a request.
pub(super) struct Answers(broadcast::Receiver<Arc<Message>>);

impl Answers {
    /// Waits for the first answer of which `pick` makes something.
    pub(super) async fn first<T>(&mut self, pick: impl Fn(&Message) -> Option<T>) -> T {
        loop {
            // A missed answer is like a lost one. The channel lives as long as the link.
            match self.0.recv().await.map(|answer| pick(&answer)) {
                Ok(Some(picked)) => return picked,
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
                Ok(None) | Err(_) => {}
            }
        }
    }
}

impl EtcdLink {
    pub(super) fn new(id: u64, local: Arc<Local>) -> Arc<Self> {
        let (posts, mut waiting) = queue::channel(QUEUE_BYTES);
        let link = Arc::new(Self {
            id,
            local,
            stream: Mutex::default(),
            posts,
            idle: Mutex::default(),
            answers: broadcast::Sender::new(ANSWERS_MAX),
            is_found: AtomicBool::new(false),
            is_admitted: Mutex::default(),
            has_called: Notify::new(),
            is_sending_snapshot: AtomicBool::new(false),
            matched: Mutex::default(),
        });
        let weak = Arc::downgrade(&link);
        link.local.spawn(async move {
            while let (Some(message), Some(link)) = (waiting.next().await, weak.upgrade()) {
                if link.call(Method::POST, "/raft", message, SILENCE).await.is_err() {
                    // What has waited meanwhile is old.
                    while waiting.waiting().is_some() {}
                }
            }
        });
        link
    }

    /// Whether an etcd runs there.
    pub(super) fn is_present(&self) -> bool {
        self.is_found.load(Ordering::Relaxed) || self.is_attached()
    }

    pub(super) fn is_attached(&self) -> bool {
        self.stream.lock().as_ref().is_some_and(queue::Sender::is_open)
    }

    /// Sends all further messages to a new stream, and ends the one before.
    pub(super) fn attach(&self) -> queue::Receiver<Bytes> {
        let (sender, receiver) = queue::channel(QUEUE_BYTES);
        *self.stream.lock() = Some(sender);
        self.has_called.notify_one();
        receiver
    }

    /// Ends the stream of an etcd that is gone without closing it.
    pub(super) fn detach(&self) {
        *self.stream.lock() = None;
    }

    /// Sends a message at most once. Returns false if it is certain that it was not sent.
    pub(super) fn send(&self, message: Message) -> bool {
        self.pass_on(&Message { to: self.id, from: self.local.identity.member_id, ..message })
    }

    /// Like `send`, for a message that names its sender and its receiver.
    pub(super) fn pass_on(&self, message: &Message) -> bool {
        let bytes = message.encoded_len();
        match self.stream.lock().as_ref().filter(|stream| stream.is_open()) {
            Some(stream) => stream.offer(message.framed(), bytes),
            None => self.posts.offer(message.encode_to_vec().into(), bytes),
        }
    }

    /// Sends a message whose answer is needed.
    pub(super) fn ask(&self, message: Message) -> Result<Answers, Status> {
        let answers = self.listen();
        let is_sent = self.is_present() && self.send(message);
        is_sent
            .then_some(answers)
            .ok_or_else(|| Status::unavailable("the etcd accepts no messages"))
    }

    pub(super) fn listen(&self) -> Answers {
        Answers(self.answers.subscribe())
    }

    pub(super) fn note_answer(&self, answer: Message) {
        // Nobody may wait for it any more.
        drop(self.answers.send(Arc::new(answer)));
    }

    pub(super) fn note_matched(&self, term: u64, index: u64) {
        let mut matched = self.matched.lock();
        *matched = (*matched).max((term, index));
    }

    /// The index up to which the etcd has the log of this member, which leads `term`.
    pub(super) fn matched(&self, term: u64) -> u64 {
        let (known, index) = *self.matched.lock();
        if known == term { index } else { 0 }
    }

    pub(super) fn request(&self, method: Method, path: &str, body: Body) -> Request<Body> {
        let mut request = etcd_http::request(method, path, body);
        self.local.introduce(request.headers_mut());
        let to = HeaderValue::try_from(format!("{:x}", self.id)).expect("hex digits are ASCII");
        request.headers_mut().insert(RECEIVER, to);
        request
    }

    pub(super) async fn connect(&self) -> io::Result<Connection> {
        let (stream, url) = self.local.peers.connect(self.id).await?;
        Connection::open(stream, &url).await
    }

    /// Makes one call, and never repeats it.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
        within: Duration,
    ) -> Result<Answer, Status> {
        let request = self.request(method, path, etcd_http::whole(body));
        let calling = async {
            let mut connection = loop {
                let Some(mut idle) = self.idle.lock().pop() else { break self.connect().await? };
                if idle.is_usable().await {
                    break idle;
                }
            };
            let answer = connection.call(request).await?;
            let mut idle = self.idle.lock();
            if idle.len() < IDLE_MAX {
                idle.push(connection);
            }
            Ok::<_, io::Error>(answer)
        };
        let failed = |error| Status::unavailable(format!("{path}: {error}"));
        let answer = in_time(within, calling).await.and_then(|answer| answer.map_err(failed));
        // The other connections are likely as dead as this one.
        answer.inspect_err(|_| self.idle.lock().clear())
    }

    /// Asks the member for a stream: `msgapp` has its entries, and `message` all else.
    /// It has the messages for the member `receiver`.
    pub(super) async fn open_stream(&self, kind: &str, receiver: u64) -> Found {
        let is_own = receiver == self.local.identity.member_id;
        let path = format!("/raft/stream/{kind}/{receiver:x}");
        let mut request = self.request(Method::GET, &path, Body::empty());
        if !is_own {
            // etcd would take them for those of a receiver that it does not know.
            request.headers_mut().remove(PEER_URLS);
        }
        let opening = async {
            let mut connection = self.connect().await?;
            let response = connection.send(request).await?;
            Ok::<_, io::Error>((connection, response))
        };
        let opened = in_time(2 * self.local.election_timeout, opening).await;
        let Ok(Ok((connection, response))) = opened else { return Found::Nothing };
        match response.status() {
            _ if !is_supported(response.headers()) => Found::Other,
            StatusCode::OK => {
                Found::Stream(Box::new((connection, Frames::new(response.into_body()))))
            }
            StatusCode::NOT_FOUND => Found::Etcd,
            StatusCode::GONE if is_own => {
                self.local.peers.note_removal(Some(self.id), &Default::default());
                Found::Other
            }
            _ => Found::Other,
        }
    }
}

/// Waits at most so long.
pub(super) async fn in_time<T>(
    within: Duration,
    work: impl Future<Output = T>,
) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("the etcd gives no answer within {within:?}"));
    tokio::time::timeout(within, work).await.map_err(late)
}
