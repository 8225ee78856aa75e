//! Finds the snapshot that has the deletions of the named objects, or the recovery point that the user has chosen.

use std::error::Error;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kelson_backup::{Until, UtcTime};
use kelson_kubernetes::DEFINITIONS;
use kelson_report::text::shown;

use super::chapters::{Chapter, Chapters};
use super::names::Names;
use super::sources::Source;
use crate::restore::live::Live;
use crate::restore::{Deletion, Deletions, listing};

/// Suggested intervals in an error.
const INTERVALS_MAX: usize = 5;

/// The named objects in a snapshot.
pub(super) struct Found {
    pub(super) chapter: Chapter,
    pub(super) keys: Vec<Bytes>,
    /// The recovery point, if the user has chosen one.
    pub(super) revision: Option<i64>,
}

/// `flags` are for the commands in an error.
pub(super) fn find(
    live: &Live<'_>,
    chapters: &mut Chapters<'_>,
    names: &Names,
    until: &Until,
    flags: &str,
) -> Result<Found, Box<dyn Error>> {
    let mut failure = String::new();
    let mut lacking = None;
    while let Some(chapter) = chapters.next(live, names.first_key())? {
        let source = &chapters.source;
        let keys = match names.keys_in(&chapter)? {
            Ok(keys) => keys,
            Err(word) => {
                if chapter.is_newest {
                    failure = format!("there is no resource {word:?} in {}", source.name());
                }
                continue;
            }
        };
        let (what, hint) = if *until == Until::Latest {
            let Some(key) = without_deletion(live, &chapter, &keys, source, flags)? else {
                return Ok(Found { chapter, keys, revision: None });
            };
            let title = chapter.layout.title(key, chapter.index.kind_of(key));
            let is_open = chapter.index.deletions.iter().any(|it| it.is_open && *it.key == **key);
            let what = if is_open { "no version before the deletion of" } else { "no deletion of" };
            (format!("{what} {title}"), hints(&chapter, key, until, source, flags))
        } else {
            let revision = match until {
                // A repository has chosen the point, and the snapshot ends there.
                _ if matches!(source, Source::Repository(_)) => Some(chapter.index.last),
                Until::Position(at) => at_revision(&chapter, at.revision, source)?,
                Until::Time(time) => at_time(&chapter, &keys, *time, source)?,
                _ => Some(chapter.index.last),
            };
            if revision.is_some() {
                return Ok(Found { chapter, keys, revision });
            }
            ("no such recovery point".to_owned(), hints(&chapter, &keys[0], until, source, flags))
        };
        let (first_what, hint) = lacking.get_or_insert((what.clone(), hint));
        if *first_what != what {
            return Err(
                "the deletions of these objects are far apart: undo them with separate commands"
                    .into(),
            );
        }
        failure =
            format!("{what} is known in {}, since {}{hint}", source.name(), chapter.beginning());
    }
    chapters.refuse_plain_keys()?;
    Err(failure.into())
}

/// Whether a named object is taken as it is at the end of a snapshot file.
pub(super) fn is_taken_at_end(chapter: &Chapter, key: &[u8], source: &Source) -> bool {
    matches!(source, Source::File(_)) && chapter.index.is_living(key)
}

/// The first of the keys whose deletion is not in this snapshot. Fails for a namespace that has only lost contents,
/// because nothing in the data tells which of these deletions were an accident.
fn without_deletion<'a>(
    live: &Live<'_>,
    chapter: &Chapter,
    keys: &'a [Bytes],
    source: &Source,
    flags: &str,
) -> Result<Option<&'a Bytes>, String> {
    let deletions = Deletions::of(&chapter.index, &chapter.layout);
    for key in keys.iter().filter(|key| !is_taken_at_end(chapter, key, source)) {
        let last = deletions.of_key(key).pop();
        let back_since = last.map_or(chapter.index.is_living(key).then_some(0), |it| it.undone);
        let namespace = chapter.layout.parse(key).filter(|it| it.is_namespace()).map(|it| it.name);
        if let Some((name, since)) = namespace.zip(back_since) {
            let rows =
                listing::rows(live, &deletions, &|it, _| it.began > since && !it.is_open, flags)?;
            let mut rows = listing::suggest(rows, None, flags);
            rows.retain(|row| {
                row.parts.iter().chain([row]).any(|it| it.namespace.as_deref() == namespace)
            });
            rows.truncate(INTERVALS_MAX);
            if !rows.is_empty() {
                return Err(format!(
                    "the namespace {0} is not deleted, but objects in it are. Choose which deletions to undo; an \
                     interval covers the whole cluster unless you add -n {0}:\n{1}",
                    shown(name.as_bytes()),
                    listing::table(&rows).trim_end()
                ));
            }
        }
        if last.is_none_or(|it| it.is_open) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// The one deletion of a named object within some revisions. Fails if different objects with its name were deleted.
pub(super) fn deletion_of<'a>(
    deletions: &Deletions<'a>,
    key: &[u8],
    revisions: &RangeInclusive<i64>,
    flags: &str,
) -> Result<&'a Deletion, String> {
    let title = deletions.layout.title(key, deletions.index.kind_of(key));
    let mut candidates = deletions.of_key(key);
    candidates.retain(|it| revisions.contains(&it.began) && !it.is_open);
    let last =
        candidates.pop().ok_or_else(|| format!("no deletion of {title} began in this interval"))?;
    candidates.retain(|it| it.undone.is_none());
    if candidates.is_empty() {
        return Ok(last);
    }
    let line = |it: &Deletion| {
        let time = deletions
            .index
            .clock
            .time_of(it.began)
            .map_or("unknown".to_owned(), |it| it.to_string());
        format!("\n  {time}  {}", deletions.command(it, flags))
    };
    let lines: String = candidates.into_iter().chain([last]).map(line).collect();
    Err(format!("{title} was deleted, recreated and deleted again. Choose a deletion:{lines}"))
}

