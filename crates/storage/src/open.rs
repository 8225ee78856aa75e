//! Opens the state of a member in two steps. The first step reads and verifies the state without
//! modifying any file. The second step starts a store on the state and may modify files. The caller
//! must have locked the data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kelson_api::etcdserverpb::Member;

use crate::backend::dir::sync_dir;
use crate::backend::disk_space::volume_bytes;
use crate::backend::engine::Values;
use crate::backend::generation::{StateDir, remove_superseded};
use crate::backend::persist::{PersistConfig, PersistProgress, Persister};
use crate::backend::recover::{self, Checkpoint, Found, OpenedGeneration, RecoveredState};
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::base::types::LogId;
use crate::mvcc::load::{Loader, RowRun};
use crate::mvcc::reader::Reader;
use crate::mvcc::state::StorageConfig;
use crate::mvcc::store::{self, Store};
use crate::wal::DurableIndex;

/// The amount of data in one checkpoint is limited to the size of the volume divided by this
/// number, because a checkpoint must fit into the free-space reserve of a small volume.
const VOLUME_PART: u64 = 32;

/// Opens the state in `options.data_dir`, or creates an empty state if there is none. This function
/// is meant for a standalone store. A cluster member must not use it, because a member needs its
/// raft log to distinguish a new state from a lost state.
///
/// # Errors
/// See `OpenError`. The directory is unchanged.
pub fn open(options: &Options, durable: DurableIndex) -> Result<(Store, Reader), OpenError> {
    let member_dir = options.data_dir.join("member");
    match FoundState::read(&member_dir, options, Depth::Keys)? {
        FoundState::Absent => SoundState::create(&member_dir, options)?.start(durable),
        FoundState::Sound(state) => state.start(durable),
        FoundState::Damaged(error, _) => Err(error),
    }
}

/// Selects how much of a state is verified before the state is accepted as undamaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    /// Verifies the keys at once, but leaves the values of a large state to a background check. A
    /// damaged value then ends the process, and the next start detects the damage while it reads
    /// the state.
    Keys,
    /// Verifies all keys and all values at once.
    Values,
}

/// The result of reading a member's state from disk.
pub enum FoundState {
    /// There is no state, or there are only leftovers of an interrupted attempt to create one.
    Absent,
    /// The state exists and has passed verification.
    Sound(SoundState),
    /// The state is damaged. Holds the error that describes the damage, and the last checkpoint if
    /// it could be read.
    Damaged(OpenError, Option<Checkpoint>),
}

impl FoundState {
    /// Reads and verifies the state in `member_dir`, which takes seconds per million keys. No file
    /// is modified.
    ///
    /// # Errors
    /// The condition of the state cannot be determined, because a file cannot be read or a newer
    /// version of Kelson wrote the state.
    pub fn read(member_dir: &Path, options: &Options, depth: Depth) -> Result<Self, OpenError> {
        let state_dir = state_dir(member_dir, options);
        let values = if depth == Depth::Keys { Values::Skip } else { Values::Read };
        let mut loader = Loader::new(options.index_bytes(), options.keys_bytes);
        Ok(match recover::find(&state_dir, values, RowRun::new, |_, run| loader.add(run))? {
            Found::Absent => Self::Absent,
            Found::Sound(opened) => {
                Self::Sound(SoundState::of(state_dir, options, *opened, loader))
            }
            Found::Damaged(error, checkpoint) => Self::Damaged(error, checkpoint),
        })
    }

    /// Returns the last checkpoint of the state, or `None` if the state is absent or its checkpoint
    /// cannot be read.
    #[must_use]
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        match self {
            Self::Absent => None,
            Self::Sound(state) => Some(state.summary.checkpoint),
            Self::Damaged(_, checkpoint) => *checkpoint,
        }
    }
}

fn state_dir(member_dir: &Path, options: &Options) -> StateDir {
    let path = member_dir.join("state");
    StateDir { path, cache_bytes: options.sled_cache_bytes, claimed: Arc::default() }
}

/// Summary of a state that passed the check.
#[derive(Clone, PartialEq, Debug)]
pub struct StateSummary {
    /// Directory of the current generation.
    pub path: PathBuf,
    /// The log position of the state's last checkpoint.
    pub checkpoint: Checkpoint,
    /// Store revision.
    pub revision: i64,
    /// The revision of the last compaction, or -1 if the store was never compacted.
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

/// A state that has been read and verified, but on which no store runs yet. Dropping this value
/// closes the state's files.
pub struct SoundState {
    /// A summary of the state's contents.
    pub summary: Box<StateSummary>,
    /// The open database and the data loaded from it. `None` after a store has taken ownership of
    /// them.
    opened: Option<Box<(StateDir, Options, RecoveredState<Loader>)>>,
}

impl SoundState {
    /// Creates an empty state. Call this only after reading has returned [`FoundState::Absent`].
    ///
    /// # Errors
    /// The files of the new state cannot be written.
    pub fn create(member_dir: &Path, options: &Options) -> Result<Self, OpenError> {
        let state_dir = state_dir(member_dir, options);
        let opened = recover::create_empty(&state_dir)?;
        Ok(Self::of(
            state_dir,
            options,
            opened,
            Loader::new(options.index_bytes(), options.keys_bytes),
        ))
    }

