//! Rewrites the database into new files, because the old files keep the space of removed pairs.

use std::cell::OnceCell;
use std::fs;
use std::path::{Path, PathBuf};

use super::copy::{Cursor, DatabaseCopy};
use super::disk_space::{DiskSpace, left_by_copies, used_bytes};
use super::engine::watchdog::Watchdog;
use super::engine::{Backend, EngineError, Values};
use super::generation::{StateDir, failed, make_current, next_generation, sync_tree};
use super::keys::{self, Tally};
use super::values::Database;
use crate::base::failpoint;
use crate::base::types::Fatal;

/// A rewrite must free at least this many bytes (two blocks). Unit: bytes.
const REWRITE_GAIN_MIN: u64 = 8 << 10;
/// So many times, the copy catches up with the writes that arrived while it caught up the time before. Then
/// writes wait for it.
const ROUNDS: u32 = 4;
/// Pairs of the tables that are compared at once.
const TABLE_PAIRS: usize = 4096;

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
    /// The length of the rows that an older format has in its tree.
    pub(crate) long_bytes: u64,
    /// The length of all rows; `u64::MAX` if it is not known.
    pub(crate) data_bytes: u64,
    /// The bytes of its value files that no row needs.
    pub(crate) unused_bytes: u64,
}

/// The database that a rewrite copies. Meanwhile it may gain rows and change its tables, but loses no row.
pub(crate) trait Original {
    fn backend(&mut self) -> &mut dyn Backend;

    /// The revision of its newest row.
    fn revision(&self) -> i64 {
        0
    }

    fn note_copied(&mut self, _bytes: u64) {}

    /// False = the copy is not wanted any more.
    fn is_wanted(&self) -> bool {
        true
    }

    /// Writes what waits. False = the copy is not wanted any more.
    fn keep_up(&mut self) -> Result<bool, EngineError> {
        Ok(true)
    }

    /// Completes a checkpoint and returns its tally; `None` if the disk is too full.
    fn settle(&mut self) -> Result<Option<Tally>, EngineError>;
}

/// A database that nobody writes to.
impl Original for (&mut Box<dyn Backend>, Tally) {
    fn backend(&mut self) -> &mut dyn Backend {
        self.0.as_mut()
    }

    fn settle(&mut self) -> Result<Option<Tally>, EngineError> {
        Ok(Some(self.1))
    }
}

/// Lets the original take writes while its rows are copied, but not for ever: writers may be faster than the
/// copy, or add a row during each of its syncs.
struct Chase {
    /// The round ends when the copy has the rows up to here.
    revision: i64,
    rounds_left: u32,
}

impl Chase {
    fn of(old: &dyn Original) -> Self {
        Self { revision: old.revision(), rounds_left: ROUNDS }
    }

    /// As [`Original::keep_up`].
    fn keep_up(&mut self, old: &mut dyn Original, cursor: &Cursor) -> Result<bool, EngineError> {
        if cursor.revision() >= self.revision && old.revision() > self.revision {
            let Some(rounds_left) = self.rounds_left.checked_sub(1) else {
                return Ok(old.is_wanted());
            };
            *self = Self { revision: old.revision(), rounds_left };
        }
        old.keep_up()
    }
}

/// Gives a copy with the tally `rows` all that was written since it began. False = it was given up.
fn catch_up(
    old: &mut dyn Original,
    new: &mut dyn Backend,
    mut cursor: Cursor,
    mut rows: Tally,
    has_room: impl Fn(&mut dyn Original) -> bool,
) -> Result<bool, EngineError> {
    let mut chase = Chase::of(old);
    loop {
        let pairs = cursor.new_rows(old.backend())?;
        if pairs.is_empty() {
            break;
        }
        pairs.iter().for_each(|(key, value)| rows.add(key, value));
        new.write(pairs)?;
        new.flush()?;
        let is_behind = cursor.revision() < old.revision();
        if !has_room(old) || is_behind && !chase.keep_up(old, &cursor)? {
            return Ok(false);
        }
    }
    let Some(wanted) = old.settle()? else { return Ok(false) };
    if rows != wanted {
        return Err(failed(&format!("the copy has {rows:?} instead of {wanted:?}")));
    }
    if update_tables(old.backend(), new)? {
        new.flush()?;
    }
    Ok(true)
}

