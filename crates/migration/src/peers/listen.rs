//! Finds the members that run etcd, receives their messages, and answers etcd's paths below
//! `/raft`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use kelson_api::peer::DescribeReply;
use kelson_raft::hooks::PeerAdapter;
use kelson_raft::internals::Parts;
use kelson_raft::{PeerConnector, Status};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Semaphore;
use tonic::body::Body;

use super::link::{EtcdLink, Found, SILENCE};
use super::member::{Local, PEER_URLS, RECEIVER, SENDER, is_supported};
use super::message::{Frames, Kind, MESSAGE_BYTES_MAX, Message};
use super::{adapter, follow, lead, queue, readdress, relay, snapshot};
use crate::etcd_http::{CLUSTER_ID, FROM_KELSON, describe_etcd, id_in, whole};

/// Most etcds that are not in the members table. A member that lags does not know new ones.
const STRANGERS_MAX: usize = 16;
/// Most heartbeats and votes that are handled at a time. Further ones are dropped.
const CONTROLS_MAX: usize = 1024;
/// The same for proposals and reads.
const REQUESTS_MAX: usize = 16_384;
/// After this silence, a stream gets an empty message.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Most bytes of messages that are written to a stream at once.
const WRITE_BYTES: usize = 256 << 10;

type Refusal = (StatusCode, String);

/// All members that run etcd.
pub(crate) struct EtcdPeers {
    local: Arc<Local>,
    links: Mutex<BTreeMap<u64, Arc<EtcdLink>>>,
    appends: queue::Sender<(Arc<EtcdLink>, Message)>,
    controls: Arc<Semaphore>,
    requests: Arc<Semaphore>,
    has_warned: AtomicBool,
}

#[tonic::async_trait]
impl PeerAdapter for EtcdPeers {
    /// Answers a request for a path that begins with `/raft`.
    async fn answer(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        if request.headers().contains_key(FROM_KELSON) {
            return respond(StatusCode::NOT_FOUND, whole("this member runs Kelson\n"));
        }
        let answer = self.route(request).await;
        let mut response =
            answer.unwrap_or_else(|(status, text)| respond(status, whole(text + "\n")));
        self.local.introduce(response.headers_mut());
        response
    }

    async fn describe(&self, connect: &PeerConnector, url: &str) -> Option<DescribeReply> {
        describe_etcd(connect, url).await
    }

    fn close(&self) {
        self.local.is_closed.send_replace(true);
        for link in std::mem::take(&mut *self.links.lock()).into_values() {
            link.detach();
            self.local.peers.link(link.id).set_adapter(None);
        }
    }
}

impl EtcdPeers {
    pub(crate) fn start(parts: Parts) -> Arc<dyn PeerAdapter> {
        let local = Local::new(parts);
        let (appends, waiting) = queue::channel(super::link::QUEUE_BYTES);
        local.spawn(follow::append_all(waiting));
        let peers = Arc::new(Self {
            local: Arc::new(local),
            links: Mutex::default(),
            appends,
            controls: Arc::new(Semaphore::new(CONTROLS_MAX)),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            has_warned: AtomicBool::new(false),
        });
        peers.local.spawn(peers.clone().run());
        let known = peers.clone();
        let links = move || known.links.lock().values().cloned().collect();
        peers.local.spawn(relay::run(peers.local.clone(), links.clone()));
        peers.local.spawn(readdress::run(peers.local.clone(), links));
        peers
    }

    /// Whether this is another member at which an etcd may answer. In a mixed cluster any member can go
    /// back to etcd without a word. That etcd calls the others, unless it only knows former addresses, so
    /// a leader or a candidate also looks where Kelson does not answer.
    fn looks_for_etcd(&self, id: u64) -> bool {
        let peers = &self.local.peers;
        let Status { leader, is_leader, .. } = *self.local.status.borrow();
        let is_missed = (is_leader || leader.is_none()) && peers.active_since(id).is_none();
        (peers.binaries().may_run_etcd(id) || (is_missed && peers.binaries().is_mixed()))
            && self.others().contains(&id)
    }

