//! Brings a leader's heartbeats to one member. They travel on a stream while all goes well. After any failure,
//! and whenever the credentials change, the next one is a call of its own, whose refusal has the reason.
//! So is one whose answer is late, because the stream's connection may have failed in silence.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::{Either, select};
use futures::stream::BoxStream;
use kelson_api::peer::heartbeats_client::HeartbeatsClient;
use kelson_api::peer::{AppendReply, AppendRequest, HeartbeatReply, HeartbeatRequest};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::frames::Move;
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
    /// The reply to the last call has offered a stream.
    Offered,
    Stream(Box<HeartbeatStream>),
}

struct HeartbeatStream {
    /// Those in the metadata of the stream.
    claims: Claims,
    data_dir: NamedDataDir,
    requests: mpsc::UnboundedSender<HeartbeatRequest>,
    replies: BoxStream<'static, Result<HeartbeatReply, Status>>,
}

impl HeartbeatClient {
    pub(super) fn new(peers: Peers, link: Arc<Link>) -> Self {
        Self { peers, link, state: State::Calls }
    }

    /// Dropping the future closes the stream, so a late reply is not taken for that to the next heartbeat.
    pub(super) async fn send(
        &mut self,
        append: AppendRequest,
        patience: Duration,
    ) -> Result<Response<AppendReply>, Status> {
        let link = Arc::clone(&self.link);
        let acknowledged = link.acknowledged();
        let request = HeartbeatRequest { append: Some(append.clone()), acknowledged };
        let call = async {
            let mut request = Request::new(append);
            request.metadata_mut().insert(ACKNOWLEDGED, acknowledged.into());
            link.control().heartbeat(request).await
        };
        let answer = first_answer(self.send_on_stream(request), call, patience).await;
        let is_unwatched = matches!(&answer, Either::Left(reply) if reply.is_unwatched);
        link.is_unwatched.store(is_unwatched, Ordering::Relaxed);
        let reply = match answer {
            Either::Left(reply) => return Ok(Response::new(reply.append.unwrap_or_default())),
            Either::Right(reply) => reply?,
        };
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

/// The reply on the stream, or else that to `call`, which begins when the stream has failed or is late.
async fn first_answer<S, C>(
    on_stream: impl Future<Output = Option<S>>,
    call: impl Future<Output = Result<C, Status>>,
    patience: Duration,
) -> Either<S, Result<C, Status>> {
    let mut on_stream = pin!(on_stream);
    let mut call = pin!(call);
    let reply = match timeout(patience, &mut on_stream).await {
        Ok(reply) => reply,
        Err(_) => match select(on_stream, call.as_mut()).await {
            Either::Left((reply, _)) => reply,
            Either::Right((Ok(reply), _)) => return Either::Right(Ok(reply)),
            Either::Right((failure, on_stream)) => {
                return on_stream.await.map_or(Either::Right(failure), Either::Left);
            }
        },
    };
    match reply {
        Some(reply) => Either::Left(reply),
        None => Either::Right(call.await),
    }
}

async fn open(peers: &Peers, link: &Link, first: HeartbeatRequest) -> Option<HeartbeatStream> {
    let claims = link.credentials.claims();
    let (requests, waiting) = mpsc::unbounded();
    requests.unbounded_send(first).ok()?;
    let (to_frames, waiting) = Move::to_member(waiting.boxed(), peers, link.id);
    let response = HeartbeatsClient::new(link.control_channel()).exchange(waiting).await.ok()?;
    let (metadata, replies, _) = response.into_parts();
    let data_dir = peers.named_data_dir(link.id, &metadata);
    Some(HeartbeatStream {
        claims,
        data_dir,
        requests,
        replies: to_frames.replies(&metadata, replies),
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_heartbeat_takes_both_ways_and_the_first_answer_counts() {
        let ms = Duration::from_millis;
        // When each way ends, and whether with an answer. Then whose answer counts, and when.
        for (stream, call, expected) in [
            ((10, true), (10, true), ("stream", 10)),
            ((10, false), (10, true), ("call", 20)),
            ((700, true), (700, true), ("stream", 700)),
            ((9000, true), (10, true), ("call", 460)),
            ((700, true), (10, false), ("stream", 700)),
            ((700, false), (700, true), ("call", 1150)),
            ((700, false), (10, false), ("none", 700)),
        ] {
            let way = async |(millis, is_answered): (u64, bool)| {
                sleep(ms(millis)).await;
                is_answered.then_some(())
            };
            let call = async { way(call).await.ok_or_else(|| Status::unavailable("")) };
            let begun = Instant::now();
            let first = match first_answer(way(stream), call, ms(450)).await {
                Either::Left(()) => "stream",
                Either::Right(answer) => answer.map_or("none", |()| "call"),
            };
            assert_eq!((first, begun.elapsed().as_millis()), expected);
        }
    }
}