/// Makes the tables of `new` equal to those of `old`. Returns whether they were different.
fn update_tables(old: &mut dyn Backend, new: &mut dyn Backend) -> Result<bool, EngineError> {
    let mut rest = keys::tables_range();
    let mut has_changed = false;
    while !rest.is_empty() {
        let wanted = old.scan(rest.clone(), TABLE_PAIRS, usize::MAX, Values::Read)?;
        let end =
            wanted.last().map_or(rest.end.clone(), |(last, _)| [last.as_ref(), &[0]].concat());
        let found = new.scan(rest.start..end.clone(), usize::MAX, usize::MAX, Values::Read)?;
        rest.start = end;
        for (key, _) in found.iter().filter(|(key, _)| key != keys::SCHEMA) {
            if wanted.binary_search_by_key(&key, |(key, _)| key).is_err() {
                new.remove(key)?;
                has_changed = true;
            }
        }
        let changed = wanted
            .iter()
            .filter(|pair| pair.0 != keys::SCHEMA && found.binary_search(pair).is_err());
        let changed: Vec<_> = changed.map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        if !changed.is_empty() {
            new.write(changed)?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// A new generation that replaced the old one: its directory and its handle.
type Rewritten = Option<(PathBuf, Box<dyn Backend>)>;

/// Demands room for a copy of `copy_bytes`, of which the disk already holds `written_bytes`.
fn demand_room(dir: &Path, copy_bytes: u64, written_bytes: u64) -> Result<(), DefragmentError> {
    let Some(disk) = DiskSpace::of(dir) else { return Ok(()) };
    let spare_bytes = left_by_copies(&disk);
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
/// the old files or converts an older format.
///
/// `current` is the directory of the current generation, and `old` is its handle. Returns the
/// directory and the handle of the new generation, which comes from `open`. After the inner error, the old
/// generation serves on.
pub(crate) fn rewrite(
    state_dir: &StateDir,
    current: &Path,
    old: &mut dyn Original,
    Contents { long_bytes, data_bytes, unused_bytes }: Contents,
    open: impl Fn(&Path) -> Result<Box<dyn Backend>, EngineError>,
) -> Result<Result<Rewritten, DefragmentError>, EngineError> {
    let dir = match next_generation(state_dir, current) {
        Ok(dir) => dir,
        Err(error) => return Ok(Err(DefragmentError::NoDirectory(error.to_string()))),
    };
    let before = used_bytes(current);
    // Values in a leaf compress beside their neighbors, which may be far better than each on its own.
    let expected = data_bytes.min(before.saturating_sub(unused_bytes) + long_bytes);
    if let Err(no_room) = demand_room(&state_dir.path, expected, 0) {
        return Ok(Err(no_room));
    }
    failpoint::hit("defragBeforeCopy");
    let mut copy = DatabaseCopy::begin(|| open(&dir), state_dir.cache_bytes)?;
    let discard = || fs::remove_dir_all(&dir).map_err(|error| failed(&error));
    // The copy may be larger than expected, and the log and other programs take space meanwhile.
    let no_room = OnceCell::new();
    let has_room = |old: &mut dyn Original| {
        let written = used_bytes(&dir);
        old.note_copied(written);
        demand_room(&dir, written, written).map_err(|error| no_room.set(error)).is_ok()
    };
    let give_up = || discard().map(|()| no_room.get().cloned().map_or(Ok(None), Err));
    let mut cursor = Cursor::default();
    let mut chase = Chase::of(old);
    while chase.keep_up(old, &cursor)?
        && has_room(old)
        && copy.put_next(old.backend(), &mut cursor)?
    {}
    let mut goes_on = Ok(no_room.get().is_none());
    let checked = copy.finish(|| {
        if matches!(goes_on, Ok(true)) {
            goes_on = old.keep_up();
        }
        matches!(goes_on, Ok(true))
    });
    goes_on?;
    let Some((mut new_backend, copied)) = checked? else { return give_up() };
    if !catch_up(old, new_backend.as_mut(), cursor, copied.rows, has_room)? {
        new_backend.close();
        return give_up();
    }
    failpoint::hit("defragBeforeRename");
    let after = used_bytes(&dir);
    if long_bytes == 0 && used_bytes(current).saturating_sub(after) < REWRITE_GAIN_MIN {
        new_backend.close();
        return discard().map(|()| Ok(None));
    }
    sync_tree(&dir).map_err(|error| failed(&error))?;
    make_current(state_dir, &dir).map_err(|error| failed(&error))?;
    Ok(Ok(Some((dir, new_backend))))
}
