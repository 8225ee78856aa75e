//! Lets a follower, the donor, send a snapshot instead of the leader, so that the leader's disk,
//! CPU and network stay available for clients. Applied entries are committed, so the follower's
//! state is as valid as the leader's.

use std::sync::Arc;
use std::time::Duration;

use kelson_api::etcdserverpb::AlarmType;
use kelson_api::peer::donor_client::DonorClient;
use kelson_api::peer::donor_server::Donor;
use kelson_api::peer::{DonateRequest, SnapshotReply};
use kelson_storage::Reader;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Transfers;
use super::outgoing::{Outgoing, in_time};
use crate::core::progress::Progress;
use crate::core::types::Vote;
use crate::core::wire;
use crate::peers::Peers;

/// A follower that takes longer than this to reach the leader's applied index is too busy to be a
/// donor.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

/// Asks the follower with the longest log to send its state to `receiver`, and returns the
/// receiver's vote. Returns `None` if the leader must send the snapshot itself.
pub(super) async fn ask(
    reader: &Reader,
    peers: &Peers,
    receiver: u64,
    vote: &Vote,
    from: u64,
) -> Option<Vote> {
    // The leader sends the snapshot itself while any member may run etcd, because the members then
    // hold different information about etcd's files.
    if peers.binaries().is_mixed()
        || reader.alarms().iter().any(|it| it.alarm() == AlarmType::Corrupt)
    {
        return None;
    }
    let members = reader.members().into_iter().map(|member| member.id);
    let others = members.filter(|id| ![receiver, vote.leader_id.voted_for].contains(id));
    let links = others.map(|id| peers.link(id)).filter(|link| link.active_since().is_some());
    let ready = links.filter_map(|link| Some((link.acknowledged_at_least(vote, from)?, link)));
    let (_, link) = ready.max_by_key(|(matched, _)| *matched)?;
    let leader = Some(wire::encode_vote(vote));
    let applied = reader.applied().index.max(from);
    let mut donor = DonorClient::new(link.control_channel());
    let reply = donor.donate(DonateRequest { leader, receiver, applied }).await;
    // A failure is usually caused by the receiver, so it is not recorded against the link to the
    // donor.
    let reply = reply.and_then(|reply| peers.check_reply(&link, Ok(reply)));
    let theirs = reply.and_then(|reply| wire::decode_vote(reply.vote.as_ref()));
    let note = |status: &Status| {
        tracing::info!(
            "remote-peer-id" = format!("{:x}", link.id),
            error = status.message(),
            "the follower has not sent its state, so the leader sends its own"
        );
    };
    theirs.inspect_err(note).ok()
}

/// Implements `kelson.peer.Donor`.
pub(crate) struct DonorService {
    pub(crate) transfers: Transfers,
    pub(crate) peers: Peers,
    pub(crate) progress: Arc<Progress>,
}

#[tonic::async_trait]
impl Donor for DonorService {
    async fn donate(
        &self,
        request: Request<DonateRequest>,
    ) -> Result<Response<SnapshotReply>, Status> {
        let Self { transfers, peers, progress } = self;
        peers.check_sender(request.metadata())?;
        let DonateRequest { leader, receiver, applied } = request.into_inner();
        let vote = wire::decode_vote(leader.as_ref())?;
        let reader = &transfers.reader;
        let busy = |_| Status::unavailable("it is sending its state to other members");
        let _send_slot = transfers.send_slots.try_acquire().map_err(busy)?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while reader.applied().index < applied {
            if Instant::now() >= deadline {
                return Err(Status::unavailable("it is behind the leader"));
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
        if reader.members().iter().all(|member| member.id != receiver) {
            return Err(Status::not_found(format!("it knows no member {receiver:x}")));
        }
        let link = peers.link(receiver);
        let outgoing = in_time(Outgoing::open(transfers, &vote, &link)).await?;
        // Check the term after opening the view of the state. Otherwise the view could include
        // entries that the requesting leader lacks.
        if progress.voted_term() != vote.leader_id.term {
            return Err(Status::failed_precondition("it follows another leader"));
        }
        let receiver = format!("{receiver:x}");
        tracing::info!("remote-peer-id" = receiver, "sending the state in the leader's place");
        let theirs = outgoing.send(peers, &link).await?;
        Ok(peers.reply(SnapshotReply { vote: Some(wire::encode_vote(&theirs)) }))
    }
}
