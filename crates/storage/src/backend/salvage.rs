//! Copies what can be read of a damaged state into a new one, for an operator who has no sound copy. The
//! damaged files stay as they are.

use std::collections::BTreeSet;
use std::io;
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::copy::DatabaseCopy;
use super::dir::make_dir;
use super::engine::mend::copy_mended;
use super::engine::sled::{SledBackend, leaf_keys};
use super::engine::watchdog::Watchdog;
use super::engine::{Backend, EngineError, Pair};
use super::generation::{StateDir, current_generation, first_generation, make_current, sync_tree};
use super::keys::{self, Tables, Tally};
use super::recover::all_generations;
use super::state_error::StateError;
use super::values::{Database, LooseValues, Rescued};
use crate::base::error::OpenError;
use crate::base::row;

const CACHE_BYTES: u64 = 16 << 20;
const WRITTEN_BYTES: u64 = 128 << 20;
/// Limits for one write, in pairs and bytes.
const STEP_PAIRS: usize = 4096;
const STEP_BYTES: usize = 4 << 20;

/// What the copy lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Salvaged {
    /// The revision and the key of each row whose value is lost. The copy has it with an empty value, so that
    /// later entries of the log find its revisions.
    pub emptied: Vec<(i64, Bytes)>,
    /// The number of rows of which not even the key is known.
    pub unknown_rows: u64,
    /// The revisions before and after each run of those rows; `None` if no row follows.
    pub gaps: Vec<(i64, Option<i64>)>,
}

/// Copies the state of the directory `member` named `from` into that named `to`, which has none. Returns `None`
/// if there is no state. Blocking.
///
/// # Errors
/// The tables are damaged, such as those of the users, or a file cannot be read or written.
pub fn salvage_state(from: &Path, to: &Path) -> Result<Option<Salvaged>, OpenError> {
    let state_dir = |dir: &Path| StateDir {
        path: dir.join("state"),
        cache_bytes: CACHE_BYTES,
        claimed: Default::default(),
    };
    let Some(damaged) = generation(&state_dir(from))? else { return Ok(None) };
    let target = state_dir(to);
    make_dir(&target.path)?;
    let scratch = tempfile::tempdir_in(to).map_err(|error| OpenError::io("write in", to, error))?;
    let dir = first_generation(&target);
    let unwritten = |error| OpenError::io("write", &dir, io::Error::other(error));
    let open = || Database::open(&dir, CACHE_BYTES);
    let mut copy = DatabaseCopy::begin(open, WRITTEN_BYTES).map_err(unwritten)?;
    let mut reading = Reading::new(&damaged);
    reading.read_all(scratch.path(), &mut |pairs| copy.put(pairs).map_err(unwritten))?;
    let Reading { mut waiting, tables, tally, mut salvaged, .. } = reading;
    if tables.schema.is_none_or(|schema| schema > keys::SCHEMA_WITHIN_ENTRY) {
        return Err(lost_tables(&damaged, "it has no checkpoint of a known format"));
    }
    salvaged.unknown_rows = tables.tally.rows.saturating_sub(tally.rows);
    waiting.extend(keys::encode_tables(&tables));
    waiting.extend(keys::encode_checkpoint(tables.applied, tables.hash_chain(), tally));
    copy.put(waiting).and_then(|()| copy.close()).map_err(unwritten)?;
    sync_tree(&dir).map_err(|error| OpenError::io("sync", &dir, error))?;
    make_current(&target, &dir)?;
    Ok(Some(salvaged))
}

