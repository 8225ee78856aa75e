//! Snapshots, as openraft uses them. The state on disk serves as its own snapshot, so building one
//! copies nothing. A transfer reads the store as of one log index and sends it in chunks, so
//! neither side holds it in memory. The storage crate defines the contents of the chunks.

pub(crate) mod incoming;
pub(crate) mod pace;
pub(crate) mod purge;
pub(crate) mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::SinkExt;
use futures::channel::mpsc;
use kelson_api::peer::{SnapshotHeader, SnapshotPart, SnapshotReply, snapshot_part::Part};
use kelson_storage::log::{DurableIndex, Log};
use kelson_storage::{
    Fatal, LogId, Reader, ReceivedState, StateReceiver, StateSender, TransferError, Upkeep,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tonic::{Status, Streaming};

use crate::core::background::{BackgroundWorker, blocking};
use crate::core::codec;
use crate::core::types::{
    Membership, RaftLogId, Snapshot, SnapshotHandle, SnapshotMeta, StoredMembership, Vote,
    raft_log_id,
};
use crate::core::wire;
use crate::peers::Peers;
use crate::peers::link::{Direction, Link};
use crate::snapshot::incoming::{IncomingSlot, IncomingSnapshot, IncomingSnapshots};
use crate::snapshot::throttle::{Fsyncs, Throttle};
use crate::storage::state_machine::Raft;

/// Maximum number of snapshots sent at a time. They compete with clients for disk and network.
const CONCURRENT_SENDS: usize = 2;
/// Maximum number of chunks read ahead of the network.
const CHUNKS_AHEAD: usize = 4;
/// Maximum time for the receiver's last step, which makes everything durable.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);
/// Longest wait for the receiver to tell which versions of a state it knows.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The receiver gives up after this time without a chunk.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Snapshot transfers from and to this member. Clones share them.
#[derive(Clone)]
pub(crate) struct Transfers {
    reader: Reader,
    log: Log,
    send_slots: Arc<Semaphore>,
    /// The index of each outgoing transfer, including those that wait. The log after it must be
    /// kept.
    outgoing: Arc<Mutex<BTreeMap<u64, u64>>>,
    next_id: Arc<AtomicU64>,
    pub(crate) incoming: IncomingSnapshots,
    is_simulated: bool,
}

/// Keeps the log after the index of one transfer until it is dropped.
pub(crate) struct KeptLog {
    transfers: Transfers,
    id: u64,
}

impl Drop for KeptLog {
    fn drop(&mut self) {
        self.transfers.outgoing.lock().remove(&self.id);
    }
}

impl Transfers {
    pub(crate) fn new(reader: Reader, log: Log, is_simulated: bool) -> Transfers {
        Transfers {
            reader,
            log,
            send_slots: Arc::new(Semaphore::new(CONCURRENT_SENDS)),
            outgoing: Arc::default(),
            next_id: Arc::default(),
            incoming: IncomingSnapshots::new(),
            is_simulated,
        }
    }

    /// The lowest index after which a receiver still needs the log.
    pub(crate) fn lowest_needed_index(&self) -> Option<u64> {
        self.outgoing.lock().values().min().copied()
    }

    /// Makes new transfers wait until the returned permit is dropped.
    #[cfg(test)]
    pub(crate) async fn occupy_send_slots(&self) -> tokio::sync::OwnedSemaphorePermit {
        let all = self.send_slots.clone().acquire_many_owned(CONCURRENT_SENDS as u32);
        all.await.expect("the semaphore is never closed")
    }

    pub(crate) fn keep_log_after(&self, index: u64) -> KeptLog {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.outgoing.lock().insert(id, index);
        KeptLog { transfers: self.clone(), id }
    }
}

/// Sends the current state and returns the receiver's vote. `from` is the index that openraft asked
/// for. The state sent may be newer than that, never older.
pub(crate) async fn send(
    transfers: &Transfers,
    peers: &Peers,
    link: &Link,
    vote: &Vote,
    from: u64,
) -> Result<Vote, Status> {
    // Afterwards openraft continues with the log after `from`. If that part were purged by then,
    // openraft would send a snapshot again, and this could repeat without end.
    let _kept_log = transfers.keep_log_after(from);
    let _send_slot = transfers.send_slots.acquire().await.expect("the semaphore is never closed");
    let mut counted = CountedTransfer::begin(link, Direction::Outgoing);
    let result = stream_state(transfers, peers, link, vote).await;
    counted.is_done = result.is_ok();
    result
}

/// Updates the counters of the link when a transfer begins and when it ends in any way.
pub(crate) struct CountedTransfer<'a> {
    link: &'a Link,
    direction: Direction,
    begun: Instant,
    pub(crate) is_done: bool,
}

