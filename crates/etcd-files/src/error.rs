//! The errors for a file of etcd, or an entry of its log, that cannot be used.

use std::io;
use std::path::{Path, PathBuf};

use kelson_storage::OpenError;

/// Maximum number of passwords that are hashed here; each takes about 50 ms. Only etcd 3.4 logs
/// passwords in plain text.
pub(crate) const PASSWORDS_MAX: usize = 256;

/// Why a file of etcd cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum EtcdFileError {
    /// The operating system reported an error.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The file is not of the expected kind.
    #[error("{} is not {expected}: {reason}", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The expected kind.
        expected: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// The file is of the right kind, but damaged.
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where the damage is. Unit: bytes from the start.
        offset: u64,
        /// What does not fit.
        reason: String,
    },
    /// An entry of the log is valid, but has no equivalent here.
    #[error(
        "{} is damaged at byte {offset}: entry {index} cannot be applied: {source}", path.display()
    )]
    Entry {
        /// The file.
        path: PathBuf,
        /// Where the entry is. Unit: bytes from the start.
        offset: u64,
        /// Index of the entry.
        index: u64,
        /// Why.
        source: TranslateError,
    },
    /// The pages are valid, but etcd would not store this content.
    #[error("{}, bucket {bucket:?}, key {key}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// Name of the bucket.
        bucket: String,
        /// The key, escaped.
        key: String,
        /// What does not fit.
        reason: String,
    },
    /// A release of etcd that is not known has written the file.
    #[error("{} comes from another release; {reason}", path.display())]
    Release {
        /// The file.
        path: PathBuf,
        /// The release, and the fix.
        reason: String,
    },
    /// The request cannot be answered from this file.
    #[error("{0}")]
    Unanswerable(&'static str),
    /// The file is in the place of a database, but its member runs Kelson.
    #[error(
        "{} is no backup: its member runs Kelson, which keeps the current data elsewhere; use \
         `etcdctl snapshot save` on a running member, and `kelson recover` or `kelson export` \
         on a stopped member",
        path.display()
    )]
    NotCurrent {
        /// The file.
        path: PathBuf,
    },
    /// Another process uses the file.
    #[error("{} is in use by another process: stop etcd or Kelson first", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
}

impl EtcdFileError {
    /// Whether the file is missing, or its bytes are wrong.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::NotFound,
            other => matches!(other, Self::Foreign { .. } | Self::Damaged { .. }),
        }
    }

    /// Fails if the error leaves the contents of the file unknown. Otherwise they are damaged or missing.
    pub(crate) fn proves_damage(self) -> Result<Self, OpenError> {
        match self {
            Self::InUse { path } => Err(OpenError::Locked { path }),
            Self::Io { doing, path, source }
                if source.raw_os_error().is_some() && source.kind() != io::ErrorKind::NotFound =>
            {
                Err(OpenError::Unread { doing, path, source })
            }
            damage => Ok(damage),
        }
    }

    pub(crate) fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { doing, path: path.to_owned(), source }
    }

    pub(crate) fn damaged(path: &Path, offset: u64, reason: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), offset, reason: reason.into() }
    }
}

/// Why an entry cannot be translated.
#[derive(Debug, thiserror::Error)]
pub enum TranslateError {
    /// The request of the entry is malformed.
    #[error("its request does not decode")]
    Request(#[source] prost::DecodeError),
    /// The transaction of the entry is malformed.
    #[error("its transaction does not decode")]
    Txn(#[source] prost::DecodeError),
    /// A newer version of etcd wrote the request.
    #[error("its request is of a kind that this version does not know")]
    RequestKind,
    /// The entry is neither a request nor a membership change.
    #[error("entries of type {0} are not known")]
    EntryKind(i32),
    /// The membership change is malformed.
    #[error("its membership change does not decode")]
    ConfChange(#[source] prost::DecodeError),
    /// The membership change is of an unknown kind.
    #[error("membership changes of type {0} are not known")]
    ConfChangeKind(i32),
    /// The log has more passwords in plain text than are hashed here.
    #[error(
        "more than {PASSWORDS_MAX} passwords wait to be hashed: start etcd, let it catch up, and \
         stop it gracefully"
    )]
    TooManyPasswords,
    /// A password cannot be hashed.
    #[error("the password of user {user:?}: {source}")]
    Password {
        /// The user.
        user: String,
        /// Why.
        source: bcrypt::BcryptError,
    },
    /// The path of a v2 request has no valid member id.
    #[error("{text:?} is not a member id")]
    MemberId {
        /// The text in place of the id.
        text: String,
        /// Why it is none.
        source: std::num::ParseIntError,
    },
    /// What a member has published about itself is malformed.
    #[error("the attributes of member {id:x}: {source}")]
    Attributes {
        /// Id of the member.
        id: u64,
        /// Why.
        source: serde_json::Error,
    },
}
