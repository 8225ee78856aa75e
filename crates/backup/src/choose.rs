//! Finds the timelines and the backups that a user means. If that is not clear, the answer is a question.

use std::collections::BTreeSet;

use kelson_storage::Position;

use super::changes::{Catalog, ListedTimeline, RecoveryPoint, RecoveryPointError, RecoveryPoints};
use super::record::Record;
use super::repository::{Backup, Repository};
use super::utc::UtcTime;

/// Which backups the user means.
#[derive(Clone, Debug, Default)]
pub struct RestoreTarget {
    /// Not after this revision.
    pub revision: Option<i64>,
    /// Not after this time.
    pub time: Option<UtcTime>,
    /// Id of the cluster.
    pub cluster: Option<String>,
    /// Id of the timeline.
    pub history: Option<String>,
}

impl RestoreTarget {
    /// Whether it is about an older backup than the newest.
    #[must_use]
    pub fn is_named(&self) -> bool {
        self.revision.is_some() || self.time.is_some()
    }

    /// A restore may give a cluster another id. It is still the one that is meant.
    fn means_cluster(&self, catalog: &Catalog, id: &str, timeline: &str) -> bool {
        self.cluster.as_ref().is_none_or(|meant| {
            meant == id
                || catalog.predecessors(timeline).any(|earlier| earlier.cluster_id == *meant)
        })
    }

    fn fits(&self, catalog: &Catalog, backup: &Backup) -> bool {
        // A record that cannot be read may be of any cluster.
        let is_meant = backup.found.record.as_ref().is_none_or(|record| {
            self.means_cluster(catalog, &record.cluster_id, &backup.history)
                && self.history.as_ref().is_none_or(|timeline| *timeline == backup.history)
        });
        is_meant
            && !backup.found.is_unfinished()
            && self.revision.is_none_or(|revision| backup.found.revision <= revision)
            && self.time.is_none_or(|time| backup.found.time <= time)
    }

