//! The error of a command that connects to a cluster, with the exit codes of etcdctl.

use kelson_client::CallError;

/// Exit codes. Source: the package `cobrautl` of etcd.
pub(crate) const BAD_CONNECTION: u8 = 2;
pub(crate) const INVALID_INPUT: u8 = 3;
pub(crate) const BAD_FEATURE: u8 = 4;
pub(crate) const INTERRUPTED: u8 = 5;
pub(crate) const BAD_ARGUMENTS: u8 = 128;

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    pub(crate) code: u8,
    /// Empty if the error was already printed.
    pub(crate) text: String,
    pub(crate) kind: FailureKind,
}

/// The causes of a [`Failure`] for which some command has advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The server has answered with this error.
    Refused(kelson_api::Error),
    Timeout,
    /// The member is an etcd, or a Kelson that lacks the call.
    NotKelson,
    Other,
}

impl FailureKind {
    pub(crate) fn of(error: &CallError) -> Self {
        match error {
            CallError::DeadlineExceeded => Self::Timeout,
            // etcd passes Go's error on with various codes.
            CallError::Status(status) if status.message().contains("deadline exceeded") => {
                Self::Timeout
            }
            _ => {
                let known = kelson_api::Error::ALL.iter().find(|known| error.is(**known));
                known.map_or(Self::Other, |known| Self::Refused(*known))
            }
        }
    }
}

impl Failure {
    pub(crate) fn new(code: u8, text: impl ToString) -> Failure {
        Failure { code, text: text.to_string(), kind: FailureKind::Other }
    }

    pub(crate) fn of_kind(self, kind: FailureKind) -> Failure {
        Failure { kind, ..self }
    }

    /// A failure with exit code 1.
    pub fn error(text: impl ToString) -> Failure {
        Failure::new(1, text)
    }

    /// A failure that was reported already.
    pub(crate) fn said(code: u8) -> Failure {
        Failure::new(code, "")
    }

    /// Prints it to standard error.
    pub fn report(&self) {
        if !self.text.is_empty() {
            eprintln!("Error: {}", self.text);
        }
        if self.text == kelson_api::Error::NoSpace.text() {
            eprintln!(
                "Delete keys and compact, or free disk space on the members: writes then resume \
                 automatically. `endpoint status -w json` names members with a full disk. Only a \
                 manually raised alarm needs `alarm disarm`."
            );
        }
    }

    /// Ends the process.
    pub(crate) fn exit(&self) -> ! {
        self.report();
        std::process::exit(self.code.into())
    }
}
