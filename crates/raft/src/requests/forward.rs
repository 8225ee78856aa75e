//! Sends a follower's requests to its leader: commands, read indexes and membership changes. Every
//! call has a timeout. The error says whether a failed call may have had an effect; the caller
//! decides what to do about it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::SinkExt;
use futures::channel::mpsc;
use kelson_api::Error;
use kelson_api::peer::forward_reply::Outcome;
use kelson_api::peer::{ChangeMembersRequest, ForwardRequest, ReadIndexReply, ReadIndexRequest};
use tonic::{Request, Response, Status, Streaming};

use crate::core::ids::Term;
use crate::core::propose_error::ProposeError;
use crate::peers::Peers;
use crate::peers::link::Link;
use crate::peers::route::never_sent;
use crate::requests::repeats::{BatchNumber, Numbering, Unsettled};

/// A metadata key in the reply to a forwarded batch. It means that the leader refused the batch
/// because its disk is full. The key accompanies the outcome `Busy`, because older members would
/// treat a new, unknown outcome as `Applied`.
pub(crate) const NO_SPACE: &str = "kelson-no-space";

/// A metadata key in the reply to a forwarded batch. It means that every duplicate of the batch
/// gets the same reply. Release 0.3 does not send the key, so a refusal from that release says
/// nothing about other duplicates.
pub(crate) const FINAL: &str = "kelson-final";

/// The condition under which a batch may enter the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Binding {
    /// The batch may be appended only in this term.
    pub term: Term,
    /// Whether the batch is a retry. The leader may append a retry only if it can rule out that
    /// another copy was appended (see `repeats`).
    pub is_repeat: bool,
}

/// Prepends the condition to an encoded batch. No protobuf message begins with the byte 0 or 1, so
/// `unbind` can distinguish a batch with a condition from one without.
pub fn bind(Binding { term, is_repeat }: Binding, batch: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(9 + batch.len());
    bytes.extend([u8::from(is_repeat)].into_iter().chain(term.0.to_be_bytes()));
    bytes.extend_from_slice(batch);
    bytes.into()
}

/// Reverses [`bind`]: splits the bytes into the condition, if there is one, and the encoded batch.
pub(crate) fn unbind(bytes: Bytes) -> (Option<Binding>, Bytes) {
    match bytes.first_chunk::<9>() {
        Some(&[kind @ (0 | 1), ref term @ ..]) => {
            let term = Term(u64::from_be_bytes(*term));
            (Some(Binding { term, is_repeat: kind == 1 }), bytes.slice(9..))
        }
        _ => (None, bytes),
    }
}

/// A stream of read index requests to the leader, one at a time.
pub(crate) struct ReadIndexClient {
    pub(crate) leader: u64,
    requests: mpsc::Sender<ReadIndexRequest>,
    replies: Streaming<ReadIndexReply>,
    timeout: Duration,
}

impl ReadIndexClient {
    /// Returns the read index, which covers every write that was acknowledged before the call, or
    /// `None` if the leader could not confirm its leadership. If this future is dropped, the stream
    /// must be dropped too, because a late reply would be mistaken for the reply to the next
    /// request.
    pub(crate) async fn read_index(
        &mut self,
        voted_term: u64,
    ) -> Result<Option<u64>, StreamFailed> {
        let request = ReadIndexRequest { voted_term };
        self.requests.send(request).await.map_err(|_| StreamFailed)?;
        match tokio::time::timeout(self.timeout, self.replies.message()).await {
            Ok(Ok(Some(reply))) => Ok((reply.index > 0).then_some(reply.index)),
            Ok(Ok(None) | Err(_)) | Err(_) => Err(StreamFailed),
        }
    }
}

/// The stream has ended or the leader did not reply in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamFailed;

/// The error if the receiver is not the leader or was not reached. Another member may be the
/// leader.
const NOT_LEADER: ProposeError = ProposeError::NotProposed(Error::NotLeader);
/// The error if the RPC may have reached the receiver but its outcome is unknown.
const NO_OUTCOME: ProposeError = ProposeError::Unknown(Error::TimeoutLeaderFailure);

/// Sends RPCs to the leader. Clones share the connections.
#[derive(Clone)]
pub struct Forwarder {
    peers: Peers,
    numbering: Arc<Numbering>,
    /// The timeout of each RPC.
    timeout: Duration,
}

impl Forwarder {
    /// `process` is a random number that distinguishes the batches of this process from those of
    /// earlier processes.
    pub(crate) fn new(peers: Peers, process: u64, timeout: Duration) -> Forwarder {
        Forwarder { peers, numbering: Numbering::new(process), timeout }
    }

    /// Assigns the next sequence number for a batch from [`bind`]. Returns `None` if the leader
    /// runs etcd, which accepts no such batch.
    pub fn number_for(&self, leader: u64) -> Option<Unsettled> {
        self.peers.link_to_etcd(leader).is_none().then(|| self.numbering.next())
    }

