//! The recent deletions, each with the command that undoes it.

use std::collections::{BTreeMap, HashSet};
use std::error::Error;

use bytes::Bytes;
use clap::ArgMatches;
use kelson_backup::{Until, UtcTime};
use kelson_kubernetes::Value;
use kelson_report::text::{human, shown};
use serde::Serialize;

use super::chapters::{Chapter, Chapters};
use crate::live::Live;
use crate::objects::{Deletion, Deletions, digest};
use crate::sources::Source;
use crate::tools::out;

/// So far the list goes back at least, and further while it is empty. Unit: seconds.
const RECENT: u64 = 3600;
/// Deletions that are shown below the line of their series.
const PARTS_MAX: usize = 5;

/// A deletion, or a series of them in one namespace.
#[derive(Serialize)]
struct Row {
    time: Option<UtcTime>,
    /// It is missing now, and was deleted at an unknown time after the snapshot.
    is_later: bool,
    revision: i64,
    deleted: String,
    /// `gone`, `terminating` or `recreated`.
    state: &'static str,
    objects: usize,
    bytes: usize,
    command: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    parts: Vec<Row>,
}

pub(super) fn list(
    live: &Live<'_>,
    chapters: &mut Chapters<'_>,
    until: &Until,
    matches: &ArgMatches,
    flags: &str,
) -> Result<(), Box<dyn Error>> {
    let namespace = matches.get_one::<String>("namespace").map(String::as_str);
    let mut rows = Vec::new();
    let mut beginning = String::new();
    let mut unread = i64::MAX;
    while let Some(mut chapter) = chapters.next(live, None)? {
        if matches!(chapters.source, Source::File(_)) {
            let mut present = HashSet::new();
            let prefix = format!("{}/", chapter.layout.prefix());
            live.list(&prefix, true, |kv| {
                present.insert(digest(&kv.key));
                Ok(())
            })?;
            chapter.index.remove_missing(|key| {
                key.starts_with(prefix.as_bytes()) && !present.contains(&digest(key))
            });
        }
        let index = &chapter.index;
        let (after, is_enough) = match until {
            Until::Position(at) => (at.revision, at.revision >= index.first),
            Until::Time(time) => {
                let before = index.clock.around(*time).0.unwrap_or(0);
                (before, before >= index.first)
            }
            _ => (
                0,
                index
                    .clock
                    .time_of(index.first)
                    .is_some_and(|it| UtcTime::now().since(it).as_secs() > RECENT),
            ),
        };
        let is_wanted = |deletion: &Deletion| {
            !deletion.is_open && deletion.began > after && deletion.began <= unread
        };
        rows.extend(rows_of(live, &chapter, namespace, &is_wanted, flags)?);
        beginning = chapter.beginning();
        unread = index.first;
        if is_enough && (after > 0 || !rows.is_empty()) {
            break;
        }
    }
    if rows.is_empty() {
        chapters.refuse_plain_keys()?;
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.parts.first().unwrap_or(row).revision));
    let count = rows.len();
    rows.truncate(matches.get_one("rows").copied().unwrap_or(count));
    if matches.get_one::<String>("write-out").is_some_and(|format| format == "json") {
        out(&(serde_json::to_string(&rows)? + "\n"));
        return Ok(());
    }
    let source = match chapters.source {
        Source::File(_) => "the snapshot or after it",
        ref source => source.name(),
    };
    if count == 0 {
        out(&format!("No deletion is known in {source}, since {beginning}.\n"));
    } else {
        out(&format!(
            "Deletions in {source}, since {beginning}, the latest first:\n{}",
            table(&rows)
        ));
    }
    if count > rows.len() {
        out(&format!("and {} more: narrow the list with -n, or add --rows\n", count - rows.len()));
    }
    if matches!(chapters.source, Source::Store(_)) {
        out("For earlier ones, name a snapshot or a repository with --from.\n");
    }
    Ok(())
}

