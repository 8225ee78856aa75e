//! Finds the moments that can be restored: each is a backup, and the changes after it up to a revision.

use std::collections::BTreeMap;

use super::block::Mark;
use super::deletion::Deletion;
use super::file::{ChangeFile, files};
use crate::error::BackupError;
use crate::folder::{Folder, Found};
use crate::record::Record;
use crate::utc::UtcTime;

/// Why a moment cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum MomentError {
    /// A file cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The moment is in no backup, or it is not clear which one is meant.
    #[error("{0}")]
    Unknown(String),
}

/// A moment that can be restored.
#[derive(Debug)]
pub struct Moment<'a> {
    /// The backup to begin with.
    pub base: &'a Record,
    /// The last revision.
    pub revision: i64,
    /// The files with the changes after the backup.
    pub(super) files: Vec<ChangeFile>,
}

/// Moments without a gap between them.
#[derive(Debug)]
pub struct Range<'a> {
    /// The cluster.
    pub cluster_id: &'a str,
    /// The first moment.
    pub from: (UtcTime, i64),
    /// The last moment.
    pub until: (UtcTime, i64),
}

/// All moments of a cluster or of several.
#[derive(Debug)]
pub struct Moments<'a> {
    folder: &'a Folder,
    histories: Vec<History<'a>>,
}

/// Backups with the changes after them: one chain. Without changes, a backup is alone.
#[derive(Debug, Default)]
struct History<'a> {
    /// By ascending revision.
    backups: Vec<&'a Record>,
    /// By ascending revision.
    files: Vec<ChangeFile>,
}

impl History<'_> {
    /// The last revision that can be reached from a backup.
    fn reach(&self, base: &Record) -> i64 {
        self.files.iter().fold(base.revision, |reached, file| {
            if file.after <= reached { reached.max(file.last) } else { reached }
        })
    }

    /// When something of it was made last before a time.
    fn last_before(&self, time: UtcTime) -> Option<UtcTime> {
        let backups = self.backups.iter().map(|backup| backup.time);
        let times = backups.chain(self.files.iter().map(|file| file.time));
        times.filter(|one| *one <= time).max()
    }

    fn marks(&self, folder: &Folder, file: &ChangeFile) -> Result<Vec<Mark>, BackupError> {
        let mut marks = Vec::new();
        for block in file.blocks(folder.place())? {
            marks.extend(block?.marks);
        }
        Ok(marks)
    }
}

