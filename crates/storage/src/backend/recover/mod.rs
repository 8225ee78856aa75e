//! Reads the state from disk: finds the current generation of the database, and verifies it.
//! Verifying the values of a large state may be left to the caller.
//!
//! Each value has a checksum, and all rows together must match the tally (row count and checksum)
//! of the last checkpoint. Reading modifies no file, and the caller decides what to do with a
//! damaged state. A file that cannot be read is treated neither as damaged nor as missing.
//!
//! `state/CURRENT` names the current generation, which is a directory next to that file. All other
//! generations are unfinished or replaced, and are removed when a member starts on the current
//! generation.

mod reading;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::backend::dir::make_dir;
use crate::backend::engine::{Backend, EngineError, Values};
use crate::backend::generation::{
    StateDir, current_generation, current_path, first_generation, generations, make_current,
    remove_superseded, sync_tree,
};
use crate::backend::keys::{self, Tables, Tally};
use crate::backend::rewrite::{Contents, rewrite};
use crate::backend::state_error::{StateError, damaged};
use crate::backend::values::Database;
use crate::base::error::OpenError;
use crate::base::types::{Fatal, HashChain, LogId};
pub use reading::Checkpoint;
pub(crate) use reading::OpenedGeneration;
use reading::read_back;
pub(crate) use reading::{Advance, Prepare, are_few, load};

/// The prefix of the name under which a damaged state is kept in `member`. A number follows the
/// prefix.
pub(crate) const SET_ASIDE: &str = "state.bad-";
/// The maximum number of rows, and of bytes, that are removed per flush when a partly written log
/// entry is discarded.
const DROPPED_ROWS: usize = 32_768;
const DROPPED_BYTES: usize = 4 << 20;

/// A state that was read from disk, with its open database.
pub(crate) struct RecoveredState<L> {
    /// Directory of the current generation.
    pub(crate) dir: PathBuf,
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) tables: Tables,
    /// The data that the caller built from the rows while they were read.
    pub(crate) loader: L,
}

impl<L> RecoveredState<L> {
    /// Closes the read-only database that was used for verification, and opens the same files for
    /// writing.
    ///
    /// # Errors
    /// The files cannot be opened for writing.
    pub(crate) fn into_writable(self, state_dir: &StateDir) -> Result<Self, OpenError> {
        self.backend.close();
        let backend = Database::open_checked(&self.dir, state_dir.cache_bytes);
        let backend = backend.map_err(|error| StateError::of_engine(&self.dir, &error))?;
        Ok(Self { backend, ..self })
    }

    /// Removes the rows of a log entry that was only partly written; the entry is applied again
    /// from the log. The removal is crash-safe: until the final checkpoint, every flush leaves a
    /// state in which the remaining rows of the entry are still ignored.
    ///
    /// # Errors
    /// The database cannot be written.
    pub(crate) fn drop_unfinished_entry(&mut self) -> Result<(), EngineError> {
        if self.tables.unfinished_after.take().is_none() {
            return Ok(());
        }
        let rows = keys::unfinished_rows(self.backend.get(keys::TALLY)?);
        loop {
            let pairs =
                self.backend.scan(rows.clone(), DROPPED_ROWS, DROPPED_BYTES, Values::Skip)?;
            if pairs.is_empty() {
                break;
            }
            pairs.iter().try_for_each(|(key, _)| self.backend.remove(key).map(drop))?;
            self.backend.flush()?;
        }
        let Tables { applied, tally, .. } = self.tables;
        let checkpoint = keys::encode_checkpoint(applied, self.tables.hash_chain(), tally);
        self.backend.write(checkpoint.to_vec())?;
        self.backend.flush().map(drop)
    }

    /// Converts a state of format version 3 with a rewrite, which moves long values from sled's
    /// tree into value files. If the disk has no room for the rewrite, the state is used
    /// unconverted, and the next start retries.
    ///
    /// # Errors
    /// The rewrite failed. `CURRENT` then names either the old or the new generation, and that
    /// generation is complete.
    pub(crate) fn convert(mut self, state_dir: &StateDir) -> Result<Self, OpenError> {
        let bytes = self.tables.long_bytes;
        if bytes == 0 {
            return Ok(self);
        }
        tracing::info!(bytes, "converting the state: moving long values into value files");
        let failed = |error| OpenError::io("convert", &state_dir.path, io::Error::other(error));
        let open = |dir: &Path| Database::open(dir, state_dir.cache_bytes);
        let rows = Contents { long_bytes: bytes, data_bytes: u64::MAX, unused_bytes: 0 };
        let rewritten =
            rewrite(state_dir, &self.dir, &mut (&mut self.backend, self.tables.tally), rows, open);
        match rewritten.map_err(failed)? {
            Ok(Some((dir, backend))) => {
                std::mem::replace(&mut self.backend, backend).close();
                remove_superseded(state_dir, &dir);
                self.dir = dir;
                self.tables.long_bytes = 0;
            }
            unchanged => tracing::warn!(
                error = unchanged.err().map(tracing::field::display),
                "the state is not converted, so this member may exceed its memory limit; free disk \
                 space and start it again"
            ),
        }
        Ok(self)
    }
}