fn rows_of(
    live: &Live<'_>,
    chapter: &Chapter,
    only: Option<&str>,
    is_wanted: &dyn Fn(&Deletion) -> bool,
    flags: &str,
) -> Result<Vec<Row>, String> {
    let Chapter { index, layout, .. } = chapter;
    let deletions = Deletions::of(index, layout);
    let command = |key: &[u8], kind: &str, began: i64| {
        let point = if began > index.last {
            String::new()
        } else {
            format!(" --to-revision {}", began - 1)
        };
        format!("kelson undo {}{point}{flags}", layout.words(key, kind))
    };
    let mut requested = deletions.requested();
    requested.retain(|(deletion, key, _)| {
        let namespace = key.namespace.or(key.is_namespace().then_some(key.name));
        is_wanted(deletion)
            && deletion.undone.is_none()
            && only.is_none_or(|only| namespace == Some(only))
    });
    let mut by_namespace: BTreeMap<Option<&str>, Vec<(&Deletion, Row)>> = BTreeMap::new();
    for chunk in requested.chunks(64) {
        let keys = Vec::from_iter(chunk.iter().map(|it| Bytes::copy_from_slice(&it.0.key)));
        for (&(deletion, key, [objects, bytes]), now) in chunk.iter().zip(live.get(&keys, false)?) {
            let state = match now {
                None => "gone",
                Some(kv) if !deletion.is_of(&kv.value) => "recreated",
                Some(kv) if Value::of(&kv.value).is_terminating() => "terminating",
                Some(_) => continue,
            };
            let row = Row {
                time: index.clock.time_of(deletion.began),
                is_later: deletion.began > index.last,
                revision: deletion.began,
                deleted: layout.title(&deletion.key, &deletion.object.kind),
                state,
                objects,
                bytes,
                command: command(&deletion.key, &deletion.object.kind, deletion.began),
                parts: Vec::new(),
            };
            by_namespace
                .entry(key.namespace.or(key.is_namespace().then_some(key.name)))
                .or_default()
                .push((deletion, row));
        }
    }
    let mut rows = Vec::new();
    for (namespace, own) in by_namespace {
        let follows = |one: &(&Deletion, Row), next: &(&Deletion, Row)| {
            namespace.is_some()
                && one.1.is_later == next.1.is_later
                && deletions.follows(one.0, next.0)
        };
        let lengths = Vec::from_iter(own.chunk_by(follows).map(<[_]>::len));
        let mut own = own.into_iter().map(|it| it.1);
        for length in lengths {
            let mut parts = Vec::from_iter(own.by_ref().take(length));
            let Some(namespace) = namespace.filter(|_| length > 1) else {
                rows.append(&mut parts);
                continue;
            };
            let key = format!("{}/namespaces/{namespace}", layout.prefix());
            let series = Row {
                deleted: format!("{length} deletions in {}", shown(namespace.as_bytes())),
                state: "gone",
                objects: parts.iter().map(|it| it.objects).sum(),
                bytes: parts.iter().map(|it| it.bytes).sum(),
                command: command(key.as_bytes(), "Namespace", parts[0].revision),
                parts: Vec::new(),
                ..parts[0]
            };
            parts.reverse();
            rows.push(Row { parts, ..series });
        }
    }
    Ok(rows)
}

fn table(rows: &[Row]) -> String {
    let cells = |row: &Row, indent: &str| {
        let time = row.time.map_or("unknown".to_owned(), |it| {
            format!("{}{it}", if row.is_later { "after " } else { "" })
        });
        let state = if row.state == "gone" { String::new() } else { format!(" ({})", row.state) };
        let deleted = format!("{indent}{}{state}", row.deleted);
        [time, deleted, row.objects.to_string(), human(row.bytes as u64), row.command.clone()]
    };
    let mut lines = vec![["TIME", "DELETED", "OBJECTS", "SIZE", "COMMAND"].map(str::to_owned)];
    for row in rows {
        lines.push(cells(row, ""));
        lines.extend(row.parts.iter().take(PARTS_MAX).map(|part| cells(part, "  ")));
        if let Some(more) = row.parts.len().checked_sub(PARTS_MAX).filter(|more| *more > 0) {
            lines.push(["", &format!("  and {more} more"), "", "", ""].map(str::to_owned));
        }
    }
    kelson_report::text::columns(lines, &[2, 3])
}
