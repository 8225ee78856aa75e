//! The rows of a snapshot. Each source of an undo comes down to such files: they have the state at their last
//! compaction, and each change since.

use std::error::Error;
use std::path::Path;

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::changes::TimeIndexEntry;
use kelson_backup::{Repository, RestorePlan};
use kelson_etcd_files::Database;
use kelson_storage::RevisionKey;

/// A snapshot, and what else is known about its revisions.
pub(crate) struct History {
    pub(crate) database: Database,
    /// The first revision whose state it has.
    pub(crate) first: i64,
    /// When the cluster had which revision, if its change log tells.
    pub(super) time_index: Vec<TimeIndexEntry>,
}

impl History {
    pub(crate) fn of(database: Database) -> Result<Self, Box<dyn Error>> {
        let compactions = database.metadata()?.compactions;
        let first = compactions.scheduled.max(compactions.finished).unwrap_or(0).max(1);
        Ok(Self { database, first, time_index: Vec::new() })
    }

    /// Takes the snapshot that a plan has written. The compactions after its backup have removed none of its rows.
    pub(crate) fn of_plan(
        repository: &Repository,
        plan: &RestorePlan<'_>,
        path: &Path,
    ) -> Result<Self, Box<dyn Error>> {
        Ok(Self {
            database: Database::open(path)?,
            first: plan.point.base.compact_revision.max(1),
            time_index: plan.point.time_index(repository)?,
        })
    }

    /// Calls `each` for all rows in their order. A deletion has the version 0.
    pub(crate) fn for_each(
        &self,
        mut each: impl FnMut(RevisionKey, KeyValue) -> Result<(), Box<dyn Error>>,
    ) -> Result<(), Box<dyn Error>> {
        self.database.for_each_row(|row| {
            let damaged = |error| format!("revision {} is damaged: {error}", row.key.main);
            let kv = KeyValue::decode(row.kv).map_err(damaged)?;
            let version = if row.tombstone { 0 } else { kv.version };
            each(row.key, KeyValue { mod_revision: row.key.main, version, ..kv })
        })
    }
}
