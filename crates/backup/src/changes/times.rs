//! Finds the position that a sequence of changes had reached at a given time. There is no position
//! for a second in which no leader recorded one, and some seconds occur twice if a clock was set
//! back.

use kelson_storage::Position;

use super::block::TimeIndexEntry;
use super::file::ChangeFile;
use crate::backend::Backend;
use crate::error::BackupError;
use crate::utc::UtcTime;

/// Format version 1 noted the revision about once a second, so it may have left one out.
const FORMER_PAUSE: u64 = 2;

/// A first and a last second.
pub(super) type Span = (u64, u64);

fn spans<'a>(files: impl Iterator<Item = &'a ChangeFile>) -> Vec<Span> {
    let spans = files.filter_map(|file| Some((file.time.seconds(), file.until()?.seconds())));
    let mut spans: Vec<Span> = spans.collect();
    spans.sort_unstable();
    spans
}

/// The seconds that two files cover, unless one ends there and the other begins.
pub(super) fn twice(files: &[ChangeFile]) -> Vec<Span> {
    let mut doubles = Vec::new();
    let mut covered = 0;
    for (first, last) in spans(files.iter()) {
        if first < covered {
            doubles.push((first, last.min(covered)));
        }
        covered = covered.max(last);
    }
    doubles
}

/// The seconds after `begin` that no file covers, before the last one that is covered.
pub(super) fn uncovered<'a>(files: impl Iterator<Item = &'a ChangeFile>, begin: u64) -> Vec<Span> {
    let mut holes = Vec::new();
    let mut covered = begin;
    for (first, last) in spans(files) {
        if first > covered + 1 {
            holes.push((covered + 1, first - 1));
        }
        covered = covered.max(last);
    }
    holes
}

/// The positions at a time: none if it is not known, and several if the clock has shown it twice.
pub(super) fn positions(
    backend: &Backend,
    files: &[ChangeFile],
    time: UtcTime,
    is_reached: impl Fn(Position) -> bool,
) -> Result<Vec<Position>, BackupError> {
    if files.first().is_some_and(|file| !file.is_exact()) {
        return Ok(former_position(backend, files, time)?.into_iter().collect());
    }
    let covers =
        |file: &&ChangeFile| file.until().is_some_and(|until| (file.time..=until).contains(&time));
    let mut covering = Vec::from_iter(files.iter().filter(covers));
    let time = time.seconds();
    covering.sort_by_key(|file| file.to);
    if !twice(files).iter().any(|(first, last)| (*first..=*last).contains(&time)) {
        covering.retain(|file| is_reached(file.to));
        covering.drain(..covering.len().saturating_sub(1));
    }
    let mut found: Vec<TimeIndexEntry> = Vec::new();
    for file in covering {
        let entries = file.time_index(backend)?;
        // In a quiet time, the time index entry at its end has the same state, and no backup of that time is after it.
        let last_of_second = entries.iter().rfind(|entry| entry.time == time);
        found.extend(last_of_second.or_else(|| entries.iter().find(|entry| entry.time > time)));
    }
    found.dedup_by_key(|entry| (entry.revision, entry.tables));
    Ok(found.iter().map(TimeIndexEntry::position).collect())
}

/// The last time that files know, if it is not after `time`.
pub(super) fn last_before(
    backend: &Backend,
    files: &[ChangeFile],
    time: UtcTime,
) -> Result<Option<UtcTime>, BackupError> {
    let begun = files.iter().filter(|file| file.time <= time && file.seconds != Some(0));
    match begun.max_by_key(|file| (file.last_time(), file.to)) {
        Some(file) if !file.is_exact() => Ok(file
            .time_index(backend)?
            .iter()
            .filter_map(TimeIndexEntry::utc)
            .rfind(|it| *it <= time)),
        file => Ok(file.map(|file| file.last_time().min(time))),
    }
}

/// The names of format version 1 do not tell where the times end.
fn former_position(
    backend: &Backend,
    files: &[ChangeFile],
    time: UtcTime,
) -> Result<Option<Position>, BackupError> {
    let Some(index) = files.iter().rposition(|file| file.time <= time) else { return Ok(None) };
    let mut entries = files[index].time_index(backend)?;
    let time = time.seconds();
    let next = files.get(index + 1).filter(|next| next.from <= files[index].to);
    if let Some(next) = next.filter(|_| entries.last().is_some_and(|last| last.time < time)) {
        entries.extend(next.first_block(backend)?.marks);
    }
    let Some(index) = entries.iter().rposition(|entry| entry.time <= time) else { return Ok(None) };
    let entry = entries[index];
    let is_followed = |next: &TimeIndexEntry| {
        next.revision == entry.revision || next.time <= entry.time + FORMER_PAUSE
    };
    Ok((entry.time == time || entries.get(index + 1).is_some_and(is_followed))
        .then(|| entry.position()))
}
