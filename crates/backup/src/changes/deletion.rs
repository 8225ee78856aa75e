//! Finds the last deletion of a key or of a prefix, and where it began. The deletions of a prefix count as one for
//! as long as they follow each other closely. That of an object of Kubernetes begins with the put that marks it, or
//! its namespace, as terminating.

use std::collections::HashSet;
use std::fmt;
use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{ObjectKey, Value};

use super::block::{Block, ChangedRow, TimeIndexEntry};
use super::file::ChangeFile;
use crate::backend::Backend;
use crate::error::BackupError;
use crate::utc::UtcTime;

/// Longest pause within one deletion. By default, Kubernetes gives a pod half of it to end. Unit: seconds.
const PAUSE_MAX: u64 = 60;
/// By how much the clock of kube-apiserver may be ahead of that of a member. Unit: seconds.
const SKEW_MAX: u64 = 600;
/// How long before the deletion of an object that of its namespace is looked for. Unit: seconds.
const NAMESPACE_MAX: u64 = 3600;

/// A revision, and when it was made.
pub(super) type At = (i64, Option<UtcTime>);

/// The deletion of one key, or of several.
pub(super) struct Deletion {
    /// Where it began.
    pub(super) first: At,
    /// Where it ended, or the last that is known of it.
    pub(super) last: At,
    /// The changes begin, or have a gap, shortly before it: it may have begun earlier.
    pub(super) is_open: bool,
    /// A value that cannot be read may have begun it. `first` is a guess then.
    pub(super) is_hidden: bool,
    /// The first revision of other deletions shortly before it, if they took keys that were not made again.
    pub(super) earlier: Option<i64>,
    has_ended: bool,
    /// The key that was deleted last.
    key: Bytes,
    count: u64,
}

/// What is read, from the newest change to the oldest.
enum Step {
    /// All that follows is not after this time.
    Until(UtcTime),
    Gap,
    Put(At, KeyValue),
    Delete(At, Bytes),
}

fn step(block: &Block, row: &ChangedRow) -> Option<Step> {
    let kv = KeyValue::decode(row.kv.clone()).ok()?;
    let entry = block.marks.get(block.marks.partition_point(|it| it.revision < row.revision));
    let at = (row.revision, entry.and_then(TimeIndexEntry::utc));
    Some(if row.tombstone { Step::Delete(at, kv.key) } else { Step::Put(at, kv) })
}

/// Reads the files of one line from their end. Their beginning counts as a gap.
fn read_back(
    backend: &Backend,
    files: &[ChangeFile],
    mut each: impl FnMut(Step) -> ControlFlow<()>,
) -> Result<(), BackupError> {
    let mut files: Vec<&ChangeFile> = files.iter().collect();
    files.sort_by_key(|file| file.to);
    // All later revisions have been read. Two leaders may have saved the same ones.
    let mut unread = i64::MAX;
    for file in files.into_iter().rev() {
        let blocks = file.blocks(backend)?.collect::<Result<Vec<_>, _>>()?;
        for block in blocks.into_iter().rev() {
            let ended = block.marks.last().and_then(TimeIndexEntry::utc).map(Step::Until);
            let gap = (block.last < unread && unread < i64::MAX).then_some(Step::Gap);
            // Not beyond the name, because the recovery points are made from the names.
            let until = unread.min(file.to.revision);
            let rows = block.rows.iter().rev().filter(|row| row.revision <= until);
            let mut steps =
                ended.into_iter().chain(gap).chain(rows.filter_map(|row| step(&block, row)));
            if steps.try_for_each(&mut each).is_break() {
                return Ok(());
            }
            unread = unread.min(block.after);
        }
    }
    let _is_last = each(Step::Gap);
    Ok(())
}

fn is_before(earlier: Option<UtcTime>, later: Option<UtcTime>, by: u64) -> bool {
    later.zip(earlier).is_some_and(|(later, earlier)| later.since(earlier).as_secs() > by)
}

impl Deletion {
    fn new(at: At, key: &[u8], has_ended: bool) -> Self {
        Self {
            first: at,
            last: at,
            is_open: false,
            is_hidden: false,
            earlier: None,
            has_ended,
            key: Bytes::copy_from_slice(key),
            count: 1,
        }
    }

    fn begin_at(&mut self, at: At) {
        self.first = (at.0, at.1.or(self.first.1));
    }

    /// Looks in the files of one line.
    pub(super) fn find(
        backend: &Backend,
        files: &[ChangeFile],
        key: &[u8],
        is_prefix: bool,
    ) -> Result<Option<Self>, BackupError> {
        let found = match is_prefix {
            true => Self::of_prefix(backend, files, key)?,
            false => Self::of_key(backend, files, key, None)?,
        };
        let Some(mut found) = found else { return Ok(None) };
        let namespace = ObjectKey::parse(&found.key).and_then(|key| match key.is_namespace() {
            true => is_prefix.then(|| found.key.to_vec()),
            false => key.namespace_key().map(String::into_bytes),
        });
        // Without it, only the state at the recovery point tells that the namespace is terminating.
        let of_namespace = namespace.and_then(|key| {
            Self::of_key(backend, files, &key, found.first.1).map_or_else(
                |error| (!error.is_lasting()).then_some(Err(error)),
                |found| found.map(Ok),
            )
        });
        if let Some(outer) = of_namespace.transpose()?
            && outer.first.0 < found.first.0
            && (!outer.has_ended || outer.last.0 >= found.first.0)
        {
            found.begin_at(outer.first);
            found.is_hidden = outer.is_hidden;
            found.earlier = found.earlier.filter(|earlier| *earlier < outer.first.0);
        }
        Ok(Some(found))
    }

