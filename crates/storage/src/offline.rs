//! Access to the state of a stopped member, for tools.
//!
//! `open_stopped` opens the state as a start does, but without the log. If the directory was locked for
//! reading, no file changes.

use std::path::Path;

use crate::backend::dir::DataDir;
use crate::base::access::Access;
use crate::base::error::{ASK_CHECK, OpenError};
use crate::base::options::Options;
use crate::base::types::{Fatal, LogId, REVISION_MAX};
use crate::mvcc::reader::Reader;
use crate::mvcc::store::Store;
use crate::open::{Depth, FoundState, Use};
use crate::wal::{DurableIndex, DurableIndexPublisher};

/// Memory for keys and values. Tools read the values from disk, so they need little. Unit: bytes.
pub const KEYS_BYTES: i64 = 256 << 20;

/// The state of a stopped member. Dropping it closes the files.
pub struct StoppedMember {
    /// Serves all reads.
    pub reader: Reader,
    /// Shut down before `data_dir` releases the lock.
    store: Option<Store>,
    /// The locked data directory.
    pub data_dir: DataDir,
    /// Reports the whole log as durable, because the state is opened without it.
    _log: DurableIndexPublisher,
}

impl StoppedMember {
    /// Bumps the revision and marks all earlier ones as compacted, in the place of the log entry `id`.
    /// No other member may get that entry from the log.
    ///
    /// # Errors
    /// The revision is too high, or the state cannot be written.
    pub fn bump_revision(mut self, id: LogId, revision: i64) -> Result<(), Fatal> {
        if !(self.reader.revision() + 1..=REVISION_MAX).contains(&revision) {
            return Err(Fatal(format!("the revision cannot be raised to {revision}")));
        }
        self.store.as_mut().map_or(Ok(()), |store| store.bump_revision_on_disk(id, revision))
    }
}

impl StoppedMember {
    /// The store, for a tool that applies log entries to it.
    pub fn store(&mut self) -> &mut Store {
        self.store.as_mut().expect("only the drop takes the store")
    }
}

impl Drop for StoppedMember {
    fn drop(&mut self) {
        if let Some(store) = self.store.take() {
            store.shutdown();
        }
    }
}

/// Opens the state of a stopped member at its last checkpoint. An unfinished compaction continues.
/// Blocks.
///
/// # Errors
/// The state is missing, damaged or newer than this version of Kelson. Such a state stays in place.
pub fn open_stopped(dir: DataDir) -> Result<StoppedMember, OpenError> {
    let data_dir = dir.member_dir().parent().unwrap_or(Path::new("."));
    let options = Options { keys_bytes: KEYS_BYTES, ..Options::new(data_dir) };
    let state = match FoundState::read(dir.member_dir(), &options, Depth::Values)? {
        FoundState::Sound(state) => state,
        FoundState::Damaged(error, _) => return Err(error),
        FoundState::Absent => {
            let reason = "it is missing".to_owned();
            return Err(OpenError::Damaged { path: dir.state_dir(), reason, advice: ASK_CHECK });
        }
    };
    let user = if dir.access() == Access::Read { Use::Reader } else { Use::Tool };
    let (durable, publisher) = DurableIndex::manual(u64::MAX);
    let (store, reader) = state.start_for(user, durable)?;
    Ok(StoppedMember { reader, store: Some(store), data_dir: dir, _log: publisher })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_without_entries_is_opened() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = DataDir::open(temp.path()).expect("creates");
        let (durable, _publisher) = DurableIndex::manual(u64::MAX);
        let (store, _) = crate::open(&Options::new(temp.path()), durable).expect("creates");
        store.shutdown();
        let stopped = open_stopped(dir).expect("opens");
        assert_eq!((stopped.reader.applied(), stopped.reader.revision()), (LogId::default(), 1));
    }
}
