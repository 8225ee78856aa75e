//! The catalog of a repository: its files, grouped into timelines. Listing, choosing, verifying and
//! retention all start from the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kelson_storage::Position;

use super::file::{ChangeFile, files, reach};
use crate::backend::Backend;
use crate::error::BackupError;
use crate::repository::{Backup, Repository};
use crate::timeline::{Cause, End, Parent, REVISION_BUMP, Timeline};

/// Backups, changes and their timelines.
#[derive(Debug)]
pub struct Catalog {
    /// The oldest first.
    pub backups: Vec<Backup>,
    /// By their first positions.
    pub files: Vec<ChangeFile>,
    /// Each comes after those that it follows.
    pub histories: Vec<ListedTimeline>,
    /// The highest revision at which a restore by 0.4.0 has begun. Its cluster may never have saved anything.
    restored_at: i64,
}

/// A timeline that has backups in the repository.
#[derive(Debug)]
pub struct ListedTimeline {
    /// Its id.
    pub id: String,
    /// Id of its cluster.
    pub cluster_id: String,
    /// `None` if only format version 1 has made its backups.
    pub history: Option<Timeline>,
    /// Ids of the data directories that its backups name.
    pub data_dirs: BTreeSet<String>,
    /// The members that its backups name.
    pub members: BTreeSet<String>,
    /// Its first revision and its first time, as far as the repository knows.
    pub begin: End,
    /// The last that the repository has of it.
    pub end: End,
}

impl ListedTimeline {
    /// Whether another timeline had ended when this one began.
    pub(crate) fn succeeds(&self, other: &Self) -> bool {
        let noted = self.history.as_ref().and_then(|timeline| timeline.follows.get(&other.id));
        // Restores by earlier versions may name no parent. Only their bumped revisions tell of them.
        let is_bumped = !self.is_rehearsal()
            && self.begin.revision.saturating_sub(other.end.revision)
                > (REVISION_BUMP / 2).cast_signed();
        noted.map_or(is_bumped && other.end.time <= self.begin.time, |noted| other.end <= *noted)
    }

    /// Whether it began with a restore that was to replace nothing.
    fn is_rehearsal(&self) -> bool {
        self.history.as_ref().is_some_and(|it| {
            it.cause == Cause::Restore && it.parent.as_ref().is_some_and(|it| it.known.is_empty())
        })
    }

    /// Whether it began with a restore, which returns to an earlier state on purpose.
    pub(crate) fn is_restored(&self) -> bool {
        self.history.as_ref().is_some_and(|timeline| timeline.cause == Cause::Restore)
    }

    /// Like [`Self::succeeds`], and its records say so.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        let follows = self.history.as_ref().is_some_and(|it| it.follows.contains_key(&other.id));
        follows && self.succeeds(other)
    }

    /// The revision at which it left its parent, or its first backup if `recover` has bumped it since.
    pub(super) fn first_revision(&self) -> i64 {
        let parent = self.history.as_ref().and_then(|timeline| timeline.parent.as_ref());
        let left = parent.map(|parent| parent.revision.saturating_add_unsigned(parent.raise));
        let is_near = |left: &i64| self.begin.revision.abs_diff(*left) < REVISION_BUMP / 2;
        left.filter(is_near).map_or(self.begin.revision, |left| left.min(self.begin.revision))
    }

    /// Whether one of these data directories has served in it.
    #[must_use]
    pub fn has_member(&self, cluster_id: &str, data_dirs: &[String]) -> bool {
        self.cluster_id == cluster_id && data_dirs.iter().any(|id| self.data_dirs.contains(id))
    }
}

impl fmt::Display for ListedTimeline {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: cluster {}", self.id, self.cluster_id)?;
        if let Some(Timeline { began, cause, parent, .. }) = &self.history {
            let members = Vec::from_iter(self.members.iter().map(String::as_str)).join(",");
            write!(out, ", members {members}, since {began}")?;
            let how = match cause {
                Cause::Restore if self.is_rehearsal() => "rehearsal, restored from",
                Cause::Restore => "restored from",
                Cause::Recover => "recovered from",
                Cause::Start => "after",
                Cause::Rollback => "rolled back from",
            };
            if let Some(parent) = parent {
                write!(out, ", {how} {} at revision {}", parent.id, parent.revision)?;
            }
        }
        write!(out, ", until {} and revision {}", self.end.time, self.end.revision)
    }
}

