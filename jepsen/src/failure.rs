//! Why a command has no verdict. The exit code tells the caller whether the run may be repeated.

use std::io;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The members did not serve before the first fault. This is a finding, like an outage later in a run.
    Outage(String),
    /// Nothing was found, but a planned fault did not take effect. Only such a run may be repeated.
    NotCovered(String),
    /// The harness could not run.
    Harness(String),
}

impl Failure {
    /// The kind of the `io::Error` that becomes [`Self::Outage`].
    pub(crate) const OUTAGE: io::ErrorKind = io::ErrorKind::NotConnected;

    /// The exit code and the message.
    pub(crate) fn parts(&self) -> (u8, &str) {
        match self {
            Self::Outage(text) => (1, text),
            Self::NotCovered(text) => (2, text),
            Self::Harness(text) => (3, text),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            Self::OUTAGE => Self::Outage(error.to_string()),
            _ => Self::Harness(error.to_string()),
        }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Harness(text)
    }
}

impl From<&str> for Failure {
    fn from(text: &str) -> Self {
        Self::Harness(text.to_owned())
    }
}
