//! Fills the state of a new data directory from a database of etcd: all rows byte for byte, leases,
//! alarms, users, roles and compactions. The caller, the raft crate, provides the members and the
//! position at which the log begins. The directory is not used until its owner gives it its final
//! name.
//!
//! Each write is a checkpoint of the rows so far. So if an import is interrupted, the next one reads
//! back what is there, and goes on behind the last row of it.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kelson_api::etcdserverpb::Member;

use super::database::{Database, FileRow};
use super::metadata::DatabaseMetadata;
use super::{EtcdFileError, marker};
use crate::backend::copy::DatabaseCopy;
use crate::backend::dir::{DataDir, is_there, make_dir};
use crate::backend::disk_space;
use crate::backend::engine::{Backend, EngineError, Pair};
use crate::backend::generation::{self, StateDir};
use crate::backend::keys::{self, Tables, Tally};
use crate::backend::recover::read_unfinished;
use crate::backend::values;
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::base::row;
use crate::base::types::{HashChain, LogId, RESTORE_MARK, Row, etcd_mark};
use crate::mvcc::index::IndexEntry;

/// Limits, in pairs and bytes, of what is written and flushed together.
const STEP_PAIRS: usize = 4096;
const STEP_BYTES: usize = 4 << 20;

/// Largest revision that is accepted. No store reaches it, and later increments cannot overflow.
pub(crate) const REVISION_MAX: i64 = i64::MAX / 4;

/// Why a state could not be filled. The source is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source cannot be read.
    #[error(transparent)]
    File(#[from] EtcdFileError),
    /// The target directory cannot be used.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The files of the target cannot be written.
    #[error("cannot write the state in {}: {reason}", path.display())]
    Write {
        /// The directory.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The free disk space of the target may not suffice for the state.
    #[error("the disk that holds {} is too full", path.display())]
    NoSpace {
        /// The directory.
        path: PathBuf,
    },
    /// The revision cannot be bumped by this much.
    #[error(
        "the revision {revision} cannot be raised by {by}: the result would be too high; choose a \
         smaller --bump-revision"
    )]
    Raise {
        /// The newest revision of the source.
        revision: i64,
        /// The requested increase.
        by: u64,
    },
    /// The revision of the source is too high to be real.
    #[error("{}: the revision {revision} is too high to be real", path.display())]
    Revision {
        /// The source.
        path: PathBuf,
        /// Its revision.
        revision: i64,
    },
}

/// What the new state contains about members and the log.
#[derive(Clone, Debug, Default)]
pub struct ImportPlan {
    /// The last log entry that the state includes. The log begins after it.
    pub applied: LogId,
    /// The raft membership at that entry, encoded by the raft crate.
    pub membership: Bytes,
    /// Content of the members table.
    pub members: Vec<Member>,
    /// Ids of removed members.
    pub removed: Vec<u64>,
    /// The initial cluster version; `None` = the members have to agree on one.
    pub cluster_version: Option<String>,
    /// How much to raise the revision above the newest one of the source. The source revisions are
    /// then compacted.
    pub raise: Option<u64>,
}

/// Statistics of an import.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Imported {
    /// Number of rows.
    pub rows: u64,
    /// Size of the rows. Unit: bytes.
    pub bytes: u64,
    /// Estimated size of all rows of the source; 0 = not known yet. Unit: bytes.
    pub total_bytes: u64,
    /// How many of the rows were already there, from an import that was interrupted.
    pub kept_rows: u64,
    /// The store revision.
    pub revision: i64,
    /// The compaction revision; -1 = never compacted.
    pub compacted: i64,
    /// Number of leases.
    pub leases: usize,
    /// Number of users.
    pub users: usize,
}

/// Fills the state, or goes on with a state that an interrupted import of the same source has left.
/// Calls `progress` regularly with the rows and bytes so far. Blocking; the state is on disk when
/// this returns.
///
/// # Errors
/// See [`ImportError`]. After an error the partly written state must not be used.
pub fn import(
    database: &Database,
    data_dir: &DataDir,
    plan: ImportPlan,
    progress: &mut dyn FnMut(Imported),
) -> Result<Imported, ImportError> {
    import_with(database, data_dir, &plan, progress, |_| None)
}

/// As [`import`], but the state begins a new incarnation of its cluster.
///
/// # Errors
/// As [`import`].
pub fn import_restored(
    database: &Database,
    data_dir: &DataDir,
    plan: &ImportPlan,
    progress: &mut dyn FnMut(Imported),
) -> Result<Imported, ImportError> {
    import_with(database, data_dir, plan, progress, |revision| {
        Some((RESTORE_MARK, revision.to_be_bytes().to_vec().into()))
    })
}