impl Catalog {
    /// Reads the names and the records. It needs no key.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub fn read(repository: &Repository) -> Result<Self, BackupError> {
        let names = BTreeMap::from_iter(repository.backend().stored_names()?);
        let restored_at = names.keys().filter_map(|name| revision_of_note(name)).max().unwrap_or(0);
        Ok(Self { restored_at, ..Self::new(repository.backups(&names)?, files(names.keys())) })
    }

    pub(crate) fn new(mut backups: Vec<Backup>, files: Vec<ChangeFile>) -> Self {
        sort_in_former(&mut backups);
        let mut catalog = Self { histories: listed(&backups), backups, files, restored_at: 0 };
        let ends = catalog.histories.iter().map(|listed| {
            let ends = catalog.files_of(&listed.id).map(|file| End::new(file.to, file.last_time()));
            ends.fold(listed.end, End::max)
        });
        let ends: Vec<End> = ends.collect();
        catalog.histories.iter_mut().zip(ends).for_each(|(listed, end)| listed.end = end);
        let number =
            |listed: &ListedTimeline| listed.history.as_ref().map_or(0, |timeline| timeline.number);
        catalog.histories.sort_by_key(|listed| (number(listed), listed.end.time));
        catalog
    }

    /// Makes it a problem of a backup if the repository has no key for it.
    #[must_use]
    pub fn with_keys(mut self, backend: &Backend) -> Self {
        self.backups.iter_mut().for_each(|backup| backup.check_key(backend));
        self
    }

    /// The backups of a timeline.
    pub fn backups_of(&self, timeline: &str) -> impl Iterator<Item = &Backup> {
        self.backups.iter().filter(move |backup| backup.history == timeline)
    }

    /// The files of a timeline, also those of format version 1.
    pub fn files_of(&self, timeline: &str) -> impl Iterator<Item = &ChangeFile> {
        let records = self.backups_of(timeline).filter_map(|backup| backup.found.record.as_ref());
        let chains = BTreeSet::from_iter(records.filter_map(|record| record.chain.as_ref()));
        self.files.iter().filter(move |file| file.line == timeline || chains.contains(&file.line))
    }

    /// The highest revision that a client may have seen, as far as the repository knows.
    #[must_use]
    pub fn highest_revision(&self) -> i64 {
        let backups = self.backups.iter().map(|backup| backup.found.revision);
        backups
            .chain(self.files.iter().map(|file| file.to.revision))
            .fold(self.restored_at, i64::max)
    }

    /// The last epoch of Raft's terms that the repository knows.
    #[must_use]
    pub fn highest_epoch(&self) -> u64 {
        self.histories
            .iter()
            .filter_map(|listed| Some(listed.history.as_ref()?.epoch))
            .max()
            .unwrap_or(0)
    }

    /// Checks the `--bump-revision` in `origin.raise` for the restore of the member `name`.
    ///
    /// # Errors
    /// Clients have seen some of the revisions that would follow.
    pub fn check_bump(&self, origin: &Parent, name: &str) -> Result<(), String> {
        let own = self.histories.iter().find(|listed| listed.id == origin.id);
        let twins = self
            .histories
            .iter()
            .filter(|it| own.is_some_and(|own| own.cluster_id == it.cluster_id));
        // The other members of this restore may have started.
        let is_joined = |listed: &&ListedTimeline| {
            let parent = listed.history.as_ref().and_then(|timeline| timeline.parent.as_ref());
            !listed.members.contains(name)
                && parent.is_some_and(|it| {
                    (&it.id, it.revision, it.raise) == (&origin.id, origin.revision, origin.raise)
                })
        };
        let others = self.relatives(&origin.id).chain(twins).filter(|listed| !is_joined(listed));
        let seen = others.map(|listed| listed.end.revision).fold(self.restored_at, i64::max);
        match origin.revision.saturating_add_unsigned(origin.raise) > seen {
            true => Ok(()),
            false => Err(format!(
                "clients may have seen revision {seen}, so --bump-revision={} would reuse \
                 revisions: omit the flag, and the cluster raises its revision by itself",
                origin.raise
            )),
        }
    }

    /// What a restore of a position tells the new cluster, without its revision bump and its members.
    #[must_use]
    pub fn parent(&self, id: String, Position { revision, entry }: Position) -> Parent {
        let known = self.relatives(&id).map(|listed| listed.id.clone()).collect();
        Parent { id, revision, entry, known, ..Parent::default() }
    }

    /// Whether a member has the name and an address of one that the cluster had last, so that the two cannot both run.
    /// `was_in_backup` says that of the restored backup of timeline `id`, since which the cluster may have moved.
    #[must_use]
    pub fn has_member_at(&self, id: &str, name: &str, url: &str, was_in_backup: bool) -> bool {
        let later = Vec::from_iter(self.relatives(id).skip_while(|it| it.id != id).skip(1));
        let parents = later.iter().filter_map(|it| it.history.as_ref()?.parent.as_ref());
        if let Some(moved) = parents.map(|parent| &parent.cluster).rfind(|it| !it.is_empty()) {
            let members = format!(",{moved}");
            return [',', ' '].iter().any(|end| members.contains(&format!(",{name}={url}{end}")));
        }
        let last = later.last().map_or(id, |listed| &listed.id);
        let newest = self.backups_of(last).max_by_key(|backup| backup.order());
        let notes = newest.and_then(|backup| backup.notes.as_ref());
        was_in_backup && notes.is_none_or(|notes| notes.members.iter().any(|it| it == name))
    }

    /// The files of timelines that no record names.
    pub(crate) fn strays(&self) -> impl Iterator<Item = &ChangeFile> {
        let listed = self.histories.iter().flat_map(|listed| self.files_of(&listed.id));
        let listed = BTreeSet::from_iter(listed.map(|file| file.line.as_str()));
        self.files.iter().filter(move |file| !listed.contains(file.line.as_str()))
    }

    /// The files that name a timeline.
    pub(crate) fn exact_files(&self, timeline: &str) -> impl Iterator<Item = &ChangeFile> {
        self.files.iter().filter(move |file| file.line == timeline)
    }

    /// The file that the next leader continues.
    pub(crate) fn last_file(&self, timeline: &str) -> Option<&ChangeFile> {
        self.exact_files(timeline).max_by_key(|file| (file.to, file.last_time()))
    }

    /// The last position that the changes after a backup lead to.
    pub(crate) fn reach(&self, backup: &Backup) -> Position {
        reach(self.exact_files(&backup.history), backup.position())
    }

    /// The timelines that had ended when this one began, the newest first.
    pub(crate) fn predecessors(&self, id: &str) -> impl Iterator<Item = &ListedTimeline> {
        let own = self.histories.iter().find(|listed| listed.id == id);
        self.histories.iter().rev().filter(move |it| own.is_some_and(|own| own.replaces(it)))
    }

    /// The timelines that began after this one had ended, the oldest first.
    pub fn successors(&self, id: &str) -> impl Iterator<Item = &ListedTimeline> {
        let own = self.histories.iter().find(|listed| listed.id == id);
        self.histories.iter().filter(move |it| own.is_some_and(|own| it.replaces(own)))
    }

    /// How many saved revisions come after one, in its timeline and in those that succeed it.
    pub(crate) fn revisions_after(&self, id: &str, revision: i64) -> i64 {
        let Some(own) = self.histories.iter().find(|listed| listed.id == id) else { return 0 };
        let later =
            self.successors(id).map(|it| it.end.revision.saturating_sub(it.first_revision()));
        later.fold(own.end.revision.saturating_sub(revision).max(0), i64::saturating_add)
    }

    /// A timeline, those that it follows, and those that follow any of them.
    pub(crate) fn relatives(&self, id: &str) -> impl Iterator<Item = &ListedTimeline> {
        let follows = |listed: &ListedTimeline| {
            let earlier =
                listed.history.iter().flat_map(|timeline| timeline.follows.keys().cloned());
            BTreeSet::from_iter(earlier.chain([listed.id.clone()]))
        };
        let own =
            self.histories.iter().find(|listed| listed.id == id).map(follows).unwrap_or_default();
        self.histories.iter().filter(move |listed| !follows(listed).is_disjoint(&own))
    }
}

