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
/// The maximum number of extra rounds in which the copy catches up with the writes that arrived
/// during the previous round. After the final round, new writes wait until the copy has caught up.
const ROUNDS: u32 = 4;
/// The number of table pairs that `update_tables` compares in one batch.
const TABLE_PAIRS: usize = 4096;

/// The reason why a defragmentation left the state's files unchanged, although a rewrite might have
/// shrunk them.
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
        /// The free disk space, counting any partial copy as free.
        free_bytes: u64,
        /// The size of the copy plus the space that must remain free next to it.
        needed_bytes: u64,
    },
    /// The directory of the copy cannot be made.
    #[error("cannot create a directory for a copy of the state: {0}")]
    NoDirectory(String),
    /// The store was shut down.
    #[error(transparent)]
    Stopped(#[from] Fatal),
}

/// The known sizes of the database that a rewrite copies, from which the size of the copy is
/// estimated.
#[derive(Clone, Copy)]
pub(crate) struct Contents {
    /// The total length of the long rows that an older format stores inline in the tree.
    pub(crate) long_bytes: u64,
    /// The length of all rows; `u64::MAX` if it is not known.
    pub(crate) data_bytes: u64,
    /// The number of bytes in the value files that no row refers to.
    pub(crate) unused_bytes: u64,
}

/// The database that a rewrite copies. During the rewrite the database may gain rows and its tables
/// may change, but no row is removed.
pub(crate) trait RewriteSource {
    fn backend(&mut self) -> &mut dyn Backend;

    /// Returns the revision of the newest row in the database.
    fn revision(&self) -> i64 {
        0
    }

    fn note_copied(&mut self, _bytes: u64) {}

    /// Returns false if the rewrite should be cancelled.
    fn is_wanted(&self) -> bool {
        true
    }

    /// Writes pending changes to the database between two steps of the copy. Returns false if the
    /// rewrite should be cancelled.
    fn write_pending(&mut self) -> Result<bool, EngineError> {
        Ok(true)
    }

    /// Completes a checkpoint and returns its tally (row count and checksum); `None` if the disk is
    /// too full.
    fn final_checkpoint(&mut self) -> Result<Option<Tally>, EngineError>;
}

/// A source database that receives no writes during the rewrite, together with its tally.
impl RewriteSource for (&mut Box<dyn Backend>, Tally) {
    fn backend(&mut self) -> &mut dyn Backend {
        self.0.as_mut()
    }

    fn final_checkpoint(&mut self) -> Result<Option<Tally>, EngineError> {
        Ok(Some(self.1))
    }
}

/// Limits how long the source database keeps accepting writes while its rows are copied. Without a
/// limit the copy might never finish, because writers may be faster than the copy, or may add a row
/// during each of the copy's fsyncs.
struct CatchUpRounds {
    /// The current round ends when the copy contains all rows up to this revision.
    revision: i64,
    rounds_left: u32,
}

impl CatchUpRounds {
    fn of(old: &dyn RewriteSource) -> Self {
        Self { revision: old.revision(), rounds_left: ROUNDS }
    }

    /// Calls [`RewriteSource::write_pending`], unless all rounds are used up. Returns false if the
    /// rewrite should be cancelled.
    fn write_pending(
        &mut self,
        old: &mut dyn RewriteSource,
        cursor: &Cursor,
    ) -> Result<bool, EngineError> {
        if cursor.revision() >= self.revision && old.revision() > self.revision {
            let Some(rounds_left) = self.rounds_left.checked_sub(1) else {
                return Ok(old.is_wanted());
            };
            *self = Self { revision: old.revision(), rounds_left };
        }
        old.write_pending()
    }
}