    /// Sends an encoded batch to the leader. Returns once the leader has applied it; this member
    /// will apply it too.
    ///
    /// # Errors
    /// `NotProposed` with `NotLeader`: no copy has entered the log or will, so send it to the next
    /// leader.
    pub async fn forward_batch(
        &self,
        leader: u64,
        batch: Bytes,
        number: Option<BatchNumber>,
    ) -> Result<(), ProposeError> {
        let link = self.peers.link(leader);
        let mut client = link.bulk();
        let (binding, _) = unbind(batch.clone());
        let mut request = Request::new(ForwardRequest { batch });
        if let Some(number) = number {
            number.write(request.metadata_mut());
        }
        let answer = self.in_time(client.forward(request)).await;
        let has = |key| answer.as_ref().is_ok_and(|reply| reply.metadata().contains_key(key));
        let lacks_space = has(NO_SPACE);
        let is_first = binding.is_none_or(|binding| !binding.is_repeat);
        let is_only_copy = is_first && answer.as_ref().is_err_and(|status| never_sent(status));
        // A batch that is not bound to a term goes to an etcd leader. This process passes it on
        // directly, so no proxy can have duplicated it.
        let is_proven = has(FINAL) || is_only_copy || binding.is_none();
        let outcome = self.checked(&link, answer).map(|reply| reply.outcome());
        match outcome {
            Ok(Outcome::Applied) => Ok(()),
            Ok(Outcome::NotLeader) | Err(NOT_LEADER) if is_proven => Err(NOT_LEADER),
            // The refusal is safe to report, because the callers get an error and the batch is not
            // proposed again.
            Ok(Outcome::Busy) if is_proven || is_first => {
                let reason = if lacks_space { Error::NoSpace } else { Error::TooManyRequests };
                Err(ProposeError::NotProposed(reason))
            }
            _ => Err(NO_OUTCOME),
        }
    }

    /// Opens a stream of read index requests to the leader. Returns `None` if the RPC fails.
    pub(crate) async fn open_read_index(&self, leader: u64) -> Option<ReadIndexClient> {
        let link = self.peers.link(leader);
        let mut client = link.control();
        let (requests, receiver) = mpsc::channel(1);
        let call = client.read_index(receiver);
        let replies = self.await_reply(&link, call).await.ok()?;
        Some(ReadIndexClient { leader, requests, replies, timeout: self.timeout })
    }

    /// Sends a membership change to the leader; returns the index of its log entry.
    ///
    /// # Errors
    /// The leader's error, or as [`Forwarder::forward_batch`].
    pub(crate) async fn change_members(
        &self,
        leader: u64,
        request: ChangeMembersRequest,
    ) -> Result<u64, ProposeError> {
        let link = self.peers.link(leader);
        let mut client = link.control();
        let call = client.change_members(request);
        let reply = self.await_reply(&link, call).await?;
        if reply.error.is_empty() { Ok(reply.index) } else { Err(error_of(&reply.error)) }
    }

    async fn await_reply<T>(
        &self,
        link: &Link,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, ProposeError> {
        self.checked(link, self.in_time(call).await)
    }

    async fn in_time<T>(&self, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let late = || Err(Status::deadline_exceeded("the leader did not answer in time"));
        tokio::time::timeout(self.timeout, call).await.unwrap_or_else(|_| late())
    }

    fn checked<T>(
        &self,
        link: &Link,
        answer: Result<Response<T>, Status>,
    ) -> Result<T, ProposeError> {
        // Classify the answer before `check_reply` can reject it: even if the answer is not
        // trusted, the leader may have done the work.
        let failure = match &answer {
            Err(status) if never_sent(status) || is_refusal(status) => NOT_LEADER,
            _ => NO_OUTCOME,
        };
        self.peers.check_reply(link, answer).map_err(|_| failure)
    }
}

/// Parses the error text with which the leader has answered a membership change. The text does not
/// say whether the change may still be applied, so the outcome is unknown after a timeout or a
/// shutdown.
fn error_of(text: &str) -> ProposeError {
    match Error::ALL.iter().copied().find(|error| error.text() == text) {
        Some(reason @ (Error::Timeout | Error::TimeoutLeaderFailure | Error::Stopped)) => {
            ProposeError::Unknown(reason)
        }
        Some(reason) => ProposeError::NotProposed(reason),
        // Only a newer version sends other texts.
        None => NO_OUTCOME,
    }
}

/// Whether the receiver rejected the call before doing anything.
fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), tonic::Code::FailedPrecondition | tonic::Code::InvalidArgument)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_without_certainty_leaves_the_outcome_unknown() {
        assert_eq!(error_of(Error::NotLeader.text()), NOT_LEADER);
        let refused = ProposeError::NotProposed(Error::PeerUrlExists);
        assert_eq!(error_of(Error::PeerUrlExists.text()), refused);
        for reason in [Error::Timeout, Error::TimeoutLeaderFailure, Error::Stopped] {
            assert_eq!(error_of(reason.text()), ProposeError::Unknown(reason));
        }
        assert!(matches!(error_of("of a newer version"), ProposeError::Unknown(_)));
    }
}
