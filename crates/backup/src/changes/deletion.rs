//! Finds the last deletion of a key or of a prefix. Kubernetes deletes a namespace key by key, so the
//! deletions of a prefix count as one for as long as they follow each other closely, and no key with that
//! prefix is made between them.

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_api::order::OrderBy;

use super::block::TimeIndexEntry;
use super::file::ChangeFile;
use crate::backend::Backend;
use crate::error::BackupError;
use crate::utc::UtcTime;

/// Longest pause within one deletion. By default, Kubernetes gives a pod half of it to end. Unit: seconds.
const PAUSE_MAX: u64 = 60;

/// The deletion of one key, or of several.
pub(super) struct Deletion {
    /// The revision and the time at which it began.
    pub(super) first: (i64, Option<UtcTime>),
    /// Those at which it ended.
    pub(super) last: (i64, Option<UtcTime>),
    /// The changes begin, or have a gap, shortly before it: it may have begun earlier.
    pub(super) is_open: bool,
    /// The key that was deleted last, for people.
    key: String,
    count: u64,
}

impl Deletion {
    /// Reads the files of one line from their end.
    pub(super) fn find(
        backend: &Backend,
        files: &[ChangeFile],
        (key, is_prefix): (&[u8], bool),
    ) -> Result<Option<Self>, BackupError> {
        let mut files: Vec<&ChangeFile> = files.iter().collect();
        files.order_by_key(|file| file.to);
        let mut found: Option<Self> = None;
        // All later revisions have been read. Two leaders may have saved the same ones.
        let mut unread = i64::MAX;
        for file in files.into_iter().rev() {
            let blocks = file.blocks(backend)?.collect::<Result<Vec<_>, _>>()?;
            for block in blocks.into_iter().rev() {
                let ended = block.marks.last().and_then(TimeIndexEntry::utc);
                if found.as_ref().is_some_and(|found| found.begins_after(ended)) {
                    return Ok(found);
                }
                if found.is_some() && block.last < unread {
                    return Ok(found.map(|found| Self { is_open: true, ..found }));
                }
                // Not beyond the name, because the recovery points are made from the names.
                let until = unread.min(file.to.revision);
                for row in block.rows.iter().rev().filter(|row| row.revision <= until) {
                    let Ok(kv) = KeyValue::decode(row.kv.clone()) else { continue };
                    if kv.key != key && !(is_prefix && kv.key.starts_with(key)) {
                        continue;
                    }
                    let mark = block.marks.iter().find(|mark| mark.revision >= row.revision);
                    let at = (row.revision, mark.and_then(TimeIndexEntry::utc));
                    match &mut found {
                        None if row.tombstone => {
                            let key = kv.key.escape_ascii().to_string();
                            found =
                                Some(Self { first: at, last: at, key, count: 1, is_open: false });
                        }
                        None => {}
                        Some(later) if later.begins_after(at.1) => return Ok(found),
                        Some(later) if row.tombstone => {
                            (later.first, later.count) =
                                ((at.0, at.1.or(later.first.1)), later.count + 1);
                        }
                        Some(_) if kv.version == 1 => return Ok(found),
                        Some(_) => {}
                    }
                    if found.is_some() && !is_prefix {
                        return Ok(found);
                    }
                }
                unread = unread.min(block.after);
            }
        }
        Ok(found.map(|found| Self { is_open: true, ..found }))
    }

    /// Whether what happened at an earlier time is too long before it to belong to it.
    fn begins_after(&self, earlier: Option<UtcTime>) -> bool {
        let pause = self.first.1.zip(earlier).map(|(first, earlier)| first.since(earlier));
        pause.is_some_and(|pause| pause.as_secs() > PAUSE_MAX)
    }
}

impl std::fmt::Display for Deletion {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let when = |(revision, time): (i64, Option<UtcTime>)| match time {
            Some(time) => format!("revision {revision} at {time}"),
            None => format!("revision {revision}"),
        };
        write!(out, "{} was deleted by {}", self.key, when(self.last))?;
        if self.count > 1 {
            write!(
                out,
                ", and {} more with the prefix since {}",
                self.count - 1,
                when(self.first)
            )?;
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