impl<'a> CountedTransfer<'a> {
    pub(crate) fn begin(link: &'a Link, direction: Direction) -> Self {
        link.note_snapshot_started(direction);
        CountedTransfer { link, direction, begun: Instant::now(), is_done: false }
    }
}

impl Drop for CountedTransfer<'_> {
    fn drop(&mut self) {
        let took = self.is_done.then(|| self.begun.elapsed());
        self.link.note_snapshot_ended(self.direction, took);
    }
}

async fn stream_state(
    transfers: &Transfers,
    peers: &Peers,
    link: &Link,
    vote: &Vote,
) -> Result<Vote, Status> {
    if link.is_etcd() {
        // Its stand-in reads the state itself, in etcd's format.
        let header = SnapshotHeader { leader: Some(wire::encode_vote(vote)), ..Default::default() };
        let parts = futures::stream::iter([SnapshotPart { part: Some(Part::Header(header)) }]);
        let reply = peers.check_reply(link, link.snapshot().snapshot(parts).await)?;
        return wire::decode_vote(reply.vote.as_ref());
    }
    let begun = Instant::now();
    let reader = transfers.reader.clone();
    let version = link.describe(DESCRIBE_TIMEOUT).await.map_or(0, |it| it.transfer_version);
    let open = move || Ok::<_, Fatal>((reader.etcd_marker()?, reader.transfer_to(version)?));
    let (etcd_marker, transfer) = blocking(transfers.is_simulated, open)
        .await
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(|fatal| Status::internal(fatal.to_string()))?;
    let applied = transfer.applied();
    let header = header(&transfer, vote, etcd_marker)?;
    tracing::info!(index = applied.index, "sending database snapshot");

    let (parts, stream) = mpsc::channel(CHUNKS_AHEAD);
    let transfer = BackgroundWorker::start(transfer, transfers.is_simulated)?;
    let mut client = link.snapshot();
    // If one side ends, so does the other: sending fails on a stream without a receiver.
    let sending = send_chunks(&transfer, header, parts, &transfers.log);
    let (reply, sent) = futures::future::join(client.snapshot(stream), sending).await;
    let reply = peers.check_reply(link, reply)?;
    sent?;
    tracing::info!(index = applied.index, took = ?begun.elapsed(), "sent database snapshot");
    wire::decode_vote(reply.vote.as_ref())
}

pub(crate) fn header(
    transfer: &StateSender,
    vote: &Vote,
    etcd_marker: i64,
) -> Result<SnapshotPart, Status> {
    let Some((membership_log_id, membership)) = transfer.membership() else {
        return Err(Status::internal("the state to be sent has no membership"));
    };
    let header = SnapshotHeader {
        leader: Some(wire::encode_vote(vote)),
        applied: Some(wire::encode_log_id(transfer.applied())),
        membership,
        membership_log_id: Some(wire::encode_log_id(membership_log_id)),
        size_hint: 0,
        etcd_marker,
    };
    Ok(SnapshotPart { part: Some(Part::Header(header)) })
}

