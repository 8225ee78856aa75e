//! The error of a failed proposal, which states whether the proposal may still take effect. Retries
//! depend on this distinction, not on the error text that the client gets.

use kelson_api::Error;
use tonic::Status;

/// Why a proposal has no result. Both variants hold the error for the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal was not appended to any log and never will be, so it is safe to retry.
    #[error(transparent)]
    NotProposed(Error),
    /// The proposal may have been applied, or may still be.
    #[error(transparent)]
    Unknown(Error),
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotProposed(reason) | ProposeError::Unknown(reason) => reason,
        }
    }
}

impl From<ProposeError> for Status {
    fn from(error: ProposeError) -> Self {
        Error::from(error).into()
    }
}
