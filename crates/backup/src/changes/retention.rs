//! Removes the backups of a timeline that are superseded by newer backups, and the changes that no
//! remaining backup needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::catalog::{Catalog, ListedTimeline};
use super::file::ChangeFile;
use crate::error::BackupError;
use crate::record::{Cluster, Record};
use crate::repository::{Backup, Repository};
use crate::retention::{Fate, Keep, fates, newest_first};
use crate::timeline::Timeline;
use crate::utc::UtcTime;

/// A cluster that runs saves to its change log every minute. Until it has been silent for longer, the timeline after
/// its own may be that of a rehearsal.
const SILENCE: Duration = Duration::from_secs(90);

/// What becomes of the backups of a running timeline, and of those that have ended before it. They age as one row.
pub(crate) struct Expiry<'a> {
    catalog: &'a Catalog,
    own: &'a str,
    ended: Vec<&'a ListedTimeline>,
    fates: Vec<(&'a Backup, Fate)>,
}

impl<'a> Expiry<'a> {
    pub(crate) fn of(
        catalog: &'a Catalog,
        timeline: &'a Timeline,
        keep: Keep,
        now: UtcTime,
    ) -> Self {
        let own = timeline.id.as_str();
        let has_base = catalog.backups_of(own).any(|backup| backup.found.good().is_some());
        let has_ended = |listed: &&ListedTimeline| {
            let silence = if catalog.last_file(&listed.id).is_some() { SILENCE } else { keep.step };
            has_base && unread(catalog).next().is_none() && now.since(timeline.began) > silence
        };
        // A restored member or a rehearsal may lack the flags for retention, so each timeline keeps its own.
        let noted = |listed: &ListedTimeline| {
            newest_first(catalog.backups_of(&listed.id))
                .into_iter()
                .find_map(|it| it.notes.as_ref()?.keep)
        };
        let ended = catalog.predecessors(own).take_while(has_ended);
        let ended: Vec<(&ListedTimeline, Keep)> =
            ended.filter_map(|listed| Some((listed, keep.or(noted(listed)?)))).collect();
        let timelines = std::iter::once((own, keep))
            .chain(ended.iter().map(|(listed, keep)| (listed.id.as_str(), *keep)));
        let row: Vec<&Backup> =
            timelines.clone().flat_map(|(id, _)| newest_first(catalog.backups_of(id))).collect();
        let fates = timelines.flat_map(|(id, keep)| {
            fates(row.clone(), keep, now)
                .into_iter()
                .filter(move |(backup, _)| backup.history == id)
        });
        let fates = fates.collect();
        Self { catalog, own, ended: ended.into_iter().map(|(listed, _)| listed).collect(), fates }
    }

    /// The oldest timeline goes first, so that what is left has no hole.
    pub(crate) fn remove(&self, repository: &Repository) -> Result<(), BackupError> {
        for listed in self.ended.iter().rev() {
            Superseded::by_fates(self.catalog, &listed.id, &self.fates, true).remove(repository)?;
        }
        Superseded::by_fates(self.catalog, self.own, &self.fates, false).remove(repository)
    }

    /// The revisions after which changes are missing that retention would have kept. All until `saved` were saved.
    pub(crate) fn gaps(&self, saved: i64) -> BTreeSet<i64> {
        let is_expired = |base: &Backup| {
            self.fates
                .iter()
                .any(|(backup, fate)| std::ptr::eq(*backup, base) && *fate != Fate::Stays)
        };
        let mut ends = BTreeMap::from([(self.own, saved)]);
        ends.extend(
            self.catalog.predecessors(self.own).map(|it| (it.id.as_str(), it.end.revision)),
        );
        let mut gaps = self.catalog.gaps();
        gaps.retain(|gap| {
            ends.get(gap.timeline).is_some_and(|end| gap.after < *end)
                && !gap.base.is_some_and(is_expired)
        });
        gaps.into_iter().map(|gap| gap.after).collect()
    }
}

/// What can be removed.
#[derive(Debug)]
pub struct Superseded<'a> {
    /// Backups, the oldest first.
    pub backups: Vec<&'a Record>,
    /// Files with changes.
    pub files: Vec<&'a ChangeFile>,
}

impl<'a> Superseded<'a> {
    /// What `keep` does not ask for. The newest good backup of the timeline is never part of it.
    #[must_use]
    pub fn of(catalog: &'a Catalog, timeline: &'a str, keep: Keep, now: UtcTime) -> Self {
        let fates = fates(newest_first(catalog.backups_of(timeline)), keep, now);
        Self::by_fates(catalog, timeline, &fates, false)
    }