fn import_with(
    database: &Database,
    data_dir: &DataDir,
    plan: &ImportPlan,
    progress: &mut dyn FnMut(Imported),
    mark_of_revision: fn(i64) -> Option<(u64, Bytes)>,
) -> Result<Imported, ImportError> {
    let metadata = database.metadata()?;
    let path = data_dir.state_dir();
    make_dir(&path)?;
    let cache_bytes = Options::new("").sled_cache_bytes;
    let state_dir = StateDir { path, cache_bytes, claimed: Default::default() };
    let dir = generation::first_generation(&state_dir);
    let kept = KeptRows::read(&dir, cache_bytes, progress)?;
    let open = || values::Database::open(&dir, cache_bytes);
    let mut copy = DatabaseCopy::begin(open, cache_bytes).map_err(|error| failed(&dir, &error))?;
    copy.count_existing(kept.done.bytes);
    let mut state_import = StateImport {
        dir: &dir,
        copy,
        applied: plan.applied,
        kept,
        waiting: Vec::new(),
        waiting_bytes: 0,
        tally: Tally::default(),
        done: Imported { kept_rows: kept.done.rows, ..Imported::default() },
        bump_marker_revision: 0,
    };
    let mut write_error = None;
    let read = database.rows(|row| {
        state_import.take(database, row, progress).map_err(|error| match error {
            ImportError::File(error) => error,
            error => {
                write_error = Some(error);
                EtcdFileError::Unanswerable("the target cannot be written")
            }
        })
    });
    if let Some(error) = write_error {
        return Err(error);
    }
    read?;
    if state_import.tally.rows < kept.tally.rows {
        return Err(kept.misfit(&dir));
    }
    let mut done = state_import.done;
    let mut tables =
        tables(database.path(), metadata, plan, state_import.bump_marker_revision, &mut done)?;
    tables.uuids.extend(mark_of_revision(done.revision));
    for pair in keys::encode_tables(&tables) {
        state_import.put(pair)?;
    }
    state_import.flush()?;
    state_import.copy.close().map_err(|error| failed(&dir, &error))?;
    generation::sync_tree(&dir).map_err(|error| failed(&dir, &error))?;
    marker::save(&state_dir.path, state_import.bump_marker_revision)?;
    generation::make_current(&state_dir, &dir)?;
    progress(done);
    Ok(done)
}

/// Checks a row, and returns it as this store keeps it. `None` = the marker of `--bump-revision`.
pub(super) fn pair_of(
    database: &Database,
    row: &FileRow<'_>,
) -> Result<Option<Pair>, EtcdFileError> {
    if row.kv.is_empty() && !row.tombstone {
        return Ok(None);
    }
    let parsed = row::parse(row.kv).filter(|parsed| {
        let has_own_revision = row.tombstone || parsed.mod_revision == row.key.main;
        // A key changes at most once per revision.
        let possible = 0..=row.key.main;
        let is_possible =
            possible.contains(&parsed.create_revision) && possible.contains(&parsed.version);
        let fits_index = (0..=IndexEntry::SUB_MAX).contains(&row.key.sub);
        has_own_revision && is_possible && fits_index && !parsed.key.is_empty()
    });
    if parsed.is_none() {
        return Err(database.bad_row(row.key));
    }
    let kv = Bytes::copy_from_slice(row.kv);
    Ok(Some(keys::encode_row(&Row { key: row.key, tombstone: row.tombstone, kv })))
}

/// Builds all tables. Adds the revision, the compaction and the counts of leases and users to
/// `done`.
pub(super) fn tables(
    source: &Path,
    metadata: DatabaseMetadata,
    plan: &ImportPlan,
    bump_marker_revision: i64,
    done: &mut Imported,
) -> Result<Tables, ImportError> {
    let mut scheduled = metadata.compactions.scheduled;
    // The marker that `--bump-revision` writes is not a row. etcd compacts at its revision in the
    // same step.
    if bump_marker_revision > done.revision {
        scheduled = scheduled.max(Some(bump_marker_revision));
    }
    let mut revision = done.revision.max(scheduled.unwrap_or(1)).max(1);
    revision = revision.max(metadata.compactions.finished.unwrap_or(1));
    if revision > REVISION_MAX {
        return Err(ImportError::Revision { path: source.to_owned(), revision });
    }
    if let Some(by) = plan.raise {
        let bumped = i64::try_from(by).ok().and_then(|by| revision.checked_add(by));
        let bumped = bumped.filter(|bumped| *bumped <= REVISION_MAX);
        revision = bumped.ok_or(ImportError::Raise { revision, by })?;
        scheduled = Some(revision);
    }
    done.revision = revision;
    done.compacted = scheduled.max(metadata.compactions.finished).unwrap_or(-1);
    done.leases = metadata.leases.len();
    done.users = metadata.auth.users.len();
    Ok(Tables {
        leases: metadata.leases,
        alarms: metadata.alarms,
        auth: metadata.auth,
        members: plan.members.clone(),
        removed: plan.removed.clone(),
        membership: Some((plan.applied, plan.membership.clone())),
        uuids: vec![etcd_mark(plan.applied)],
        cluster_version: plan.cluster_version.clone(),
        scheduled_compaction: scheduled,
        finished_compaction: metadata.compactions.finished,
        ..Tables::default()
    })
}

