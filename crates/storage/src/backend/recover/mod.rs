//! Opens the state on disk: finds the current generation of the database, and reads and checks it.
//! The values of a large state may be left to the caller.
//!
//! Each value has a checksum, and all rows together must match the tally of the last checkpoint. A
//! damaged database is never changed. If the log still has all entries, it is set aside and the state is
//! rebuilt from the log; otherwise the caller may fetch another member's. A file that cannot be read counts neither as damaged nor
//! as missing: the start fails, and nothing is changed.
//!
//! `state/CURRENT` names the current generation, which is a directory next to it. Other generations
//! are unfinished or replaced. They are removed after the current one has passed its checks.

mod reading;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::backend::dir::{make_dir, sync_dir};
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
pub use reading::is_reading_abandoned;
pub(crate) use reading::{Advance, Prepare, are_few, load};
use reading::{OpenedGeneration, read_back};

/// The name of a damaged state in `member`, before its number.
pub(crate) const SET_ASIDE: &str = "state.bad-";

/// A state that was read from disk, with its open database.
pub(crate) struct RecoveredState<L> {
    /// Directory of the current generation.
    pub(crate) dir: PathBuf,
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) tables: Tables,
    /// What the caller has built from the rows.
    pub(crate) loader: L,
}

impl<L> RecoveredState<L> {
    /// Moves the long rows of format version 3 out of the tree, by a rewrite. If the disk has no room
    /// for that, the state serves as it is, and the next start tries again.
    ///
    /// # Errors
    /// The rewrite has failed. `CURRENT` names one of two whole generations.
    pub(crate) fn convert(mut self, state_dir: &StateDir) -> Result<Self, OpenError> {
        let bytes = self.tables.long_bytes;
        if bytes == 0 {
            return Ok(self);
        }
        tracing::info!(bytes, "converting the state: long values move into files of their own");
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

/// Opens the state in `state_dir`, or creates it if there is none. `log_purged` is the purge mark of
/// the log: entries up to there are gone.
///
/// `prepare` makes something from neighboring rows, on several threads, and `add` gets that in
/// revision order. If the database turns out to be damaged and the log can rebuild it, the result is
/// an empty state with a new loader.
///
/// # Errors
/// See `OpenError`. A damaged database is never changed: it is set aside under another name, or
/// left in place.
pub(crate) fn recover<L, P: Send + 'static>(
    state_dir: &StateDir,
    log_purged: LogId,
    values: Values,
    new_loader: impl Fn() -> L,
    prepare: Prepare<P>,
    add: impl Fn(&mut L, P) -> Result<(), Fatal>,
) -> Result<RecoveredState<L>, OpenError> {
    make_dir(&state_dir.path)?;
    let mut loader = new_loader();
    let opened = open_current(state_dir, values, prepare, |_, part| add(&mut loader, part));
    let (dir, backend, tables) = match opened {
        Ok(Some(opened)) => opened,
        Ok(None) if log_purged.index > 0 => {
            let purged = log_purged.index;
            let reason = format!("it is missing, and the log begins after entry {purged}");
            return Err(damaged(&state_dir.path, reason));
        }
        Ok(None) => {
            clear_unfinished(state_dir)?;
            create_empty(state_dir)?
        }
        Err(StateError::Damaged { path, reason }) if log_purged.index == 0 => {
            set_aside(state_dir, &path, &reason)?;
            loader = new_loader();
            create_empty(state_dir)?
        }
        Err(error) => return Err(error.into()),
    };
    if tables.applied.index < log_purged.index {
        let reason = format!(
            "it ends at entry {} of the log, which begins after entry {}",
            tables.applied.index, log_purged.index
        );
        return Err(damaged(&dir, reason));
    }
    // Other generations are removed only now, because the current one has passed all checks.
    remove_superseded(state_dir, &dir);
    Ok(RecoveredState { dir, backend, tables, loader })
}

/// Opens and reads the current generation. Returns `None` if no generation was ever completed.
fn open_current<P: Send + 'static>(
    state_dir: &StateDir,
    values: Values,
    prepare: Prepare<P>,
    take: impl FnMut(Advance, P) -> Result<(), Fatal>,
) -> Result<Option<OpenedGeneration>, StateError> {
    let Some(dir) = current_generation(state_dir)? else { return Ok(None) };
    // A process may have ended after it renamed `CURRENT` but before it synced the directory. A
    // power cut could then bring back the old `CURRENT`, after the log was purged because of the
    // new one.
    fs::File::open(&state_dir.path)
        .and_then(|state_dir| state_dir.sync_all())
        .map_err(|error| StateError::unread(&state_dir.path, error))?;
    read_back(&dir, state_dir.cache_bytes, values, prepare, take).map(Some)
}

