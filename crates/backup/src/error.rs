//! The errors of making, reading and removing backups.

use std::io;
use std::path::{Path, PathBuf};

use kelson_etcd_files::EtcdFileError;

/// Why a file cannot be decrypted, although it may be whole.
pub(super) const OTHER_KEY: &str = "it is encrypted for another key, or the key file has only the \
    public key: give the matching secret key with --backup-key-file";

/// The source of a [`BackupError::Io`] for such a file.
#[derive(Debug, thiserror::Error)]
#[error("{OTHER_KEY}")]
pub(super) struct OtherKey;

/// Why a backup cannot be made, read or removed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The operating system reported an error, or the work was stopped.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The state of this member cannot be read.
    #[error("cannot read the data of this member: {0}")]
    State(io::Error),
    /// The saved changes cannot be continued: a compaction was faster, or their last file is gone.
    #[error("the change log cannot be continued after revision {after}")]
    Gap {
        /// The last revision that was saved.
        after: i64,
    },
    /// The flags of this member protect less than the repository has noted.
    #[error(
        "the cluster {0}: correct the member's flags or, if the change is intended, run `kelson \
         backup now --lower-protection`"
    )]
    Weaker(&'static str),
    /// The file is not what was saved.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What does not fit.
        reason: String,
    },
}

impl BackupError {
    /// Names what was done. A [`BackupError`] that went through a reader or a writer stays as it is.
    pub fn io(doing: &'static str, path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| match source.downcast() {
            Ok(error) => error,
            Err(source) => Self::Io { doing, path: path.to_owned(), source },
        }
    }

    /// Whether another attempt cannot help: the file is damaged, or encrypted for a key that is not there.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        match self {
            Self::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
            }
            error => matches!(error, Self::Damaged { .. }),
        }
    }

    pub(super) fn is_other_key(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.get_ref().is_some_and(|it| it.is::<OtherKey>()))
    }

    pub(super) fn state(fatal: kelson_storage::Fatal) -> Self {
        Self::State(fatal.into())
    }

    pub(super) fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged { path: path.to_owned(), reason: reason.to_string() }
    }

    /// An error about the snapshot that was decompressed from the backup at `path`.
    pub(super) fn content(path: &Path, error: EtcdFileError) -> Self {
        match error {
            EtcdFileError::Io { doing, path, source } => Self::Io { doing, path, source },
            error => Self::damaged(path, error),
        }
    }
}