impl<'a> Moments<'a> {
    /// Finds the moments that these backups and the changes between them have.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn new(
        folder: &'a Folder,
        backups: impl IntoIterator<Item = &'a Found>,
    ) -> Result<Self, BackupError> {
        let mut chains: BTreeMap<&str, History<'a>> = BTreeMap::new();
        let mut alone = Vec::new();
        let good = backups.into_iter().filter_map(Found::good);
        for record in good {
            match &record.chain {
                Some(chain) => chains.entry(chain).or_default().backups.push(record),
                None => alone.push(History { backups: vec![record], files: Vec::new() }),
            }
        }
        for file in files(folder.place())? {
            if let Some(history) = chains.get_mut(file.chain.as_str()) {
                history.files.push(file);
            }
        }
        let mut histories: Vec<_> = chains.into_values().chain(alone).collect();
        for history in &mut histories {
            history.backups.sort_by_key(|record| record.position());
        }
        Ok(Self { folder, histories })
    }

    /// The moments with changes between them, the oldest first.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn ranges(&self) -> Result<Vec<Range<'a>>, BackupError> {
        let mut ranges = Vec::new();
        for history in self.histories.iter().filter(|history| !history.files.is_empty()) {
            let mut reached = i64::MIN;
            for base in &history.backups {
                if base.revision <= reached {
                    continue;
                }
                reached = history.reach(base);
                if reached == base.revision {
                    continue;
                }
                let until = self.time_of(history, reached)?.unwrap_or(base.time).max(base.time);
                let from = (base.time, base.revision);
                let cluster_id = base.cluster_id.as_str();
                ranges.push(Range { cluster_id, from, until: (until, reached) });
            }
        }
        ranges.sort_by_key(|range| range.from);
        Ok(ranges)
    }

    /// The last known time of a revision.
    fn time_of(
        &self,
        history: &History<'_>,
        revision: i64,
    ) -> Result<Option<UtcTime>, BackupError> {
        let has_it = |file: &&ChangeFile| (file.after..=file.last).contains(&revision);
        let Some(file) = history.files.iter().rfind(has_it) else { return Ok(None) };
        let marks = history.marks(self.folder, file)?;
        Ok(marks.iter().rfind(|mark| mark.revision <= revision).and_then(Mark::utc))
    }

    /// Reads the changes from a backup until the next one, or until their end. Returns the last revision.
    ///
    /// # Errors
    /// A file is damaged or cannot be read, or some changes are missing before later ones.
    pub fn verify(&self, base: &Record) -> Result<i64, BackupError> {
        let mut reached = base.revision;
        for history in self.histories.iter().filter(|history| history.backups.contains(&base)) {
            let mut later = history.backups.iter().map(|backup| backup.revision);
            let next = later.find(|later| *later > base.revision).unwrap_or(i64::MAX);
            let is_needed = |file: &&ChangeFile| file.last >= base.revision && file.after < next;
            for file in history.files.iter().filter(is_needed) {
                let missing = |reached| {
                    let reason = format!("the changes after revision {reached} are missing");
                    BackupError::damaged(&self.folder.place().path().join(file.name()), reason)
                };
                for block in file.blocks(self.folder.place())? {
                    let block = block?;
                    if block.after > reached {
                        return Err(missing(reached));
                    }
                    reached = reached.max(block.last);
                }
                // It was cut between two blocks.
                if reached < file.last {
                    return Err(missing(reached));
                }
            }
        }
        Ok(reached)
    }

    /// The state at a revision. `is_named` says that the user has chosen the backups by their time or
    /// revision; the last one is then the base. Otherwise, two histories with this revision are an
    /// error.
    ///
    /// # Errors
    /// No backup reaches the revision, or several histories do.
    pub fn at_revision(&self, revision: i64, is_named: bool) -> Result<Moment<'a>, MomentError> {
        let mut found: Vec<Moment<'a>> =
            self.histories.iter().filter_map(|history| moment(history, revision)).collect();
        found.sort_by_key(|moment| moment.base.time);
        if found.len() > 1 && !is_named {
            let times = found.iter().map(|moment| format!("--time {}", moment.base.time));
            return Err(MomentError::Unknown(format!(
                "there are {} histories with revision {revision}: choose the backup to begin with: {}",
                found.len(),
                times.collect::<Vec<_>>().join(", or ")
            )));
        }
        found.pop().ok_or_else(|| {
            let all = || self.histories.iter();
            let reached = all().flat_map(|history| {
                let before = history.backups.iter().filter(|base| base.revision < revision);
                before.map(|base| history.reach(base))
            });
            let later = all().flat_map(|history| history.backups.iter().map(|base| base.revision));
            let nearest = [reached.max(), later.filter(|later| *later > revision).min()];
            let nearest = nearest.into_iter().flatten().map(|near| format!("--to-revision {near}"));
            self.missing(&format!("revision {revision}"), nearest.collect())
        })
    }

    /// The state at a time: everything that was acknowledged before it.
    ///
    /// # Errors
    /// The changes at that time are not known.
    pub fn at_time(&self, time: UtcTime) -> Result<Moment<'a>, MomentError> {
        let last = self.histories.iter().max_by_key(|history| history.last_before(time));
        let Some(history) = last.filter(|history| history.last_before(time).is_some()) else {
            let first = self.histories.iter().flat_map(|history| &history.backups);
            let first = first.map(|backup| backup.time).min();
            let nearest = first.map(|first| format!("--to-time {first}"));
            return Err(self.missing(&time.to_string(), nearest.into_iter().collect()));
        };
        let backup = history.backups.iter().rfind(|backup| backup.time <= time);
        let mut known: Option<(i64, UtcTime)> = backup.map(|backup| backup.position());
        let mut is_followed = false;
        if let Some(file) = history.files.iter().rfind(|file| file.time <= time) {
            let marks = history.marks(self.folder, file)?;
            let times = || marks.iter().filter_map(|mark| Some((mark.revision, mark.utc()?)));
            known = known.max(times().rfind(|(_, one)| *one <= time));
            is_followed = times().any(|(_, one)| one >= time)
                || history.files.iter().any(|next| next.time > time && next.after <= file.last);
        }
        // Nothing has changed until that backup.
        is_followed |= history.backups.iter().any(|backup| {
            backup.time >= time && Some(backup.revision) == known.map(|(revision, _)| revision)
        });
        let Some((revision, last)) = known.filter(|_| is_followed) else {
            let later = self.histories.iter().flat_map(|history| &history.backups);
            let later = later.map(|backup| backup.time).filter(|later| *later > time).min();
            let nearest = known.map(|(_, last)| last).into_iter().chain(later);
            let nearest = nearest.map(|near| format!("--to-time {near}")).collect();
            return Err(self.missing(&time.to_string(), nearest));
        };
        moment(history, revision).ok_or_else(|| {
            let later = history.backups.iter().find(|backup| backup.revision > revision);
            let nearest = later.map(|backup| format!("--to-time {}", backup.time.max(last)));
            self.missing(&time.to_string(), nearest.into_iter().collect())
        })
    }

    /// The state before the last deletion of a key, or before the last series of deletions of keys with
    /// this prefix. Also returns a text about that deletion.
    ///
    /// # Errors
    /// No such deletion is known, or the state before it.
    pub fn before_delete(
        &self,
        key: &[u8],
        is_prefix: bool,
    ) -> Result<(Moment<'a>, String), MomentError> {
        let mut histories: Vec<&History<'a>> = self.histories.iter().collect();
        histories.sort_by_key(|history| {
            let files = history.files.iter().map(|file| file.time);
            std::cmp::Reverse(files.chain(history.backups.iter().map(|backup| backup.time)).max())
        });
        for history in histories {
            let found = Deletion::find(self.folder.place(), &history.files, (key, is_prefix))?;
            let Some(deletion) = found else { continue };
            let Some(moment) = moment(history, deletion.first.0 - 1) else {
                return Err(MomentError::Unknown(format!(
                    "{deletion}, but no backup has the state before it: `kelson backup list` shows \
                     the moments that can be restored"
                )));
            };
            return Ok((moment, deletion.to_string()));
        }
        let kind = if is_prefix { "a key with the prefix" } else { "the key" };
        let key = key.escape_ascii();
        Err(MomentError::Unknown(format!("no deletion of {kind} {key} is known")))
    }

    fn missing(&self, what: &str, nearest: Vec<String>) -> MomentError {
        let nearest = match nearest.as_slice() {
            [] => "`kelson backup list` shows those that can be restored".to_owned(),
            nearest => format!("the nearest that can be restored: {}", nearest.join(", ")),
        };
        MomentError::Unknown(format!("the state at {what} is not in the backups; {nearest}"))
    }
}