    /// `near` is a time long before which no deletion is of interest.
    fn of_key(
        backend: &Backend,
        files: &[ChangeFile],
        key: &[u8],
        near: Option<UtcTime>,
    ) -> Result<Option<Self>, BackupError> {
        let may_be_object = ObjectKey::parse(key).is_some();
        let mut found: Option<Self> = None;
        let mut requested = None;
        // A restore has brought the object back as it was while it was terminating.
        let mut was_restored = false;
        let read = read_back(backend, files, |step| {
            match (step, &mut found) {
                (Step::Until(time), None) if is_before(Some(time), near, NAMESPACE_MAX) => {
                    return Break(());
                }
                (Step::Until(time), _) if is_before(Some(time), requested, SKEW_MAX) => {
                    return Break(());
                }
                (Step::Gap, Some(_)) => return Break(()),
                (Step::Delete(at, deleted), None) if deleted == key => {
                    found = Some(Self::new(at, key, true));
                    if !may_be_object {
                        return Break(());
                    }
                }
                (Step::Delete(at, deleted), Some(found)) if deleted == key => {
                    if !std::mem::take(&mut was_restored) {
                        return Break(());
                    }
                    found.begin_at(at);
                }
                (Step::Put(at, kv), found) if may_be_object && kv.key == key => {
                    let value = Value::of(&kv.value);
                    if value.is_terminating() {
                        found.get_or_insert_with(|| Self::new(at, key, false)).begin_at(at);
                        requested =
                            value.object().and_then(|it| UtcTime::from_seconds(it.deleted_at?));
                        was_restored = kv.version == 1;
                    } else if let Some(found) = found {
                        if value != Value::Opaque || kv.version == 1 {
                            return Break(());
                        }
                        found.is_hidden = true;
                        if is_before(at.1, found.first.1, PAUSE_MAX) {
                            return Break(());
                        }
                        found.begin_at(at);
                    }
                }
                _ => {}
            }
            Continue(())
        });
        match read {
            // An old file that is damaged, or of a former key, is like a gap.
            Err(error) if found.is_none() || !error.is_lasting() => Err(error),
            _ => Ok(found),
        }
    }

    fn of_prefix(
        backend: &Backend,
        files: &[ChangeFile],
        prefix: &[u8],
    ) -> Result<Option<Self>, BackupError> {
        let mut found: Option<Self> = None;
        // The time of the earliest deletion so far, also beyond the series.
        let mut reached = None;
        // The objects that the series has deleted.
        let mut deleted: HashSet<Vec<u8>> = HashSet::new();
        // The keys that were made before the series. The last of them is its limit.
        let mut made: Option<HashSet<Vec<u8>>> = None;
        read_back(backend, files, |step| {
            let time = match &step {
                Step::Until(time) => Some(*time),
                Step::Put(at, _) | Step::Delete(at, _) => at.1,
                Step::Gap => None,
            };
            if is_before(time, reached, PAUSE_MAX) {
                return Break(());
            }
            match (step, &mut found) {
                (Step::Gap, Some(found)) => {
                    found.is_open = made.is_none();
                    return Break(());
                }
                (Step::Delete(at, key), found) if key.starts_with(prefix) => {
                    reached = at.1.or(reached);
                    match (&mut *found, &mut made) {
                        (None, _) => *found = Some(Self::new(at, &key, true)),
                        (Some(found), None) => {
                            found.begin_at(at);
                            found.count += 1;
                        }
                        (Some(found), Some(made)) => {
                            if !made.remove(&key[..]) || found.earlier.is_some() {
                                found.earlier = Some(at.0);
                            }
                        }
                    }
                    if made.is_none() && ObjectKey::parse(&key).is_some() {
                        deleted.insert(key.to_vec());
                    }
                }
                (Step::Put(_, kv), Some(_)) if kv.key.starts_with(prefix) && kv.version == 1 => {
                    made.get_or_insert_default().insert(kv.key.to_vec());
                }
                (Step::Put(at, kv), Some(found))
                    if made.is_none() && deleted.contains(&kv.key[..]) =>
                {
                    let value = Value::of(&kv.value);
                    if value.is_terminating() || value == Value::Opaque {
                        found.is_hidden |= value == Value::Opaque;
                        found.begin_at(at);
                        reached = at.1.or(reached);
                    } else {
                        deleted.remove(&kv.key[..]);
                    }
                }
                _ => {}
            }
            Continue(())
        })?;
        Ok(found)
    }
}

impl fmt::Display for Deletion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = |(revision, time): At| match time {
            Some(time) => format!("revision {revision} at {time}"),
            None => format!("revision {revision}"),
        };
        let key = self.key.escape_ascii();
        if !self.has_ended {
            return write!(out, "{key} has been terminating since {}", when(self.first));
        }
        write!(out, "{key} was deleted by {}", when(self.last))?;
        if self.count > 1 {
            write!(
                out,
                ", and {} more with the prefix since {}",
                self.count - 1,
                when(self.first)
            )?;
        } else if self.first.0 < self.last.0 && !self.is_hidden {
            write!(out, "; its deletion began with {}", when(self.first))?;
        }
        Ok(())
    }
}

/// Where the first gap after a revision begins, if these ranges go on beyond it.
pub(super) fn missing_after(runs: &[(i64, i64)], revision: i64) -> Option<i64> {
    let known = runs
        .iter()
        .fold(revision, |known, run| if run.0 <= known { known.max(run.1) } else { known });
    runs.iter().any(|run| run.0 > known).then_some(known)
}