/// Reads chunks and passes them to the network with the pauses that the throttle asks for.
async fn send_chunks(
    transfer: &BackgroundWorker<StateSender>,
    header: SnapshotPart,
    mut parts: mpsc::Sender<SnapshotPart>,
    log: &Log,
) -> Result<(), Status> {
    let now = || tokio::time::Instant::now().into_std();
    let gone = |_| Status::internal("the receiver closed the stream");
    let mut throttle = Throttle::begin(Fsyncs::of(&log.stats()), now());
    parts.send(header).await.map_err(gone)?;
    loop {
        let chunk = transfer.step(StateSender::next_chunk).await?;
        let chunk = chunk.map_err(|fatal| Status::internal(fatal.to_string()))?;
        let Some(chunk) = chunk else { return Ok(()) };
        parts.send(SnapshotPart { part: Some(Part::Chunk(chunk)) }).await.map_err(gone)?;
        let pause = throttle.pause(|| Fsyncs::of(&log.stats()), now());
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

/// Receives a snapshot from the leader: writes it next to the local state, verifies it, and has
/// openraft install it. Cancels a transfer that is already in progress.
pub(crate) async fn receive(
    raft: &Raft,
    transfers: &Transfers,
    link: &Link,
    mut parts: Streaming<SnapshotPart>,
) -> Result<SnapshotReply, Status> {
    let mut counted = CountedTransfer::begin(link, Direction::Incoming);
    let Some(Part::Header(header)) = next_part(&mut parts).await? else {
        return Err(Status::invalid_argument("a snapshot begins with a header"));
    };
    let vote = wire::decode_vote(header.leader.as_ref())?;
    let membership = codec::decode_membership(header.membership.clone())
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let membership_log_id = wire::decode_raft_log_id(header.membership_log_id.as_ref());
    let applied = wire::decode_log_id(header.applied.as_ref());
    // The slot for incoming transfers stays taken until the files of this one are deleted or
    // installed.
    let (mut incoming, slot) = transfers.incoming.begin(vote).await?;
    tracing::info!(index = applied.index, "receiving database snapshot");
    let begun = Instant::now();
    let (received, _slot) = receive_state(transfers, &mut parts, &mut incoming, slot).await?;
    if received.applied() != applied {
        return Err(Status::data_loss(
            "the snapshot is not of the position that it was said to be",
        ));
    }
    // openraft uses the membership in the header, and a restart uses the one in the state. They
    // must match.
    let announced = (wire::decode_log_id(header.membership_log_id.as_ref()), header.membership);
    if received.membership() != Some(announced) {
        return Err(Status::data_loss("the snapshot has other members than it was said to have"));
    }
    if header.etcd_marker != 0 {
        let (reader, marker) = (transfers.reader.clone(), header.etcd_marker);
        blocking(transfers.is_simulated, move || Upkeep::of(&reader).keep_etcd_marker(marker))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| Status::internal(error.to_string()))?;
    }
    tracing::info!(index = applied.index, took = ?begun.elapsed(), "received database snapshot");
    let own = install(raft, transfers, vote, received, (membership_log_id, membership)).await?;
    counted.is_done = true;
    Ok(SnapshotReply { vote: Some(wire::encode_vote(&own)) })
}

/// Has openraft install a state from the leader with `vote`. Returns the vote of this member.
pub(crate) async fn install(
    raft: &Raft,
    transfers: &Transfers,
    vote: Vote,
    received: ReceivedState,
    (membership_log_id, membership): (Option<RaftLogId>, Membership),
) -> Result<Vote, Status> {
    let applied = received.applied();
    let meta = SnapshotMeta {
        last_log_id: raft_log_id(applied),
        last_membership: StoredMembership::new(membership_log_id, membership),
    };
    let snapshot = Snapshot { meta, snapshot: SnapshotHandle::Received(Box::new(received)) };
    let response = raft.install_full_snapshot(vote, snapshot).await;
    let response = response.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
    // openraft skips a snapshot if the log has reached its index in the meantime. That part of the
    // log may not be on disk yet, but the leader counts everything acknowledged here as durable.
    let (log, state) = (transfers.log.durable(), transfers.reader.durable_applied());
    let kept =
        tokio::time::timeout(FINISH_TIMEOUT, wait_until_durable(&log, &state, applied.index)).await;
    kept.map_err(|_| Status::deadline_exceeded("the log does not become durable"))?;
    Ok(response.vote)
}

/// Waits until the log or the state is durable up to `index`.
async fn wait_until_durable(log: &DurableIndex, state: &watch::Receiver<LogId>, index: u64) {
    while log.index() < index && state.borrow().index < index {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn next_part(parts: &mut Streaming<SnapshotPart>) -> Result<Option<Part>, Status> {
    let late = || Status::deadline_exceeded("the snapshot stopped coming");
    let part = tokio::time::timeout(CHUNK_TIMEOUT, parts.message()).await;
    match part.unwrap_or_else(|_| Err(late()))? {
        None => Ok(None),
        Some(SnapshotPart { part: Some(part) }) => Ok(Some(part)),
        Some(SnapshotPart { part: None }) => {
            Err(Status::invalid_argument("an empty part of a snapshot"))
        }
    }
}

/// The resources of an incoming transfer. The files are dropped before the slot is released.
struct IncomingFiles {
    receiver: Option<StateReceiver>,
    slot: Option<IncomingSlot>,
}

/// Writes the chunks as they arrive. A newer transfer can cancel this one until the last chunk has
/// arrived; after that only local work remains.
async fn receive_state(
    transfers: &Transfers,
    parts: &mut Streaming<SnapshotPart>,
    incoming: &mut IncomingSnapshot,
    slot: IncomingSlot,
) -> Result<(ReceivedState, IncomingSlot), Status> {
    let files = IncomingFiles { receiver: None, slot: Some(slot) };
    let files = BackgroundWorker::start(files, transfers.is_simulated)?;
    tokio::select! {
        received = receive_chunks(&transfers.reader, parts, &files) => received?,
        canceled = incoming.canceled() => return Err(canceled),
    }
    let late = || Status::deadline_exceeded("the snapshot could not be made durable in time");
    let finished = tokio::time::timeout(FINISH_TIMEOUT, files.step(finish)).await;
    finished.unwrap_or_else(|_| Err(late()))?.map_err(invalid_state)
}

fn invalid_state(error: TransferError) -> Status {
    Status::data_loss(error.to_string())
}

async fn receive_chunks(
    reader: &Reader,
    parts: &mut Streaming<SnapshotPart>,
    files: &BackgroundWorker<IncomingFiles>,
) -> Result<(), Status> {
    let reader = reader.clone();
    let create_receiver = move |files: &mut IncomingFiles| {
        files.receiver = Some(Upkeep::of(&reader).receive()?);
        Ok::<(), TransferError>(())
    };
    files.step(create_receiver).await?.map_err(invalid_state)?;
    while let Some(part) = next_part(parts).await? {
        let Part::Chunk(chunk) = part else {
            return Err(Status::invalid_argument("a second header in a snapshot"));
        };
        let take = |files: &mut IncomingFiles| match &mut files.receiver {
            Some(receiver) => receiver.take(chunk),
            None => Err(TransferError::Incomplete),
        };
        files.step(take).await?.map_err(invalid_state)?;
    }
    Ok(())
}

/// Verifies the received state and makes it durable. If the last chunk is missing, this fails and
/// the files are deleted.
fn finish(files: &mut IncomingFiles) -> Result<(ReceivedState, IncomingSlot), TransferError> {
    let (Some(receiver), Some(slot)) = (files.receiver.take(), files.slot.take()) else {
        return Err(TransferError::Incomplete);
    };
    // On failure the files are deleted before this returns, and only then is the slot released.
    let received = receiver.finish()?;
    Ok((received, slot))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_state_is_answered_for_when_the_log_or_the_state_has_it_on_disk() {
        let (log, written) = DurableIndex::manual(8);
        let (checkpoint, state) = watch::channel(LogId { index: 5, ..LogId::default() });
        assert!(wait_until_durable(&log, &state, 8).now_or_never().is_some());
        assert!(wait_until_durable(&log, &state, 9).now_or_never().is_none());
        written.publish(9);
        assert!(wait_until_durable(&log, &state, 9).now_or_never().is_some());
        checkpoint.send_replace(LogId { index: 20, ..LogId::default() });
        assert!(wait_until_durable(&log, &state, 20).now_or_never().is_some());
    }
}
