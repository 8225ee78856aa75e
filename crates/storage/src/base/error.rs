//! Why a data directory or the state in it cannot be used.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::types::Fatal;

/// The advice given to the operator when the right way to fix the damage depends on the member's
/// other files.
pub(crate) const ASK_CHECK: &str = "`kelson check` says what to do";

/// Why a data directory or its state cannot be used. The texts are written for operators.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory.
    #[error("data directory {} is in use by another process", path.display())]
    Locked {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory contains files that etcd wrote.
    #[error(
        "{} holds data of etcd: start Kelson on this directory once to convert the data, or \
         restore a snapshot \
         into an empty data directory", path.display()
    )]
    ForeignData {
        /// The `member` directory.
        path: PathBuf,
    },
    /// The directory must be empty but is not.
    #[error("data-dir {:?} not empty or could not be read", path.display().to_string())]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory contains no member's data.
    #[error("{} holds no member of Kelson", path.display())]
    NoMember {
        /// The data directory.
        path: PathBuf,
    },
    /// A newer version of Kelson wrote the file.
    #[error(
        "{} has format {found}, which is newer than the {known} of this version of Kelson",
        path.display()
    )]
    NewerVersion {
        /// The file with the format version.
        path: PathBuf,
        /// The format version found in the file.
        found: u32,
        /// The newest format version that this version supports.
        known: u32,
    },
    /// The contents are damaged.
    #[error("{} cannot be used: {reason}; {advice}", path.display())]
    Damaged {
        /// The damaged file or directory.
        path: PathBuf,
        /// The damage that was found.
        reason: String,
        /// Advice to the operator.
        advice: &'static str,
    },
    /// A newer version of Kelson wrote the state. Such a state is not damaged, so it is never
    /// renamed to `state.bad-N`.
    #[error(
        "{} cannot be used: {reason}; start the newer version of Kelson again", path.display()
    )]
    NewerState {
        /// The file or directory with the version.
        path: PathBuf,
        /// The evidence that a newer version wrote the state.
        reason: String,
    },
    /// Another part of the store cannot start.
    #[error(transparent)]
    Start(#[from] Fatal),
    /// The operating system failed to read a file of the member. The file may well be intact, so
    /// nothing is deleted or renamed.
    #[error(
        "cannot {doing} {}: {source}; nothing was deleted or set aside: {}", path.display(), remedy(source)
    )]
    Unread {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// A file operation failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
}

/// Returns true if the error means that the disk or the file system has lost the requested bytes.
/// Any other error is no evidence that the file is damaged.
#[must_use]
pub fn is_bad_block(error: &io::Error) -> bool {
    // ext4 and XFS report a checksum mismatch as `EBADMSG`, and a corrupt structure as `EUCLEAN`.
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN))
}

/// Returns advice for the operator about a file that could not be read because of `error`.
pub(crate) fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "give the data directory to the user that runs Kelson (`chown -R`), and start again"
        }
        _ if is_bad_block(error) => {
            "check the disk, and start again; if the error remains, replace this member with `kelson \
             recover --rejoin`; if no other member is sound, restore a backup, or run `kelson recover \
             --survivor --skip-damaged`"
        }
        _ => {
            "start again once this is fixed, and replace this member only if the disk itself is broken"
        }
    }
}

impl OpenError {
    /// Creates an [`OpenError::Io`].
    pub fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { doing, path: path.to_owned(), source }
    }

    /// Creates an [`OpenError::Unread`].
    pub fn unread(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Unread { doing, path: path.to_owned(), source }
    }
}
