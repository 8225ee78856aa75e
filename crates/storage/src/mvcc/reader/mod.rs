//! Reads of the state, from any number of threads. A reader never changes the state, does not wait
//! for consensus, and sees each revision either completely or not at all. Methods that may read the
//! disk are documented as such, and must be called on a blocking thread.

mod cluster;
mod events;
mod figures;
mod leases;

use std::sync::Arc;

use kelson_api::Error;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::sync::watch;

use super::compact::{RevisionPin, ticket};
use super::range::range;
use super::state::{RequestError, State, count};
use crate::base::types::{CompactionTicket, LogId};

/// The maximum memory for the events of one revision. A revision with larger events is read in
/// batches instead of all at once. Unit: bytes.
pub(super) const HUGE_REVISION: usize = 8 << 20;

/// A handle for reading the state. The handle is cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub(crate) state: Arc<State>,
}

impl Reader {
    pub(crate) fn new(state: Arc<State>) -> Self {
        Self { state }
    }

    /// The store revision.
    pub fn revision(&self) -> i64 {
        self.state.current()
    }

    /// The compaction revision: reads below it fail. -1 = never compacted.
    pub fn compacted(&self) -> i64 {
        self.state.compaction.compacted()
    }

    /// The last log entry applied.
    pub fn applied(&self) -> LogId {
        *self.state.applied.read()
    }

    /// The log position of the last state received from another member; (0, 0) if there was none.
    pub fn installed(&self) -> LogId {
        *self.state.installed.read()
    }

    /// Returns the value of the hash chain right after the entry at `index`. The value depends on
    /// all entries up to that index and on everything they changed. Returns `None` unless the entry
    /// is one of the last 4096 that this member has applied since it started. If two members have
    /// equal `chain_since` but return different values here, their states differ.
    pub fn chain_at(&self, index: u64) -> Option<u64> {
        self.state.chains.read().hash_at(index)
    }

    /// Index of the entry after which the hash chain begins: 0, unless the state was imported from
    /// etcd or written by a version without a hash chain. Chains with different beginnings cannot
    /// be compared.
    pub fn chain_since(&self) -> u64 {
        self.state.chains.read().newest().since
    }

    /// The last log entry whose changes are on disk, as a watch channel.
    pub fn durable_applied(&self) -> watch::Receiver<LogId> {
        self.state.persister().durable_watch()
    }

    /// Whether the persister's queue is full, so that [`Store::apply`] blocks.
    ///
    /// [`Store::apply`]: crate::Store::apply
    pub fn is_writer_behind(&self) -> bool {
        self.state.persister().is_full()
    }

    /// Answers a range request. Also returns the store revision at the time of the read. May read
    /// the disk and take long unless `is_quick`.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`; `Stopped` if this member is failing.
    pub fn range(&self, request: &RangeRequest) -> Result<(RangeResponse, i64), Error> {
        count(&self.state.counters.ranges, 1);
        self.at_newest(request.revision, |current| range(&self.state, request, current))
    }

    /// Runs a read at the newest revision. A concurrent compaction may compact that revision during
    /// the read. If the client asked for no specific revision, the read is then retried, because
    /// the client could not have avoided the error.
    pub(super) fn at_newest<T>(
        &self,
        requested: i64,
        read: impl Fn(i64) -> Result<T, RequestError>,
    ) -> Result<(T, i64), Error> {
        loop {
            let current = self.revision();
            match read(current) {
                Ok(answer) => return Ok((answer, current)),
                Err(RequestError::Refused(Error::Compacted))
                    if requested <= 0 && current < self.compacted() => {}
                Err(failure) => return Err(client_error(failure)),
            }
        }
    }

    /// Keeps the rows of a revision on disk until the pin is dropped.
    ///
    /// # Errors
    /// `Compacted` if the rows of the revision may already have been removed.
    pub fn pin(&self, revision: i64) -> Result<RevisionPin, Error> {
        RevisionPin::new(self.state.clone(), revision)
    }

    /// A ticket that is finished once the rows of all compactions so far are removed.
    pub fn compaction_ticket(&self) -> CompactionTicket {
        ticket(&self.state, self.compacted())
    }
}

/// Converts a failed read into the error that the client receives. A storage failure is reported as
/// `Stopped`, so that the client tries another member.
pub(super) fn client_error(failure: RequestError) -> Error {
    match failure {
        RequestError::Refused(error) => error,
        RequestError::Storage(fatal) => {
            tracing::error!(%fatal, "a read failed");
            Error::Stopped
        }
    }
}
