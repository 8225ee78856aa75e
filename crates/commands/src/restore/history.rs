//! The rows of a snapshot. Each source of an undo comes down to such files: they have the state at their last
//! compaction, and each change since.

use std::cell::Cell;
use std::error::Error;
use std::path::Path;
use std::thread::JoinHandle;

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::changes::TimeIndexEntry;
use kelson_backup::{Repository, RestorePlan};
use kelson_etcd_files::Database;
use kelson_storage::RevisionKey;

/// A snapshot, and what else is known about its revisions.
pub(crate) struct History {
    pub(crate) database: Database,
    /// The snapshots that continue it, the oldest first.
    later: Vec<Database>,
    /// The first revision whose state it has.
    pub(crate) first: i64,
    /// When the cluster had which revision, if its change log tells.
    pub(super) time_index: Vec<TimeIndexEntry>,
    /// The threads that are still checking the digests of the files.
    checks: Cell<Vec<JoinHandle<Result<(), String>>>>,
}

impl History {
    pub(crate) fn of(database: Database) -> Result<Self, Box<dyn Error>> {
        let compactions = database.metadata()?.compactions;
        let first = compactions.scheduled.max(compactions.finished).unwrap_or(0).max(1);
        Ok(Self {
            database,
            later: Vec::new(),
            first,
            time_index: Vec::new(),
            checks: Cell::default(),
        })
    }

    /// Makes the first pass over the rows fail if `check` fails.
    pub(crate) fn checked_by(mut self, check: JoinHandle<Result<(), String>>) -> Self {
        self.checks.get_mut().push(check);
        self
    }

    /// Waits for the result of each check from [`Self::checked_by`].
    pub(crate) fn finish_checks(&self) -> Result<(), String> {
        self.checks.take().into_iter().try_for_each(|it| it.join().expect("hashing does not panic"))
    }

    /// Takes the snapshot that a plan has written. The compactions after its backup have removed none of its rows.
    pub(crate) fn of_plan(
        repository: &Repository,
        plan: &RestorePlan<'_>,
        path: &Path,
    ) -> Result<Self, Box<dyn Error>> {
        Ok(Self {
            database: Database::open(path)?,
            later: Vec::new(),
            first: plan.point.base.compact_revision.max(1),
            time_index: plan.point.time_index(repository)?,
            checks: Cell::default(),
        })
    }

    /// Appends a history that begins no later than this one ends.
    pub(crate) fn append(&mut self, next: Self) {
        self.later.push(next.database);
        self.later.extend(next.later);
        self.checks.get_mut().extend(next.checks.into_inner());
        self.time_index.extend(next.time_index);
        self.time_index.sort_by_key(|entry| (entry.revision, entry.time));
    }

    /// Calls `each` for all rows in their order. A deletion has the version 0.
    pub(crate) fn for_each(
        &self,
        each: impl FnMut(RevisionKey, KeyValue) -> Result<(), Box<dyn Error>>,
    ) -> Result<(), Box<dyn Error>> {
        let read = self.read_rows(each);
        // A wrong digest explains any other error.
        self.finish_checks()?;
        read
    }

    fn read_rows(
        &self,
        mut each: impl FnMut(RevisionKey, KeyValue) -> Result<(), Box<dyn Error>>,
    ) -> Result<(), Box<dyn Error>> {
        let mut reached = 0;
        for database in std::iter::once(&self.database).chain(&self.later) {
            let known = reached;
            database.for_each_row(|row| {
                if row.key.main <= known {
                    return Ok(());
                }
                reached = row.key.main;
                let damaged = |error| format!("revision {} is damaged: {error}", row.key.main);
                let kv = KeyValue::decode(row.kv).map_err(damaged)?;
                let version = if row.tombstone { 0 } else { kv.version };
                each(row.key, KeyValue { mod_revision: row.key.main, version, ..kv })
            })?;
        }
        Ok(())
    }
}