fn at_revision(chapter: &Chapter, revision: i64, source: &Source) -> Result<Option<i64>, String> {
    let last = chapter.index.last;
    match revision {
        _ if revision > last && chapter.is_newest => {
            Err(format!("{} ends at revision {last}", source.name()))
        }
        _ if revision > last => Err(format!(
            "revision {revision} is compacted: name a snapshot or a repository with --from"
        )),
        _ => Ok((revision >= chapter.index.first).then_some(revision)),
    }
}

/// Deletions have no times of their own. One that may have come after the time counts as after it.
fn at_time(
    chapter: &Chapter,
    keys: &[Bytes],
    time: UtcTime,
    source: &Source,
) -> Result<Option<i64>, String> {
    let Chapter { index, layout, .. } = chapter;
    let (before, after) = index.clock.around(time);
    let Some(end) = index.clock.time_of(index.last) else {
        return Err(format!("no object in {} has a timestamp: use --to-revision", source.name()));
    };
    let ends_now = chapter.is_newest && matches!(source, Source::Store(_));
    if time > end && !ends_now {
        return match source {
            Source::File(_) => {
                Err(format!("the snapshot ends at {end}: for that state, leave out --to-time"))
            }
            _ => Err(format!(
                "the state at {time} is compacted: name a snapshot or a repository with --from"
            )),
        };
    }
    let Some(before) = before else { return Ok(None) };
    let deletions = index.deletions.iter().map(|it| it.began).filter(|began| *began > before);
    let revision = deletions.chain(after).min().map_or(index.last, |next| next - 1);
    // The version that a compaction has left of one object may be old enough.
    let has_stayed = keys.iter().all(|key| {
        layout.parse(key).is_some_and(|it| !matches!(it.resource.0, "namespaces" | DEFINITIONS))
            && index.compacted_version(key).is_some_and(|it| it <= before)
    });
    Ok((revision >= index.first || has_stayed).then_some(revision.clamp(index.first, index.last)))
}

/// What else the user may try.
fn hints(chapter: &Chapter, key: &[u8], until: &Until, source: &Source, flags: &str) -> String {
    let Chapter { index, layout, .. } = chapter;
    let words = layout.words(key, index.kind_of(key));
    let mut text = String::new();
    if *until == Until::Latest && index.is_living(key) {
        text += &format!(
            "\nThe object exists. To undo a change, add --to-time or --to-revision. To list its \
             versions, run: kelson history {words}{flags}"
        );
    } else if let Some(own) = layout.parse(key).filter(|_| index.keys().all(|other| other != key)) {
        let others = index.keys().filter_map(|other| layout.parse(other));
        let namesakes = others.filter(|it| (it.resource, it.name) == (own.resource, own.name));
        if let Some(namespace) = namesakes.filter_map(|it| it.namespace).min() {
            text += &format!(
                "\nAn object with this name was found in another namespace: add -n {}",
                shown(namespace.as_bytes())
            );
        }
    }
    text + match source {
        Source::Store(_) if index.first == 1 && *until != Until::Latest => {
            "\nChoose a later point: `kelson history` shows the versions of an object"
        }
        Source::Store(_) if index.first == 1 => "",
        Source::Store(_) => {
            "\nEarlier revisions are compacted: name a snapshot or a repository with --from"
        }
        Source::Repository(_) => {
            "\nFor a time before a gap, add --to-time; `kelson backup list` shows the gaps"
        }
        Source::File(_) => "\nFor an earlier state, name an older snapshot",
    }
}
