//! Rewrites the database into new files, because the old files keep the space of removed pairs.

use std::cell::OnceCell;
use std::fs;
use std::path::{Path, PathBuf};

use super::copy::DatabaseCopy;
use super::disk_space::{DiskSpace, used_bytes};
use super::engine::watchdog::Watchdog;
use super::engine::{Backend, EngineError};
use super::generation::{StateDir, failed, make_current, next_generation, sync_tree};
use super::keys::Tally;
use super::values::Database;
use crate::base::failpoint;
use crate::base::types::Fatal;

/// A rewrite must free at least this many bytes (two blocks). Unit: bytes.
const REWRITE_GAIN_MIN: u64 = 8 << 10;
/// The least and the most that stays free beside a copy, because a write to a full disk ends the
/// process. One step of the copy writes up to 12 MiB and one value. Unit: bytes.
const SPARE_BYTES: (u64, u64) = (32 << 20, 256 << 20);

/// Why the files of the state stay as they are, although a rewrite might shrink them.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DefragmentError {
    /// The disk has no room for a copy.
    #[error(
        "no space left on device: Kelson wants {} MiB for a copy of the state, and {} MiB are free; \
         free disk space, or delete keys and compact with --physical",
        needed_bytes.div_ceil(1 << 20),
        free_bytes >> 20
    )]
    NoRoom {
        /// What the disk has free without the copy.
        free_bytes: u64,
        /// The copy, and what must stay free beside it.
        needed_bytes: u64,
    },
    /// The directory of the copy cannot be made.
    #[error("cannot create a directory for a copy of the state: {0}")]
    NoDirectory(String),
    /// The store was shut down.
    #[error(transparent)]
    Stopped(#[from] Fatal),
}

/// What is known of the database that a rewrite copies.
#[derive(Clone, Copy)]
pub(crate) struct Contents {
    /// The tally that the copy must have.
    pub(crate) rows: Tally,
    /// The length of the rows that an older layout has in its tree.
    pub(crate) long_bytes: u64,
    /// The length of all rows; `u64::MAX` if it is not known.
    pub(crate) data_bytes: u64,
}

/// A new generation that replaced the old one: its directory and its handle.
type Rewritten = Option<(PathBuf, Box<dyn Backend>)>;

/// Demands room for a copy of `copy_bytes`, of which the disk already holds `written_bytes`.
fn demand_room(dir: &Path, copy_bytes: u64, written_bytes: u64) -> Result<(), DefragmentError> {
    let Some(disk) = DiskSpace::of(dir) else { return Ok(()) };
    // Half, so that a rewrite can relieve a full disk.
    let spare_bytes = (disk.wanted_bytes / 2).clamp(SPARE_BYTES.0, SPARE_BYTES.1);
    let free_bytes = disk.free_bytes.saturating_add(written_bytes);
    let needed_bytes = copy_bytes.saturating_add(spare_bytes);
    if free_bytes < needed_bytes {
        return Err(DefragmentError::NoRoom { free_bytes, needed_bytes });
    }
    Ok(())
}

/// Opens a database while the member runs. The watchdog checks the opening and all later calls.
pub(crate) fn open_watched(
    dir: &Path,
    cache_bytes: u64,
    watchdog: &Watchdog,
) -> Result<Box<dyn Backend>, EngineError> {
    let opened = watchdog.watch("call to open", || Database::open(dir, cache_bytes))?;
    Ok(watchdog.wrap(opened))
}

/// Copies all pairs into a new generation and makes it the current one, if the copy is smaller than
/// the old files or converts an older layout.
///
/// `current` is the directory of the current generation, and `old` is its handle. Returns the
/// directory and the handle of the new generation, which comes from `open`. Once `is_wanted` says no,
/// it must keep doing so; an unfinished copy is then removed. After the inner error, the old
/// generation serves on.
pub(crate) fn rewrite(
    state_dir: &StateDir,
    current: &Path,
    old: &mut dyn Backend,
    Contents { rows, long_bytes, data_bytes }: Contents,
    open: impl Fn(&Path) -> Result<Box<dyn Backend>, EngineError>,
    is_wanted: impl Fn() -> bool,
) -> Result<Result<Rewritten, DefragmentError>, EngineError> {
    let dir = match next_generation(state_dir, current) {
        Ok(dir) => dir,
        Err(error) => return Ok(Err(DefragmentError::NoDirectory(error.to_string()))),
    };
    let before = used_bytes(current);
    // Values in a leaf pack beside their neighbors, which may be far better than each on its own.
    let expected = data_bytes.min(before + long_bytes);
    if let Err(no_room) = demand_room(&state_dir.path, expected, 0) {
        return Ok(Err(no_room));
    }
    failpoint::hit("defragBeforeCopy");
    let mut copy = DatabaseCopy::begin(|| open(&dir), state_dir.cache_bytes)?;
    let discard = || fs::remove_dir_all(&dir).map_err(|error| failed(&error));
    // The copy may be larger than expected, and the log and other programs take space meanwhile.
    let no_room = OnceCell::new();
    let has_room = || {
        let written = used_bytes(&dir);
        demand_room(&dir, written, written).map_err(|error| no_room.set(error)).is_ok()
    };
    copy.put_all(old, || is_wanted() && has_room())?;
    let Some((new_backend, copied)) = copy.finish(|| no_room.get().is_none() && is_wanted())?
    else {
        return discard().map(|()| no_room.into_inner().map_or(Ok(None), Err));
    };
    if copied.rows != rows {
        return Err(failed(&format!("the copy has {:?} instead of {rows:?}", copied.rows)));
    }
    failpoint::hit("defragBeforeRename");
    let after = used_bytes(&dir);
    if long_bytes == 0 && before.saturating_sub(after) < REWRITE_GAIN_MIN {
        new_backend.close();
        return discard().map(|()| Ok(None));
    }
    sync_tree(&dir).map_err(|error| failed(&error))?;
    make_current(state_dir, &dir).map_err(|error| failed(&error))?;
    Ok(Ok(Some((dir, new_backend))))
}