/// The state at a revision of a history.
fn moment<'a>(history: &History<'a>, revision: i64) -> Option<Moment<'a>> {
    let base = history.backups.iter().rev().find(|backup| backup.revision <= revision).copied()?;
    let mut reached = base.revision;
    let mut needed = Vec::new();
    for file in &history.files {
        // A file that ends with the backup may have later leases.
        if reached < revision && (file.after..=file.last).contains(&reached) {
            reached = file.last;
            needed.push(file.clone());
        }
    }
    (reached >= revision).then_some(Moment { base, revision, files: needed })
}

#[cfg(test)]
mod tests {
    use kelson_api::Message;
    use kelson_api::mvccpb::KeyValue;

    use super::super::block::tests::block;
    use super::*;
    use crate::folder::tests::at;
    use crate::record::tests::record;

    /// A backup. Revision N is the newest one N seconds after half past six.
    fn found(revision: i64, chain: &str) -> Found {
        let record = record(&time(revision).to_string(), revision, true);
        let record = Record { chain: Some(chain.to_owned()), ..record };
        let path = record.name().into();
        Found { time: record.time, revision, path, record: Some(record), problem: None }
    }

    fn time(revision: i64) -> UtcTime {
        block(revision, revision, "k").marks[0].utc().expect("a time")
    }

    /// Saves changes of the key `k`. The revisions in `deletions` delete it.
    fn save(folder: &Folder, (after, last): (i64, i64), chain: &str, deletions: &[i64]) {
        let mut block = block(after, last, "k");
        for row in &mut block.rows {
            row.tombstone = deletions.contains(&row.revision);
        }
        let file = ChangeFile { time: time(after), after, last, chain: chain.to_owned() };
        let content = block.pack().expect("packs");
        folder.place().write(&file.name(), &content).expect("writes");
    }

    const X: &str = "00000000000000aa";
    const Y: &str = "00000000000000bb";