/// The result of reading the directory of a state.
pub(crate) enum Found {
    /// No generation was ever completed, or the directory is missing.
    Absent,
    Sound(Box<OpenedGeneration>),
    /// The state is damaged. Holds the error that describes the damage, and the last checkpoint if
    /// it could be read.
    Damaged(OpenError, Option<Checkpoint>),
}

/// Reads and verifies the state in `state_dir`. `prepare` converts each chunk of consecutive rows,
/// on several threads, and `take` receives the results in revision order.
///
/// # Errors
/// The condition of the state cannot be determined, because a file cannot be read or a newer
/// version of Kelson wrote the state.
pub(crate) fn find<P: Send + 'static>(
    state_dir: &StateDir,
    values: Values,
    prepare: Prepare<P>,
    take: impl FnMut(Advance, P) -> Result<(), Fatal>,
) -> Result<Found, OpenError> {
    let mut checkpoint = None;
    let read = match current_generation(state_dir) {
        Ok(Some(dir)) => {
            read_back(&dir, state_dir.cache_bytes, values, prepare, take, &mut checkpoint)
        }
        Ok(None) => {
            checkpoint = newest_checkpoint(state_dir)?;
            // `CURRENT` is missing. If a generation has applied entries, it must once have been
            // current. In that case the state is damaged, not absent.
            if checkpoint.is_none_or(|checkpoint| checkpoint.applied.index == 0) {
                return Ok(Found::Absent);
            }
            Err(StateError::damaged(&current_path(state_dir), "it is missing"))
        }
        Err(error @ StateError::Damaged { .. }) => {
            checkpoint = newest_checkpoint(state_dir)?;
            Err(error)
        }
        Err(error) => Err(error),
    };
    match read {
        Ok(opened) => Ok(Found::Sound(Box::new(opened))),
        Err(StateError::Damaged { path, reason }) => {
            Ok(Found::Damaged(damaged(&path, reason), checkpoint))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the newest checkpoint found in any generation. This is the fallback for when `CURRENT`
/// is missing or damaged.
fn newest_checkpoint(state_dir: &StateDir) -> Result<Option<Checkpoint>, OpenError> {
    let mut newest = None;
    for dir in all_generations(state_dir)? {
        let mut seen = None;
        let cache_bytes = state_dir.cache_bytes;
        match read_back(&dir, cache_bytes, Values::Skip, |_| Ok(()), |_, ()| Ok(()), &mut seen) {
            Ok((_, backend, _)) => backend.close(),
            Err(StateError::Damaged { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        newest = newest.max(seen);
    }
    Ok(newest)
}

pub(super) fn all_generations(state_dir: &StateDir) -> Result<Vec<PathBuf>, OpenError> {
    match generations(state_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| OpenError::unread("list", &state_dir.path, error)),
    }
}

/// Verifies a generation whose creation was interrupted, up to its last checkpoint, and closes it
/// again. Returns the tally of the generation's rows, or `None` if the generation is damaged.
///
/// # Errors
/// The generation cannot be read, or reading it times out.
pub(crate) fn read_unfinished(
    dir: &Path,
    cache_bytes: u64,
    mut progress: impl FnMut(Advance),
) -> Result<Option<Tally>, EngineError> {
    let count = |advance, ()| {
        progress(advance);
        Ok(())
    };
    match read_back(dir, cache_bytes, Values::Read, |_| Ok(()), count, &mut None) {
        Ok((_, backend, tables)) => {
            backend.close();
            Ok(Some(tables.tally))
        }
        Err(StateError::Damaged { path, reason }) => {
            tracing::warn!(path = %path.display(), reason, "an unfinished state cannot be used");
            Ok(None)
        }
        Err(error) => Err(EngineError { doing: "read back", cause: error.to_string() }),
    }
}

/// Returns an unused path of the form `state.bad-N`, to which a damaged state can be renamed.
pub(crate) fn unused_path(member_dir: &Path) -> Result<PathBuf, OpenError> {
    for number in 1_u32.. {
        let path = member_dir.join(format!("{SET_ASIDE}{number}"));
        match path.try_exists() {
            Ok(true) => {}
            Ok(false) => return Ok(path),
            Err(error) => return Err(OpenError::unread("look for", &path, error)),
        }
    }
    unreachable!("numbers do not run out")
}

/// Creates an empty database after [`find`] has found no state, and removes any leftovers of an
/// interrupted earlier creation. The new database takes effect only once it is durable and
/// `CURRENT` names it.
pub(crate) fn create_empty(state_dir: &StateDir) -> Result<OpenedGeneration, OpenError> {
    make_dir(&state_dir.path)?;
    for dir in all_generations(state_dir)? {
        fs::remove_dir_all(&dir).map_err(|error| OpenError::io("remove", &dir, error))?;
    }
    let dir = first_generation(state_dir);
    let failed = |error: EngineError| OpenError::io("create", &dir, io::Error::other(error));
    let mut backend = Database::open(&dir, state_dir.cache_bytes).map_err(failed)?;
    let checkpoint =
        keys::encode_checkpoint(LogId::default(), HashChain::default(), Tally::default());
    backend.write(checkpoint.to_vec()).and_then(|()| backend.flush()).map_err(failed)?;
    sync_tree(&dir).map_err(|error| OpenError::io("sync", &dir, error))?;
    make_current(state_dir, &dir)?;
    let tables = Tables { chain: Some(HashChain::default()), ..Tables::default() };
    Ok((dir, backend, tables))
}
