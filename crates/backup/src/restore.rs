//! Chooses the recovery point for every command and flag, and makes its snapshot.

use std::path::{Path, PathBuf};

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_etcd_files::{Database, EtcdFileError};
use kelson_kubernetes::{ObjectKey, Value};
use kelson_storage::Position;

use super::changes::{Catalog, RecoveryPoint, RecoveryPointError, RecoveryPoints};
use super::choose::RestoreTarget;
use super::error::BackupError;
use super::repository::{Backup, Repository};
use super::streams::AfterBytes;
use super::utc::UtcTime;
use super::verification::decompress;

/// How far a restore goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Until {
    /// To a full backup, without the changes after it.
    Backup,
    /// To the last change that is saved.
    Latest,
    /// To the end of a revision, or with an entry to an exact position.
    Position(Position),
    /// To a time.
    Time(UtcTime),
    /// To the state before a key was deleted, if the newest timeline has exactly one such deletion.
    BeforeDelete {
        /// The key.
        key: Vec<u8>,
        /// It stands for all keys that begin with it.
        is_prefix: bool,
    },
}

/// A recovery point that was chosen, and what its user should know.
#[derive(Debug)]
pub struct RestorePlan<'a> {
    /// The recovery point.
    pub point: RecoveryPoint<'a>,
    /// The last time at which the cluster is known to have had it.
    pub time: UtcTime,
    /// How many saved revisions come after it, also in the timelines that succeed its own.
    pub later_revisions: i64,
    /// The deletion that it comes before, for people.
    pub deletion: Option<String>,
    /// What is wrong with each newer backup that would have been its base.
    pub bypassed: Vec<String>,
    until: Until,
    repository: &'a Repository,
    /// All that its timeline has.
    points: RecoveryPoints<'a>,
}

impl<'a> RestorePlan<'a> {
    /// Chooses the recovery point.
    ///
    /// # Errors
    /// It cannot be restored, or it is not clear which one is meant.
    pub fn choose(
        repository: &'a Repository,
        catalog: &'a Catalog,
        target: &RestoreTarget,
        until: Until,
    ) -> Result<Self, RecoveryPointError> {
        let of_timeline = |id: &str| {
            let backups = catalog.backups.iter().filter(|backup| backup.history == id);
            RecoveryPoints::of(repository, catalog, backups.map(|backup| &backup.found))
        };
        let meant = || target.points(repository, catalog).map_err(RecoveryPointError::Unknown);
        let mut deletion = None;
        let mut bypassed = Vec::new();
        let point = match &until {
            Until::Backup => {
                let backup = target.last_backup(catalog).map_err(RecoveryPointError::Unknown)?;
                match (&backup.found.record, &backup.found.problem) {
                    (Some(record), None) => RecoveryPoint::of_backup(backup, record),
                    _ => {
                        let points = match backup.history.as_str() {
                            "" => meant()?,
                            id => of_timeline(id),
                        };
                        let unusable = |_| RecoveryPointError::Unknown(backup.unusable());
                        bypassed.extend(backup.damage());
                        points.at_position(backup.position(), true).map_err(unusable)?
                    }
                }
            }
            Until::Latest => target.latest(repository, catalog)?,
            Until::Position(at) => meant()?.at_position(*at, target.backup.is_some())?,
            Until::Time(time) => meant()?.at_time(*time)?,
            Until::BeforeDelete { key, is_prefix } => {
                let points =
                    target.newest_timeline(catalog).and_then(|it| it.points(repository, catalog));
                let (point, text) =
                    points.map_err(RecoveryPointError::Unknown)?.before_delete(key, *is_prefix)?;
                deletion = Some(text);
                point
            }
        };
        if until != Until::Backup {
            let is_between = |backup: &&Backup| {
                (backup.history.is_empty() || backup.history == point.history)
                    && backup.found.time >= point.base.time
                    && backup.found.revision <= point.revision
            };
            bypassed.extend(catalog.backups.iter().filter(is_between).filter_map(Backup::damage));
        }
        let points = of_timeline(&point.history);
        let time = match until {
            Until::Backup if bypassed.is_empty() => point.base.time,
            Until::Time(time) => time,
            _ => points.time_of(&point)?,
        };
        if matches!(until, Until::Latest | Until::BeforeDelete { .. }) && target.backup.is_none() {
            refuse_unplaced(catalog, target, &point)?;
        }
        let later_revisions = catalog.revisions_after(&point.history, point.revision);
        Ok(Self { point, time, later_revisions, deletion, bypassed, until, repository, points })
    }

