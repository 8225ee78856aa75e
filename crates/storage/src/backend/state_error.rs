//! The errors that reading a state from disk can produce, and their conversion into the errors that
//! a starting member reports.

use std::io;
use std::path::{Path, PathBuf};

use super::engine::EngineError;
use crate::base::error::{ASK_CHECK, OpenError};

/// Why a state cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum StateError {
    /// The contents are damaged.
    #[error("{reason}")]
    Damaged { path: PathBuf, reason: String },
    /// A newer version of Kelson wrote the state. That version can still open the state, so the
    /// state is left in place.
    #[error("{reason}")]
    Newer { path: PathBuf, reason: String },
    /// The state cannot be used now, but a later attempt may succeed, so the state is left in
    /// place.
    #[error("{reason}")]
    Refused { path: PathBuf, reason: String },
    /// The operating system failed to read the state, so its condition is unknown.
    #[error("{source}")]
    Unread { path: PathBuf, source: io::Error },
}

impl StateError {
    pub(super) fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged { path: path.to_owned(), reason: reason.to_string() }
    }

    pub(super) fn newer(path: &Path, reason: impl ToString) -> Self {
        Self::Newer { path: path.to_owned(), reason: reason.to_string() }
    }

    pub(super) fn refused(path: &Path, reason: impl ToString) -> Self {
        Self::Refused { path: path.to_owned(), reason: reason.to_string() }
    }

    pub(super) fn unread(path: &Path, source: io::Error) -> Self {
        Self::Unread { path: path.to_owned(), source }
    }

    pub(super) fn of_engine(path: &Path, error: &EngineError) -> Self {
        match error.os_error() {
            Some(os_error) => Self::unread(path, os_error),
            None => Self::damaged(path, error),
        }
    }
}

impl From<StateError> for OpenError {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Damaged { path, reason } | StateError::Refused { path, reason } => {
                damaged(&path, reason)
            }
            StateError::Newer { path, reason } => Self::NewerState { path, reason },
            StateError::Unread { path, source } => Self::unread("read", &path, source),
        }
    }
}

pub(super) fn damaged(path: &Path, reason: String) -> OpenError {
    OpenError::Damaged { path: path.to_owned(), reason, advice: ASK_CHECK }
}
