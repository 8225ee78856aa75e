//! Selects the timelines and the backups that a user has specified. If the choice is ambiguous, the
//! error asks the user to be more specific.

use std::collections::BTreeSet;

use kelson_storage::Position;

use super::changes::{Catalog, ListedTimeline, RecoveryPoint, RecoveryPointError, RecoveryPoints};
use super::record::{BackupName, Record};
use super::repository::{Backup, Repository};

const NO_SUCH: &str = "there is no such backup: `kelson backup list` shows all backups";

/// Which backups the user means.
#[derive(Clone, Debug, Default)]
pub struct RestoreTarget {
    /// This backup, and older ones of its timeline in its place.
    pub backup: Option<BackupName>,
    /// Id of the cluster.
    pub cluster: Option<String>,
    /// Id of the timeline.
    pub history: Option<String>,
}

impl RestoreTarget {
    /// A restore may give a cluster another id. It is still the one that is meant.
    fn means_cluster(&self, catalog: &Catalog, id: &str, timeline: &str) -> bool {
        self.cluster.as_ref().is_none_or(|meant| {
            meant == id
                || catalog.predecessors(timeline).any(|earlier| earlier.cluster_id == *meant)
        })
    }

    fn fits(&self, catalog: &Catalog, backup: &Backup) -> bool {
        // A damaged record may be of any cluster.
        let is_meant = backup.found.record.as_ref().is_none_or(|record| {
            self.means_cluster(catalog, &record.cluster_id, &backup.history)
                && self.history.as_ref().is_none_or(|timeline| *timeline == backup.history)
        });
        is_meant
            && !backup.found.is_unfinished()
            && self.backup.is_none_or(|name| {
                backup.found.revision <= name.revision && backup.found.time <= name.time
            })
    }

    /// The timelines that are meant, the oldest first. Each has ended before the next began.
    ///
    /// # Errors
    /// A question: there are several clusters, or timelines that ran side by side.
    pub fn histories<'a>(&self, catalog: &'a Catalog) -> Result<Vec<&'a ListedTimeline>, String> {
        let fitting = || catalog.backups.iter().filter(|backup| self.fits(catalog, backup));
        if let Some(name) = self.backup {
            let named = fitting().find(|backup| backup.found.name() == name).ok_or(NO_SUCH)?;
            if let Some(listed) = catalog.histories.iter().find(|it| it.id == named.history) {
                return Ok(vec![listed]);
            }
        }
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
        if self.cluster.is_none()
            && self.history.is_none()
            && meant.iter().enumerate().any(has_stranger)
        {
            let clusters = Vec::from_iter(clusters).join(", ");
            return Err(format!(
                "there are backups of several clusters: choose with --cluster: {clusters}"
            ));
        }
        meant.retain(|listed| self.history.as_ref().is_none_or(|id| *id == listed.id));
        let succeeds_all = |(index, listed): (usize, &&ListedTimeline)| {
            meant[..index].iter().all(|it| listed.succeeds(it))
        };
        if !meant.iter().enumerate().all(succeeds_all) {
            let lines: String = meant.iter().map(|listed| format!("\n  {listed}")).collect();
            return Err(format!(
                "there are backups of {} timelines with one cluster id, for example from two \
                 clusters or from a rehearsal: choose with --timeline:{lines}",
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
        if let Some((_, named)) =
            fitting.iter().find(|(_, it)| Some(it.found.name()) == self.backup)
        {
            return Ok(named);
        }
        let by_time = |backup: &Backup| (backup.found.time, backup.order());
        // format version 1 knew no timelines, so only the clock can tell that one of its clusters went back.
        let is_former = fitting.iter().all(|(_, backup)| backup.notes.is_none());
        let latest = match is_former {
            true => fitting.iter().max_by_key(|(_, backup)| by_time(backup)),
            false => fitting.iter().max_by_key(|(rank, backup)| (*rank, backup.order())),
        };
        let restored = last_restore(&self.histories(catalog)?);
        let highest = fitting
            .iter()
            .filter(|(rank, _)| latest.is_none_or(|(own, _)| *rank >= restored.min(*own)))
            .max_by_key(|(rank, backup)| (backup.found.revision, *rank, backup.order()));
        let (Some((_, latest)), Some((_, highest))) = (latest, highest) else {
            return Err(NO_SUCH.to_owned());
        };
        if latest.found.path != highest.found.path {
            return Err(format!(
                "the latest backup is {}, but {} has a higher revision: choose with --backup",
                latest.found.name(),
                highest.found.name()
            ));
        }
        Ok(latest)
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

    /// The same choice, narrowed to the newest timeline that it means.
    pub(super) fn newest_timeline(&self, catalog: &Catalog) -> Result<Self, String> {
        let newest = self.histories(catalog)?.last().map(|last| last.id.clone());
        Ok(Self { history: newest.or(self.history.clone()), ..self.clone() })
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
            && let Some(higher) = timelines[last_restore(&timelines)..]
                .iter()
                .find(|it| it.id != last.id && it.end.revision > at.revision)
        {
            return Err(RecoveryPointError::Unknown(format!(
                "an earlier timeline has higher revisions than the last timeline: choose with --timeline:\n  {higher}\n  {last}"
            )));
        }
        let target = self.newest_timeline(catalog).map_err(RecoveryPointError::Unknown)?;
        // Its member may have died before the verification. A restore checks it.
        let newest = timelines.last().and_then(|last| {
            catalog
                .backups_of(&last.id)
                .filter(|it| !it.found.is_unfinished())
                .max_by_key(|it| it.order())
        });
        if let Some(backup) = newest.filter(|it| it.position() > at && it.found.problem.is_none())
            && let Some(record) = &backup.found.record
        {
            return Ok(RecoveryPoint::of_backup(backup, record));
        }
        target
            .points(repository, catalog)
            .map_err(RecoveryPointError::Unknown)?
            .at_position(at, true)
    }
}

/// The place of the last timeline that began with a restore. Higher revisions before it were discarded on purpose.
fn last_restore(timelines: &[&ListedTimeline]) -> usize {
    timelines.iter().rposition(|listed| listed.is_restored()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;
    use crate::repository::tests::backup;
    use crate::utc::UtcTime;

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

    fn named(day: u32, revision: i64) -> RestoreTarget {
        RestoreTarget {
            backup: Some(BackupName { time: time(day), revision }),
            ..RestoreTarget::default()
        }
    }

    #[test]
    fn a_name_means_exactly_one_backup() {
        let all = [found(1, 10, "a"), found(2, 20, "b"), found(3, 30, "a")];
        assert_eq!(chosen(&all, &named(2, 20)), Ok(20));
        assert_eq!(chosen(&all, &named(1, 10)), Ok(10));
        assert_eq!(chosen(&all, &named(2, 21)), Err(NO_SUCH.to_owned()));
    }

    #[test]
    fn in_doubt_the_user_decides() {
        // A cluster was restored with its old revisions.
        let all = [found(1, 10, "a"), found(2, 20, "a"), found(3, 15, "a")];
        let doubt = chosen(&all, &RestoreTarget::default()).expect_err("two could be meant");
        assert!(doubt.contains("choose with --backup"), "{doubt}");
        assert_eq!(chosen(&all, &named(3, 15)), Ok(15));
        assert_eq!(chosen(&all, &named(2, 20)), Ok(20));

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
        assert_eq!(chosen(&all, &named(1, 10)), Ok(10));
        all[1].found.record = None;
        assert!(
            chosen(&all, &RestoreTarget { cluster: Some("a".into()), ..RestoreTarget::default() })
                .is_err()
        );
    }
}
