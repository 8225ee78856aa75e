//! A log that has been read and verified, but is not yet open for writing. No file has been
//! modified at this stage, so a torn write at the end of the log is still in place. A starting
//! member inspects the log in this form to decide whether it may use the log.

use std::sync::Arc;

use bytes::Bytes;

use super::disk::{Disk, ReadOnlyDisk};
use super::memory::FileRun;
use super::recovery::{AcceptedLog, accept};
use super::{Entry, LogError, LogOptions};
use crate::base::types::LogId;

/// Summary of a log that passed the check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogSummary {
    /// The last vote; opaque bytes of the raft crate.
    pub vote: Option<Bytes>,
    /// The purge mark: all entries up to here were purged. Index 0 means none.
    pub purged: LogId,
    /// The last entry or, if the log is empty, the last purged entry.
    pub last: LogId,
    /// Number of segments. 0 means that there is no log.
    pub segments: usize,
}

/// A log that has been read and verified. [`Log::resume`](super::Log::resume) opens it for writing.
pub struct FoundLog {
    pub(super) options: LogOptions,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) accepted: Option<AcceptedLog>,
}

impl FoundLog {
    /// Reads the log and verifies every record. The caller must hold the lock of the data
    /// directory. This call blocks.
    ///
    /// # Errors
    /// The log cannot be used. The error names the file and the position of the problem.
    pub fn read(options: LogOptions, disk: Arc<dyn Disk>) -> Result<Self, LogError> {
        options.validate()?;
        let accepted = accept(disk.as_ref(), &options)?;
        Ok(Self { options, disk, accepted })
    }

    /// Returns the directory from which the log was read.
    #[must_use]
    pub fn dir(&self) -> &std::path::Path {
        &self.options.dir
    }

    /// Returns the log's vote, purge mark, last entry and number of segments.
    #[must_use]
    pub fn summary(&self) -> LogSummary {
        let Some(AcceptedLog { log, .. }) = &self.accepted else { return LogSummary::default() };
        LogSummary {
            vote: log.vote.clone(),
            purged: log.purged,
            last: log.last.max(log.purged),
            segments: log.segments.len(),
        }
    }

    /// Returns an iterator over the entries after the index `after`, without purged entries. Each
    /// step of the iterator blocks on a file read.
    pub fn entries_after(
        &self,
        after: u64,
    ) -> impl DoubleEndedIterator<Item = Result<Entry, LogError>> {
        let LogSummary { purged, last, .. } = self.summary();
        (after.max(purged.index) + 1..=last.index).map(|from| {
            let segments = self.accepted.iter().flat_map(|accepted| &accepted.log.segments);
            let found = segments.rev().find_map(|it| Some((it, it.location(from)?)));
            let (segment, location) = found.expect("an accepted log has no gap");
            let run = FileRun {
                path: segment.path.clone(),
                file: Arc::clone(&segment.file),
                seed: segment.seed,
                from,
                locations: vec![location],
            };
            Ok(super::read::read_run(&run)?.remove(0))
        })
    }
}

/// Verifies the log on the local file system with [`FoundLog::read`], and returns its summary.
///
/// # Errors
/// Returns the same errors as [`FoundLog::read`].
pub fn verify(options: &LogOptions) -> Result<LogSummary, LogError> {
    Ok(FoundLog::read(options.clone(), Arc::new(ReadOnlyDisk))?.summary())
}
