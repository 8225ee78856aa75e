//! Finds the recovery points that can be restored: each is a backup, and the changes after it up to
//! a position.

use std::collections::BTreeMap;

use kelson_storage::Position;

use super::catalog::Catalog;
use super::deletion::{Deletion, Deletions};
use super::file::{ChangeFile, distinct, reach};
use super::point::RecoveryPoint;
use super::times::{self, Span};
use crate::error::BackupError;
use crate::record::Record;
use crate::repository::{Found, Repository};
use crate::utc::UtcTime;

/// Why a recovery point cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryPointError {
    /// A file cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The recovery point is in no backup, or it is not clear which one is meant.
    #[error("{0}")]
    Unknown(String),
    /// `--before-delete` may mean any of these deletions.
    #[error("{}", .0.list(|flags| flags.to_owned()))]
    Several(Deletions),
}

/// Recovery points without a gap between them.
#[derive(Debug)]
pub struct Range<'a> {
    /// The cluster.
    pub cluster_id: &'a str,
    /// The first recovery point.
    pub from: (UtcTime, i64),
    /// The last recovery point.
    pub until: (UtcTime, i64),
}

/// A range, and what else is known about it.
#[derive(Debug)]
pub struct Stretch<'a> {
    /// The recovery points.
    pub range: Range<'a>,
    /// Id of their timeline.
    pub history: String,
    /// The first and the last second of each time in it that cannot be chosen.
    pub untimed: Vec<(UtcTime, UtcTime)>,
}

/// All recovery points of a timeline or of several.
#[derive(Debug)]
pub struct RecoveryPoints<'a> {
    repository: &'a Repository,
    /// The newest last.
    lines: Vec<Line<'a>>,
}

/// A backup that changes can follow.
#[derive(Clone, Copy, Debug)]
struct Base<'a> {
    record: &'a Record,
    at: Position,
}

/// The backups and changes of one timeline, or of one chain of format version 1. Without a chain, such a backup is alone.
#[derive(Debug, Default)]
struct Line<'a> {
    history: String,
    is_exact: bool,
    /// By ascending position.
    bases: Vec<Base<'a>>,
    /// By their first positions.
    files: Vec<ChangeFile>,
}

impl<'a> Line<'a> {
    /// The state at a position, from the last backup that is not after it.
    fn point(&self, at: Position) -> Option<RecoveryPoint<'a>> {
        self.point_from(self.bases.iter().rfind(|base| base.at <= at)?, at)
    }

    fn point_from(&self, base: &Base<'a>, at: Position) -> Option<RecoveryPoint<'a>> {
        let mut reached = base.at;
        let mut files = Vec::new();
        for file in &self.files {
            // A file of format version 1 that ends with the backup may have later leases.
            let is_new = file.to > reached || file.to == reached && !self.is_exact;
            if reached < at && file.from <= reached && is_new {
                reached = file.to;
                files.push(file.clone());
            }
        }
        let Position { revision, entry } = at;
        let timeline = self.history.clone();
        (reached >= at).then_some(RecoveryPoint {
            base: base.record,
            revision,
            entry,
            history: timeline,
            from: base.at,
            files,
        })
    }

    /// The state before the next revision, or the last one that is known of this revision.
    fn at_revision(&self, revision: i64) -> Option<RecoveryPoint<'a>> {
        let entry = if self.is_exact { u64::MAX } else { 0 };
        self.point(Position { revision, entry }).or_else(|| {
            let ends = self.runs().into_iter().map(|(_, reached, _)| reached);
            self.point(ends.filter(|end| end.revision == revision).max()?)
        })
    }

    /// The states at a time: several if the clock has shown it twice.
    fn at_time(
        &self,
        repository: &Repository,
        time: UtcTime,
    ) -> Result<Vec<RecoveryPoint<'a>>, BackupError> {
        let positions = times::positions(repository.backend(), &self.files, time, |at| {
            self.point(at).is_some()
        })?;
        let mut found: Vec<_> = positions.iter().filter_map(|at| self.point(*at)).collect();
        // A backup tells its own second, and the time until the next one if nothing has changed.
        let next = self.bases.iter().skip(1).map(Some).chain([None]);
        let tells = |(base, next): &(&Base<'_>, Option<&Base<'_>>)| {
            let until = next.filter(|next| next.at == base.at).unwrap_or(base).record.time;
            base.record.time == time || (base.record.time..=until).contains(&time)
        };
        if found.is_empty() {
            let base = self.bases.iter().zip(next).filter(tells).last();
            found.extend(base.and_then(|(base, _)| self.point(base.at)));
        }
        Ok(found)
    }

    /// Its ranges, each with its first backup and its files.
    fn runs(&self) -> Vec<(Base<'a>, Position, Vec<&ChangeFile>)> {
        let mut runs: Vec<(Base<'a>, Position, Vec<&ChangeFile>)> = Vec::new();
        for base in &self.bases {
            if runs.last().is_none_or(|(_, reached, _)| base.at > *reached) {
                let reached = reach(&self.files, base.at);
                let follows = |file: &&ChangeFile| {
                    file.to <= reached && (file.to > base.at || file.from >= base.at)
                };
                runs.push((*base, reached, self.files.iter().filter(follows).collect()));
            }
        }
        runs
    }
}