    /// The timelines that are meant, the oldest first. Each has ended before the next began.
    ///
    /// # Errors
    /// A question: there are several clusters, or timelines that ran side by side.
    pub fn histories<'a>(&self, catalog: &'a Catalog) -> Result<Vec<&'a ListedTimeline>, String> {
        let fitting = || catalog.backups.iter().filter(|backup| self.fits(catalog, backup));
        let records = fitting().filter_map(|backup| backup.found.record.as_ref());
        let clusters: BTreeSet<&str> = records.map(|record| record.cluster_id.as_str()).collect();
        let is_of_clusters = |listed: &&ListedTimeline| {
            clusters.contains(listed.cluster_id.as_str())
                && self.means_cluster(catalog, &listed.cluster_id, &listed.id)
        };
        let mut meant: Vec<&ListedTimeline> =
            catalog.histories.iter().filter(is_of_clusters).collect();
        let has_stranger = |(index, listed): (usize, &&ListedTimeline)| {
            meant[..index]
                .iter()
                .any(|it| it.cluster_id != listed.cluster_id && !listed.replaces(it))
        };
        if self.cluster.is_none() && meant.iter().enumerate().any(has_stranger) {
            let clusters = Vec::from_iter(clusters).join(", ");
            return Err(format!(
                "there are backups of several clusters: choose with --cluster: {clusters}"
            ));
        }
        // The exact time of a backup names its timeline.
        let named = fitting().filter(|backup| {
            self.time == Some(backup.found.time)
                && self.revision.is_none_or(|it| it == backup.found.revision)
        });
        let named = Vec::from_iter(BTreeSet::from_iter(named.map(|backup| &backup.history)));
        let id = if let [id] = named[..] { Some(id) } else { self.history.as_ref() };
        meant.retain(|listed| id.is_none_or(|id| *id == listed.id));
        let succeeds_all = |(index, listed): (usize, &&ListedTimeline)| {
            meant[..index].iter().all(|it| listed.succeeds(it))
        };
        if !meant.iter().enumerate().all(succeeds_all) {
            let lines: String = meant.iter().map(|listed| format!("\n  {listed}")).collect();
            return Err(format!(
                "there are backups of {} timelines with one cluster id, as of two clusters or of a rehearsal: \
                 choose with --timeline:{lines}",
                meant.len()
            ));
        }
        Ok(meant)
    }

    /// The backups that fit, each with the rank of its timeline.
    fn fitting<'a>(&self, catalog: &'a Catalog) -> Result<Vec<(usize, &'a Backup)>, String> {
        let timelines = self.histories(catalog)?;
        let rank = |backup: &Backup| match backup.found.record {
            Some(_) => timelines.iter().position(|listed| listed.id == backup.history),
            None => Some(timelines.len().saturating_sub(1)),
        };
        let fitting = catalog.backups.iter().filter(|backup| self.fits(catalog, backup));
        Ok(fitting.filter_map(|backup| Some((rank(backup)?, backup))).collect())
    }

    /// The last backup that fits.
    ///
    /// # Errors
    /// There is none, it cannot be used, or several could be meant.
    pub fn choose<'a>(&self, catalog: &'a Catalog) -> Result<(&'a Backup, &'a Record), String> {
        let chosen = self.last_backup(catalog)?;
        match (&chosen.found.record, &chosen.found.problem) {
            (Some(record), None) => Ok((chosen, record)),
            _ => Err(chosen.unusable()),
        }
    }

    /// The last backup that fits, also if it cannot be used.
    pub(super) fn last_backup<'a>(&self, catalog: &'a Catalog) -> Result<&'a Backup, String> {
        let fitting = self.fitting(catalog)?;
        let by_time = |backup: &Backup| (backup.found.time, backup.order());
        // format version 1 knew no timelines, so only the clock can tell that one of its clusters went back.
        let is_former = fitting.iter().all(|(_, backup)| backup.notes.is_none());
        let latest = match is_former || self.time.is_some() {
            true => fitting.iter().max_by_key(|(_, backup)| by_time(backup)),
            false => fitting.iter().max_by_key(|(rank, backup)| (*rank, backup.order())),
        };
        let highest = fitting
            .iter()
            .max_by_key(|(rank, backup)| (backup.found.revision, *rank, backup.order()));
        let (Some((_, latest)), Some((_, highest))) = (latest, highest) else {
            return Err("there is no such backup: `kelson backup list` shows all".to_owned());
        };
        if !self.is_named() && latest.found.path != highest.found.path {
            return Err(format!(
                "the latest backup has revision {}, but that of {} has the higher revision {}: choose \
                 with --time or --revision",
                latest.found.revision, highest.found.time, highest.found.revision
            ));
        }
        Ok(if self.time.is_some() { latest } else { highest })
    }

    /// The recovery points that follow the backups that fit.
    ///
    /// # Errors
    /// No backup can be used, or it is not clear which ones are meant.
    pub fn points<'a>(
        &self,
        repository: &'a Repository,
        catalog: &'a Catalog,
    ) -> Result<RecoveryPoints<'a>, String> {
        let fitting = self.fitting(catalog)?;
        if fitting.iter().all(|(_, backup)| backup.found.good().is_none()) {
            // None can be used, and this says why.
            self.choose(catalog)?;
        }
        Ok(RecoveryPoints::of(
            repository,
            catalog,
            fitting.into_iter().map(|(_, backup)| &backup.found),
        ))
    }

    /// The last recovery point that the repository has.
    ///
    /// # Errors
    /// It cannot be restored, or it is not clear which timeline is meant.
    pub fn latest<'a>(
        &self,
        repository: &'a Repository,
        catalog: &'a Catalog,
    ) -> Result<RecoveryPoint<'a>, RecoveryPointError> {
        let end = |listed: &ListedTimeline| {
            let verified = catalog
                .backups_of(&listed.id)
                .filter(|it| it.found.record.as_ref().is_some_and(|it| it.verified));
            verified
                .map(Backup::position)
                .chain(catalog.files_of(&listed.id).map(|file| file.to))
                .max()
        };
        let timelines = self.histories(catalog).map_err(RecoveryPointError::Unknown)?;
        let at = timelines.last().and_then(|last| end(last)).unwrap_or(Position::at(1));
        if let [.., last] = timelines[..]
            && let Some(higher) =
                timelines.iter().find(|it| it.id != last.id && it.end.revision > at.revision)
        {
            return Err(RecoveryPointError::Unknown(format!(
                "an earlier timeline has higher revisions than the last one: choose with --timeline:\n  {higher}\n  {last}"
            )));
        }
        let target = Self {
            history: timelines.last().map(|last| last.id.clone()).or(self.history.clone()),
            ..self.clone()
        };
        target
            .points(repository, catalog)
            .map_err(RecoveryPointError::Unknown)?
            .at_position(at, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;
    use crate::repository::tests::backup;

    fn time(day: u32) -> UtcTime {
        UtcTime::parse(&format!("2026-12-{day:02}")).expect("a time")
    }

    fn found(day: u32, revision: i64, cluster: &str) -> Backup {
        let record = record(&time(day).to_string(), revision, true);
        let data_dirs = vec![cluster.to_owned()];
        let mut backup = backup(Record { cluster_id: cluster.to_owned(), data_dirs, ..record });
        backup.found.path = format!("{day}-{revision}").into();
        backup
    }

    fn chosen(all: &[Backup], target: &RestoreTarget) -> Result<i64, String> {
        target.choose(&Catalog::new(all.to_vec(), Vec::new())).map(|(_, record)| record.revision)
    }

    #[test]
    fn the_last_backup_not_after_the_target_is_chosen() {
        let all = [found(1, 10, "a"), found(2, 20, "a"), found(3, 30, "a")];
        let target = |revision, time| RestoreTarget { revision, time, ..RestoreTarget::default() };
        assert_eq!(chosen(&all, &RestoreTarget::default()), Ok(30));
        assert_eq!(chosen(&all, &target(Some(29), None)), Ok(20));
        assert_eq!(chosen(&all, &target(Some(20), None)), Ok(20));
        assert_eq!(chosen(&all, &target(None, Some(time(1)))), Ok(10));
        let none = chosen(&all, &target(Some(9), None)).expect_err("none is so old");
        assert!(none.contains("no such backup"), "{none}");
    }

    #[test]
    fn in_doubt_the_user_decides() {
        // A cluster was restored with its old revisions.
        let all = [found(1, 10, "a"), found(2, 20, "a"), found(3, 15, "a")];
        let doubt = chosen(&all, &RestoreTarget::default()).expect_err("two could be meant");
        assert!(doubt.contains("--time or --revision"), "{doubt}");
        let target = |revision, time| RestoreTarget { revision, time, ..RestoreTarget::default() };
        assert_eq!(chosen(&all, &target(None, Some(time(3)))), Ok(15));
        assert_eq!(chosen(&all, &target(Some(100), None)), Ok(20));
        for one in &all {
            assert_eq!(
                chosen(&all, &target(Some(one.found.revision), Some(one.found.time))),
                Ok(one.found.revision)
            );
        }

        let all = [found(1, 10, "a"), found(2, 20, "b")];
        let doubt = chosen(&all, &RestoreTarget::default()).expect_err("two clusters");
        assert!(doubt.contains("--cluster: a, b"), "{doubt}");
        assert_eq!(
            chosen(&all, &RestoreTarget { cluster: Some("a".into()), ..RestoreTarget::default() }),
            Ok(10)
        );
    }

    #[test]
    fn no_older_backup_stands_in_for_a_damaged_one() {
        let mut all = [found(1, 10, "a"), found(2, 20, "a")];
        all[1].found.problem = Some("it is short".to_owned());
        let refused = chosen(&all, &RestoreTarget::default()).expect_err("it is damaged");
        assert!(refused.contains("2-20 cannot be used: it is short"), "{refused}");
        assert_eq!(
            chosen(&all, &RestoreTarget { revision: Some(19), ..RestoreTarget::default() }),
            Ok(10)
        );
        all[1].found.record = None;
        assert!(
            chosen(&all, &RestoreTarget { cluster: Some("a".into()), ..RestoreTarget::default() })
                .is_err()
        );
    }
}