    fn of(
        state_dir: StateDir,
        options: &Options,
        opened: OpenedGeneration,
        loader: Loader,
    ) -> Self {
        let (dir, backend, tables) = opened;
        let mut members = tables.members.clone();
        members.sort_unstable_by_key(|member| member.id);
        let summary = Box::new(StateSummary {
            path: dir.clone(),
            checkpoint: Checkpoint { applied: tables.applied, installed: tables.installed },
            revision: tables.revision(loader.newest_revision()),
            compacted: tables.compacted().unwrap_or(-1),
            rows: tables.tally.rows,
            leases: tables.leases.len(),
            members,
            membership: tables.membership.clone(),
        });
        let recovered = RecoveredState { dir, backend, tables, loader };
        Self { summary, opened: Some(Box::new((state_dir, options.clone(), recovered))) }
    }

    /// Starts the store of a member on this state. Starting removes all generations except the
    /// current one, and converts the state if it has an older format.
    ///
    /// # Errors
    /// A file cannot be written, or a thread cannot be started.
    pub fn start(self, durable: DurableIndex) -> Result<(Store, Reader), OpenError> {
        self.start_for(Use::Member, durable)
    }

    pub(crate) fn start_for(
        mut self,
        user: Use,
        durable: DurableIndex,
    ) -> Result<(Store, Reader), OpenError> {
        let (state_dir, options, mut recovered) = *self.opened.take().expect("it starts once");
        if user != Use::Reader {
            // An earlier process may have exited after it renamed `CURRENT` but before it synced
            // the directory. Without these syncs, a power cut could restore the old `CURRENT` after
            // the log has purged entries that only the new generation contains.
            sync_dir(&state_dir.path)?;
            sync_dir(state_dir.path.parent().unwrap_or(Path::new(".")))?;
            remove_superseded(&state_dir, &recovered.dir);
            recovered = recovered.into_writable(&state_dir)?;
        }
        let unwritten =
            |error| OpenError::io("write", &state_dir.path, std::io::Error::other(error));
        recovered.drop_unfinished_entry().map_err(unwritten)?;
        if user == Use::Member {
            recovered = recovered.convert(&state_dir)?;
        }
        let volume_part = volume_bytes(&state_dir.path) / VOLUME_PART;
        let persist = PersistConfig {
            checkpoint_bytes: options.checkpoint_bytes.min(volume_part),
            checkpoint_interval: options.checkpoint_interval,
            written_bytes: options.written_bytes,
            state_dir: (user != Use::Reader).then(|| state_dir.clone()),
            synchronous: options.synchronous,
        };
        let loaded = recovered.loader.finish(recovered.tables);
        let progress =
            PersistProgress::new(loaded.applied(), loaded.revision(), loaded.finished_compaction());
        let start = loaded.persister_start(recovered.dir, progress);
        let persister =
            Persister::start(recovered.backend, persist.clone(), durable.clone(), start)
                .map_err(|error| OpenError::io("start threads for", &state_dir.path, error))?;
        let storage = StorageConfig { state_dir, persist, durable };
        Ok(store::assemble(loaded, persister.into(), storage, &options)?)
    }
}

impl Drop for SoundState {
    fn drop(&mut self) {
        if let Some(opened) = self.opened.take() {
            opened.2.backend.close();
        }
    }
}

/// The kind of program that opens a state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    Member,
    /// A tool that modifies the state. Unlike a member, a tool does not convert a state from an
    /// older format.
    Tool,
    /// A tool that must not modify any file. Changes to the store are kept in memory only.
    Reader,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::engine::Backend;
    use crate::backend::engine::sled::open_waiting_for_lock;

    /// Converts a closed state to format version 1, which has no hash chain.
    fn forget_chain(data_dir: &Path) {
        let dir = data_dir.join("member/state/0000000000000001");
        let mut backend: Box<dyn Backend> =
            Box::new(open_waiting_for_lock(&dir, 1 << 20).expect("opens"));
        backend.remove(b"mchain").expect("works").expect("it was there");
        let crc = crc32c::crc32c(b"mschema\0\0\0\x01").to_le_bytes();
        let schema = [&[0, 0, 0, 1], crc.as_slice()].concat();
        backend.write(vec![(b"mschema".to_vec(), schema)]).expect("works");
        backend.flush().expect("works");
        backend.close();
    }

    #[test]
    fn a_state_without_a_hash_chain_begins_one() {
        let temp = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir(temp.path().join("member")).expect("creates");
        let (durable, _log) = DurableIndex::manual(u64::MAX);
        let open = || open(&Options::new(temp.path()), durable.clone()).expect("opens");
        let apply = |store: &mut Store, index| {
            store.apply(LogId { term: 1, index }, &[]).expect("the disk works");
        };
        let (mut store, reader) = open();
        assert_eq!((reader.chain_since(), reader.chain_at(0)), (0, Some(0)));
        (1..=5).for_each(|index| apply(&mut store, index));
        let whole = reader.chain_at(5);
        store.shutdown();
        let (store, reader) = open();
        assert_eq!((reader.chain_at(5), reader.chain_at(4)), (whole, None), "only the newest");
        store.shutdown();
        forget_chain(temp.path());
        let (mut store, reader) = open();
        assert_eq!((reader.chain_since(), reader.chain_at(5)), (5, Some(0)));
        apply(&mut store, 6);
        let next = reader.chain_at(6);
        assert!(next.is_some_and(|hash| hash != 0));
        store.shutdown();
        let (_store, reader) = open();
        assert_eq!((reader.chain_since(), reader.chain_at(6)), (5, next));
    }
}