/// Brings the copy `new`, whose rows have the tally `rows`, up to date with everything written to
/// `old` since the copy began. Returns false if the rewrite was cancelled or the disk is too full.
fn catch_up(
    old: &mut dyn RewriteSource,
    new: &mut dyn Backend,
    mut cursor: Cursor,
    mut rows: Tally,
    has_room: impl Fn(&mut dyn RewriteSource) -> bool,
) -> Result<bool, EngineError> {
    let mut rounds = CatchUpRounds::of(old);
    loop {
        let pairs = cursor.new_rows(old.backend())?;
        if pairs.is_empty() {
            break;
        }
        pairs.iter().for_each(|(key, value)| rows.add(key, value));
        new.write(pairs)?;
        new.flush()?;
        let is_behind = cursor.revision() < old.revision();
        if !has_room(old) || is_behind && !rounds.write_pending(old, &cursor)? {
            return Ok(false);
        }
    }
    let Some(wanted) = old.final_checkpoint()? else { return Ok(false) };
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

/// The directory and the handle of the new generation that replaced the old generation, or `None`
/// if the old generation stays current.
type Rewritten = Option<(PathBuf, Box<dyn Backend>)>;

/// Fails with `NoRoom` unless the disk has room for a copy of `copy_bytes`, of which
/// `written_bytes` are already written.
fn require_space(dir: &Path, copy_bytes: u64, written_bytes: u64) -> Result<(), DefragmentError> {
    let Some(disk) = DiskSpace::of(dir) else { return Ok(()) };
    let spare_bytes = left_by_copies(&disk);
    let free_bytes = disk.free_bytes.saturating_add(written_bytes);
    let needed_bytes = copy_bytes.saturating_add(spare_bytes);
    if free_bytes < needed_bytes {
        return Err(DefragmentError::NoRoom { free_bytes, needed_bytes });
    }
    Ok(())
}

/// Opens a database in a running member. The watchdog monitors the opening and all later calls for
/// hangs.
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
/// directory of the new generation and its handle, which `open` creates. A `DefragmentError` is not
/// fatal: the old generation remains in use.
pub(crate) fn rewrite(
    state_dir: &StateDir,
    current: &Path,
    old: &mut dyn RewriteSource,
    Contents { long_bytes, data_bytes, unused_bytes }: Contents,
    open: impl Fn(&Path) -> Result<Box<dyn Backend>, EngineError>,
) -> Result<Result<Rewritten, DefragmentError>, EngineError> {
    let dir = match next_generation(state_dir, current) {
        Ok(dir) => dir,
        Err(error) => return Ok(Err(DefragmentError::NoDirectory(error.to_string()))),
    };
    let before = used_bytes(current);
    // Add `long_bytes`, because values that an older format compressed together in a leaf may take
    // far more space once each value is compressed separately.
    let expected = data_bytes.min(before.saturating_sub(unused_bytes) + long_bytes);
    if let Err(no_room) = require_space(&state_dir.path, expected, 0) {
        return Ok(Err(no_room));
    }
    failpoint::hit("defragBeforeCopy");
    let mut copy = DatabaseCopy::begin(|| open(&dir), state_dir.cache_bytes)?;
    let discard = || fs::remove_dir_all(&dir).map_err(|error| failed(&error));
    // Check the free space again at each step. The copy may be larger than expected, and the log
    // and other programs use up space in the meantime.
    let no_room = OnceCell::new();
    let has_room = |old: &mut dyn RewriteSource| {
        let written = used_bytes(&dir);
        old.note_copied(written);
        require_space(&dir, written, written).map_err(|error| no_room.set(error)).is_ok()
    };
    let give_up = || discard().map(|()| no_room.get().cloned().map_or(Ok(None), Err));
    let mut cursor = Cursor::default();
    let mut rounds = CatchUpRounds::of(old);
    while rounds.write_pending(old, &cursor)?
        && has_room(old)
        && copy.put_next(old.backend(), &mut cursor)?
    {}
    let mut goes_on = Ok(no_room.get().is_none());
    let checked = copy.finish(|| {
        if matches!(goes_on, Ok(true)) {
            goes_on = old.write_pending();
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
