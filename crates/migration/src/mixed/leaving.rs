//! Sends RPCs to a voter that the last membership change in the log removes. openraft does not
//! contact that voter, but in a cluster with etcd members the voter counts towards the quorum
//! until the change is committed.

use kelson_raft::internals::{
    Binaries, Peers, READ_CHUNK_BYTES, TypeConfig, Vote, codec, raft_log_id, storage_log_id, wire,
};
use kelson_storage::log::Log;
use openraft::raft::{AppendEntriesRequest, AppendError, VoteRequest};
use tonic::Status;

pub(crate) struct Leaving {
    pub(crate) member: u64,
    pub(crate) peers: Peers,
    pub(crate) log: Log,
}

fn unread(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

impl Leaving {
    /// Succeeds if the member grants its vote.
    pub(crate) async fn ask_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> Result<(), Status> {
        let link = self.peers.link(self.member);
        let reply = link.control().vote(wire::encode_vote_request(request, is_pre_vote)).await;
        match wire::decode_vote_reply(&self.peers.check_reply(&link, reply)?)?.vote_granted {
            true => Ok(()),
            false => Err(Status::unavailable("the vote is refused")),
        }
    }

    /// Succeeds once the member has the log of this leader up to `last`. It probably lacks the entries
    /// from `next` on.
    pub(crate) async fn send_entries(
        &self,
        vote: Vote,
        mut next: u64,
        last: u64,
    ) -> Result<(), Status> {
        let Binaries { reader, progress } = self.peers.binaries();
        let link = self.peers.link(self.member);
        let log = &self.log;
        let mut step = 1;
        while next <= last {
            let purged = Some(log.purged()).filter(|purged| purged.index + 1 == next);
            let previous = log.id_at(next - 1).or(purged).ok_or_else(|| unread("purged"))?;
            let entries = log.read(next, last + 1, READ_CHUNK_BYTES).map_err(unread)?;
            let entries = entries.into_iter().map(codec::decode_entry).collect::<Result<_, _>>();
            let request = AppendEntriesRequest {
                vote,
                prev_log_id: raft_log_id(previous),
                entries: entries.map_err(unread)?,
                leader_commit: raft_log_id(reader.applied()),
            };
            // After the read: another leader may have replaced the entries.
            if progress.leading_term() != vote.leader_id.term {
                return Err(Status::unavailable("this member does not lead"));
            }
            let requests = futures::stream::iter([wire::encode_append_request(&request)]);
            let mut replies = self.peers.check_reply(&link, link.bulk().append(requests).await)?;
            let reply = replies.message().await?.ok_or_else(|| Status::unavailable("no answer"))?;
            next = match wire::decode_append_reply(&reply)? {
                Ok(Some(matched)) if matched.index + 1 >= next => {
                    storage_log_id(&matched).index + 1
                }
                Err(AppendError::Conflict { .. }) if next > log.first_index() => {
                    step *= 2;
                    next.saturating_sub(step).max(log.first_index())
                }
                _ => return Err(Status::unavailable("the entries are refused")),
            };
        }
        Ok(())
    }
}