    fn by_fates(
        catalog: &'a Catalog,
        timeline: &'a str,
        fates: &[(&'a Backup, Fate)],
        has_ended: bool,
    ) -> Self {
        let own = || fates.iter().rev().filter(|one| one.0.history == timeline);
        let with = |fate| own().filter(move |one| one.1 == fate).map(|one| one.0);
        // A damaged record may be of this timeline, too.
        let bases: Vec<&Backup> = with(Fate::Stays).chain(unread(catalog)).collect();
        // The first backup may be on its way.
        let has_base = bases.iter().any(|base| base.notes.is_some() && base.found.good().is_some());
        let last = catalog.last_file(timeline);
        let is_needed = |file: &ChangeFile| {
            !has_ended && (file.is_exact() && !has_base || last == Some(file))
                || bases.iter().any(|base| needs(base, file))
        };
        Self {
            backups: with(Fate::Goes).filter_map(|backup| backup.found.record.as_ref()).collect(),
            files: catalog.files_of(timeline).filter(|file| !is_needed(file)).collect(),
        }
    }

    /// All that the repository has of a timeline.
    #[must_use]
    pub fn all(catalog: &'a Catalog, timeline: &'a str) -> Self {
        let backups =
            catalog.backups_of(timeline).filter_map(|backup| backup.found.record.as_ref());
        Self { backups: backups.collect(), files: catalog.files_of(timeline).collect() }
    }

    /// Removes the changes first, because only the records tell whose they are.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(&self, repository: &Repository) -> Result<(), BackupError> {
        self.files.iter().try_for_each(|file| repository.backend().remove_any(&file.name()))?;
        self.backups.iter().try_for_each(|record| repository.remove(record))
    }
}

fn unread(catalog: &Catalog) -> impl Iterator<Item = &Backup> {
    catalog.backups.iter().filter(|backup| backup.found.record.is_none() && backup.has_record)
}

/// Whether a file may have recovery points after a backup.
fn needs(base: &Backup, file: &ChangeFile) -> bool {
    match &base.found.record {
        Some(_) if file.is_exact() => {
            base.notes.is_some()
                && (base.position(), base.found.time) <= (file.to, file.last_time())
        }
        Some(record) if record.chain.as_ref() != Some(&file.line) => false,
        _ => base.found.revision <= file.to.revision,
    }
}

/// Removes the changes that this cluster has saved for a timeline that never got a backup.
pub(crate) fn remove_strays(
    repository: &Repository,
    catalog: &Catalog,
    cluster: &Cluster,
    timeline: &str,
) -> Result<(), BackupError> {
    if unread(catalog).next().is_some() {
        return Ok(());
    }
    let mut strays: BTreeMap<&str, Vec<&ChangeFile>> = BTreeMap::new();
    for file in catalog.strays().filter(|file| file.line != timeline) {
        strays.entry(&file.line).or_default().push(file);
    }
    for files in strays.into_values() {
        match files[0].first_block(repository.backend()) {
            Ok(block)
                if block.cluster_id == cluster.id
                    && cluster.data_dirs.contains(&block.data_dir) =>
            {
                Superseded { backups: Vec::new(), files }.remove(repository)?;
            }
            Err(error) if !error.is_lasting() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::file::tests::file;
    use super::*;
    use crate::record::tests::record;
    use crate::repository::tests::backup;

    fn found(revision: i64, chain: &str) -> Backup {
        backup(Record { chain: Some(chain.to_owned()), ..record("2026-12-01", revision, true) })
    }

    /// The last revisions of the files that go, if one backup stays.
    fn gone(backups: &[Backup]) -> Vec<i64> {
        let files =
            [(5, 10), (10, 20), (20, 30)].map(|revisions| file(UtcTime::now(), revisions, "x"));
        let catalog = Catalog::new(backups.to_vec(), files.to_vec());
        let superseded = Superseded::of(&catalog, "a", Keep::default(), UtcTime::now());
        superseded.files.iter().map(|file| file.to.revision).collect()
    }

    #[test]
    fn changes_go_with_the_backups_that_need_them() {
        assert_eq!(gone(&[found(5, "x"), found(12, "x")]), [10]);
        assert_eq!(gone(&[found(5, "x"), found(9, "y")]), [10, 20, 30]);
        assert_eq!(gone(&[]), [] as [i64; 0]);
    }

    #[test]
    fn what_another_cluster_may_need_stays() {
        let mut foreign = found(99, "x");
        let record = foreign.found.record.as_mut().expect("a record");
        record.data_dirs = vec!["z".to_owned()];
        assert_eq!(gone(&[found(99, "y"), foreign]), [] as [i64; 0]);
        let mut unread = found(11, "x");
        unread.found.record = None;
        assert_eq!(gone(&[found(99, "x"), unread]), [10]);
    }
}
