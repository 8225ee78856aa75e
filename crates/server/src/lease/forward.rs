//! Forwards lease renewals and TimeToLive requests to the leader. The functions return `None` if
//! the leader has changed or does not answer, and the caller then looks up the leader again.

use kelson_api::Error;
use kelson_api::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use kelson_api::peer::LeaseRenewRequest;
use kelson_api::peer::side_client::SideClient;
use kelson_raft::Node;
use tokio::time::Instant;
use tonic::Status;

use super::leader::wait_for_leader;

/// Returns `answer`, or `None` if `answer` is an error that only means that leadership has moved.
pub(super) fn unless_moved<T>(answer: Result<T, Error>) -> Option<Result<T, Error>> {
    match answer {
        Err(Error::NotPrimaryLessor | Error::LeaderChanged | Error::NotLeader) => None,
        answer => Some(answer),
    }
}

/// Asks the leader to renew a lease.
pub(super) async fn renew(
    node: &Node,
    leader: u64,
    id: i64,
    deadline: Instant,
) -> Option<Result<i64, Error>> {
    let mut client = SideClient::new(node.peer_channel(leader));
    let asked = client.lease_renew(LeaseRenewRequest { id });
    let answer = in_time(node, leader, deadline, asked).await?;
    match answer {
        Ok(reply) if reply.error.is_empty() => Some(Ok(reply.ttl)),
        Ok(reply) => of_leader(&reply.error),
        Err(status) => of_leader(status.message()),
    }
}

/// Asks the leader for the remaining time of a lease.
pub(super) async fn time_to_live(
    node: &Node,
    leader: u64,
    id: i64,
    keys: bool,
    deadline: Instant,
) -> Option<Result<LeaseTimeToLiveResponse, Error>> {
    let mut client =
        SideClient::new(node.peer_channel(leader)).max_decoding_message_size(usize::MAX);
    let asked = client.lease_time_to_live(LeaseTimeToLiveRequest { id, keys });
    match in_time(node, leader, deadline, asked).await? {
        Ok(response) => Some(Ok(response)),
        Err(status) => of_leader(status.message()),
    }
}

/// Waits for the leader's response until `deadline`. A frozen leader never returns an error, so the
/// wait also ends as soon as another member leads.
async fn in_time<T>(
    node: &Node,
    leader: u64,
    deadline: Instant,
    asked: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Option<Result<T, Status>> {
    let answer = tokio::select! {
        answer = tokio::time::timeout_at(deadline, asked) => answer.ok()?,
        _ = wait_for_leader(node, |id| id != leader) => return None,
    };
    Some(answer.map(tonic::Response::into_inner))
}

/// Converts the error text of a forwarded request into a final error, or returns `None` if the
/// caller must retry. A known text comes from the leader itself and not from the transport.
/// `Stopped` means that the leader is shutting down, so the caller must ask the next leader.
fn of_leader<T>(text: &str) -> Option<Result<T, Error>> {
    match error_of(text)? {
        Error::Stopped => None,
        error => unless_moved(Err(error)),
    }
}

/// Returns the error whose text is `text`, as sent by another member, or `None` if no error has
/// that text.
fn error_of(text: &str) -> Option<Error> {
    Error::ALL.iter().copied().find(|error| error.text() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_answers_of_a_leader_are_final() {
        assert_eq!(unless_moved(Ok(5)), Some(Ok(5)));
        assert_eq!(unless_moved::<i64>(Err(Error::NotPrimaryLessor)), None);
        assert_eq!(of_leader::<i64>(Error::Timeout.text()), Some(Err(Error::Timeout)));
        assert_eq!(of_leader::<i64>(Error::Stopped.text()), None);
        assert_eq!(of_leader::<i64>("connection refused"), None);
    }
}
