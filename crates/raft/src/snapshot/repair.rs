//! Sends this member's state to a member whose own state is damaged. The damaged member does not
//! run consensus during the repair, so it requests the state itself, and any member can respond,
//! even without a leader.

use futures::channel::mpsc;
use futures::{FutureExt, SinkExt};
use kelson_api::etcdserverpb::AlarmType;
use kelson_api::peer::repair_server::Repair;
use kelson_api::peer::snapshot_part::Part;
use kelson_api::peer::{FetchRequest, SnapshotHeader, SnapshotPart};
use kelson_storage::{Fatal, Identity, LogId, StateSender};
use tonic::{Request, Response, Status};

use super::outgoing::{header, in_time};
use super::{CHUNK_TIMEOUT, Transfers};
use crate::admission::{Verdict, check_donor};
use crate::core::background::{BackgroundWorker, blocking};
use crate::core::wire;
use crate::peers::admit::record_of;
use crate::storage::state_machine::Raft;

type Parts = mpsc::Sender<Result<SnapshotPart, Status>>;

/// Implements `kelson.peer.Repair`. The service returns `FailedPrecondition` if a retry would not
/// help.
pub(crate) struct RepairService {
    pub(crate) raft: Raft,
    pub(crate) transfers: Transfers,
    pub(crate) identity: Identity,
}

impl RepairService {
    fn check(&self, request: &FetchRequest) -> Result<(), Status> {
        let reader = &self.transfers.reader;
        let member = request.member.clone().unwrap_or_default();
        if request.cluster_id != self.identity.cluster_id {
            return Err(Status::failed_precondition("it belongs to another cluster"));
        }
        if member.id == self.identity.member_id || reader.removed_members().contains(&member.id) {
            return Err(Status::failed_precondition("its cluster has no such other member"));
        }
        let directory = member.storage_uuid[..].try_into();
        let directory = directory.map_err(|_| Status::invalid_argument("it names no directory"))?;
        let suspects = [0, self.identity.member_id];
        let mut alarms = reader.alarms().into_iter();
        if alarms.any(|on| on.alarm() == AlarmType::Corrupt && suspects.contains(&on.member_id)) {
            return Err(Status::unavailable("it has the CORRUPT alarm"));
        }
        // Read the applied index before this member's record of the requester's data directory, so
        // that the record is at least as new as the index.
        let applied = reader.applied();
        let record = record_of(reader, member.id, Some(directory));
        let needed: LogId = wire::decode_log_id(request.applied.as_ref());
        match check_donor(record, applied, needed) {
            Verdict::Serve => Ok(()),
            Verdict::Wait => Err(Status::unavailable(format!(
                "it has applied entry {}, and {} is needed",
                applied.index, needed.index
            ))),
            Verdict::Refuse | Verdict::Fenced(_) => Err(Status::failed_precondition(
                "it does not know this data directory: one of the two was restored or emptied",
            )),
        }
    }
}

#[tonic::async_trait]
impl Repair for RepairService {
    type FetchStream = mpsc::Receiver<Result<SnapshotPart, Status>>;

    async fn fetch(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        let request = request.into_inner();
        self.check(&request)?;
        let Transfers { reader, send_slots, is_simulated, .. } = self.transfers.clone();
        let busy = |_| Status::unavailable("it is sending its state to other members");
        let send_slot = send_slots.try_acquire_owned().map_err(busy)?;
        let size_hint = reader.charged_bytes().unsigned_abs();
        let version = request.transfer_version;
        let open = move || Ok::<_, Fatal>((reader.etcd_marker()?, reader.transfer_to(version)?));
        let opened = in_time(blocking(is_simulated, open).map(|it| it.map_err(failed))).await?;
        let (etcd_marker, state) = opened.map_err(failed)?;
        // Read the vote after opening the view of the state, so that the vote's term is at least
        // that of any leader that committed an entry in the view.
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(failed)?;
        let header = SnapshotHeader { size_hint, ..header(&state, &vote, etcd_marker)? };
        let kept_log = self.transfers.keep_log_after(state.applied().index);
        let state = BackgroundWorker::start(state, is_simulated)?;
        let receiver = format!("{:x}", request.member.unwrap_or_default().id);
        tracing::info!(
            "remote-peer-id" = receiver,
            "sending the state to a member that repairs its own"
        );
        let (mut parts, stream) = mpsc::channel(1);
        let sending = async move {
            let _held = (send_slot, kept_log);
            if let Err(status) = send(header, &state, &mut parts).await {
                tracing::warn!(
                    "remote-peer-id" = receiver,
                    error = status.message(),
                    "failed to send the state"
                );
            }
        };
        tokio::spawn(sending.boxed());
        Ok(Response::new(stream))
    }
}

/// Streams the header and all chunks. On failure, the stream ends without its last chunk, so the
/// receiver detects that the state is incomplete.
async fn send(
    header: SnapshotHeader,
    state: &BackgroundWorker<StateSender>,
    parts: &mut Parts,
) -> Result<(), Status> {
    let mut next = Some(Part::Header(header));
    while let Some(part) = next {
        // Sending has a timeout, because the open view keeps compacted rows on disk, and must be
        // released if the receiver is gone.
        let sent = tokio::time::timeout(
            2 * CHUNK_TIMEOUT,
            parts.send(Ok(SnapshotPart { part: Some(part) })),
        );
        sent.await.map_err(failed)?.map_err(failed)?;
        next =
            in_time(state.step(StateSender::next_chunk)).await?.map_err(failed)?.map(Part::Chunk);
    }
    Ok(())
}

fn failed(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}