    /// The other members by the state, and by the log, whose votes an election needs.
    fn others(&self) -> BTreeSet<u64> {
        let mut ids: BTreeSet<_> = self.local.reader.members().iter().map(|row| row.id).collect();
        let metrics = self.local.raft.server_metrics();
        ids.extend(metrics.borrow_watched().membership_config.nodes().map(|(id, _)| *id));
        ids.remove(&self.local.identity.member_id);
        ids
    }

    async fn run(self: Arc<Self>) {
        let mut ticker = self.local.progress.clock.ticker(self.local.election_timeout / 2);
        loop {
            for id in self.others() {
                if self.looks_for_etcd(id) {
                    self.link(id);
                }
            }
            let links: Vec<_> = self.links.lock().values().cloned().collect();
            let removed = self.local.reader.removed_members();
            for link in &links {
                // It is refused when it opens the stream again, and then stops.
                if removed.contains(&link.id) {
                    link.detach();
                }
                self.update_route(link);
            }
            ticker.tick_or_idle(!self.local.peers.binaries().is_mixed()).await;
        }
    }

    /// The link to a member; `None` if there are too many.
    fn link(self: &Arc<Self>, id: u64) -> Option<Arc<EtcdLink>> {
        let most = self.local.reader.members().len() + STRANGERS_MAX;
        let mut links = self.links.lock();
        if !links.contains_key(&id) && links.len() < most && !*self.local.is_closed.borrow() {
            let link = EtcdLink::new(id, self.local.clone());
            self.local.spawn(self.clone().read_streams(link.clone()));
            links.insert(id, link);
        }
        links.get(&id).cloned()
    }

    /// Sends the calls to a member through the translation while an etcd runs there.
    fn update_route(&self, link: &Arc<EtcdLink>) {
        let route = self.local.peers.link(link.id);
        let is_etcd =
            link.is_present() && self.local.trusts(link.id) && !*self.local.is_closed.borrow();
        if is_etcd != route.is_etcd() {
            route.set_adapter(is_etcd.then(|| adapter::routes(link)));
            let text =
                if is_etcd { "this member runs etcd" } else { "no etcd runs on this member now" };
            tracing::info!("remote-peer-id" = format!("{:x}", link.id), "{text}");
        }
    }

    /// Keeps a stream from a member open for as long as it may run etcd.
    async fn read_streams(self: Arc<Self>, link: Arc<EtcdLink>) {
        let set_found = |is_found| {
            link.is_found.store(is_found, Ordering::Relaxed);
            self.update_route(&link);
        };
        loop {
            let found = link.open_stream("message", self.local.identity.member_id).await;
            let mut pause = self.local.election_timeout / 10;
            match found {
                Found::Stream(stream) => {
                    set_found(true);
                    let (_connection, frames) = *stream;
                    tokio::select! {
                        biased;
                        () = self.deliver_all(&link, frames) => {}
                        () = self.read_entries(&link) => {}
                    }
                    set_found(false);
                }
                Found::Etcd => set_found(true),
                Found::Other => {
                    link.detach();
                    set_found(false);
                    pause = self.local.election_timeout;
                }
                Found::Nothing => set_found(false),
            }
            drop(tokio::time::timeout(pause, link.has_called.notified()).await);
            let mut links = self.links.lock();
            if !link.is_attached() && !self.looks_for_etcd(link.id) {
                // Under the lock, so that a new link to this member keeps its route.
                set_found(false);
                links.remove(&link.id);
                return;
            }
        }
    }

    /// Keeps the stream for entries open. etcd could do without it. But it would still write to that of
    /// the process before, fail, and from then on refuse changes of members as unhealthy.
    async fn read_entries(self: &Arc<Self>, link: &Arc<EtcdLink>) {
        loop {
            if let Found::Stream(stream) =
                link.open_stream("msgapp", self.local.identity.member_id).await
            {
                let (_connection, frames) = *stream;
                self.deliver_all(link, frames.compact()).await;
            }
            tokio::time::sleep(self.local.election_timeout / 10).await;
        }
    }

    async fn deliver_all(self: &Arc<Self>, link: &Arc<EtcdLink>, mut frames: Frames<Incoming>) {
        while let Ok(message) = frames.message(SILENCE).await {
            self.deliver(link, message);
        }
    }

