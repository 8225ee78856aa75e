//! Access to the state of a stopped member, for tools.
//!
//! `open_stopped` locks the data directory and opens the state as a start does, but without the
//! log. `examine` only checks the state, and its caller must hold the lock. It changes files only
//! as sled does when it opens a database.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kelson_api::etcdserverpb::Member;

use crate::backend::dir::DataDir;
use crate::backend::disk_space::used_bytes;
use crate::backend::generation::StateDir;
use crate::backend::recover;
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::base::types::{Fatal, LogId};
use crate::etcd::REVISION_MAX;
use crate::mvcc::load::{Loader, RowRun};
use crate::mvcc::reader::Reader;
use crate::mvcc::store::Store;
use crate::open::{Use, open_for};
use crate::wal::{DurableIndex, DurableIndexPublisher};

/// A state that has applied no entry uses less disk space. Unit: bytes.
const EMPTY_BYTES_MAX: u64 = 4 << 20;
/// Memory for keys and values. Tools read the values from disk, so they need little. Unit: bytes.
const KEYS_BYTES: i64 = 256 << 20;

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
/// Fails if the directory is in use, if it has no member, or if the state is damaged or newer than
/// this version of Kelson. Such a state stays in place.
pub fn open_stopped(data_dir: &Path) -> Result<StoppedMember, OpenError> {
    let dir = DataDir::open_existing(data_dir)?;
    // With a purged log, `open` reports a damaged state instead of setting it aside and creating a
    // new one. It would also refuse a state that has applied no entry, so such a state is opened
    // without a purged log. Only a small state can be one, and only that is read twice.
    let is_small = used_bytes(&dir.state_dir()) < EMPTY_BYTES_MAX;
    let is_empty = is_small && examine(data_dir)?.is_some_and(|state| state.applied.index == 0);
    let log_purged = if is_empty { LogId::default() } else { LogId { term: 1, index: 1 } };
    let options = Options { log_purged, keys_bytes: KEYS_BYTES, ..Options::new(data_dir) };
    let (durable, publisher) = DurableIndex::manual(u64::MAX);
    let (store, reader) = open_for(Use::Tool, dir.state_dir(), &options, durable)?;
    Ok(StoppedMember { reader, store: Some(store), data_dir: dir, _log: publisher })
}

/// Summary of a state that passed the check.
#[derive(Clone, PartialEq, Debug)]
pub struct StateSummary {
    /// Directory of the current generation.
    pub path: PathBuf,
    /// ID of the last applied entry.
    pub applied: LogId,
    /// ID of the last entry in the last snapshot that was installed; index 0 = there was none.
    pub installed: LogId,
    /// Store revision.
    pub revision: i64,
    /// Revision of the last compaction; -1 = never.
    pub compacted: i64,
    /// Number of rows in the history.
    pub rows: u64,
    /// Number of leases.
    pub leases: usize,
    /// The members, by ascending ID.
    pub members: Vec<Member>,
    /// The Raft membership and the log ID of its entry.
    pub membership: Option<(LogId, Bytes)>,
}

/// Reads and checks all data of the state. Returns `None` if there is no state. The caller must
/// hold the lock of the data directory. Blocks.
///
/// # Errors
/// `Damaged` describes the damage and its location. `NewerState` is no damage.
pub fn examine(data_dir: &Path) -> Result<Option<StateSummary>, OpenError> {
    let state_dir = StateDir {
        path: data_dir.join("member").join("state"),
        cache_bytes: Options::new(data_dir).sled_cache_bytes,
        claimed: Default::default(),
    };
    let mut loader = Loader::new(KEYS_BYTES);
    let state = recover::examine(&state_dir, RowRun::new, |_, run| loader.add(run))?;
    let Some((path, tables)) = state else { return Ok(None) };
    let rows = tables.tally.rows;
    let leases = tables.leases.len();
    let mut members = tables.members.clone();
    members.sort_unstable_by_key(|member| member.id);
    let installed = tables.installed;
    let compacted = tables.compacted().unwrap_or(-1);
    let loaded = loader.finish(tables);
    Ok(Some(StateSummary {
        path,
        applied: loaded.applied(),
        installed,
        revision: loaded.revision(),
        compacted,
        rows,
        leases,
        members,
        membership: loaded.membership(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_without_entries_is_opened() {
        let temp = tempfile::tempdir().expect("a directory");
        drop(DataDir::open(temp.path()).expect("creates"));
        let (durable, _publisher) = DurableIndex::manual(u64::MAX);
        let (store, _) = crate::open(&Options::new(temp.path()), durable).expect("creates");
        store.shutdown();
        let stopped = open_stopped(temp.path()).expect("opens");
        assert_eq!((stopped.reader.applied(), stopped.reader.revision()), (LogId::default(), 1));
    }
}
