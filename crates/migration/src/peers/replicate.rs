//! Sends the entries, heartbeats and vote requests of this member to an etcd member. openraft
//! expects one response for each request. etcd identifies its responses only by log index and may
//! drop messages, so only one request is in flight at a time.

use std::sync::Arc;
use std::time::Duration;

use kelson_raft::internals::{
    Entry, Payload, RaftLogId, TypeConfig, Vote, membership_entries, raft_log_id, storage_log_id,
};
use kelson_storage::LogId;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use tonic::Status;

use super::link::{EtcdLink, in_time};
use super::message::{CAMPAIGN_TRANSFER, Kind, Message};
use super::snapshot;
use crate::entry::for_etcd;

/// The first time that entries wait for an answer, as a part of the election timeout. A stream that
/// breaks loses its messages without a word. The time doubles until openraft gives up.
const REPEAT_PART: u32 = 4;

type Request = AppendEntriesRequest<TypeConfig>;
type Outcome = AppendResult<TypeConfig>;

enum Reply {
    Matched(u64),
    Rejected,
    HigherTerm(u64),
}

fn id(id: Option<RaftLogId>) -> LogId {
    id.as_ref().map(storage_log_id).unwrap_or_default()
}

/// etcd does not tell whom it has voted for. A vote for the etcd itself only prevents another one.
fn higher(link: &EtcdLink, term: u64) -> Outcome {
    Err(AppendError::HigherVote(Vote::new(term, link.id)))
}

pub(super) async fn append(link: &Arc<EtcdLink>, request: Request) -> Result<Outcome, Status> {
    let term = request.vote.leader_id.term;
    // etcd relies on learning with a change of members that the one before it is committed. After a
    // restart, the commit index in openraft's request may be older.
    let commit = id(request.leader_commit).index.max(link.local.progress.applied());
    let commit = commit.max(change_before(link, &request)?);
    let last = id(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id));
    // The etcd needs entries that it cannot read only if it lacks them, so the question begins after them.
    let mut entries: Vec<_> = request.entries.iter().rev().map_while(for_etcd).collect();
    entries.reverse();
    let skipped = request.entries[..request.entries.len() - entries.len()].last();
    let mut previous = id(skipped.map(|entry| entry.log_id).or(request.prev_log_id));
    loop {
        let index = previous.index;
        let log_term = previous.term;
        let head = Message { index, log_term, commit, ..Message::new(Kind::Append, term) };
        match (exchange(link, Message { entries: entries.clone(), ..head }).await?, skipped) {
            (Reply::HigherTerm(term), _) => return Ok(higher(link, term)),
            (Reply::Matched(index), _) if index >= last.index => return Ok(Ok(raft_log_id(last))),
            // It had committed more than `previous`, and then ignores the entries.
            (Reply::Matched(index), _) => {
                let known = entries.iter().take_while(|entry| entry.index <= index).count();
                let known = entries.drain(..known).next_back();
                previous = known.map_or(previous, |known| LogId { term: known.term, index });
            }
            (Reply::Rejected, None) => {
                let at = request.prev_log_id.ok_or_else(|| Status::internal("no log fits"))?;
                return Ok(Err(AppendError::Conflict { log_id: at, hint: None }));
            }
            (Reply::Rejected, Some(_)) => {
                snapshot::send_in_background(link, term, previous.index);
                return Err(Status::failed_precondition("the etcd needs a snapshot first"));
            }
        }
    }
}

/// The index of the change of members before the last one in a request, if it is not applied; else 0.
fn change_before(link: &EtcdLink, request: &Request) -> Result<u64, Status> {
    let is_change = |entry: &&Entry| matches!(entry.payload, Payload::Membership(..));
    let Some(last) = request.entries.iter().rfind(is_change) else { return Ok(0) };
    let changes = membership_entries(&link.local.log, link.local.progress.applied() + 1);
    let changes = changes.map_err(|error| Status::internal(error.to_string()))?;
    let mut indexes = changes.iter().map(|(id, ..)| id.index);
    Ok(indexes.rfind(|index| *index < storage_log_id(&last.log_id).index).unwrap_or(0))
}

