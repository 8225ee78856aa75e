//! Opens the state of a member. The caller must have locked the data directory and opened the log.

use std::path::PathBuf;
use std::sync::Arc;

use crate::backend::dir::DataDir;
use crate::backend::disk_space::volume_bytes;
use crate::backend::engine::Values;
use crate::backend::generation::StateDir;
use crate::backend::persist::{PersistConfig, PersistProgress, Persister};
use crate::backend::recover::recover;
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::mvcc::load::{Loader, RowRun};
use crate::mvcc::reader::Reader;
use crate::mvcc::state::StorageConfig;
use crate::mvcc::store::{self, Store};
use crate::wal::DurableIndex;

/// A checkpoint has to fit into the reserve of a small volume, so it takes at most this part of one.
const VOLUME_PART: u64 = 32;

/// Opens the state of a member, or creates an empty one in a new directory. The data directory must
/// be locked and the log open. All keys are read and checked, which takes seconds per million. The
/// values of a large state follow in the background; damage in them ends the process, and the next
/// call finds it.
///
/// # Errors
/// See `OpenError`. After an error the directory is unchanged, with one exception: a damaged state
/// that the log can rebuild has been moved to `member/state.bad-N`.
pub fn open(options: &Options, durable: DurableIndex) -> Result<(Store, Reader), OpenError> {
    open_for(Use::Member, options.data_dir.join("member").join("state"), options, durable)
}

/// As [`open`], but in this directory instead of `options.data_dir`.
///
/// # Errors
/// As [`open`].
pub fn open_in(
    dir: &DataDir,
    options: &Options,
    durable: DurableIndex,
) -> Result<(Store, Reader), OpenError> {
    open_for(Use::Member, dir.state_dir(), options, durable)
}

/// Who opens a state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    Member,
    /// A tool reports damage before it begins, and converts nothing.
    Tool,
}

pub(crate) fn open_for(
    user: Use,
    path: PathBuf,
    options: &Options,
    durable: DurableIndex,
) -> Result<(Store, Reader), OpenError> {
    let state_dir =
        StateDir { path, cache_bytes: options.sled_cache_bytes, claimed: Arc::default() };
    let persist = PersistConfig {
        checkpoint_bytes: options.checkpoint_bytes.min(volume_bytes(&state_dir.path) / VOLUME_PART),
        checkpoint_interval: options.checkpoint_interval,
        written_bytes: options.written_bytes,
        state_dir: Some(state_dir.clone()),
        synchronous: options.synchronous,
    };
    let new_loader = || Loader::new(options.index_bytes());
    let values = if user == Use::Member { Values::Skip } else { Values::Read };
    let mut recovered =
        recover(&state_dir, options.log_purged, values, new_loader, RowRun::new, Loader::add)?;
    if user == Use::Member {
        recovered = recovered.convert(&state_dir)?;
    }
    let loaded = recovered.loader.finish(recovered.tables);
    let progress =
        PersistProgress::new(loaded.applied(), loaded.revision(), loaded.finished_compaction());
    let start = loaded.persister_start(recovered.dir, progress);
    let persister = Persister::start(recovered.backend, persist.clone(), durable.clone(), start)
        .map_err(|error| OpenError::io("start threads for", &state_dir.path, error))?;
    let storage = StorageConfig { state_dir, persist, durable };
    Ok(store::assemble(loaded, persister.into(), storage, options)?)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::backend::engine::Backend;
    use crate::backend::engine::sled::open_waiting_for_lock;
    use crate::base::types::LogId;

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
