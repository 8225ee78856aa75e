//! Sends snapshots of the whole state to etcd members, and receives snapshots from them. A snapshot
//! is a POST request whose body is a Raft message followed by the database.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use http::{Method, StatusCode};
use http_body_util::StreamBody;
use hyper::body::Frame;
use kelson_etcd_files::{RaftSnapshot, ScratchFile, receive_database};
use kelson_raft::internals::{
    CHUNK_TIMEOUT, CountedTransfer, Direction, Membership, Vote, blocking, codec, install,
    raft_log_id,
};
use kelson_storage::{LogId, Reader, ReceivedState};
use tonic::Status;
use tonic::body::Body;

use super::follow::refuse_leader;
use super::link::{EtcdLink, in_time};
use super::message::{Frames, Kind, Message};
use crate::entry::fits;
use crate::roster::Roster;

/// A snapshot gets the time that it needs at this speed, and `CHUNK_TIMEOUT` more. Unit: bytes per second.
const SLOWEST_RATE: u64 = 256 << 10;

fn failed(error: impl ToString) -> Status {
    Status::data_loss(error.to_string())
}

/// Starts to send a state that includes the entry at `index`, if there is one yet.
pub(super) fn send_in_background(link: &Arc<EtcdLink>, term: u64, index: u64) {
    let local = link.local.clone();
    if local.reader.applied().index < index || link.is_sending_snapshot.swap(true, Ordering::AcqRel)
    {
        return;
    }
    let link = link.clone();
    local.spawn(async move {
        let counters = link.local.peers.link(link.id);
        let _kept_log = link.local.transfers.keep_log_after(index);
        let mut counted = CountedTransfer::begin(&counters, Direction::Outgoing);
        match send(&link, term).await {
            Ok(_) => counted.is_done = true,
            Err(status) => {
                let member = format!("{:x}", link.id);
                let error = status.message();
                tracing::warn!(
                    "remote-peer-id" = member,
                    error,
                    "failed to send database snapshot"
                );
                tokio::time::sleep(link.local.election_timeout).await;
            }
        }
        link.is_sending_snapshot.store(false, Ordering::Release);
    });
}

/// Sends the state, and returns the term of the etcd once it has the state or a newer leader.
pub(super) async fn send(link: &EtcdLink, term: u64) -> Result<u64, Status> {
    let reader = link.local.reader.clone();
    let is_simulated = link.local.is_simulated;
    let made = blocking(is_simulated, move || RaftSnapshot::with_database(&reader)).await;
    let (snapshot, membership, file) = made.map_err(failed)?.map_err(failed)?;
    if !fits(&snapshot.metadata, &codec::decode_membership(membership).map_err(failed)?) {
        return Err(Status::unavailable("a change of members is under way"));
    }
    let index = snapshot.metadata.index;
    let begun = Instant::now();
    tracing::info!(index, "sending database snapshot");
    let from = link.local.identity.member_id;
    let to = link.id;
    let message =
        Message { from, to, snapshot: Some(snapshot), ..Message::new(Kind::Snapshot, term) };
    let chunks = futures::stream::unfold(file.chunks, move |mut chunks| async move {
        let (chunk, chunks) = blocking(is_simulated, move || (chunks.next(), chunks)).await.ok()?;
        Some((chunk?, chunks))
    });
    let bytes = futures::stream::iter([Ok(message.framed())]).chain(chunks);
    let body = Body::new(StreamBody::new(bytes.map(|bytes| bytes.map(Frame::data))));
    let mut answers = link.listen();
    let posting = async {
        link.connect().await?.call(link.request(Method::POST, "/raft/snapshot", body)).await
    };
    let time = CHUNK_TIMEOUT + Duration::from_secs(file.total_bytes / SLOWEST_RATE);
    let answer = in_time(time, posting).await?.map_err(failed)?;
    if answer.status != StatusCode::NO_CONTENT {
        return Err(failed(answer.text()));
    }
    let theirs = answers.first(|answer| {
        let is_accepted = answer.term == term && !answer.reject && answer.index >= index;
        (answer.kind() == Kind::AppendReply && (is_accepted || answer.term > term))
            .then_some(answer.term)
    });
    let theirs = in_time(link.local.request_timeout, theirs).await?;
    if theirs == term {
        link.note_matched(term, index);
    }
    tracing::info!(index, took = ?begun.elapsed(), "sent database snapshot");
    Ok(theirs)
}