fn failed(path: &Path, cause: &dyn std::fmt::Display) -> ImportError {
    ImportError::Write { path: path.to_owned(), reason: cause.to_string() }
}

/// The rows that an interrupted import has left: the first ones of the source.
#[derive(Clone, Copy, Default)]
struct KeptRows {
    tally: Tally,
    done: Imported,
}

impl KeptRows {
    /// Reads and checks an unfinished state. If it is damaged, removes it, and the import starts over.
    fn read(
        dir: &Path,
        cache_bytes: u64,
        progress: &mut dyn FnMut(Imported),
    ) -> Result<Self, ImportError> {
        if !is_there(dir)? {
            return Ok(Self::default());
        }
        let mut done = Imported::default();
        let tally = read_unfinished(dir, cache_bytes, |advance| {
            done.rows += advance.rows;
            done.kept_rows += advance.rows;
            done.bytes += advance.bytes;
            done.revision = done.revision.max(advance.revision);
            progress(done);
        });
        if let Some(tally) = tally.map_err(|error| failed(dir, &error))? {
            return Ok(Self { tally, done });
        }
        fs::remove_dir_all(dir).map_err(|error| failed(dir, &error))?;
        Ok(Self::default())
    }

    fn misfit(&self, dir: &Path) -> ImportError {
        let rows = self.tally.rows;
        failed(
            dir,
            &format!("the {rows} rows that an earlier attempt has left are not the source's"),
        )
    }
}

/// A state that is being filled.
struct StateImport<'a, F> {
    dir: &'a Path,
    copy: DatabaseCopy<F>,
    applied: LogId,
    kept: KeptRows,
    waiting: Vec<Pair>,
    waiting_bytes: usize,
    tally: Tally,
    /// Rows and bytes so far, and the revision of the last row.
    done: Imported,
    /// Revision of the newest `--bump-revision` marker.
    bump_marker_revision: i64,
}

impl<F: FnMut() -> Result<Box<dyn Backend>, EngineError>> StateImport<'_, F> {
    fn take(
        &mut self,
        database: &Database,
        row: FileRow<'_>,
        progress: &mut dyn FnMut(Imported),
    ) -> Result<(), ImportError> {
        let Some((key, value)) = pair_of(database, &row)? else {
            self.bump_marker_revision = row.key.main;
            return Ok(());
        };
        self.tally.add(&key, &value);
        self.done.rows += 1;
        self.done.bytes += row.kv.len() as u64;
        self.done.revision = row.key.main;
        if row.passed > 0.0 {
            self.done.total_bytes = (self.done.bytes as f64 / row.passed) as u64;
        }
        if self.tally.rows <= self.kept.tally.rows {
            if self.tally.rows == self.kept.tally.rows && self.tally != self.kept.tally {
                return Err(self.kept.misfit(self.dir));
            }
            if self.tally.rows.is_multiple_of(STEP_PAIRS as u64) {
                progress(self.kept.done);
            }
        } else if self.put((key, value))? {
            progress(self.done);
        }
        Ok(())
    }

    /// Adds a pair. Returns whether this caused a write.
    fn put(&mut self, pair: Pair) -> Result<bool, ImportError> {
        self.waiting_bytes += pair.0.len() + pair.1.len();
        self.waiting.push(pair);
        let is_full = self.waiting.len() >= STEP_PAIRS || self.waiting_bytes >= STEP_BYTES;
        if is_full {
            self.flush()?;
        }
        Ok(is_full)
    }

    /// Writes what is waiting, with a checkpoint of all rows so far.
    fn flush(&mut self) -> Result<(), ImportError> {
        // The engine cannot recover from a full disk.
        if disk_space::is_low(self.dir) {
            return Err(ImportError::NoSpace { path: self.dir.to_owned() });
        }
        self.waiting_bytes = 0;
        let mut pairs = std::mem::take(&mut self.waiting);
        let chain = HashChain::beginning(self.applied.index);
        pairs.extend(keys::encode_checkpoint(self.applied, chain, self.tally));
        self.copy.put(pairs).map_err(|error| failed(self.dir, &error))
    }
}
