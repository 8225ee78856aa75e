//! Passes the messages of an etcd leader or candidate to openraft. No response is sent before the
//! vote or the entries that it acknowledges are on disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::Method;
use kelson_etcd_files::{CONF_CHANGE, RaftEntry};
use kelson_raft::internals::{
    Entry, Vote, abort, followed, memberships, raft_log_id, wait_until_written,
};
use kelson_storage::LogId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use prost::Message as _;

use super::link::{EtcdLink, SILENCE};
use super::member::Local;
use super::message::{CAMPAIGN_TRANSFER, Kind, Message};
use super::queue;
use crate::entry::MembersAt;

/// Waiting entries are appended together, up to this size.
const APPEND_BYTES: usize = 4 << 20;

/// Appends the entries of all leaders, one message after the other, so that the log does not change
/// between a look at it and the append.
pub(super) async fn append_all(mut messages: queue::Receiver<(Arc<EtcdLink>, Message)>) {
    let mut next = messages.next().await;
    while let Some((link, mut message)) = next.take() {
        let mut bytes = message.encoded_len();
        while let Some((other, mut more)) = messages.waiting() {
            let last = message.entries.last().map_or(previous(&message), id_of);
            let continues =
                (more.from, more.term, previous(&more)) == (link.id, message.term, last);
            bytes += more.encoded_len();
            if !continues || bytes > APPEND_BYTES {
                next = Some((other, more));
                break;
            }
            message.entries.append(&mut more.entries);
            message.commit = message.commit.max(more.commit);
        }
        append(&link, message).await;
        if next.is_none() {
            next = messages.next().await;
        }
    }
}

fn previous(message: &Message) -> LogId {
    LogId { term: message.log_term, index: message.index }
}

fn id_of(entry: &RaftEntry) -> LogId {
    LogId { term: entry.term, index: entry.index }
}

async fn append(link: &EtcdLink, mut message: Message) {
    let local = &link.local;
    let reply = Message::new(Kind::AppendReply, message.term);
    // First only the leader, because entries of a deposed one must not even be translated.
    if !accept(link, message.term, None, Vec::new(), None).await {
        return;
    }
    let applied = local.reader.applied();
    let mut previous = previous(&message);
    if previous.index < applied.index {
        // Committed entries are the same in the log of the leader.
        message.entries.retain(|entry| entry.index > applied.index);
        previous = applied;
    } else if previous != applied && local.log.id_at(previous.index) != Some(previous) {
        let hint = hint(local, previous, applied);
        let index = message.index;
        let reject_hint = hint.index;
        let log_term = hint.term;
        link.send(Message { reject: true, index, reject_hint, log_term, ..reply });
        return;
    }
    let last = message.entries.last().map_or(previous, id_of);
    let commit = message.commit.min(last.index);
    let committed = message.entries.iter().map(id_of).find(|id| id.index == commit);
    let committed = committed.or_else(|| local.log.id_at(commit));
    let Some(entries) = translate(local, previous, message.entries) else { return };
    if accept(link, message.term, Some(previous), entries, committed).await {
        wait_until_written(&local.log, last.index).await;
        link.send(Message { index: last.index, ..reply });
    }
}

/// The last entry that the leader's log may have, too, if it has `missing`.
fn hint(local: &Local, missing: LogId, applied: LogId) -> LogId {
    let indexes = (applied.index + 1..=missing.index.min(local.log.last_id().index)).rev();
    let mut ids = indexes.filter_map(|index| local.log.id_at(index));
    ids.find(|id| id.term <= missing.term).unwrap_or(applied)
}

/// Converts the entries after `previous`, which the log has. Ends the process at one that is unknown.
/// `None` if the log has changed meanwhile; the leader then sends them again.
fn translate(local: &Local, previous: LogId, entries: Vec<RaftEntry>) -> Option<Vec<Entry>> {
    let mut members = MembersAt { max_learners: local.max_learners, ..MembersAt::default() };
    if entries.iter().any(|entry| entry.kind == CONF_CHANGE) {
        members.removed.extend(local.reader.removed_members());
        let known = memberships(&local.log, &local.reader).ok()?;
        let known = known.iter().filter(|(id, _)| id.index <= previous.index);
        known.for_each(|(_, membership)| members.follow(membership));
        if local.reader.applied().index > previous.index {
            return None;
        }
    }
    let mut translator = local.translator();
    let convert = |entry: RaftEntry| {
        let id = id_of(&entry);
        let stop = |reason: &dyn std::fmt::Display| -> ! {
            let text = format!(
                "entry {} from etcd cannot be applied: {reason}. This member has not accepted it. \
                 Roll the member back to etcd with `kelson export --in-place`",
                id.index
            );
            abort("follow etcd", &text)
        };
        let translated = translator.translate(local.identity.cluster_id, &entry);
        let translated = translated.unwrap_or_else(|error| stop(&error));
        let payload = members.payload(translated, Some(entry));
        Some(Entry { log_id: raft_log_id(id)?, payload })
    };
    entries.into_iter().map(convert).collect()
}

