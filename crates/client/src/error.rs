//! The errors of the client. Their texts are those of etcd's Go client, because scripts compare
//! them.

use std::error::Error as _;
use std::fmt;

use kelson_api::Error;
use tonic::{Code, Status};

/// etcd's Go client does not know these errors of the server, and shows them as any other status.
const UNKNOWN_TO_CLIENTS: [Error; 8] = [
    Error::InvalidClientApiVersion,
    Error::TimeoutWaitAppliedIndex,
    Error::WatchCanceled,
    Error::PermissionNotGiven,
    Error::TimeoutLeaderTransfer,
    Error::RequestCanceled,
    Error::UnknownMethod,
    Error::ProposalNotAccepted,
];

/// A failed request.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The time for the command is over.
    DeadlineExceeded,
    /// A signal ended the request.
    Canceled,
    /// The answer of the server, or what happened to the connection.
    Status(Status),
}

impl CallError {
    /// Whether the server answered with this error.
    pub fn is(&self, error: Error) -> bool {
        matches!(self, CallError::Status(status) if status.message() == error.text())
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        CallError::Status(status)
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::DeadlineExceeded => write!(f, "context deadline exceeded"),
            CallError::Canceled => write!(f, "context canceled"),
            CallError::Status(status) => {
                write!(f, "{}", status_text(status.code(), status.message()))
            }
        }
    }
}

impl std::error::Error for CallError {}

/// Formats a status as etcd's Go client does.
fn status_text(code: Code, message: &str) -> String {
    let known = Error::ALL.iter().find(|error| error.text() == message);
    let is_known = known.is_some_and(|error| !UNKNOWN_TO_CLIENTS.contains(error));
    match is_known && message.starts_with("etcdserver: ") {
        true => message.to_owned(),
        false => raw_status_text(code, message),
    }
}

/// Formats a status as gRPC for Go does.
pub fn raw_status_text(code: Code, message: &str) -> String {
    let code = match code {
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {message}")
}

/// Whether the connection failed, and not the server.
pub(crate) fn is_broken_connection(status: &Status) -> bool {
    status.source().is_some()
}

/// Whether another try, perhaps at another endpoint, can succeed. Source: `isHaltErr` of etcd's Go
/// client.
pub(crate) fn may_pass(status: &Status) -> bool {
    is_broken_connection(status) || matches!(status.code(), Code::Unavailable | Code::Internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_read_as_in_etcds_client() {
        let show = |code, message| CallError::from(Status::new(code, message)).to_string();
        assert_eq!(
            show(Code::InvalidArgument, "etcdserver: key is not provided"),
            "etcdserver: key is not provided"
        );
        let text = "etcdserver: permission not given";
        assert_eq!(
            show(Code::InvalidArgument, text),
            format!("rpc error: code = InvalidArgument desc = {text}")
        );
        assert_eq!(show(Code::Cancelled, "gone"), "rpc error: code = Canceled desc = gone");
    }
}
