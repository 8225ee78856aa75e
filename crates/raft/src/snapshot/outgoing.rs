//! Sends a snapshot to another member. After a broken connection, the transfer resumes at the first
//! chunk that the receiver lacks.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{FutureExt, SinkExt};
use kelson_api::peer::{
    DescribeReply, SnapshotHeader, SnapshotPart, TransferPosition, snapshot_part::Part,
};
use kelson_storage::{Fatal, StateSender};
use tokio::time::Instant;
use tonic::Status;

use super::{CHUNK_TIMEOUT, Transfers};
use crate::core::background::{BackgroundWorker, blocking};
use crate::core::types::Vote;
use crate::core::wire;
use crate::peers::Peers;
use crate::peers::link::Link;

/// Maximum number of chunks read ahead of the network.
const CHUNKS_AHEAD: usize = 4;
/// How many bytes of the most recent chunks are kept for resending. This exceeds what HTTP/2's flow
/// control window and the queues on both sides can hold.
const RECENT_BYTES: usize = 24 << 20;
/// The timeout of a `Describe` RPC to the receiver.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before each attempt to ask the receiver where the transfer can resume.
const RESUME_PAUSE: Duration = Duration::from_millis(200);

/// Queries the member with a `Describe` RPC. The reply includes the newest snapshot format that the
/// member can receive.
pub(super) async fn describe(link: &Link) -> Result<DescribeReply, Status> {
    let described = link.describe(DESCRIBE_TIMEOUT).await;
    described.ok_or_else(|| Status::unavailable("the member does not answer"))
}

pub(crate) fn header(
    transfer: &StateSender,
    vote: &Vote,
    etcd_marker: i64,
) -> Result<SnapshotHeader, Status> {
    let Some((membership_log_id, membership)) = transfer.membership() else {
        return Err(Status::internal("the state to be sent has no membership"));
    };
    Ok(SnapshotHeader {
        leader: Some(wire::encode_vote(vote)),
        applied: Some(wire::encode_log_id(transfer.applied())),
        membership,
        membership_log_id: Some(wire::encode_log_id(membership_log_id)),
        size_hint: 0,
        etcd_marker,
        position: None,
    })
}

/// One outgoing snapshot transfer, which may span several consecutive connections.
pub(super) struct Outgoing {
    id: u64,
    header: SnapshotHeader,
    state: BackgroundWorker<StateSender>,
    /// The most recent chunks, kept for resending. `first_recent` is the number of the first of
    /// them, and `recent_bytes` is their total size.
    recent: VecDeque<Bytes>,
    first_recent: u64,
    recent_bytes: usize,
}

impl Outgoing {
    /// Opens a consistent view of the state, to be sent to the member at `link` on behalf of the
    /// leader with `vote`.
    pub(super) async fn open(
        transfers: &Transfers,
        vote: &Vote,
        link: &Link,
    ) -> Result<Self, Status> {
        let reader = transfers.reader.clone();
        let size_hint = reader.charged_bytes().unsigned_abs();
        let version = describe(link).await?.transfer_version;
        let open = move || Ok::<_, Fatal>((reader.etcd_marker()?, reader.transfer_to(version)?));
        let (etcd_marker, state) =
            blocking(transfers.is_simulated, open).await.map_err(internal)?.map_err(internal)?;
        Ok(Self {
            id: state.id(),
            header: SnapshotHeader { size_hint, ..header(&state, vote, etcd_marker)? },
            state: BackgroundWorker::start(state, transfers.is_simulated)?,
            recent: VecDeque::new(),
            first_recent: 0,
            recent_bytes: 0,
        })
    }