/// Whether an etcd has yet to show that it is no member from before a restore.
pub(super) fn is_doubted(link: &EtcdLink) -> bool {
    let local = &link.local;
    local.peers.doubts_etcd()
        && *link.is_admitted.lock() != Some(true)
        && local.raft.server_metrics().borrow_watched().vote.leader_id.voted_for != link.id
}

/// etcd knows no data directories. So a member that has nothing, or has begun empty, asks who has served
/// there. Without an answer, it asks again at the next message.
pub(super) async fn may_follow(link: &EtcdLink) -> bool {
    let peers = &link.local.peers;
    let is_doubted = is_doubted(link);
    if !is_doubted && !peers.is_empty() {
        return peers.admit_etcd(link.id, false, None).is_ok();
    }
    let answer = link.call(Method::GET, "/members", "", SILENCE).await.ok();
    let Some(members) = answer.and_then(|answer| answer.members()) else { return false };
    let served = members.iter().filter(|row| !row.client_ur_ls.is_empty()).map(|row| row.id);
    let is_admitted = peers.admit_etcd(link.id, is_doubted, Some(served.collect())).is_ok();
    if link.is_admitted.lock().replace(is_admitted).is_none() && !is_admitted && is_doubted {
        tracing::warn!(
            "remote-peer-id" = format!("{:x}", link.id),
            "this etcd has data from before this cluster was restored or founded, and is ignored"
        );
    }
    is_admitted
}

/// Returns whether openraft has accepted the request. Tells a deposed leader the newer term.
async fn accept(
    link: &EtcdLink,
    term: u64,
    previous: Option<LogId>,
    entries: Vec<Entry>,
    committed: Option<LogId>,
) -> bool {
    let local = &link.local;
    let vote = Vote::new_committed(term, link.id);
    let followed = || local.status.borrow().leader;
    if !may_follow(link).await
        || local.peers.admit_leader(&vote, previous.into_iter(), followed).is_err()
    {
        return false;
    }
    local.progress.note_heard(&vote);
    let request = AppendEntriesRequest {
        vote,
        prev_log_id: previous.and_then(raft_log_id),
        entries,
        leader_commit: committed.and_then(raft_log_id),
    };
    match local.raft.append_entries(request).await {
        Ok(Ok(_)) => {
            local.progress.note_leader_contact();
            local.followed.store(link.id, Ordering::Relaxed);
            true
        }
        Ok(Err(AppendError::HigherVote(vote))) => {
            refuse_leader(link, term, &vote);
            false
        }
        Ok(_) | Err(_) => false,
    }
}

pub(super) fn refuse_leader(link: &EtcdLink, term: u64, own: &Vote) {
    if own.leader_id.term > term {
        link.send(Message::new(Kind::AppendReply, own.leader_id.term));
    }
}

/// etcd names a commit index here only as far as this member has acknowledged its log.
pub(super) async fn heartbeat(link: &EtcdLink, message: Message) {
    let local = &link.local;
    let committed = local.log.id_at(message.commit);
    let is_lost = message.commit > local.log.last_id().index.max(local.reader.applied().index);
    if !accept(link, message.term, committed, Vec::new(), committed).await {
        return;
    }
    if is_lost && local.peers.admit_loss(link.id, message.commit).is_err() {
        return;
    }
    // The context confirms the leader for its reads.
    link.send(Message {
        context: message.context,
        ..Message::new(Kind::HeartbeatReply, message.term)
    });
}

pub(super) async fn vote(link: &EtcdLink, message: Message) {
    if !may_follow(link).await {
        return;
    }
    let last = raft_log_id(previous(&message));
    let mut request = VoteRequest::new(Vote::new(message.term, link.id), last);
    let leader = Vote::new_committed(message.term.saturating_sub(1), followed(&link.local.raft));
    request.leadership_transfer_from = (message.context == CAMPAIGN_TRANSFER).then_some(leader);
    let (kind, response) = match message.kind() {
        Kind::PreVote => (Kind::PreVoteReply, link.local.raft.pre_vote(request).await),
        _ => (Kind::VoteReply, link.local.raft.vote(request).await),
    };
    let Ok(response) = response else { return };
    let term = if response.vote_granted { message.term } else { response.vote.leader_id.term };
    // etcd would take a message of term 0 for one of its own.
    link.send(Message { reject: !response.vote_granted, ..Message::new(kind, term.max(1)) });
}

/// The leader wants this member to take over. It has checked that this member has its whole log.
pub(super) async fn take_over(link: &EtcdLink, message: Message) {
    let local = &link.local;
    let leader = Vote::new_committed(message.term, link.id);
    let request = TransferLeaderRequest::new(leader, local.identity.member_id, None);
    // After a refusal, the leader stays.
    drop(local.raft.handle_transfer_leader(request).await);
}