/// Sends entries until the etcd has answered.
async fn exchange(link: &EtcdLink, message: Message) -> Result<Reply, Status> {
    let term = message.term;
    let previous = message.index;
    let needed = message.entries.first().map_or(previous, |entry| entry.index);
    let pick = |answer: &Message| match answer.kind() {
        Kind::AppendReply if answer.term > term => Some(Reply::HigherTerm(answer.term)),
        Kind::AppendReply if answer.term < term => None,
        Kind::AppendReply if answer.reject => {
            // A late answer to an earlier message must not take back what was acknowledged since.
            (answer.index == previous && link.matched(term) < previous).then_some(Reply::Rejected)
        }
        Kind::AppendReply => (answer.index >= needed).then_some(Reply::Matched(answer.index)),
        _ => None,
    };
    let mut timeout = link.local.election_timeout / REPEAT_PART;
    loop {
        let mut answers = link.ask(message.clone())?;
        if let Ok(reply) = in_time(timeout, answers.first(pick)).await {
            if let Reply::Matched(index) = reply {
                link.note_matched(term, index);
            }
            return Ok(reply);
        }
        timeout = timeout.saturating_mul(2);
    }
}

pub(super) async fn heartbeat(link: &EtcdLink, request: Request) -> Result<Outcome, Status> {
    let term = request.vote.leader_id.term;
    // etcd commits whatever it has at this index, and panics if it has nothing there.
    let commit = id(request.leader_commit).index.min(link.matched(term));
    match term_of(link, term, commit).await? {
        theirs if theirs > term => Ok(higher(link, theirs)),
        _ => Ok(Ok(request.prev_log_id)),
    }
}

/// Sends a heartbeat, and returns the term in which the etcd is when it has got it.
pub(super) async fn term_of(link: &EtcdLink, term: u64, commit: u64) -> Result<u64, Status> {
    let context = link.local.context();
    let head = Message::new(Kind::Heartbeat, term);
    let mut answers = link.ask(Message { commit, context: context.clone(), ..head })?;
    let answer = answers.first(|answer| match answer.kind() {
        Kind::AppendReply if answer.term > term => Some(answer.term),
        Kind::HeartbeatReply if answer.context == context => Some(answer.term),
        _ => None,
    });
    in_time(link.local.election_timeout, answer).await
}

/// Asks until the caller gives up: for an election timeout after a heartbeat, etcd does not answer.
pub(super) async fn vote(
    link: &EtcdLink,
    request: VoteRequest<TypeConfig>,
    is_pre_vote: bool,
) -> Result<VoteResponse<TypeConfig>, Status> {
    let term = request.vote.leader_id.term;
    let last = id(request.last_log_id);
    let (kind, reply_kind) = if is_pre_vote {
        (Kind::PreVote, Kind::PreVoteReply)
    } else {
        (Kind::Vote, Kind::VoteReply)
    };
    let context =
        request.leadership_transfer_from.map_or_else(Vec::new, |_| CAMPAIGN_TRANSFER.to_vec());
    let message =
        Message { index: last.index, log_term: last.term, context, ..Message::new(kind, term) };
    let pick = |answer: &Message| match answer.reject {
        _ if answer.kind() != reply_kind => None,
        false => (answer.term == term).then(|| VoteResponse::new(request.vote, None, true)),
        true => Some(VoteResponse::new(Vote::new(answer.term, link.id), None, false)),
    };
    let pause = (link.local.election_timeout / 20).max(Duration::from_millis(1));
    let mut answers = link.ask(message.clone())?;
    loop {
        if let Ok(response) = in_time(pause, answers.first(pick)).await {
            return Ok(response);
        }
        link.send(message.clone());
    }
}