    /// Passes a message on. It never waits, so that a slow disk holds up no heartbeat.
    fn deliver(self: &Arc<Self>, link: &Arc<EtcdLink>, message: Message) {
        // A follower passes on the proposals and reads of others in their name.
        let is_relayed = matches!(message.kind(), Kind::Propose | Kind::ReadIndex);
        if message.to != self.local.identity.member_id || (message.from != link.id && !is_relayed) {
            return;
        }
        // Proposals and reads have no term, and only go to a member that their sender has followed.
        if !is_relayed && self.local.peers.check_term(link.id, message.term).is_err() {
            return;
        }
        let peers = self.clone();
        let link = link.clone();
        match message.kind() {
            _ if follow::is_doubted(&link) => self.spawn(&self.controls, async move {
                if follow::may_follow(&link).await {
                    peers.deliver(&link, message);
                }
            }),
            Kind::Append => {
                let bytes = message.encoded_len();
                self.appends.offer((link, message), bytes);
            }
            Kind::Heartbeat => self.spawn(&self.controls, async move {
                follow::heartbeat(&link, message).await;
                peers.update_route(&link);
            }),
            _ if !self.local.trusts(link.id) => self.warn_once(link.id),
            Kind::Vote | Kind::PreVote => {
                self.spawn(&self.controls, async move { follow::vote(&link, message).await });
            }
            Kind::TimeoutNow => {
                self.spawn(&self.controls, async move { follow::take_over(&link, message).await });
            }
            Kind::ReadIndex => {
                let Some(link) = self.links.lock().get(&message.from).cloned() else { return };
                self.spawn(&self.requests, async move { lead::read_index(&link, message).await });
            }
            Kind::Propose => {
                for (entry, link) in message.entries.into_iter().zip(std::iter::repeat(link)) {
                    self.spawn(&self.requests, async move { lead::propose(&link, entry).await });
                }
            }
            Kind::AppendReply
            | Kind::HeartbeatReply
            | Kind::VoteReply
            | Kind::PreVoteReply
            | Kind::ReadIndexReply => link.note_answer(message),
            Kind::Local | Kind::Snapshot => {}
        }
    }

    fn spawn(&self, limit: &Arc<Semaphore>, task: impl Future<Output = ()> + Send + 'static) {
        if let Ok(permit) = limit.clone().try_acquire_owned() {
            self.local.spawn(async move {
                task.await;
                drop(permit);
            });
        }
    }