    /// What was asked for.
    #[must_use]
    pub fn until(&self) -> &Until {
        &self.until
    }

    /// Writes the snapshot into a directory, from an older backup if the base of the point is damaged.
    /// Returns its path and, unless it is a full backup as it was saved, its SHA-256. Blocking.
    ///
    /// # Errors
    /// A file that no other replaces is damaged, or cannot be read or written.
    pub fn write(&mut self, dir: &Path) -> Result<(PathBuf, Option<String>), RecoveryPointError> {
        self.write_in_steps(dir, &mut |_| Ok(()))
    }

    /// Like [`Self::write`]. `after` is called with the number of bytes after each step.
    ///
    /// # Errors
    /// As there.
    pub fn write_in_steps(
        &mut self,
        dir: &Path,
        after: AfterBytes<'_>,
    ) -> Result<(PathBuf, Option<String>), RecoveryPointError> {
        let base = dir.join("backup.db");
        while let Err(error) = decompress(self.repository, self.point.base, &base, after) {
            if !error.is_lasting() {
                return Err(error.into());
            }
            let Some(older) = self.points.with_older_base(&self.point) else {
                return Err(RecoveryPointError::Unknown(format!(
                    "{error}, and no older backup leads to revision {}: choose an earlier recovery point \
                     from `kelson backup list`",
                    self.point.revision
                )));
            };
            self.bypassed.push(error.to_string());
            self.point = older;
        }
        if self.until == Until::Backup && self.bypassed.is_empty() {
            return Ok((base, None));
        }
        let (path, sha256) = self.point.merge(self.repository, &base, after)?;
        if let Until::BeforeDelete { key, .. } = &self.until
            && let Some(terminating) = terminating(&path, key)?
        {
            return Err(RecoveryPointError::Unknown(format!(
                "{terminating}, and the change log lacks that time: choose an earlier recovery point with \
                 --to-time or --backup"
            )));
        }
        Ok((path, Some(sha256)))
    }
}

/// Fails if files without a record may have later changes than the timeline of a point. They may be all that is left of
/// its successor.
fn refuse_unplaced(
    catalog: &Catalog,
    target: &RestoreTarget,
    point: &RecoveryPoint<'_>,
) -> Result<(), RecoveryPointError> {
    let own = catalog.histories.iter().find(|listed| listed.id == point.history);
    let last =
        catalog.successors(&point.history).last().filter(|_| target.history.is_none()).or(own);
    let Some(end) = last.map(|listed| listed.end) else { return Ok(()) };
    // A named timeline may own such a backup, but no file that names another one.
    let is_open = target.history.is_none();
    let is_later =
        |revision: i64, time: UtcTime| revision > end.revision || is_open && time > end.time;
    let backups = catalog.backups.iter().filter(|backup| {
        backup.found.record.is_none() && is_later(backup.found.revision, backup.found.time)
    });
    let files =
        catalog.strays().filter(|file| is_open && is_later(file.to.revision, file.last_time()));
    let files = files.map(|file| format!("{} belongs to no backup", file.name()));
    match backups.filter_map(Backup::damage).chain(files).next() {
        None => Ok(()),
        Some(doubt) => Err(RecoveryPointError::Unknown(format!(
            "{doubt}, and it may have later changes than revision {}: to restore without them, choose \
             --timeline {} --to-revision {}",
            end.revision, point.history, point.revision
        ))),
    }
}

/// Tells if an object or its namespace is terminating in a snapshot. Kubernetes would delete it again.
fn terminating(snapshot: &Path, key: &[u8]) -> Result<Option<String>, BackupError> {
    let Some(parts) = ObjectKey::parse(key) else { return Ok(None) };
    let namespace = parts.namespace_key().unwrap_or_default();
    let mut found = [(key, None), (namespace.as_bytes(), None)];
    let failed = |error| BackupError::content(snapshot, error);
    let database = Database::open(snapshot).map_err(failed)?;
    let read = database.for_each_row::<EtcdFileError>(|row| {
        let kv = KeyValue::decode(row.kv).unwrap_or_default();
        for (_, since) in found.iter_mut().filter(|(key, _)| kv.key == *key) {
            *since =
                Value::of(&kv.value).object().and_then(|it| UtcTime::from_seconds(it.deleted_at?));
        }
        Ok(())
    });
    read.map_err(failed)?;
    Ok(found.into_iter().find_map(|(key, since)| {
        Some(format!("the deletion of {} began at {}", key.escape_ascii(), since?))
    }))
}