/// Reads the current generation and closes it again. Returns `None` if there is none. Never sets
/// anything aside.
///
/// # Errors
/// `Damaged`, `NewerState`, or `Unread` if a file cannot be read.
pub(crate) fn examine<P: Send + 'static>(
    state_dir: &StateDir,
    prepare: Prepare<P>,
    take: impl FnMut(Advance, P) -> Result<(), Fatal>,
) -> Result<Option<(PathBuf, Tables)>, OpenError> {
    let Some(dir) = current_generation(state_dir)? else { return Ok(None) };
    let (dir, backend, tables) =
        read_back(&dir, state_dir.cache_bytes, Values::Read, prepare, take)?;
    backend.close();
    Ok(Some((dir, tables)))
}

/// Reads a generation whose creation was interrupted, as far as its last checkpoint, and closes it.
/// Returns the tally of its rows, or `None` if it is damaged.
///
/// # Errors
/// It cannot be read, or reading it does not end.
pub(crate) fn read_unfinished(
    dir: &Path,
    cache_bytes: u64,
    mut progress: impl FnMut(Advance),
) -> Result<Option<Tally>, EngineError> {
    let count = |advance, ()| {
        progress(advance);
        Ok(())
    };
    match read_back(dir, cache_bytes, Values::Read, |_| Ok(()), count) {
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

/// Renames the directory of a state that the log can rebuild, and creates an empty one.
fn set_aside(state_dir: &StateDir, path: &Path, reason: &str) -> Result<(), OpenError> {
    let member_dir = state_dir.path.parent().unwrap_or(Path::new("."));
    let new_path = unused_path(member_dir)?;
    tracing::error!(
        path = %path.display(), reason, moved_to = %new_path.display(),
        event = "damage", detail = "The state is damaged, and is rebuilt from the log",
        "the state cannot be used; it is set aside and rebuilt from the log"
    );
    fs::rename(&state_dir.path, &new_path)
        .map_err(|error| OpenError::io("set aside", &state_dir.path, error))?;
    sync_dir(member_dir)?;
    make_dir(&state_dir.path)
}

/// Prepares the creation of a first generation when `CURRENT` is missing and the log has all
/// entries.
///
/// If a generation contains log entries, `CURRENT` was lost, so the whole state is set aside.
/// Generations that are empty or damaged count as the remains of an interrupted creation and are
/// removed.
fn clear_unfinished(state_dir: &StateDir) -> Result<(), OpenError> {
    let all = generations(state_dir);
    let all = all.map_err(|error| OpenError::unread("list", &state_dir.path, error))?;
    for dir in &all {
        match read_back(dir, state_dir.cache_bytes, Values::Read, |_| Ok(()), |_, ()| Ok(())) {
            Ok((_, backend, tables)) => {
                backend.close();
                if tables.applied.index > 0 {
                    return set_aside(state_dir, &current_path(state_dir), "it is missing");
                }
            }
            Err(StateError::Damaged { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    all.iter().try_for_each(|dir| {
        fs::remove_dir_all(dir).map_err(|error| OpenError::io("remove", dir, error))
    })
}

/// Finds an unused name for a state that is set aside.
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

/// Creates an empty database. It has no effect until all of it is durable and `CURRENT` names it.
fn create_empty(state_dir: &StateDir) -> Result<OpenedGeneration, OpenError> {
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
