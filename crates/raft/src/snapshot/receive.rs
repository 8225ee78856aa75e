//! Receives a snapshot from another member: writes it next to the local state, verifies it, and has
//! openraft install it. A separate task does this work, and the RPC handlers only pass their chunks
//! to that task, so a transfer survives a broken connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::peer::snapshot_part::Part;
use kelson_api::peer::{SnapshotHeader, SnapshotPart, SnapshotReply, TransferPosition};
use kelson_storage::log::DurableIndex;
use kelson_storage::{
    LogId, Reader, ReceivedState, StateReceiver, StoreMaintenance, TransferError,
};
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

use super::incoming::{IncomingSlot, IncomingSnapshot};
use super::outgoing::in_time;
use super::{CHUNK_TIMEOUT, CountedTransfer, Transfers};
use crate::core::background::{BackgroundWorker, blocking};
use crate::core::types::{
    Membership, RaftLogId, Snapshot, SnapshotHandle, SnapshotMeta, StoredMembership, Vote,
    raft_log_id,
};
use crate::core::{codec, wire};
use crate::peers::link::{Direction, Link};
use crate::storage::state_machine::Raft;

/// Longest time without progress in the receiver's last step, which makes everything durable.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);

/// A chunk with its sequence number. `None` marks the end of the transfer.
type Numbered = (u64, Option<Bytes>);

/// The handle to the task that receives one snapshot.
#[derive(Clone)]
pub(super) struct Reception {
    id: u64,
    chunks: mpsc::Sender<Numbered>,
    /// Number of the chunk that the task needs next.
    next: Arc<AtomicU64>,
    /// The result of the transfer, once it has ended. On success, it holds this member's vote.
    result: watch::Receiver<Option<Result<Vote, Status>>>,
}

/// The receiving task's end of a [`Reception`].
struct Chunks {
    arriving: mpsc::Receiver<Numbered>,
    next: Arc<AtomicU64>,
}

/// Handles one snapshot RPC. An RPC that begins a new transfer cancels the transfer in progress.
pub(crate) async fn receive(
    raft: &Raft,
    transfers: &Transfers,
    link: Arc<Link>,
    mut parts: Streaming<SnapshotPart>,
) -> Result<SnapshotReply, Status> {
    let late = |_| Status::deadline_exceeded("the snapshot has not begun");
    let first = tokio::time::timeout(CHUNK_TIMEOUT, parts.message()).await.map_err(late)??;
    let Some(Part::Header(header)) = first.and_then(|first| first.part) else {
        return Err(Status::invalid_argument("a snapshot begins with a header"));
    };
    let Some(TransferPosition { id, chunk }) = header.position else {
        return Err(Status::invalid_argument("a snapshot names its transfer"));
    };
    let known = transfers.resumable.lock().clone().filter(|known| known.id == id);
    let reception = match known {
        Some(reception) => reception,
        None if chunk > 0 => return Err(Status::aborted("the transfer cannot be resumed")),
        None => Reception::begin(raft, transfers, link, id, header),
    };
    let mut result = reception.result.clone();
    let ended = async move {
        let gone = |_| Status::internal("the task that receives the snapshot is gone");
        result.wait_for(Option::is_some).await.map_err(gone)?.clone().expect("it has ended")
    };
    let own = tokio::select! {
        biased;
        own = ended => own?,
        Err(broken) = reception.pass(parts, chunk) => return Err(broken),
    };
    Ok(SnapshotReply { vote: Some(wire::encode_vote(&own)) })
}

impl Reception {
    fn begin(
        raft: &Raft,
        transfers: &Transfers,
        link: Arc<Link>,
        id: u64,
        header: SnapshotHeader,
    ) -> Self {
        let (chunks, arriving) = mpsc::channel(1);
        let (end, result) = watch::channel(None);
        let reception = Self { id, chunks, next: Arc::default(), result };
        // This clone keeps the task's channel open when the RPC fails, so that another RPC can
        // resume the transfer.
        let copy = reception.clone();
        let chunks = Chunks { arriving, next: reception.next.clone() };
        let raft = raft.clone();
        let transfers = transfers.clone();
        tokio::spawn(async move {
            let mut counted = CountedTransfer::begin(&link, Direction::Incoming);
            let result = receive_and_install(&raft, &transfers, header, chunks, copy).await;
            counted.is_done = result.is_ok();
            if let Err(status) = &result {
                tracing::warn!(
                    "remote-peer-id" = format!("{:x}", link.id),
                    error = status.message(),
                    "failed to receive database snapshot"
                );
            }
            drop(counted);
            end.send_replace(Some(result));
        });
        reception
    }

