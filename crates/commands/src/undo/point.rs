//! Finds the object that the user has named, and the revision to which it goes back.

use std::error::Error;

use clap::ArgMatches;
use kelson_backup::{Until, UtcTime};
use kelson_kubernetes::DEFINITIONS;
use kelson_report::text::shown;

use super::chapters::{Chapter, Chapters};
use crate::live::Live;
use crate::objects::{Deletion, Deletions, SHORTLY, split_name};
use crate::sources::Source;

/// What the user has named.
pub(super) enum Name {
    Key(Vec<u8>),
    /// `TYPE/NAME`, and the value of `--namespace`.
    Object(String, Option<String>),
}

impl Name {
    /// kubectl also takes the type and the name as two words.
    pub(super) fn read(words: &[String], matches: &ArgMatches) -> Result<Self, String> {
        let namespace = matches.get_one::<String>("namespace").cloned();
        match words {
            [key] if key.starts_with('/') && namespace.is_none() => {
                Ok(Self::Key(key.clone().into()))
            }
            [first, _] if first.contains('/') => {
                Err("name one object, or the namespace for all of them".to_owned())
            }
            _ => {
                let name = words.join("/");
                split_name(&name)?;
                Ok(Self::Object(name, namespace))
            }
        }
    }

    fn key_in(&self, chapter: &Chapter) -> Result<Option<Vec<u8>>, String> {
        let Chapter { index, layout, .. } = chapter;
        match self {
            Self::Key(key) => Ok(Some(key.clone())),
            Self::Object(name, namespace) => Ok(layout
                .key_of(&index.resources(layout), name, namespace.as_deref())?
                .map(String::into_bytes)),
        }
    }
}

pub(super) struct Found {
    pub(super) chapter: Chapter,
    pub(super) key: Vec<u8>,
    pub(super) revision: i64,
    /// It is the revision before a deletion, and no point that the user has chosen.
    pub(super) is_by_deletion: bool,
}

/// `flags` are for the commands in an error.
pub(super) fn find(
    live: &Live<'_>,
    chapters: &mut Chapters<'_>,
    name: &Name,
    until: &Until,
    flags: &str,
) -> Result<Found, Box<dyn Error>> {
    let given = if let Name::Key(key) = name { Some(&key[..]) } else { None };
    let mut found: Option<Found> = None;
    let mut failure = String::new();
    let mut hint = None;
    while let Some(chapter) = chapters.next(live, given)? {
        if found.as_ref().is_some_and(|found| chapter.index.last <= found.revision) {
            break;
        }
        let source = &chapters.source;
        let Some(key) = name.key_in(&chapter)? else {
            if let (Name::Object(name, _), true) = (name, chapter.is_newest) {
                failure =
                    format!("there is no resource {:?} in {}", split_name(name)?.0, source.name());
            }
            continue;
        };
        let is_by_deletion = *until == Until::Latest
            && !(matches!(source, Source::File(_)) && chapter.index.is_living(&key));
        let revision = match until {
            _ if is_by_deletion => before_deletion(&chapter, &key, flags)?,
            // A repository has chosen the point, and the snapshot ends there.
            _ if matches!(source, Source::Repository(_)) => Some(chapter.index.last),
            Until::Position(at) => at_revision(&chapter, at.revision, source)?,
            Until::Time(time) => at_time(&chapter, &key, *time, source)?,
            _ => Some(chapter.index.last),
        };
        let Some(revision) = revision else {
            let hint = hint.get_or_insert_with(|| hints(&chapter, &key, until, source, flags));
            let what = match until {
                Until::Latest => format!(
                    "no deletion of {}",
                    chapter.layout.title(&key, chapter.index.kind_of(&key))
                ),
                _ => "no such recovery point".to_owned(),
            };
            failure = format!(
                "{what} is known in {}, since {}{hint}",
                source.name(),
                chapter.beginning()
            );
            if found.is_some() {
                break;
            }
            continue;
        };
        // An older snapshot may show what was deleted shortly before.
        let looks_back = is_by_deletion
            && !chapter.index.clock.are_apart(chapter.index.first, revision, SHORTLY);
        let is_second = found.replace(Found { chapter, key, revision, is_by_deletion }).is_some();
        if is_second || !looks_back {
            break;
        }
    }
    if found.is_none() {
        chapters.refuse_plain_keys()?;
    }
    Ok(found.ok_or(failure)?)
}

fn before_deletion(chapter: &Chapter, key: &[u8], flags: &str) -> Result<Option<i64>, String> {
    let Chapter { index, layout, .. } = chapter;
    let deletions = Deletions::of(index, layout);
    let own = deletions.last_of(key);
    let mut first = own.map(|[_, cause]| cause);
    // A namespace that has stayed, or is back, may have lost its contents since.
    let back_since = own.map_or(index.is_living(key).then_some(0), |[own, _]| own.undone);
    if let Some((namespace, since)) =
        layout.parse(key).filter(|it| it.is_namespace()).zip(back_since)
    {
        let mut later = deletions.ownerless_in(namespace.name);
        later.retain(|it| it.began > since);
        let series = later.chunk_by(|one, next| deletions.follows(one, next)).next_back();
        first = series.map(|series| series[0]).or(first);
    }
    match first {
        Some(Deletion { is_open: true, .. }) | None => Ok(None),
        Some(Deletion { is_hidden: false, began, .. }) => Ok(Some(began - 1)),
        Some(hidden) => Err(format!(
            "{} was changed right before it was deleted, and encryption at rest hides whether that began its \
             deletion. For the state before those changes: kelson undo {}{flags} --to-revision {}\nIts last version is \
             that of --to-revision {}",
            layout.title(&hidden.key, ""),
            layout.words(key, index.kind_of(key)),
            (hidden.began - 1).max(index.first),
            hidden.ended.unwrap_or(hidden.began) - 1
        )),
    }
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
    key: &[u8],
    time: UtcTime,
    source: &Source,
) -> Result<Option<i64>, String> {
    let Chapter { index, layout, .. } = chapter;
    let (before, after) = index.clock.around(time);
    let Some(end) = index.clock.time_of(index.last) else {
        return Err(format!(
            "no object of {} tells a time: choose with --to-revision",
            source.name()
        ));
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
    let is_container =
        layout.parse(key).is_some_and(|it| matches!(it.resource.0, "namespaces" | DEFINITIONS));
    let has_stayed = !is_container && index.compacted_version(key).is_some_and(|it| it <= before);
    Ok((revision >= index.first || has_stayed).then_some(revision.max(index.first)))
}

/// What else the user may try.
fn hints(chapter: &Chapter, key: &[u8], until: &Until, source: &Source, flags: &str) -> String {
    let Chapter { index, layout, .. } = chapter;
    let words = layout.words(key, index.kind_of(key));
    let mut text = String::new();
    if *until == Until::Latest && index.is_living(key) {
        text += &format!(
            "\nIt exists. To undo a change, add --to-time or --to-revision; its versions: kelson history {words}{flags}"
        );
    } else if let Some(own) = layout.parse(key).filter(|_| index.keys().all(|other| other != key)) {
        let others = index.keys().filter_map(|other| layout.parse(other));
        let namesakes = others.filter(|it| (it.resource, it.name) == (own.resource, own.name));
        if let Some(namespace) = namesakes.filter_map(|it| it.namespace).min() {
            text += &format!(
                "\nThere is one in another namespace: add -n {}",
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
            "\nFor a time before a gap, add --to-time; `kelson backup list` shows all"
        }
        Source::File(_) => "\nFor an earlier state, name an older snapshot",
    }
}