/// Receives and installs the state of the leader. `rest` is the body after the message.
pub(super) async fn receive(
    link: &EtcdLink,
    message: Message,
    mut rest: Frames<Body>,
) -> Result<(), Status> {
    let local = &link.local;
    if !super::follow::may_follow(link).await {
        return Err(failed("this member may have lost its data directory"));
    }
    let sent = message.snapshot.ok_or_else(|| failed("the snapshot is missing"))?;
    let vote = Vote::new_committed(message.term, link.id);
    let index = sent.metadata.index;
    let counters = local.peers.link(link.id);
    let mut counted = CountedTransfer::begin(&counters, Direction::Incoming);
    let (mut incoming, slot) = local.transfers.incoming.begin(vote).await?;
    tracing::info!(index, "receiving database snapshot");
    let receiving = async {
        let mut file = ScratchFile::beside(&local.reader).map_err(failed)?;
        while let Some(bytes) = rest.rest(CHUNK_TIMEOUT).await.map_err(failed)? {
            let write = move |bytes: Bytes| file.write(&bytes).map(|()| file);
            file = blocking(local.is_simulated, || write(bytes))
                .await
                .map_err(failed)?
                .map_err(failed)?;
        }
        Ok::<_, Status>(file)
    };
    let file = tokio::select! {
        file = receiving => file?,
        canceled = incoming.canceled() => return Err(canceled),
    };
    let reader = local.reader.clone();
    let own = local.identity.member_id;
    let converting = blocking(local.is_simulated, move || {
        (convert(&reader, file, &sent, message.term, own), slot)
    });
    let (converted, _slot) = converting.await.map_err(failed)?;
    let (received, membership) = converted?;
    tracing::info!(index, "received database snapshot");
    let at = raft_log_id(received.applied());
    let index = received.applied().index;
    let ours = install(&local.raft, &local.transfers, vote, received, at, membership).await?;
    counted.is_done = true;
    if ours == vote {
        link.send(Message { index, ..Message::new(Kind::AppendReply, message.term) });
    }
    refuse_leader(link, message.term, &ours);
    Ok(())
}

/// `term` is that of the leader.
fn convert(
    reader: &Reader,
    file: ScratchFile,
    sent: &RaftSnapshot,
    term: u64,
    own: u64,
) -> Result<(ReceivedState, Membership), Status> {
    let database = file.into_database().map_err(failed)?;
    let content = database.metadata().map_err(failed)?;
    let metadata = &sent.metadata;
    // After a kill, etcd's database may have entries that its log does not yet call committed. They are, and
    // the leader may need this member to find that out again.
    let (roster, applied) = if content.applied.index > metadata.index {
        let roster =
            Roster::of_later_database(sent, &content, database.conf_state().map_err(failed)?);
        let roster = roster.filter(|_| (metadata.term..=term).contains(&content.applied.term));
        let unknown = || {
            failed(format!(
                "the database of the leader has entry {}, but its snapshot names entry {}, and the members \
                 may have changed in between: start the other members, or move leadership to another etcd",
                content.applied.index, metadata.index
            ))
        };
        (roster.ok_or_else(unknown)?, content.applied)
    } else {
        let applied = LogId { term: metadata.term, index: metadata.index };
        (Roster::of_snapshot(sent, &content).map_err(failed)?, applied)
    };
    let (plan, membership) = roster.plan(applied).map_err(failed)?;
    Ok((receive_database(reader, &database, &plan, own).map_err(failed)?, membership))
}