/// Reads the name of the note that a restore by 0.4.0 has left: `TIME-restored-at-REVISION-DIGESTS.json`.
fn revision_of_note(name: &str) -> Option<i64> {
    name.strip_suffix(".json")?.split_once("-restored-at-")?.1.split('-').next()?.parse().ok()
}

/// The timelines that backups name.
fn listed(backups: &[Backup]) -> Vec<ListedTimeline> {
    let mut all: BTreeMap<&str, ListedTimeline> = BTreeMap::new();
    for backup in backups.iter().filter(|backup| !backup.history.is_empty()) {
        let Some(record) = &backup.found.record else { continue };
        let end = End::new(backup.position(), record.time);
        let listed = all.entry(&backup.history).or_insert_with(|| ListedTimeline {
            id: backup.history.clone(),
            cluster_id: record.cluster_id.clone(),
            history: None,
            data_dirs: BTreeSet::new(),
            members: BTreeSet::new(),
            begin: end,
            end,
        });
        listed.end = listed.end.max(end);
        let began = backup.notes.as_ref().map_or(record.time, |notes| notes.history.began);
        listed.begin = End { time: listed.begin.time.min(began), ..listed.begin.min(end) };
        listed.data_dirs.extend(record.data_dirs.iter().cloned());
        if let Some(notes) = &backup.notes {
            listed.members.extend(notes.members.iter().cloned());
            listed.history.get_or_insert_with(|| notes.history.clone());
        }
    }
    all.into_values().collect()
}