    /// The position at which the sender can resume the transfer; `None` if the transfer has failed.
    pub(super) fn position(&self) -> Option<TransferPosition> {
        let has_failed = matches!(*self.result.borrow(), Some(Err(_)));
        let chunk = self.next.load(Ordering::Relaxed);
        (!has_failed).then_some(TransferPosition { id: self.id, chunk })
    }

    /// Passes the chunks of one RPC to the receiving task. `first` is the number of the first
    /// chunk.
    async fn pass(&self, mut parts: Streaming<SnapshotPart>, first: u64) -> Result<(), Status> {
        for number in first..u64::MAX {
            let chunk = match parts.message().await? {
                Some(SnapshotPart { part: Some(Part::Chunk(chunk)) }) => Some(chunk),
                Some(_) => return Err(Status::invalid_argument("a snapshot goes on with chunks")),
                None => None,
            };
            let is_end = chunk.is_none();
            if self.chunks.send((number, chunk)).await.is_err() || is_end {
                break;
            }
        }
        Ok(())
    }
}

impl Chunks {
    /// Returns the next chunk, and skips duplicates: a broken RPC may still deliver chunks that the
    /// resumed RPC delivers too.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let arrived = tokio::time::timeout(CHUNK_TIMEOUT, self.arriving.recv()).await;
            let Ok(Some((number, chunk))) = arrived else {
                return Err(Status::deadline_exceeded("the snapshot stopped coming"));
            };
            if number == self.next.load(Ordering::Relaxed) {
                self.next.fetch_add(chunk.is_some().into(), Ordering::Relaxed);
                return Ok(chunk);
            }
        }
    }
}

async fn receive_and_install(
    raft: &Raft,
    transfers: &Transfers,
    header: SnapshotHeader,
    chunks: Chunks,
    resumable: Reception,
) -> Result<Vote, Status> {
    let vote = wire::decode_vote(header.leader.as_ref())?;
    let membership = codec::decode_membership(header.membership.clone())
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let membership_log_id = wire::decode_raft_log_id(header.membership_log_id.as_ref());
    let applied = wire::decode_log_id(header.applied.as_ref());
    // The slot for incoming transfers stays taken until the files of this one are deleted or
    // installed.
    let (incoming, slot) = in_time(transfers.incoming.begin(vote)).await?;
    *transfers.resumable.lock() = Some(resumable);
    tracing::info!(index = applied.index, "receiving database snapshot");
    let begun = Instant::now();
    // Measure the free space before the transfer uses some of it.
    let disk = transfers.reader.disk_space();
    let lacking = disk.map_or(0, |disk| disk.lacks_for_state(header.size_hint));
    let received = receive_state(transfers, chunks, incoming, slot).await;
    let (received, _slot) = received.map_err(|status| with_room_needed(status, lacking))?;
    if received.applied() != applied {
        return Err(Status::data_loss(
            "the snapshot is not of the position that it was said to be",
        ));
    }
    // openraft uses the membership in the header, and a restart uses the membership in the state,
    // so the two must match.
    let announced = (wire::decode_log_id(header.membership_log_id.as_ref()), header.membership);
    if received.membership() != Some(announced) {
        return Err(Status::data_loss("the snapshot has other members than it was said to have"));
    }
    if header.etcd_marker != 0 {
        let reader = transfers.reader.clone();
        let marker = header.etcd_marker;
        blocking(transfers.is_simulated, move || {
            StoreMaintenance::of(&reader).keep_etcd_marker(marker)
        })
        .await
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(|error| Status::internal(error.to_string()))?;
    }
    tracing::info!(index = applied.index, took = ?begun.elapsed(), "received database snapshot");
    install(raft, transfers, vote, received, membership_log_id, membership).await
}

/// Adds to the error how much more disk space the snapshot needs, if any. The member keeps its
/// current state in the meantime, and the leader retries.
fn with_room_needed(status: Status, lacking: u64) -> Status {
    if lacking == 0 {
        return status;
    }
    let mib = lacking.div_ceil(1 << 20);
    let advice =
        format!("it needs {mib} MiB more on its disk to catch up, and keeps its state until then");
    Status::new(status.code(), format!("{}: {advice}", status.message()))
}

const DURABLE_POLL: Duration = Duration::from_millis(5);

