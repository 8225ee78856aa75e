//! Sends a leader's heartbeats to one member. Heartbeats normally use a stream. After any failure,
//! and whenever the credentials change, the next heartbeat is sent as a unary RPC, whose error
//! carries the reason for a refusal.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use futures::channel::mpsc;
use kelson_api::peer::heartbeats_client::HeartbeatsClient;
use kelson_api::peer::{AppendReply, AppendRequest, HeartbeatReply, HeartbeatRequest};
use tonic::{Request, Response, Status, Streaming};

use crate::peers::credentials::Claims;
use crate::peers::link::Link;
use crate::peers::{ACKNOWLEDGED, HEARTBEAT_STREAM, NamedDataDir, Peers};

pub(super) struct HeartbeatClient {
    peers: Peers,
    link: Arc<Link>,
    state: State,
}

#[derive(Default)]
enum State {
    #[default]
    Calls,
    /// The reply to the last unary heartbeat has indicated that the member accepts a stream.
    Offered,
    Stream(Box<HeartbeatStream>),
}

struct HeartbeatStream {
    /// The variable part of this member's credentials, as sent in the metadata when the stream was
    /// opened.
    claims: Claims,
    data_dir: NamedDataDir,
    requests: mpsc::UnboundedSender<HeartbeatRequest>,
    replies: Streaming<HeartbeatReply>,
}

impl HeartbeatClient {
    pub(super) fn new(peers: Peers, link: Arc<Link>) -> Self {
        Self { peers, link, state: State::Calls }
    }

    /// Sends one heartbeat and waits for the reply. Dropping the future closes the stream, so that
    /// a late reply is not mistaken for the reply to the next heartbeat.
    pub(super) async fn send(
        &mut self,
        append: AppendRequest,
    ) -> Result<Response<AppendReply>, Status> {
        let link = Arc::clone(&self.link);
        let acknowledged = link.acknowledged();
        let request = HeartbeatRequest { append: Some(append.clone()), acknowledged };
        let on_stream = self.send_on_stream(request).await;
        let is_unwatched = on_stream.as_ref().is_some_and(|reply| reply.is_unwatched);
        link.is_unwatched.store(is_unwatched, Ordering::Relaxed);
        if let Some(reply) = on_stream {
            return Ok(Response::new(reply.append.unwrap_or_default()));
        }
        let mut request = Request::new(append);
        request.metadata_mut().insert(ACKNOWLEDGED, acknowledged.into());
        let reply = link.control().heartbeat(request).await?;
        if reply.metadata().contains_key(HEARTBEAT_STREAM) {
            self.state = State::Offered;
        }
        Ok(reply)
    }

    async fn send_on_stream(&mut self, request: HeartbeatRequest) -> Option<HeartbeatReply> {
        let mut stream = match std::mem::take(&mut self.state) {
            State::Calls => return None,
            State::Offered => Box::new(open(&self.peers, &self.link, request).await?),
            State::Stream(stream) if stream.claims != self.link.credentials.claims() => {
                return None;
            }
            State::Stream(stream) => {
                stream.requests.unbounded_send(request).ok().and(Some(stream))?
            }
        };
        let reply = stream.replies.next().await?.ok()?;
        stream.data_dir.check().ok()?;
        self.state = State::Stream(stream);
        Some(reply)
    }
}

async fn open(peers: &Peers, link: &Link, first: HeartbeatRequest) -> Option<HeartbeatStream> {
    let claims = link.credentials.claims();
    let (requests, waiting) = mpsc::unbounded();
    requests.unbounded_send(first).ok()?;
    let response = HeartbeatsClient::new(link.control_channel()).exchange(waiting).await.ok()?;
    let (metadata, replies, _) = response.into_parts();
    let data_dir = peers.named_data_dir(link.id, &metadata);
    Some(HeartbeatStream { claims, data_dir, requests, replies })
}
