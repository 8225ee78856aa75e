//! Converts between openraft's types and the messages between members. Log ids on the wire are
//! those of the log (first index 1), so that a network trace matches the log. Invalid messages are
//! rejected with an error.

use kelson_api::peer;
use kelson_storage::{LogId, log};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use tonic::Status;

use crate::core::codec;
use crate::core::types::{RaftLogId, TypeConfig, Vote, raft_log_id, storage_log_id};

/// Converts a vote to its protobuf message.
pub fn encode_vote(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        voted_for: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

/// The inverse of [`encode_vote`]. A missing vote is an error.
pub fn decode_vote(vote: Option<&peer::Vote>) -> Result<Vote, Status> {
    let vote = vote.ok_or_else(|| Status::invalid_argument("a ballot is missing"))?;
    Ok(if vote.committed {
        Vote::new_committed(vote.term, vote.voted_for)
    } else {
        Vote::new(vote.term, vote.voted_for)
    })
}

/// Converts a log id; `None` = before the first entry.
fn encode_raft_log_id(id: Option<&RaftLogId>) -> Option<peer::LogId> {
    id.map(|id| encode_log_id(storage_log_id(id)))
}

/// Converts a log id to its protobuf message.
pub fn encode_log_id(id: LogId) -> peer::LogId {
    peer::LogId { term: id.term, index: id.index }
}

/// The inverse of [`encode_log_id`].
pub fn decode_log_id(id: Option<&peer::LogId>) -> LogId {
    id.map_or(LogId::default(), |id| LogId { term: id.term, index: id.index })
}

pub(crate) fn decode_raft_log_id(id: Option<&peer::LogId>) -> Option<RaftLogId> {
    raft_log_id(decode_log_id(id))
}

/// Converts openraft's AppendEntries request, which may be a heartbeat, to its protobuf message.
pub fn encode_append_request(request: &AppendEntriesRequest<TypeConfig>) -> peer::AppendRequest {
    let record = |entry| {
        let log::Entry { id, kind, payload } = codec::encode_entry(entry);
        peer::EntryRecord { log_id: Some(encode_log_id(id)), kind: u32::from(kind), payload }
    };
    peer::AppendRequest {
        leader: Some(encode_vote(&request.vote)),
        previous: encode_raft_log_id(request.prev_log_id.as_ref()),
        entries: request.entries.iter().map(record).collect(),
        committed: encode_raft_log_id(request.leader_commit.as_ref()),
    }
}

/// The inverse of [`encode_append_request`].
///
/// # Errors
/// `InvalidArgument` if an entry is malformed or does not follow the previous one, which openraft
/// requires.
pub fn decode_append_request(
    request: peer::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let invalid = |reason: String| Status::invalid_argument(reason);
    let first_index = decode_log_id(request.previous.as_ref()).index + 1;
    let mut entries = Vec::with_capacity(request.entries.len());
    for (expected_index, record) in (first_index..).zip(request.entries) {
        let id = decode_log_id(record.log_id.as_ref());
        if id.index != expected_index {
            let text = format!("entry {} stands in the place of {expected_index}", id.index);
            return Err(invalid(text));
        }
        let kind =
            u8::try_from(record.kind).map_err(|_| invalid("unknown kind of entry".into()))?;
        let entry = codec::decode_entry(log::Entry { id, kind, payload: record.payload });
        entries.push(entry.map_err(|error| invalid(error.to_string()))?);
    }
    Ok(AppendEntriesRequest {
        vote: decode_vote(request.leader.as_ref())?,
        prev_log_id: decode_raft_log_id(request.previous.as_ref()),
        entries,
        leader_commit: decode_raft_log_id(request.committed.as_ref()),
    })
}

/// Converts a follower's response to an AppendEntries request to its protobuf message.
pub fn encode_append_result(result: &AppendResult<TypeConfig>) -> peer::AppendReply {
    use peer::append_reply::Outcome;
    let encode = |id: &RaftLogId| encode_log_id(storage_log_id(id));
    let mut log_samples = Vec::new();
    let outcome = match result {
        Ok(matched) => Outcome::Matched(encode_raft_log_id(matched.as_ref()).unwrap_or_default()),
        Err(AppendError::Conflict { log_id, hint }) => {
            if let Some(ConflictHint { log_ids, .. }) = hint {
                log_samples.extend(log_ids.iter().map(encode));
                log_samples.extend(log_ids.is_empty().then(peer::LogId::default));
            }
            Outcome::Conflict(encode(log_id))
        }
        Err(AppendError::HigherVote(vote)) => Outcome::Higher(encode_vote(vote)),
    };
    peer::AppendReply { outcome: Some(outcome), log_samples }
}

/// The inverse of [`encode_append_result`].
pub fn decode_append_reply(reply: &peer::AppendReply) -> Result<AppendResult<TypeConfig>, Status> {
    use peer::append_reply::Outcome;
    match &reply.outcome {
        Some(Outcome::Matched(id)) => Ok(Ok(decode_raft_log_id(Some(id)))),
        Some(Outcome::Conflict(id)) => {
            let log_id = decode_raft_log_id(Some(id))
                .ok_or_else(|| Status::internal("a conflict before the first entry"))?;
            let samples = &reply.log_samples;
            if !samples.is_sorted_by(|one, next| one.index < next.index && one.term <= next.term) {
                return Err(Status::internal("the log ids of a conflict are out of order"));
            }
            let log_ids = samples.iter().filter_map(|id| decode_raft_log_id(Some(id)));
            let hint = (!samples.is_empty()).then(|| ConflictHint::new(log_ids.collect()));
            Ok(Err(AppendError::Conflict { log_id, hint }))
        }
        Some(Outcome::Higher(vote)) => Ok(Err(AppendError::HigherVote(decode_vote(Some(vote))?))),
        None => Err(Status::internal("an append reply without an outcome")),
    }
}

/// Converts a vote or pre-vote request to its protobuf message.
pub fn encode_vote_request(
    request: &VoteRequest<TypeConfig>,
    is_pre_vote: bool,
) -> peer::VoteRequest {
    peer::VoteRequest {
        candidate: Some(encode_vote(&request.vote)),
        last_log_id: encode_raft_log_id(request.last_log_id.as_ref()),
        is_transfer: request.leadership_transfer_from.is_some(),
        is_pre_vote,
    }
}

/// Decodes a vote or pre-vote request. `followed` is the member that the receiver last voted for.
/// Neither Kelson's nor etcd's protocol names the leader that started a leadership transfer, so
/// `followed` is used: that member led the term that precedes the candidate's term, and a term has
/// only one leader.
pub fn decode_vote_request(
    request: &peer::VoteRequest,
    followed: u64,
) -> Result<VoteRequest<TypeConfig>, Status> {
    let last_log_id = decode_raft_log_id(request.last_log_id.as_ref());
    let candidate = decode_vote(request.candidate.as_ref())?;
    let mut decoded = VoteRequest::new(candidate, last_log_id);
    let former_term = candidate.leader_id.term.saturating_sub(1);
    decoded.leadership_transfer_from =
        request.is_transfer.then(|| Vote::new_committed(former_term, followed));
    Ok(decoded)
}

/// Converts the response to a vote request to its protobuf message.
pub fn encode_vote_response(response: &VoteResponse<TypeConfig>) -> peer::VoteReply {
    peer::VoteReply {
        vote: Some(encode_vote(&response.vote)),
        is_granted: response.vote_granted,
        last_log_id: encode_raft_log_id(response.last_log_id.as_ref()),
    }
}

/// The inverse of [`encode_vote_response`].
pub fn decode_vote_reply(reply: &peer::VoteReply) -> Result<VoteResponse<TypeConfig>, Status> {
    let last_log_id = decode_raft_log_id(reply.last_log_id.as_ref());
    Ok(VoteResponse::new(decode_vote(reply.vote.as_ref())?, last_log_id, reply.is_granted))
}

pub(crate) fn encode_transfer_request(
    request: &TransferLeaderRequest<TypeConfig>,
) -> peer::TransferLeaderRequest {
    peer::TransferLeaderRequest {
        leader: Some(encode_vote(request.from_leader())),
        target: *request.to_node_id(),
        last_log_id: encode_raft_log_id(request.last_log_id()),
    }
}

pub(crate) fn decode_transfer_request(
    request: &peer::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, Status> {
    let leader = decode_vote(request.leader.as_ref())?;
    let last_log_id = decode_raft_log_id(request.last_log_id.as_ref());
    Ok(TransferLeaderRequest::new(leader, request.target, last_log_id))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::core::types::{Commands, Entry, Payload};

    fn request(first: u64, count: u64) -> AppendEntriesRequest<TypeConfig> {
        let entry = |index| Entry {
            log_id: RaftLogId::new_term_index(3, index),
            payload: Payload::Commands(Commands(Bytes::from_static(b"batch"))),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(3, 9),
            prev_log_id: first.checked_sub(1).map(|index| RaftLogId::new_term_index(2, index)),
            entries: (first..first + count).map(entry).collect(),
            leader_commit: first.checked_sub(1).map(|index| RaftLogId::new_term_index(2, index)),
        }
    }

    #[test]
    fn appends_survive() {
        for (first, count) in [(0, 0), (0, 2), (7, 3)] {
            let request = request(first, count);
            let decoded =
                decode_append_request(encode_append_request(&request)).expect("just made");
            assert_eq!(format!("{decoded:?}"), format!("{request:?}"));
        }
    }

    #[test]
    fn gaps_and_strange_entries_are_refused() {
        let mut gap = encode_append_request(&request(7, 3));
        gap.entries.remove(1);
        assert!(decode_append_request(gap).is_err());
        let mut strange = encode_append_request(&request(7, 1));
        strange.entries[0].kind = 256;
        assert!(decode_append_request(strange).is_err());
        let mut nobody = encode_append_request(&request(7, 1));
        nobody.leader = None;
        assert!(decode_append_request(nobody).is_err());
    }

    #[test]
    fn replies_survive() {
        let id = RaftLogId::new_term_index(3, 4);
        let results = [
            Ok(None),
            Ok(Some(id)),
            Err(AppendError::Conflict { log_id: id, hint: None }),
            Err(AppendError::Conflict { log_id: id, hint: Some(ConflictHint::new(vec![])) }),
            Err(AppendError::Conflict { log_id: id, hint: Some(ConflictHint::new(vec![id])) }),
            Err(AppendError::HigherVote(Vote::new(5, 6))),
        ];
        for result in results {
            let decoded = decode_append_reply(&encode_append_result(&result)).expect("just made");
            assert_eq!(format!("{decoded:?}"), format!("{result:?}"));
        }
        assert!(decode_append_reply(&peer::AppendReply::default()).is_err());
        let nowhere = peer::append_reply::Outcome::Conflict(peer::LogId::default());
        let nowhere = peer::AppendReply { outcome: Some(nowhere), log_samples: Vec::new() };
        assert!(decode_append_reply(&nowhere).is_err());
        let twice =
            AppendError::Conflict { log_id: id, hint: Some(ConflictHint::new(vec![id, id])) };
        assert!(decode_append_reply(&encode_append_result(&Err(twice))).is_err());
    }

    #[test]
    fn votes_and_transfers_survive() {
        let mut asked = VoteRequest::new(Vote::new(5, 6), Some(RaftLogId::new_term_index(4, 0)));
        asked.leadership_transfer_from = Some(Vote::new_committed(4, 9));
        let wire = encode_vote_request(&asked, true);
        assert!(wire.is_pre_vote);
        assert_eq!(decode_vote_request(&wire, 9).expect("just made"), asked);
        let response = VoteResponse::new(Vote::new(5, 6), None, true);
        assert_eq!(
            decode_vote_reply(&encode_vote_response(&response)).expect("just made"),
            response
        );
        let transfer = TransferLeaderRequest::new(Vote::new_committed(5, 6), 7, None);
        assert_eq!(
            decode_transfer_request(&encode_transfer_request(&transfer)).expect("just made"),
            transfer
        );
    }
}