    fn warn_once(&self, id: u64) {
        let reader = &self.local.reader;
        if !reader.members().is_empty()
            && !reader.removed_members().contains(&id)
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "remote-peer-id" = format!("{id:x}"),
                "this member runs etcd, but the cluster expects Kelson there and ignores it. If its data \
                 come from `kelson export --in-place`, run `kelson hand-back {id:x}` with the same \
                 --etcd-version, or start Kelson there"
            );
        }
    }

    async fn route(self: &Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Refusal> {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        if path == "/raft/probing" {
            // etcd warns if the clocks differ.
            let now = jiff::Timestamp::now();
            return Ok(respond(
                StatusCode::OK,
                whole(format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")),
            ));
        }
        let invalid = |text: String| (StatusCode::BAD_REQUEST, text);
        let stream = path.strip_prefix("/raft/stream/").and_then(|rest| rest.split_once('/'));
        match (head.method, path, stream) {
            (Method::GET, _, Some((kind @ ("message" | "msgapp"), _))) => {
                self.check_cluster(&head.headers)?;
                if id_in(&head.headers, RECEIVER) != Some(self.local.identity.member_id) {
                    return Err((StatusCode::PRECONDITION_FAILED, "to field mismatch".to_owned()));
                }
                let link = self.sender(&head.headers, StatusCode::GONE)?;
                let messages = (kind == "message").then(|| link.attach());
                self.update_route(&link);
                Ok(respond(StatusCode::OK, self.stream(messages)))
            }
            (Method::POST, "/raft", _) => {
                let link = self.sender(&head.headers, StatusCode::FORBIDDEN)?;
                let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await;
                let body = body.map_err(|error| invalid(error.to_string()))?.to_bytes();
                self.deliver(&link, Message::read(body).map_err(invalid)?);
                Ok(respond(StatusCode::NO_CONTENT, Body::empty()))
            }
            (Method::POST, "/raft/snapshot", _) => {
                let link = self.sender(&head.headers, StatusCode::FORBIDDEN)?;
                let mut frames = Frames::new(body);
                let message = frames.message(SILENCE).await.map_err(invalid)?;
                if (message.from, message.to) != (link.id, self.local.identity.member_id) {
                    return Err(invalid("the snapshot is for another member".to_owned()));
                }
                let checked = self.local.peers.check_term(link.id, message.term);
                checked.map_err(|refusal| invalid(refusal.message().to_owned()))?;
                // A broken connection must not end the work between installation and answer.
                let (done, is_done) = tokio::sync::oneshot::channel();
                self.local.spawn(async move {
                    let received = snapshot::receive(&link, message, frames).await;
                    if let Err(status) = &received {
                        let member = format!("{:x}", link.id);
                        let error = status.message();
                        tracing::warn!(
                            "remote-peer-id" = member,
                            error,
                            "failed to receive database snapshot"
                        );
                    }
                    drop(done.send(received));
                });
                match is_done.await {
                    Ok(Ok(())) => Ok(respond(StatusCode::NO_CONTENT, Body::empty())),
                    _ => Err((
                        StatusCode::INTERNAL_SERVER_ERROR,
                        "the snapshot was not installed".to_owned(),
                    )),
                }
            }
            _ => Err((StatusCode::NOT_FOUND, "404 page not found".to_owned())),
        }
    }

    fn check_cluster(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        if id_in(headers, CLUSTER_ID) == Some(self.local.identity.cluster_id) {
            return Ok(());
        }
        id_in(headers, SENDER).inspect(|from| self.local.peers.note_other_cluster(*from));
        Err((StatusCode::PRECONDITION_FAILED, "cluster ID mismatch".to_owned()))
    }

    /// Checks who calls. An etcd that gets the status `if_removed` stops. The texts are etcd's.
    fn sender(
        self: &Arc<Self>,
        headers: &HeaderMap,
        if_removed: StatusCode,
    ) -> Result<Arc<EtcdLink>, Refusal> {
        let refused = |text: &str| (StatusCode::PRECONDITION_FAILED, text.to_owned());
        self.check_cluster(headers)?;
        if !is_supported(headers) {
            return Err(refused("incompatible version"));
        }
        let id = id_in(headers, SENDER).filter(|id| *id != self.local.identity.member_id);
        let id = id.ok_or_else(|| refused("invalid from"))?;
        if self.local.reader.removed_members().contains(&id) {
            return Err((if_removed, "cannot process message from removed member".to_owned()));
        }
        let link = self.link(id).ok_or_else(|| refused("too many unknown members"))?;
        if let Some(urls) = headers.get(PEER_URLS).and_then(|value| value.to_str().ok()) {
            self.local.peers.record_first_urls(id, urls.split(',').map(str::to_owned).collect());
        }
        Ok(link)
    }

    /// The body of a stream. The one for etcd's compact format has no `messages`, and only stays alive.
    fn stream(&self, messages: Option<queue::Receiver<Bytes>>) -> Body {
        let state = (messages, self.local.is_closed.subscribe(), Duration::ZERO);
        let frames =
            futures::stream::unfold(state, |(mut messages, is_closed, pause)| async move {
                let bytes = match &mut messages {
                    _ if *is_closed.borrow() => return None,
                    Some(messages) => match tokio::time::timeout(pause, messages.next()).await {
                        Ok(first) => together(first?, messages),
                        Err(_) => Message::new(Kind::Heartbeat, 0).framed(),
                    },
                    None => {
                        tokio::time::sleep(pause).await;
                        Bytes::from_static(&[0])
                    }
                };
                Some((Ok::<_, Infallible>(Frame::data(bytes)), (messages, is_closed, KEEP_ALIVE)))
            });
        Body::new(StreamBody::new(frames))
    }
}

/// A frame, and those that wait behind it.
fn together(first: Bytes, waiting: &mut queue::Receiver<Bytes>) -> Bytes {
    let mut bytes = Vec::from(first);
    while bytes.len() < WRITE_BYTES
        && let Some(next) = waiting.waiting()
    {
        bytes.extend_from_slice(&next);
    }
    bytes.into()
}

fn respond(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}
