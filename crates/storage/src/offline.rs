//! Access to the state of a stopped member, for tools.
//!
//! `open_stopped` opens the state in the same way as a starting member, but without the raft log.
//! If the directory was locked for reading, no file is modified.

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

/// The memory limit for keys and values in a tool. Tools read values from disk, so a low limit is
/// enough. Unit: bytes.
pub const KEYS_BYTES: i64 = 256 << 20;

/// The state of a stopped member. Dropping it closes the files.
pub struct StoppedMember {
    /// Serves all reads.
    pub reader: Reader,
    /// The store, which is shut down before `data_dir` releases the directory lock.
    store: Option<Store>,
    /// The locked data directory.
    pub data_dir: DataDir,
    /// Keeps the durable index open at its maximum, so that every entry counts as durable. The
    /// state is opened without a raft log that could report the real index.
    _log: DurableIndexPublisher,
}

impl StoppedMember {
    /// Raises the store revision to `revision` and marks all earlier revisions as compacted. The
    /// change is recorded as if it were the log entry `id`, so no other member may receive that
    /// entry through the log.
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

/// Opens the state of a stopped member at its last checkpoint, and resumes any unfinished
/// compaction. This call blocks.
///
/// # Errors
/// The state is missing, is damaged, or was written by a newer version of Kelson. The state is not
/// moved or removed in these cases.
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