    #[test]
    fn a_moment_is_found_by_revision_time_and_deletion() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = at(dir.path());
        save(&folder, (10, 20), X, &[15]);
        save(&folder, (10, 25), X, &[15, 22]);
        save(&folder, (25, 30), X, &[]);
        let backups = [found(10, X), found(24, X)];
        let moments = Moments::new(&folder, &backups).expect("reads");
        let base = |moment: Moment<'_>| (moment.base.revision, moment.revision);
        let at = |revision| base(moments.at_revision(revision, false).expect("it is there"));
        assert_eq!([at(10), at(23), at(24), at(30)], [(10, 10), (10, 23), (24, 24), (24, 30)]);
        assert_eq!(base(moments.at_time(time(17)).expect("it is there")), (10, 17));
        assert_eq!(base(moments.at_time(time(30)).expect("it is there")), (24, 30));
        let (moment, text) = moments.before_delete(b"k", false).expect("it was deleted");
        assert_eq!(base(moment), (10, 21));
        assert_eq!(text, format!("k was deleted by revision 22 at {}", time(22)));
        assert_eq!(base(moments.before_delete(b"", true).expect("a prefix").0), (10, 21));
        let never = moments.before_delete(b"other", false).expect_err("it was never there");
        assert_eq!(never.to_string(), "no deletion of the key other is known");
        let ranges = moments.ranges().expect("reads");
        let ranges: Vec<_> = ranges.iter().map(|range| (range.from, range.until)).collect();
        assert_eq!(ranges, [((time(10), 10), (time(30), 30))]);
    }

    #[test]
    fn deletions_of_a_prefix_count_as_one_until_a_pause_or_a_new_key() {
        let before = |changes: &[(i64, &str)]| {
            let dir = tempfile::tempdir().expect("a directory");
            let folder = at(dir.path());
            // Two leaders have saved revisions 181 to 190.
            for (after, last) in [(10, 190), (180, 200)] {
                let mut block = block(after, last, "other");
                for (revision, change) in changes {
                    let Some(row) = block.rows.iter_mut().find(|row| row.revision == *revision)
                    else {
                        continue;
                    };
                    let (key, version) =
                        (format!("shop/{revision}").into(), i64::from(*change == "made"));
                    row.kv =
                        KeyValue { key, version, ..KeyValue::default() }.encode_to_vec().into();
                    row.tombstone = *change == "deleted";
                }
                let file = ChangeFile { time: time(after), after, last, chain: X.to_owned() };
                folder.place().write(&file.name(), &block.pack().expect("packs")).expect("writes");
            }
            let backups = [found(10, X)];
            let moments = Moments::new(&folder, &backups).expect("reads");
            let (moment, text) = moments.before_delete(b"shop/", true).expect("it was deleted");
            (moment.revision, text)
        };
        let deleted = |revision| (revision, "deleted");
        let (revision, text) =
            before(&[deleted(20), deleted(130), (150, "changed"), deleted(185), deleted(195)]);
        assert_eq!(revision, 129, "{text}");
        assert!(text.contains(", and 2 more with the prefix since revision 130 at "), "{text}");
        assert_eq!(before(&[deleted(170), (175, "made"), deleted(185), deleted(195)]).0, 184);
        assert_eq!(before(&[deleted(170), deleted(185), (195, "made")]).0, 169);
    }

    #[test]
    fn a_gap_is_refused_and_its_ends_are_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = at(dir.path());
        save(&folder, (10, 30), X, &[]);
        save(&folder, (40, 50), X, &[]);
        let backups = [found(10, X), found(60, Y)];
        let moments = Moments::new(&folder, &backups).expect("reads");
        let refused = moments.at_revision(35, false).expect_err("it is missing").to_string();
        assert!(refused.ends_with(": --to-revision 30, --to-revision 60"), "{refused}");
        let refused = moments.at_time(time(35)).expect_err("it is missing").to_string();
        let ends = format!(": --to-time {}, --to-time {}", time(30), time(60));
        assert!(refused.ends_with(&ends), "{refused}");
        let refused = moments.at_time(time(5)).expect_err("nothing is so old").to_string();
        assert!(refused.ends_with(&format!(": --to-time {}", time(10))), "{refused}");
        assert!(moments.at_time(time(70)).is_err(), "nobody knows what came later");
    }

    /// After `kelson recover`, the same revisions may be in a lost history.
    #[test]
    fn of_two_histories_the_user_chooses_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = at(dir.path());
        save(&folder, (10, 50), X, &[]);
        save(&folder, (30, 50), Y, &[]);
        let backups = [found(10, X), found(30, Y)];
        let moments = Moments::new(&folder, &backups).expect("reads");
        let doubt = moments.at_revision(40, false).expect_err("two could be meant").to_string();
        assert!(doubt.contains(&format!("--time {}, or --time {}", time(10), time(30))), "{doubt}");
        let chosen = moments.at_revision(40, true).expect("it is there");
        assert_eq!(chosen.base.revision, 30);
        let moments = Moments::new(&folder, &backups[..1]).expect("reads");
        assert_eq!(moments.at_revision(40, true).expect("it is there").base.revision, 10);
    }
}