/// Gives the backups of format version 1 a timeline. Those that are connected by their members have the same one. It is
/// the one in which these members have gone on, or is named after one of them.
fn sort_in_former(backups: &mut [Backup]) {
    let named = listed(backups);
    let mut groups: Vec<(String, Vec<String>, Vec<usize>)> = Vec::new();
    for (index, backup) in backups.iter().enumerate().filter(|(_, backup)| backup.notes.is_none()) {
        let Some(record) = &backup.found.record else { continue };
        let mut data_dirs = record.data_dirs.clone();
        let mut indexes = vec![index];
        let is_connected = |(id, others, _): &mut (String, Vec<String>, _)| {
            *id == record.cluster_id && others.iter().any(|dir| record.data_dirs.contains(dir))
        };
        for (_, others, more) in groups.extract_if(.., is_connected) {
            data_dirs.extend(others);
            indexes.extend(more);
        }
        data_dirs.sort();
        data_dirs.dedup();
        groups.push((record.cluster_id.clone(), data_dirs, indexes));
    }
    for (cluster_id, data_dirs, indexes) in groups {
        let own_id: String = data_dirs.first().unwrap_or(&cluster_id).chars().take(8).collect();
        let own = named.iter().filter(|listed| listed.has_member(&cluster_id, &data_dirs));
        let own: Vec<&Timeline> = own.filter_map(|listed| listed.history.as_ref()).collect();
        for index in indexes {
            let time = backups[index].found.time;
            let begun = own
                .iter()
                .filter(|it| it.began <= time || it.cause == Cause::Start && it.parent.is_none());
            let last = begun.max_by_key(|timeline| timeline.number);
            backups[index].history = last.map_or(&own_id, |timeline| &timeline.id).clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;
    use crate::record::tests::record;
    use crate::repository::tests::backup;

    #[test]
    fn a_former_restore_succeeds_only_what_had_ended() {
        let succeeds = |time: &str, revision| {
            let later = Record { data_dirs: vec!["x".to_owned()], ..record(time, revision, true) };
            let catalog = Catalog::new(
                [record("2026-12-02", 9, true), later].map(backup).to_vec(),
                Vec::new(),
            );
            let of =
                |id| catalog.histories.iter().find(|listed| listed.id == id).expect("a history");
            of("x").succeeds(of("a"))
        };
        assert!(succeeds("2026-12-03", 1_000_000_005));
        assert!(!succeeds("2026-12-01", 1_000_000_005) && !succeeds("2026-12-03", 99));
    }

    #[test]
    fn the_notes_of_former_restores_count() {
        let dir = tempfile::tempdir().expect("a directory");
        let note = "2027-01-06T10-30-00Z-restored-at-1000000009-e3b0c44298fc-ab12ab12ab12-ca0df2c95aa1.json";
        std::fs::write(dir.path().join(note), "{}").expect("writes");
        let catalog = Catalog::read(&crate::repository::tests::at(dir.path())).expect("reads");
        assert_eq!(catalog.highest_revision(), 1_000_000_009);
        let check =
            |raise| catalog.check_bump(&Parent { revision: 9, raise, ..Parent::default() }, "m");
        assert!(
            check(REVISION_BUMP)
                .is_err_and(|refusal| refusal.contains("may have seen revision 1000000009"))
        );
        assert_eq!(check(2 * REVISION_BUMP), Ok(()));
    }

    #[test]
    fn former_backups_that_share_members_are_one_timeline() {
        let all = [("c1", "b c"), ("c1", "d e"), ("c1", "x"), ("c2", "1 b"), ("c1", "c d")];
        let all = all.map(|(id, dirs)| {
            let data_dirs = dirs.split(' ').map(str::to_owned).collect();
            backup(Record { cluster_id: id.to_owned(), data_dirs, ..record("2026-12-24", 1, true) })
        });
        let catalog = Catalog::new(all.to_vec(), Vec::new());
        let ids: Vec<&str> = catalog.backups.iter().map(|backup| backup.history.as_str()).collect();
        assert_eq!(ids, ["b", "b", "x", "1", "b"]);
    }
}
