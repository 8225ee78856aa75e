//! The errors of opening the log and of operations on the log.

use std::io;
use std::path::{Path, PathBuf};

use crate::base::types::LogId;

use crate::base::error::remedy;

/// Why the log refused an operation.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A file operation failed.
    #[error("cannot {action} {}: {source}; no entry was deleted: {}", path.display(), remedy(source))]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// A segment is corrupt: bytes that had been made durable have changed.
    #[error(
        "log segment {} is damaged at byte {offset}: {reason}; acknowledged entries may be lost",
        file.display()
    )]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// Position of the damage. Unit: bytes from the start of the file.
        offset: u64,
        /// The check that failed.
        reason: &'static str,
    },
    /// A segment is missing, and its entries are needed.
    #[error(
        "log segment {} is missing (damage at its byte 0); acknowledged entries may be lost",
        file.display()
    )]
    Missing {
        /// The file that should exist.
        file: PathBuf,
    },
    /// The log has entries but no vote, so the member could vote twice in one term.
    #[error(
        "log without a vote in {} (no vote record from byte 0 of its segments): this member could \
         vote twice in one term", dir.display()
    )]
    NoVote {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The file is not a log segment of Kelson.
    #[error("{} is not a log segment of this program; it was left untouched", file.display())]
    Foreign {
        /// The file.
        file: PathBuf,
    },
    /// A newer version of Kelson wrote the segment.
    #[error(
        "log segment {} has format version {version}, newer than this program knows; it was left \
         untouched: start the newer program", file.display()
    )]
    NewerVersion {
        /// The file.
        file: PathBuf,
        /// The format version in the segment's header.
        version: u32,
    },
    /// The segment belongs to another member.
    #[error("log segment {} belongs to another member; it was left untouched", file.display())]
    OtherMember {
        /// The file.
        file: PathBuf,
    },
    /// The configured segment length is not possible.
    #[error("a log segment of {bytes} bytes is not possible: 16 KiB to 1 GiB, multiple of 4096")]
    SegmentBytes {
        /// The configured length.
        bytes: u64,
    },
    /// The entries were purged, or a truncation would go below the purge mark (the last purged
    /// entry).
    #[error("log index {index} lies below the purge mark {}", purged.index)]
    Purged {
        /// The requested index.
        index: u64,
        /// The purge mark: the ID of the last purged entry.
        purged: LogId,
    },
    /// The entry does not continue the log.
    #[error("log entry {entry:?} does not continue the log, which ends with {last:?}")]
    OutOfOrder {
        /// The ID of the last entry in the log, which the rejected entry would have followed.
        last: LogId,
        /// The first entry whose index or term does not follow from the entry before it.
        entry: LogId,
    },
    /// The payload or vote is too large for a segment.
    #[error("a log record of {bytes} bytes is over the limit of {bytes_max}")]
    TooLarge {
        /// The length of the rejected payload or vote.
        bytes: usize,
        /// The largest length that is allowed.
        bytes_max: usize,
    },
    /// An entry was appended before any vote was saved.
    #[error("no vote was saved before the first entry of the log")]
    VoteFirst,
    /// The log was shut down.
    #[error("the log is closed")]
    Closed,
}

impl LogError {
    /// Returns true if the error proves that the log's contents are damaged. `Foreign` counts as
    /// damage, because the log's directory holds only Kelson's files, so a segment with an
    /// unrecognized header must have been corrupted.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Corrupt { .. }
                | Self::Missing { .. }
                | Self::NoVote { .. }
                | Self::Foreign { .. }
        )
    }

    pub(super) fn io(action: &'static str, path: &Path, source: io::Error) -> LogError {
        LogError::Io { action, path: path.to_owned(), source }
    }

    pub(super) fn corrupt(file: &Path, offset: usize, reason: &'static str) -> LogError {
        LogError::Corrupt { file: file.to_owned(), offset: offset as u64, reason }
    }
}