/// The current generation, or the only one if `CURRENT` does not tell.
fn generation(state_dir: &StateDir) -> Result<Option<PathBuf>, OpenError> {
    match current_generation(state_dir) {
        Ok(Some(dir)) => return Ok(Some(dir)),
        Ok(None) | Err(StateError::Damaged { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let mut all = all_generations(state_dir)?;
    if all.len() > 1 {
        return Err(OpenError::Damaged {
            path: state_dir.path.clone(),
            reason: "nothing tells which of its directories is current".to_owned(),
            advice: "move all but one away; a later one may be unfinished",
        });
    }
    Ok(all.pop())
}

fn lost_tables(path: &Path, reason: impl ToString) -> OpenError {
    let advice = "its users, leases and members cannot be read";
    OpenError::Damaged { path: path.to_owned(), reason: reason.to_string(), advice }
}

/// The pairs of a damaged generation, as far as they have been read.
struct Reading<'a> {
    dir: &'a Path,
    values: LooseValues,
    /// Rows for the next write.
    waiting: Vec<Pair>,
    waiting_bytes: usize,
    tables: Tables,
    tally: Tally,
    /// See `keys::unfinished_rows`.
    unfinished: Range<Vec<u8>>,
    /// The last key that was read.
    last: Vec<u8>,
    revision: i64,
    salvaged: Salvaged,
}

impl<'a> Reading<'a> {
    fn new(dir: &'a Path) -> Self {
        Self {
            dir,
            values: LooseValues::of(dir),
            waiting: Vec::new(),
            waiting_bytes: 0,
            tables: Tables::default(),
            tally: Tally::default(),
            unfinished: Range::default(),
            last: Vec::new(),
            revision: 0,
            salvaged: Salvaged::default(),
        }
    }

    /// After a damaged leaf, goes on with the next one that the files have.
    fn read_all(
        &mut self,
        scratch: &Path,
        write: &mut dyn FnMut(Vec<Pair>) -> Result<(), OpenError>,
    ) -> Result<(), OpenError> {
        let dir = self.dir;
        let failed = |error: EngineError| match StateError::of_engine(dir, &error) {
            StateError::Damaged { reason, .. } => lost_tables(dir, reason),
            unread => unread.into(),
        };
        let unread = |error| OpenError::unread("read", dir, error);
        let watchdog = Watchdog::of_disk(scratch).map_err(unread)?;
        let mended = scratch.join("mended");
        copy_mended(dir, &mended).map_err(|error| OpenError::io("copy", dir, error))?;
        let mut leaves: Option<BTreeSet<Vec<u8>>> = None;
        let mut from = Vec::new();
        let mut attempt = 0;
        let mut tree = SledBackend::open_through(&mended, &scratch.join("0")).map_err(failed)?;
        let tally = watchdog.watch("get", || tree.get(keys::TALLY)).map_err(failed)?;
        self.unfinished = keys::unfinished_rows(tally);
        loop {
            let mut taken = Ok(());
            let mut is_full = false;
            let mut take = |key: super::engine::Stored, stored: super::engine::Stored| {
                taken = self.take(&key, &stored);
                is_full = self.waiting.len() >= STEP_PAIRS || self.waiting_bytes >= STEP_BYTES;
                taken.is_ok() && !is_full
            };
            let scanned = watchdog.watch("scan", || tree.scan_from(&from, &mut take));
            taken?;
            from = from.max([&self.last[..], &[0]].concat());
            match scanned {
                Ok(()) if is_full => {
                    self.waiting_bytes = 0;
                    write(std::mem::take(&mut self.waiting))?;
                }
                Ok(()) => return Ok(()),
                Err(error) if error.os_error().is_some() => return Err(failed(error)),
                Err(error) => {
                    let leaves = match &mut leaves {
                        Some(leaves) => leaves,
                        none => none.insert(leaf_keys(&mended).map_err(unread)?),
                    };
                    let later = (Bound::Excluded(&from), Bound::Unbounded);
                    // A leaf of tables that lay before the next one would be passed over unseen.
                    let next = leaves.range::<Vec<u8>, _>(later).next();
                    let next = next.filter(|next| **next <= keys::tables_range().start);
                    from = next.ok_or_else(|| failed(error))?.clone();
                    self.begin_gap();
                    attempt += 1;
                    let through = scratch.join(attempt.to_string());
                    tree = SledBackend::open_through(&mended, &through).map_err(failed)?;
                }
            }
        }
    }

    fn begin_gap(&mut self) {
        if self.salvaged.gaps.last().is_none_or(|(_, end)| end.is_some()) {
            self.salvaged.gaps.push((self.revision, None));
        }
    }

    fn take(&mut self, key: &[u8], stored: &[u8]) -> Result<(), OpenError> {
        key.clone_into(&mut self.last);
        if keys::is_file(key) || self.unfinished.contains(&self.last) {
            return Ok(());
        }
        if !keys::is_row(key) {
            let added = self.tables.add_pair(key, stored);
            return added.map_err(|malformed| lost_tables(self.dir, malformed));
        }
        let rescued = self.values.rescue(key, stored);
        let (row, is_emptied) =
            match rescued.map_err(|it| OpenError::unread("read", self.dir, it))? {
                Rescued::Whole(row) => (row, false),
                Rescued::WithoutValue(row) => (row, true),
                Rescued::Nothing => {
                    self.begin_gap();
                    return Ok(());
                }
            };
        self.revision = row.key.main;
        if let Some((_, end @ None)) = self.salvaged.gaps.last_mut() {
            *end = Some(self.revision);
        }
        if is_emptied {
            let name = Bytes::copy_from_slice(row::leading_key(&row.kv));
            self.salvaged.emptied.push((self.revision, name));
        }
        let (key, value) = keys::encode_row(&row);
        self.tally.add(&key, &value);
        self.waiting_bytes += value.len();
        self.waiting.push((key, value));
        Ok(())
    }
}