impl<'a> RecoveryPoints<'a> {
    /// Finds the recovery points that these backups and the changes between them have.
    pub fn of(
        repository: &'a Repository,
        catalog: &Catalog,
        backups: impl IntoIterator<Item = &'a Found>,
    ) -> Self {
        let known = BTreeMap::from_iter(
            catalog.backups.iter().map(|it| ((it.found.time, it.found.revision), it)),
        );
        let mut lines: BTreeMap<String, Line<'a>> = BTreeMap::new();
        for record in backups.into_iter().filter_map(Found::good) {
            let backup = known.get(&(record.time, record.revision));
            let notes = backup.and_then(|backup| backup.notes.as_ref());
            let name = notes.map(|notes| &notes.history.id).or(record.chain.as_ref());
            let line = lines.entry(name.cloned().unwrap_or_else(|| record.name())).or_default();
            line.history = backup.map(|backup| backup.history.clone()).unwrap_or_default();
            line.is_exact = notes.is_some();
            let at = backup.map_or(Position::at(record.revision), |backup| backup.position());
            line.bases.push(Base { record, at });
        }
        for (name, line) in &mut lines {
            line.bases.sort_by_key(|base| (base.at, base.record.time));
            line.files = distinct(catalog.files.iter().filter(|file| file.line == *name));
        }
        let mut lines: Vec<Line<'a>> = lines.into_values().collect();
        lines.sort_by_cached_key(|line| {
            let rank = catalog.histories.iter().position(|listed| listed.id == line.history);
            let times = line.bases.iter().map(|base| base.record.time);
            (rank, times.chain(line.files.iter().map(ChangeFile::last_time)).max())
        });
        Self { repository, lines }
    }

