//! The side that has opened the stream.

use std::io;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use http::{Request, StatusCode, header};
use hyper::client::conn::http1::handshake;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kelson_api::Message;
use tokio::io::ReadHalf;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;

use super::codec::{self, Frame, Reader};
use super::{FRAMES, SERVICE, Timing, until_connected, with_keepalives};
use crate::core::connect::{PeerIo, authority_of};
use crate::peers::Peers;
use crate::peers::credentials::SENDER;

/// The move of one stream.
pub(crate) struct Move {
    token: oneshot::Sender<String>,
    moved: oneshot::Receiver<Moved>,
    timing: Timing,
}

struct Moved {
    reader: Reader<ReadHalf<TokioIo<Upgraded>>>,
    /// Stops writing the requests when dropped.
    _writer: JoinSet<io::Result<()>>,
}

impl Move {
    /// [`Move::prepare`] for a stream to another member.
    pub(crate) fn to_member<T: Message + 'static>(
        requests: BoxStream<'static, T>,
        peers: &Peers,
        member: u64,
    ) -> (Self, impl Stream<Item = T> + Send + use<T>) {
        let sender = peers.own_id();
        let timing = Timing::of(peers);
        let peers = peers.clone();
        Self::prepare(requests, sender, async move { peers.connect(member).await }, timing)
    }

    /// Also returns the requests for the gRPC call. `connecting` opens a connection to its receiver, and
    /// names its URL.
    pub(super) fn prepare<T: Message + 'static>(
        requests: BoxStream<'static, T>,
        sender: u64,
        connecting: impl Future<Output = io::Result<(Box<dyn PeerIo>, String)>> + Send + 'static,
        timing: Timing,
    ) -> (Self, impl Stream<Item = T> + Send + 'static) {
        let (token, offered) = oneshot::channel::<String>();
        let (has_moved, moved) = oneshot::channel();
        let delay = timing.move_delay();
        let limit = timing.timeout();
        let upgrading = async move {
            let token = offered.await.ok()?;
            sleep(delay).await;
            let upgrading = async { upgrade(connecting.await?, sender, &token).await };
            let upgraded = timeout(limit, upgrading).await.unwrap_or_else(|late| Err(late.into()));
            upgraded.inspect_err(|error| tracing::debug!(%error, "a stream stays on gRPC")).ok()
        };
        let keepalive_timing = timing.clone();
        let requests = until_connected(requests, upgrading, |connection, rest| {
            tracing::debug!("a stream moves to plain frames");
            let (read_half, write_half) = tokio::io::split(connection);
            let rest = with_keepalives(rest.map(Ok), keepalive_timing, || true);
            let frames = stream::iter([Frame::Keepalive]).chain(rest);
            let mut writer = JoinSet::new();
            writer.spawn(codec::write(write_half, frames).boxed());
            drop(has_moved.send(Moved { reader: Reader::new(read_half), _writer: writer }));
        });
        (Self { token, moved, timing }, requests)
    }

    /// Takes the offer in the response's metadata, if there is one. Returns the replies of the whole stream.
    pub(crate) fn replies<T: Message + Default + 'static>(
        self,
        metadata: &MetadataMap,
        over_grpc: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Status>> {
        let Self { token, mut moved, timing } = self;
        if let Some(offered) = metadata.get(FRAMES).and_then(|value| value.to_str().ok()) {
            drop(token.send(offered.to_owned()));
        }
        let rest = async move { stream::iter(moved.try_recv().ok().map(|it| it.replies(timing))) };
        over_grpc.chain(rest.flatten_stream().flatten()).boxed()
    }
}

impl Moved {
    fn replies<T: Message + Default + 'static>(
        self,
        timing: Timing,
    ) -> BoxStream<'static, Result<T, Status>> {
        let limit = timing.timeout();
        let checks = timing.ticks(limit / 4);
        let replies =
            stream::try_unfold((self, checks), move |(mut moved, mut checks)| async move {
                let mut silent_since = Instant::now();
                loop {
                    tokio::select! {
                        biased;
                        frame = moved.reader.next() => match frame? {
                            Frame::Message(reply) => return Ok(Some((reply, (moved, checks)))),
                            Frame::Keepalive => silent_since = Instant::now(),
                            Frame::End => return Ok(None),
                        },
                        _ = checks.next() => if silent_since.elapsed() >= limit {
                            return Err(Status::unavailable(format!("no keepalive for {limit:?}")));
                        },
                    }
                }
            });
        replies.boxed()
    }
}

async fn upgrade(
    (connection, url): (Box<dyn PeerIo>, String),
    sender: u64,
    token: &str,
) -> io::Result<TokioIo<Upgraded>> {
    let request = Request::get(format!("/{SERVICE}/{token}"))
        .header(header::HOST, authority_of(&url).as_str())
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, FRAMES)
        .header(SENDER, format!("{sender:x}"));
    let request = request.body(Body::empty()).map_err(io::Error::other)?;
    let (mut client, running) =
        handshake(TokioIo::new(connection)).await.map_err(io::Error::other)?;
    let upgrading = async move {
        let response = client.send_request(request).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(io::Error::other(format!("the upgrade got {}", response.status())));
        }
        hyper::upgrade::on(response).await.map_err(io::Error::other)
    };
    let running = async { running.with_upgrades().await.map_err(io::Error::other) };
    let mut connection = TokioIo::new(tokio::try_join!(upgrading, running)?.0);
    codec::write_keepalive(&mut connection).await?;
    codec::read_keepalive(&mut connection).await?;
    Ok(connection)
}
