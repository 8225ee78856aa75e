//! Finds the timeline that a member is in, or starts a new timeline.

use std::io;
use std::sync::PoisonError;

use kelson_storage::{Position, Reader};

use super::catalog::{Catalog, ListedTimeline};
use super::current_timeline::CurrentTimeline;
use super::resume::{Fit, fit, has_saved_keys};
use crate::error::BackupError;
use crate::record::Cluster;
use crate::repository::Repository;
use crate::timeline::{Cause, Parent, Timeline};
use crate::utc::UtcTime;

/// A running member, as its backups see it.
pub struct Member<'a> {
    /// Its store.
    pub reader: &'a Reader,
    /// Its cluster.
    pub cluster: Cluster,
    /// Its timeline.
    pub lineage: &'a CurrentTimeline,
    /// Returns a time once the store has everything that was acknowledged before.
    pub now: &'a dyn Fn() -> io::Result<UtcTime>,
}

impl Member<'_> {
    /// The timeline of this member in a repository. Blocking.
    pub(crate) fn timeline(
        &self,
        repository: &Repository,
        catalog: &Catalog,
    ) -> Result<Timeline, BackupError> {
        // Only now is this member sure to have all that another leader has saved.
        let now = (self.now)().map_err(BackupError::State)?;
        let mut last = self.lineage.last.lock().unwrap_or_else(PoisonError::into_inner);
        let found = self.find(repository, catalog, last.as_ref(), now)?;
        if last.as_ref() != Some(&found) {
            let parent = found.parent.as_ref().map(|parent| parent.id.as_str());
            tracing::info!(timeline = found.id, cause = ?found.cause, parent, "backups belong to this timeline");
        }
        Ok(last.insert(found).clone())
    }

    fn find(
        &self,
        repository: &Repository,
        catalog: &Catalog,
        last: Option<&Timeline>,
        now: UtcTime,
    ) -> Result<Timeline, BackupError> {
        let Cluster { id, data_dirs, epoch, .. } = &self.cluster;
        let is_last = |listed: &ListedTimeline| last.is_some_and(|last| last.id == listed.id);
        let own = || {
            catalog
                .histories
                .iter()
                .filter(|listed| is_last(listed) || listed.has_member(id, data_dirs))
        };
        let mut open: Vec<&ListedTimeline> =
            own().filter(|it| !own().any(|other| other.succeeds(it))).collect();
        open.sort_by_key(|listed| std::cmp::Reverse((is_last(listed), listed.end)));
        // Its first backup may be on its way, or in a directory that is not mounted.
        let unlisted =
            last.filter(|last| !catalog.histories.iter().any(|listed| listed.id == last.id));
        let has_left = |listed: &&ListedTimeline| {
            unlisted.is_some_and(|last| last.follows.contains_key(&listed.id))
        };
        if let Some(last) = unlisted.filter(|_| open.iter().all(has_left)) {
            return Ok(last.clone());
        }
        let at = self.reader.position();
        let begin = |id, cause, parent: Option<Parent>| {
            let relatives =
                Vec::from_iter(parent.iter().flat_map(|parent| catalog.relatives(&parent.id)));
            let numbers =
                relatives.iter().map(|it| it.history.as_ref().map_or(0, |it| it.number) + 1);
            let number = numbers.max().unwrap_or(0);
            // A rehearsal may have begun since the restore, or while these members were in their last timeline.
            let is_before = |listed: &&&ListedTimeline| {
                parent.as_ref().is_some_and(|parent| match cause {
                    Cause::Restore => parent.known.contains(&listed.id),
                    _ => listed
                        .history
                        .as_ref()
                        .is_none_or(|it| !it.follows.contains_key(&parent.id)),
                })
            };
            let follows = relatives
                .iter()
                .filter(is_before)
                .map(|listed| (listed.id.clone(), listed.end))
                .collect();
            Timeline { id, number, began: now, cause, epoch: *epoch, parent, follows }
        };
        let fit = |id| fit(repository.backend(), catalog, id, self.reader, self.lineage);

        for listed in &open {
            let is_behind = at.revision < listed.end.revision || at.entry < listed.end.entry;
            // A recovery leaves one member. A member that is restored after the others also raises the epoch.
            let is_alone = data_dirs.iter().filter(|id| listed.data_dirs.contains(*id)).count() < 2;
            let has_other_epoch =
                listed.history.as_ref().is_some_and(|timeline| timeline.epoch != *epoch);
            if is_behind || has_other_epoch && is_alone && !is_last(listed) {
                continue;
            }
            // Nothing goes back while a process runs.
            let fit = if is_last(listed) { Fit::Later } else { fit(&listed.id)? };

            if matches!(fit, Fit::Later | Fit::Continues(_)) {
                let former = || last.filter(|_| is_last(listed)).cloned();
                let timeline = listed.history.clone().or_else(former);
                return Ok(timeline.unwrap_or_else(|| begin(listed.id.clone(), Cause::Start, None)));
            }
        }
        let id = getrandom::u32()
            .map_err(|error| BackupError::State(io::Error::other(error.to_string())))?;
        let id = format!("{id:08x}");
        let Some(left) = open.first() else {
            let origin = Parent::read(&self.lineage.data_dir);
            if origin.is_none()
                && let Some(timeline) = self.before_migration(repository, catalog)?
            {
                return Ok(timeline);
            }
            let parent = match origin.unwrap_or_default() {
                origin if origin.id.is_empty() => self.before_snapshot_restore(catalog, &origin),
                origin => Some(origin),
            };
            let raised = self.reader.raised();
            let parent = parent.map(|it| Parent {
                raise: raised.map_or(it.raise, |by| by.to.abs_diff(it.revision)),
                ..it
            });
            return Ok(begin(
                id,
                if parent.is_some() { Cause::Restore } else { Cause::Start },
                parent,
            ));
        };
        let is_recovered = left.history.as_ref().is_some_and(|timeline| timeline.epoch < *epoch);
        let cause = if is_recovered {
            Cause::Recover
        } else {
            tracing::warn!(
                history = left.id,
                "this cluster lacks changes that are in its backups, so it was rolled back or copied; \
                 those backups stay, and a new timeline begins"
            );
            Cause::Rollback
        };
        let revision = at.revision.min(left.end.revision);
        let parent = Parent { id: left.id.clone(), revision, ..Parent::default() };
        Ok(begin(id, cause, Some(parent)))
    }

    /// A snapshot names no timeline. A cluster that is made from a snapshot succeeds the cluster whose peer URLs it
    /// has: one with the same id, or one with a member that the restore has replaced. An empty cluster succeeds none,
    /// because nobody has chosen its data.
    fn before_snapshot_restore(&self, catalog: &Catalog, origin: &Parent) -> Option<Parent> {
        let is_same = |listed: &&ListedTimeline| {
            let notes = catalog.backups_of(&listed.id).filter_map(|backup| backup.notes.as_ref());
            let mut ids = notes.flat_map(|notes| &notes.member_ids);
            listed.cluster_id == self.cluster.id
                || ids.any(|id| origin.replaced_members.contains(id))
        };
        let same = || catalog.histories.iter().filter(is_same);
        let open = same().filter(|listed| !same().any(|later| later.succeeds(listed)));
        let [last] = Vec::from_iter(open)[..] else { return None };
        let revision = self.reader.restored_at().unwrap_or(self.reader.revision());
        self.reader.is_imported().then(|| catalog.parent(last.id.clone(), Position::at(revision)))
    }

    /// A migration gives a member a new data directory, and it may know those of the others only later. Its keys
    /// tell its timeline then.
    fn before_migration(
        &self,
        repository: &Repository,
        catalog: &Catalog,
    ) -> Result<Option<Timeline>, BackupError> {
        let backend = repository.backend();
        let at = self.reader.position();
        let may_be_own = |listed: &&ListedTimeline| {
            self.reader.is_imported()
                && listed.cluster_id == self.cluster.id
                && listed.end.revision <= at.revision
                && listed.end.entry <= at.entry
                && listed.history.as_ref().is_some_and(|it| it.epoch == self.cluster.epoch)
                && !catalog.histories.iter().any(|later| later.replaces(listed))
        };
        for listed in catalog.histories.iter().rev().filter(may_be_own) {
            if has_saved_keys(backend, catalog, &listed.id, self.reader)? == Some(true)
                && !matches!(
                    fit(backend, catalog, &listed.id, self.reader, self.lineage)?,
                    Fit::Differs
                )
            {
                return Ok(listed.history.clone());
            }
        }
        Ok(None)
    }
}