    /// Sends the snapshot, resuming after broken connections, and returns the receiver's vote.
    pub(super) async fn send(mut self, peers: &Peers, link: &Link) -> Result<Vote, Status> {
        let mut chunk = 0;
        let mut progressed = Instant::now();
        loop {
            let (parts, stream) = mpsc::channel(CHUNKS_AHEAD);
            let mut client = link.snapshot();
            // If the RPC ends, `feed` ends too, because sending fails on a stream without a
            // receiver.
            let (reply, ()) =
                futures::try_join!(client.snapshot(stream).map(Ok), self.feed(parts, chunk, link))?;
            let broken = match peers.check_reply(link, reply) {
                Ok(reply) => return wire::decode_vote(reply.vote.as_ref()),
                Err(status) => status,
            };
            match self.resume_position(link).await {
                Some(lacked) if lacked > chunk => (chunk, progressed) = (lacked, Instant::now()),
                Some(_) if progressed.elapsed() < CHUNK_TIMEOUT => {}
                _ => return Err(broken),
            }
            tracing::info!(chunk, error = broken.message(), "resuming the database snapshot");
        }
    }

    /// Asks the receiver for the next chunk that it needs. Returns `None` if the transfer cannot be
    /// resumed.
    async fn resume_position(&self, link: &Link) -> Option<u64> {
        let deadline = Instant::now() + CHUNK_TIMEOUT;
        while Instant::now() < deadline {
            tokio::time::sleep(RESUME_PAUSE).await;
            if let Some(described) = link.describe(DESCRIBE_TIMEOUT).await {
                let TransferPosition { id, chunk } = described.incoming?;
                return (id == self.id && chunk >= self.first_recent).then_some(chunk);
            }
        }
        None
    }

    /// Sends the header and the chunks from number `first` on. Fails if the state cannot be read,
    /// or if the receiver makes no progress.
    async fn feed(
        &mut self,
        mut parts: mpsc::Sender<SnapshotPart>,
        first: u64,
        link: &Link,
    ) -> Result<(), Status> {
        let position = Some(TransferPosition { id: self.id, chunk: first });
        let header = Part::Header(SnapshotHeader { position, ..self.header.clone() });
        let mut part = header;
        let mut number = first;
        loop {
            tokio::select! {
                biased;
                sent = parts.send(SnapshotPart { part: Some(part) }) => if sent.is_err() { break },
                error = stall(link) => return Err(error),
            }
            let Some(chunk) = self.chunk(number).await? else { break };
            part = Part::Chunk(chunk);
            number += 1;
        }
        Ok(())
    }

    /// Returns the chunk with this number, which must be a recent chunk or the next unread one.
    /// Returns `None` after the last chunk.
    async fn chunk(&mut self, number: u64) -> Result<Option<Bytes>, Status> {
        if let Some(chunk) = self.recent.get((number - self.first_recent) as usize) {
            return Ok(Some(chunk.clone()));
        }
        let chunk = in_time(self.state.step(StateSender::next_chunk)).await?;
        let Some(chunk) = chunk.map_err(internal)? else { return Ok(None) };
        while self.recent_bytes > RECENT_BYTES
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.len();
            self.first_recent += 1;
        }
        self.recent_bytes += chunk.len();
        self.recent.push_back(chunk.clone());
        Ok(Some(chunk))
    }
}

/// Returns an error once the receiver's position has stopped advancing. A timeout on sending would
/// not work, because a link that is merely slow can keep HTTP/2's flow control window closed for
/// longer.
async fn stall(link: &Link) -> Status {
    let mut last = None;
    loop {
        tokio::time::sleep(if last.is_none() { DESCRIBE_TIMEOUT } else { CHUNK_TIMEOUT }).await;
        let position = link.describe(DESCRIBE_TIMEOUT).await.and_then(|reply| reply.incoming);
        if last.replace(position) == Some(position) {
            return Status::deadline_exceeded("the receiver of the snapshot makes no progress");
        }
    }
}

/// Limits local disk work to [`CHUNK_TIMEOUT`], the time for which the receiver waits for a chunk.
pub(super) async fn in_time<T>(work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded("the state cannot be read or written in time");
    tokio::time::timeout(CHUNK_TIMEOUT, work).await.map_err(late)?
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}