/// Has openraft install a snapshot from the leader with `vote`. Returns the vote of this member.
pub async fn install(
    raft: &Raft,
    transfers: &Transfers,
    vote: Vote,
    received: ReceivedState,
    membership_log_id: Option<RaftLogId>,
    membership: Membership,
) -> Result<Vote, Status> {
    let applied = received.applied();
    let meta = SnapshotMeta {
        last_log_id: raft_log_id(applied),
        last_membership: StoredMembership::new(membership_log_id, membership),
    };
    let snapshot = Snapshot { meta, snapshot: SnapshotHandle::Received(Box::new(received)) };
    let response = raft.install_full_snapshot(vote, snapshot).await;
    let response = response.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
    if response.vote != vote {
        // This member follows a later leader. Return immediately, so that this transfer does not
        // delay that leader's snapshot.
        return Ok(response.vote);
    }
    // openraft skips a snapshot if the log has reached its index in the meantime. That part of the
    // log may not be on disk yet, but the leader counts everything acknowledged here as durable.
    let log = transfers.log.durable();
    let state = transfers.reader.durable_applied();
    let durable = async {
        wait_until_durable(&log, &state, applied.index).await;
        // An earlier transfer of the same state may still be writing that state to etcd's files.
        while transfers.log.has_copy() && log.index() < applied.index {
            tokio::time::sleep(DURABLE_POLL).await;
        }
    };
    let kept = tokio::time::timeout(FINISH_TIMEOUT, durable).await;
    kept.map_err(|_| Status::deadline_exceeded("the log does not become durable"))?;
    Ok(response.vote)
}

/// Waits until the log or the state is durable up to `index`.
async fn wait_until_durable(log: &DurableIndex, state: &watch::Receiver<LogId>, index: u64) {
    while log.index() < index && state.borrow().index < index {
        tokio::time::sleep(DURABLE_POLL).await;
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
    chunks: Chunks,
    mut incoming: IncomingSnapshot,
    slot: IncomingSlot,
) -> Result<(ReceivedState, IncomingSlot), Status> {
    let files = IncomingFiles { receiver: None, slot: Some(slot) };
    let files = BackgroundWorker::start(files, transfers.is_simulated)?;
    tokio::select! {
        received = receive_chunks(&transfers.reader, chunks, &files) => received?,
        canceled = incoming.canceled() => return Err(canceled),
    }
    let (report, progress) = watch::channel(());
    while_progressing(files.step(move |files| finish(files, &report)), progress)
        .await?
        .map_err(invalid_state)
}

/// Runs `work`, and fails only if [`FINISH_TIMEOUT`] passes without a progress report.
async fn while_progressing<T>(
    work: impl Future<Output = Result<T, Status>>,
    mut progress: watch::Receiver<()>,
) -> Result<T, Status> {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            Ok(()) = progress.changed() => {}
            () = tokio::time::sleep(FINISH_TIMEOUT) => return Err(Status::deadline_exceeded("the check of the snapshot makes no progress")),
        }
    }
}

fn invalid_state(error: TransferError) -> Status {
    Status::data_loss(error.to_string())
}

async fn receive_chunks(
    reader: &Reader,
    mut chunks: Chunks,
    files: &BackgroundWorker<IncomingFiles>,
) -> Result<(), Status> {
    let reader = reader.clone();
    let create_receiver = move |files: &mut IncomingFiles| {
        files.receiver = Some(StoreMaintenance::of(&reader).receive()?);
        Ok::<(), TransferError>(())
    };
    in_time(files.step(create_receiver)).await?.map_err(invalid_state)?;
    while let Some(chunk) = chunks.next().await? {
        let take = |files: &mut IncomingFiles| match &mut files.receiver {
            Some(receiver) => receiver.take(chunk),
            None => Err(TransferError::Incomplete),
        };
        in_time(files.step(take)).await?.map_err(invalid_state)?;
    }
    Ok(())
}

/// Verifies the received state and makes it durable. If the last chunk is missing, this fails and
/// the files are deleted.
fn finish(
    files: &mut IncomingFiles,
    report: &watch::Sender<()>,
) -> Result<(ReceivedState, IncomingSlot), TransferError> {
    let (Some(receiver), Some(slot)) = (files.receiver.take(), files.slot.take()) else {
        return Err(TransferError::Incomplete);
    };
    // A failed `finish` deletes the files while this function still holds the slot.
    let received = receiver.finish_with_progress(|_| report.send_replace(()))?;
    Ok((received, slot))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_check_fails_only_without_progress() {
        for (pause, is_done) in [(FINISH_TIMEOUT / 2, true), (FINISH_TIMEOUT * 2, false)] {
            let (report, progress) = watch::channel(());
            let work = async {
                for _ in 0..10 {
                    tokio::time::sleep(pause).await;
                    report.send_replace(());
                }
                Ok(())
            };
            assert_eq!(while_progressing(work, progress).await.is_ok(), is_done);
        }
    }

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
