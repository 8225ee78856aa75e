//! Rewrites the database into new files, because the old files keep the space of removed pairs.

use std::fs;
use std::path::{Path, PathBuf};

use super::copy::DatabaseCopy;
use super::disk_space::{free_bytes, used_bytes};
use super::engine::watchdog::Watchdog;
use super::engine::{Backend, EngineError};
use super::generation::{StateDir, failed, make_current, next_generation, sync_tree};
use super::keys::Tally;
use super::values::Database;
use crate::base::failpoint;

/// A rewrite must free at least this many bytes (two blocks). Unit: bytes.
const REWRITE_GAIN_MIN: u64 = 8 << 10;
/// Free space that a rewrite needs in addition to a second copy of the state, because the log keeps
/// growing during the rewrite. If the disk became full, the database would return an error, which
/// ends the process. Unit: bytes.
const REWRITE_FREE_BYTES: u64 = 256 << 20;

/// A new generation that replaced the old one: its directory and its handle.
type Rewritten = Option<(PathBuf, Box<dyn Backend>)>;

/// The free space that a rewrite of files of this size needs. Unit: bytes.
pub(crate) fn room_for_rewrite(files_bytes: u64) -> u64 {
    files_bytes.saturating_add(REWRITE_FREE_BYTES)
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
/// the old files. `long_bytes` is the length of the rows that an older layout has in its tree; if there
/// are any, the copy is kept whatever its size.
///
/// `current` is the directory of the current generation, `old` is its handle, and `rows` is the
/// tally that the copy must have. Returns the directory and the handle of the new generation, which
/// comes from `open`. Once `is_wanted` says no, it must keep doing so; an unfinished copy is then
/// removed.
pub(crate) fn rewrite(
    state_dir: &StateDir,
    current: &Path,
    old: &mut dyn Backend,
    (rows, long_bytes): (Tally, u64),
    open: impl Fn(&Path) -> Result<Box<dyn Backend>, EngineError>,
    is_wanted: impl Fn() -> bool,
) -> Result<Rewritten, EngineError> {
    let dir = match next_generation(state_dir, current) {
        Ok(dir) => dir,
        Err(error) => {
            tracing::warn!(%error, "cannot create a directory for the rewritten state; not rewritten");
            return Ok(None);
        }
    };
    let before = used_bytes(current);
    // Values in a leaf pack beside their neighbors, which may be far better than each on its own.
    let needed = room_for_rewrite(before + long_bytes);
    let free = free_bytes(&state_dir.path);
    if free < needed {
        tracing::warn!(
            free,
            needed,
            "the disk has no space for a second copy of the state; not rewritten"
        );
        return Ok(None);
    }
    failpoint::hit("defragBeforeCopy");
    let mut copy = DatabaseCopy::begin(|| open(&dir), state_dir.cache_bytes)?;
    let discard = || fs::remove_dir_all(&dir).map(|()| None).map_err(|error| failed(&error));
    copy.put_all(old, &is_wanted)?;
    let Some((new_backend, copied)) = copy.finish(is_wanted)? else { return discard() };
    if copied.rows != rows {
        return Err(failed(&format!("the copy has {:?} instead of {rows:?}", copied.rows)));
    }
    failpoint::hit("defragBeforeRename");
    let after = used_bytes(&dir);
    if long_bytes == 0 && before.saturating_sub(after) < REWRITE_GAIN_MIN {
        new_backend.close();
        return discard();
    }
    sync_tree(&dir).map_err(|error| failed(&error))?;
    make_current(state_dir, &dir).map_err(|error| failed(&error))?;
    Ok(Some((dir, new_backend)))
}
