//! Copies the readable parts of a damaged state into a new state, for an operator who has no
//! undamaged copy. The damaged files are not modified.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::copy::DatabaseCopy;
use super::dir::make_dir;
use super::engine::read_only::{OnDamage, ReadOnlyTree, RestOfLeaf};
use super::engine::{Backend, EngineError, Pair, Stored};
use super::generation::{StateDir, current_generation, first_generation, make_current, sync_tree};
use super::keys::{self, Tables, Tally};
use super::recover::all_generations;
use super::state_error::StateError;
use super::values::{Database, Rescued, SalvageReader};
use crate::base::error::OpenError;
use crate::base::row;

const CACHE_BYTES: u64 = 16 << 20;
const WRITTEN_BYTES: u64 = 128 << 20;
/// The size limits of one batch that is written to the copy, in pairs and in bytes.
const STEP_PAIRS: usize = 4096;
const STEP_BYTES: usize = 4 << 20;

/// Describes the data that was lost, and is therefore missing from the salvaged copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Salvaged {
    /// The revision and the key of each row whose value is lost. The copy contains these rows with
    /// empty values, so that later log entries still find the revisions of these keys.
    pub emptied: Vec<(i64, Bytes)>,
    /// A lower bound on the number of rows that are lost completely, including their keys.
    pub unknown_rows: u64,
    /// The revisions before and after each run of completely lost rows. The second revision is
    /// `None` if no row follows the run.
    pub gaps: Vec<(i64, Option<i64>)>,
}

/// Salvages the state in the `member` directory `from` into the `member` directory `to`, which must
/// not have a state yet. Returns `None` if `from` has no state. This call blocks.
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
    let dir = first_generation(&target);
    let unwritten = |error| OpenError::io("write", &dir, io::Error::other(error));
    let open = || Database::open(&dir, CACHE_BYTES);
    let mut copy = DatabaseCopy::begin(open, WRITTEN_BYTES).map_err(unwritten)?;
    let mut reading = Reading::new(&damaged);
    reading.read_all(&mut |pairs| copy.put(pairs).map_err(unwritten))?;
    let Reading { mut waiting, tables, tally, found, mut salvaged, .. } = reading;
    if tables.schema.is_none_or(|schema| schema > keys::SCHEMA_WITHIN_ENTRY) {
        return Err(lost_tables(&damaged, "it has no checkpoint of a known format"));
    }
    // An outdated leaf may contain rows that a compaction had removed, and these rows can hide
    // missing rows from the count. So a different tally (row count and checksum) means that at
    // least one row is lost.
    let differs = found != tables.tally;
    salvaged.unknown_rows = tables.tally.rows.saturating_sub(tally.rows).max(differs.into());
    waiting.extend(keys::encode_tables(&tables));
    waiting.extend(keys::encode_checkpoint(tables.applied, tables.hash_chain(), tally));
    copy.put(waiting).and_then(|()| copy.close()).map_err(unwritten)?;
    sync_tree(&dir).map_err(|error| OpenError::io("sync", &dir, error))?;
    make_current(&target, &dir)?;
    Ok(Some(salvaged))
}

/// Returns the current generation, or the only existing generation if `CURRENT` is missing or
/// damaged.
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

/// The progress of reading a damaged generation, and the pairs recovered from it so far.
struct Reading<'a> {
    dir: &'a Path,
    values: SalvageReader,
    /// The recovered rows that are buffered for the next write.
    waiting: Vec<Pair>,
    waiting_bytes: usize,
    tables: Tables,
    /// The tally (count and checksum) of the rows as they are written to the copy.
    tally: Tally,
    /// The tally (count and checksum) of the same rows as they are stored in the damaged tree.
    found: Tally,
    /// The key range of the rows of a partly written log entry, which are skipped. See
    /// `keys::unfinished_rows`.
    unfinished: Range<Vec<u8>>,
    revision: i64,
    salvaged: Salvaged,
}

impl<'a> Reading<'a> {
    fn new(dir: &'a Path) -> Self {
        Self {
            dir,
            values: SalvageReader::of(dir),
            waiting: Vec::new(),
            waiting_bytes: 0,
            tables: Tables::default(),
            tally: Tally::default(),
            found: Tally::default(),
            unfinished: Range::default(),
            revision: 0,
            salvaged: Salvaged::default(),
        }
    }

    /// Reads all pairs, and passes the recovered rows to `write` in batches. A damaged leaf of rows
    /// is skipped, and reading continues with the next leaf.
    fn read_all(
        &mut self,
        write: &mut dyn FnMut(Vec<Pair>) -> Result<(), OpenError>,
    ) -> Result<(), OpenError> {
        let dir = self.dir;
        let failed = |error: EngineError| match StateError::of_engine(dir, &error) {
            StateError::Damaged { reason, .. } => lost_tables(dir, reason),
            unread => unread.into(),
        };
        let mut tree = ReadOnlyTree::open(dir, OnDamage::Mend).map_err(failed)?;
        self.unfinished = keys::unfinished_rows(tree.get(keys::TALLY).map_err(failed)?);
        let mut from = Some(Stored::default());
        while let Some(key) = from {
            from = match tree.rest_of_leaf(&key) {
                Ok(RestOfLeaf { pairs, next }) => {
                    for (key, stored) in pairs {
                        self.take(&key, &stored)?;
                        if self.waiting.len() >= STEP_PAIRS || self.waiting_bytes >= STEP_BYTES {
                            self.waiting_bytes = 0;
                            write(std::mem::take(&mut self.waiting))?;
                        }
                    }
                    next
                }
                Err(error) if error.os_error().is_some() => return Err(failed(error)),
                Err(error) => {
                    self.begin_gap();
                    // The tables follow the rows, and no part of the tables may be skipped.
                    let next =
                        tree.next_leaf(&key).filter(|it| **it <= *keys::tables_range().start);
                    Some(next.ok_or_else(|| failed(error))?)
                }
            };
        }
        Ok(())
    }

    fn begin_gap(&mut self) {
        if self.salvaged.gaps.last().is_none_or(|(_, end)| end.is_some()) {
            self.salvaged.gaps.push((self.revision, None));
        }
    }

    fn take(&mut self, key: &[u8], stored: &[u8]) -> Result<(), OpenError> {
        if keys::is_file(key) || self.unfinished.contains(&key.to_vec()) {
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
        self.found.add(key, stored);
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