    /// The recovery points with changes between them, the oldest first.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn stretches(&self) -> Result<Vec<Stretch<'a>>, BackupError> {
        let mut stretches = Vec::new();
        for line in &self.lines {
            for (Base { record, .. }, reached, files) in line.runs() {
                let last = files.iter().filter(|file| file.seconds != Some(0));
                let last = last.max_by_key(|file| (file.to, file.last_time()));
                if reached.revision == record.revision {
                    continue;
                }
                // That also shows whether the key for the newest changes is at hand.
                let entries =
                    last.map(|file| file.time_index(self.repository.backend())).transpose()?;
                let until = entries.iter().flatten().rfind(|entry| entry.position() <= reached);
                let until =
                    until.and_then(|entry| entry.utc()).unwrap_or(record.time).max(record.time);
                let mut untimed = times::uncovered(files.into_iter(), record.time.seconds());
                untimed.extend(times::twice(&line.files));
                let untimed = within(untimed, (record.time.seconds(), until.seconds()));
                let from = (record.time, record.revision);
                let until = (until, reached.revision);
                let range = Range { cluster_id: &record.cluster_id, from, until };
                stretches.push(Stretch { range, history: line.history.clone(), untimed });
            }
        }
        stretches.sort_by_key(|stretch| stretch.range.from);
        Ok(stretches)
    }

    /// Reads all changes that follow a backup. Returns the last revision of each range.
    ///
    /// # Errors
    /// A file is damaged or cannot be read, or changes are missing and no backup has closed that gap.
    pub fn verify(&self) -> Result<Vec<i64>, BackupError> {
        let mut ends = Vec::new();
        for line in &self.lines {
            let mut end = Position::default();
            for (base, reached, _) in line.runs() {
                let Position { revision, entry } = reached;
                let timeline = line.history.clone();
                let needed = |file: &&ChangeFile| base.at < file.to && file.to <= reached;
                let files = line.files.iter().filter(needed).cloned().collect();
                let all = RecoveryPoint {
                    base: base.record,
                    revision,
                    entry,
                    history: timeline,
                    from: base.at,
                    files,
                };
                all.for_each_block(self.repository, |_, _, _| Ok(()))?;
                end = reached;
                ends.push(reached.revision);
            }
            if let Some(file) = line.files.iter().find(|file| file.from > end) {
                let reason = format!("the changes after revision {} are missing", end.revision);
                return Err(BackupError::damaged(
                    &self.repository.backend().path().join(file.name()),
                    reason,
                ));
            }
        }
        Ok(ends)
    }

    /// The state at a revision. `is_named` says that the user has named a backup;
    /// the last one is then the base. Otherwise, two timelines with this revision are an
    /// error.
    ///
    /// # Errors
    /// No backup reaches the revision, or several timelines do.
    pub fn at_revision(
        &self,
        revision: i64,
        is_named: bool,
    ) -> Result<RecoveryPoint<'a>, RecoveryPointError> {
        self.at_position(Position::at(revision), is_named)
    }

    /// Like [`Self::at_revision`], for any position.
    ///
    /// # Errors
    /// As there.
    pub(crate) fn at_position(
        &self,
        at: Position,
        is_named: bool,
    ) -> Result<RecoveryPoint<'a>, RecoveryPointError> {
        let revision = at.revision;
        let of = |line: &Line<'a>| {
            if at.entry == 0 { line.at_revision(revision) } else { line.point(at) }
        };
        let mut found = Self::prefer_exact(
            self.lines.iter().filter_map(|line| Some((line, of(line)?))).collect(),
        );
        found.sort_by_key(|point| point.base.time);
        let is_one_timeline = found.iter().all(|point| point.history == found[0].history);
        if found.len() > 1 && !(is_named && is_one_timeline) {
            let times = found.iter().map(|point| format!("--backup {}", point.base.name()));
            let ids = Vec::from_iter(found.iter().map(|point| point.history.as_str())).join(" or ");
            let by_id =
                if is_one_timeline { String::new() } else { format!(" with --timeline {ids}, or") };
            return Err(RecoveryPointError::Unknown(format!(
                "there are {} timelines with revision {revision}: choose{by_id} the backup to begin with: {}",
                found.len(),
                times.collect::<Vec<_>>().join(", or ")
            )));
        }
        found.pop().ok_or_else(|| {
            let runs = || self.lines.iter().flat_map(Line::runs);
            let reached =
                runs().map(|(_, reached, _)| reached.revision).filter(|it| *it <= revision);
            let later = runs().map(|(base, ..)| base.at.revision).filter(|later| *later > revision);
            let nearest = [reached.max(), later.min()].into_iter().flatten();
            missing(
                &format!("revision {revision}"),
                nearest.map(|near| format!("--to-revision {near}")),
            )
        })
    }

    /// Leaves out what format version 1 has saved of a recovery point that its timeline also has in the exact form.
    fn prefer_exact(found: Vec<(&Line<'a>, RecoveryPoint<'a>)>) -> Vec<RecoveryPoint<'a>> {
        let exact =
            found.iter().filter(|(line, _)| line.is_exact).map(|(line, _)| line.history.clone());
        let exact: Vec<String> = exact.collect();
        let found =
            found.into_iter().filter(|(line, _)| line.is_exact || !exact.contains(&line.history));
        found.map(|(_, point)| point).collect()
    }

    /// The state at a time: everything that was acknowledged before it, and perhaps in that second.
    ///
    /// # Errors
    /// The changes at that time are not known, or it stands for several states.
    pub(crate) fn at_time(&self, time: UtcTime) -> Result<RecoveryPoint<'a>, RecoveryPointError> {
        let mut found = Vec::new();
        for line in &self.lines {
            found.extend(
                line.at_time(self.repository, time)?.into_iter().map(|point| (line, point)),
            );
        }
        let mut found = Self::prefer_exact(found);
        if found.len() > 1 {
            let choices = found
                .iter()
                .map(|it| format!("--timeline {} --to-revision {}", it.history, it.revision));
            let choices = Vec::from_iter(choices).join(", or ");
            return Err(RecoveryPointError::Unknown(format!(
                "{time} occurs more than once in the backups: choose {choices}"
            )));
        }
        if let Some(point) = found.pop() {
            return Ok(point);
        }
        let mut known = Vec::new();
        for line in &self.lines {
            known.extend(line.bases.iter().map(|base| base.record.time));
            for (base, _, files) in line.runs() {
                let files: Vec<ChangeFile> = files.into_iter().cloned().collect();
                let begins =
                    files.iter().filter(|file| file.seconds != Some(0)).map(|file| file.time);
                let times =
                    begins.chain(times::last_before(self.repository.backend(), &files, time)?);
                known.extend(times.filter(|known| *known > base.record.time));
            }
        }
        let before = known.iter().filter(|known| **known < time).max();
        let nearest = before.into_iter().chain(known.iter().filter(|known| **known > time).min());
        Err(missing(&time.to_string(), nearest.map(|near| format!("--to-time {near}"))))
    }

    /// The state before the deletion of a key, or of keys with this prefix, and a text about that deletion. The
    /// recovery points must be those of one timeline.
    ///
    /// # Errors
    /// There is no such deletion or more than one, or the state before it is not known.
    pub(crate) fn before_delete(
        &self,
        key: &[u8],
        is_prefix: bool,
    ) -> Result<(RecoveryPoint<'a>, String), RecoveryPointError> {
        let timeline = self.lines.last().map_or("", |line| &line.history);
        let files = Vec::from_iter(self.lines.iter().flat_map(|line| &line.files));
        let (found, unread) = Deletion::find_all(self.repository.backend(), files, key, is_prefix)?;
        let deletion = match &found[..] {
            [] => {
                return Err(unread.map_or_else(
                    || no_deletion(timeline, key, is_prefix),
                    |(_, error)| error.into(),
                ));
            }
            [only] => only,
            _ => {
                return Err(RecoveryPointError::Several(Deletions {
                    timeline: timeline.to_owned(),
                    found,
                }));
            }
        };
        let before = deletion.first.0 - 1;
        let ends = self.lines.iter().flat_map(Line::runs).map(|(_, reached, _)| reached.revision);
        let begins = || self.lines.iter().flat_map(Line::runs).map(|(base, ..)| base.at.revision);
        let gaps =
            ends.filter(|end| begins().any(|begin| begin > *end) && !self.has_revision(end + 1));
        let missing = gaps
            .chain(unread.map(|(last, _)| last - 1))
            .filter(|after| *after >= deletion.last.0)
            .min();
        let point = self.lines.iter().rev().find_map(|line| line.at_revision(before));
        let doubt = match (point, missing) {
            _ if let Some(change) = deletion.hidden => super::deletion::advice_if_hidden(change),
            (None, _) => {
                "no backup has the state before the deletion: `kelson backup list` shows the \
                 recovery points"
                    .to_owned()
            }
            (_, Some(after)) => format!(
                "a later deletion may be among the changes that are missing after revision {after}: choose \
                 --to-revision {before}, or another recovery point"
            ),
            (Some(point), None) => return Ok((point, deletion.to_string())),
        };
        Err(RecoveryPointError::Unknown(format!("{deletion}, but {doubt}")))
    }

    /// Whether the change log has the rows of a revision.
    fn has_revision(&self, revision: i64) -> bool {
        let mut files = self.lines.iter().flat_map(|line| &line.files);
        files.any(|file| file.from.revision < revision && revision <= file.to.revision)
    }

    fn line_of(&self, point: &RecoveryPoint<'_>) -> Option<&Line<'a>> {
        self.lines.iter().find(|line| match line.is_exact {
            true => line.history == point.history && point.entry.max(point.from.entry) > 0,
            false => line.bases.iter().any(|base| base.record == point.base),
        })
    }

    /// The same state from the backup before its base.
    pub(crate) fn with_older_base(&self, point: &RecoveryPoint<'_>) -> Option<RecoveryPoint<'a>> {
        let line = self.line_of(point)?;
        let is_older =
            |base: &&Base<'a>| (base.at, base.record.time) < (point.from, point.base.time);
        line.point_from(line.bases.iter().rfind(is_older)?, point.position())
    }

    /// The last time at which the cluster had the revision of a point, or else the first one after that.
    pub(crate) fn time_of(&self, point: &RecoveryPoint<'_>) -> Result<UtcTime, BackupError> {
        let files = self.line_of(point).into_iter().flat_map(|line| &line.files);
        let has_it =
            |file: &&ChangeFile| (file.from.revision..=file.to.revision).contains(&point.revision);
        let timed =
            files.filter(has_it).max_by_key(|file| (file.seconds != Some(0), file.last_time()));
        let Some(file) = timed else { return Ok(point.base.time) };
        let entries = match file.time_index(self.repository.backend()) {
            // The restore tells whether it needs this file.
            Err(error) if error.is_lasting() => Vec::new(),
            entries => entries?,
        };
        let same = entries.iter().rfind(|entry| entry.revision == point.revision);
        let entry = same.or_else(|| entries.iter().find(|entry| entry.revision > point.revision));
        Ok(entry.and_then(|entry| entry.utc()).unwrap_or(file.last_time()).max(point.base.time))
    }
}

/// Cuts spans to a range, and joins those that touch.
fn within(mut spans: Vec<Span>, (begin, end): Span) -> Vec<(UtcTime, UtcTime)> {
    spans.sort_unstable();
    spans.dedup_by(|next, before| {
        let touches = next.0 <= before.1 + 1;
        if touches {
            before.1 = before.1.max(next.1);
        }
        touches
    });
    let cut = spans.into_iter().map(|(first, last)| (first.max(begin), last.min(end)));
    let times = |(first, last)| UtcTime::from_seconds(first).zip(UtcTime::from_seconds(last));
    cut.filter(|(first, last)| first <= last).filter_map(times).collect()
}

fn no_deletion(timeline: &str, key: &[u8], is_prefix: bool) -> RecoveryPointError {
    let kind = if is_prefix { "a key with the prefix" } else { "the key" };
    let hint = match is_prefix {
        false if key.ends_with(b"/") => ": did you mean --prefix?",
        _ if key.starts_with(b"/registry/") => {
            ": if it is encrypted at rest and still terminating, name the key and use --to-time"
        }
        false => "; for all keys that begin with it, add --prefix",
        true => "",
    };
    RecoveryPointError::Unknown(format!(
        "no deletion of {kind} {} is known{hint}\nOnly timeline {timeline} was searched; --timeline names an earlier one.",
        key.escape_ascii()
    ))
}

fn missing(what: &str, nearest: impl Iterator<Item = String>) -> RecoveryPointError {
    let nearest = match Vec::from_iter(nearest).as_slice() {
        [] => "`kelson backup list` shows the recovery points".to_owned(),
        nearest => format!("the nearest that can be restored: {}", nearest.join(", ")),
    };
    RecoveryPointError::Unknown(format!("the state at {what} is not in the backups; {nearest}"))
}

#[cfg(test)]
mod tests;
