//! The leader's part of a snapshot transfer: it retains the log, and chooses the member that sends
//! the state.

use kelson_api::peer::{SnapshotHeader, SnapshotPart, snapshot_part::Part};
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;
use tonic::Status;

use super::outgoing::{Outgoing, describe};
use super::{CountedTransfer, Transfers, donor};
use crate::core::names::member_name;
use crate::core::types::{TypeConfig, Vote};
use crate::core::wire;
use crate::peers::Peers;
use crate::peers::link::{Direction, Link};

/// Sends the current state to the member at `link`, directly or through a donor, and returns the
/// receiver's vote. `from` is the index that openraft requested. The state that is sent may be
/// newer than that index, but never older.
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
    let theirs = if link.is_etcd() {
        // The etcd adapter reads the state itself, in etcd's format, so only the header is sent.
        let header = SnapshotHeader { leader: Some(wire::encode_vote(vote)), ..Default::default() };
        let parts = futures::stream::iter([SnapshotPart { part: Some(Part::Header(header)) }]);
        let reply = peers.check_reply(link, link.snapshot().snapshot(parts).await)?;
        wire::decode_vote(reply.vote.as_ref())?
    } else {
        // Check that the receiver responds before asking a follower to send it a snapshot.
        describe(link).await?;
        let index = transfers.reader.applied().index;
        let begun = Instant::now();
        tracing::info!(index, "sending database snapshot");
        let theirs = match donor::ask(&transfers.reader, peers, link.id, vote, from).await {
            Some(theirs) => theirs,
            None => Outgoing::open(transfers, vote, link).await?.send(peers, link).await?,
        };
        tracing::info!(index, took = ?begun.elapsed(), "sent database snapshot");
        theirs
    };
    counted.is_done = true;
    tracing::info!(
        event = "snapshot",
        "remote-peer-id" = format!("{:x}", link.id),
        detail = format!(
            "{} received a snapshot, because the log entries that it needed were purged",
            member_name(&transfers.reader, link.id)
        ),
        "sent merged snapshot"
    );
    Ok(theirs)
}

/// Sends a snapshot instead of the log to a member that cannot apply a revision raise (the jump of
/// the revision after a restore or recovery). This is needed if the replication stream, which
/// begins with `first`, would contain the raise. Kelson 0.4.0 skips that command, so its revisions
/// would differ from then on. For a member that runs etcd, the adapter makes this decision itself.
pub(crate) async fn send_instead_of_raise(
    transfers: &Transfers,
    peers: &Peers,
    link: &Link,
    first: &AppendEntriesRequest<TypeConfig>,
) -> Result<(), Status> {
    let previous = first.prev_log_id.map_or(0, |id| id.index + 1);
    let raise = transfers.reader.raised().map_or(0, |raised| raised.index);
    if raise <= previous || link.is_etcd() {
        return Ok(());
    }
    let member = describe(link).await?;
    if !member.applies_raises && member.durable_index < raise {
        send(transfers, peers, link, &first.vote, previous).await?;
    }
    Ok(())
}
