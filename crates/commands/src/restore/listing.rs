//! The deletions that somebody has asked for and whose objects are not back, each with the command that undoes it.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use kelson_backup::UtcTime;
use kelson_kubernetes::Value;
use kelson_report::text::{human, quoted, shown};
use serde::Serialize;

use super::deletions::{Deletions, Linked};
use super::index::Deletion;
use super::live::Live;
use super::present::BATCH_KEYS;
use super::selection::{Role, Selection};

/// A longer pause between two deletions ends a suggested interval. Unit: seconds.
const PAUSE_MAX: u64 = 5;
/// A plan names the unselected deletions that are this close to the selected ones. Unit: seconds.
const NEARBY: u64 = 60;
/// Deletions that are shown below the line of their interval.
const PARTS_MAX: usize = 10;

/// A deletion, or a suggested interval with several.
#[derive(Clone, Serialize)]
pub(crate) struct Row {
    /// The earliest time at which the deletion can have begun.
    time: Option<UtcTime>,
    /// It is missing now, and was deleted at an unknown time after the snapshot.
    is_later: bool,
    pub(crate) revision: i64,
    pub(super) deleted: String,
    /// Empty for an interval.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) key: String,
    /// `gone`, `terminating` or `recreated`.
    state: &'static str,
    objects: usize,
    bytes: usize,
    pub(super) command: String,
    /// The revision of a compaction that may have removed the beginning of the accident.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compacted: Option<i64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) parts: Vec<Row>,
    /// The deletion itself began before the compaction.
    #[serde(skip)]
    pub(crate) is_open: bool,
    /// The namespace that it is in, or that it deletes.
    #[serde(skip)]
    pub(crate) namespace: Option<String>,
    /// The first revision of an interval with it. `kubectl delete all` takes the pods of a Job before the Job.
    #[serde(skip)]
    since: i64,
    /// The command that asked for it did not end after this.
    #[serde(skip)]
    end: Option<UtcTime>,
}

/// The rows of the wanted deletions, the oldest first. `is_wanted` also gets the namespace.
pub(crate) fn rows(
    live: &Live<'_>,
    deletions: &Deletions<'_>,
    is_wanted: &dyn Fn(&Deletion, Option<&str>) -> bool,
    flags: &str,
) -> Result<Vec<Row>, String> {
    let Deletions { index, layout, all } = deletions;
    let mut sizes = vec![[0, 0]; all.len()];
    let mut routine: HashMap<u64, Vec<i64>> = HashMap::new();
    for (at, Linked { deletion, causes, .. }) in all.iter().enumerate() {
        let [objects, bytes] = &mut sizes[deletions.origin(at)];
        *objects += 1;
        *bytes += deletion.object.bytes;
        for owner in
            deletion.object.owners.iter().filter(|_| causes.is_empty() && !deletion.is_open)
        {
            routine.entry(*owner).or_default().push(deletion.began);
        }
    }
    let wanted = all.iter().zip(sizes).filter(|(it, _)| {
        it.is_requested() && it.deletion.undone.is_none() && is_wanted(it.deletion, it.namespace())
    });
    let mut rows = Vec::new();
    for chunk in Vec::from_iter(wanted).chunks(BATCH_KEYS) {
        let keys =
            Vec::from_iter(chunk.iter().map(|it| Bytes::copy_from_slice(&it.0.deletion.key)));
        for (&(linked, [objects, bytes]), now) in chunk.iter().zip(live.get(&keys, false)?) {
            let deletion @ &Deletion { began, is_open, .. } = linked.deletion;
            let state = match now {
                None => "gone",
                Some(kv) if !deletion.is_of(&kv.value) => "recreated",
                Some(kv) if Value::of(&kv.value).is_marked() => "terminating",
                Some(_) => continue,
            };
            let is_later = deletions.is_after_end(deletion);
            let is_close = |earlier: &i64| !index.clock.are_apart(*earlier, began, PAUSE_MAX);
            let dependents = routine.get(&deletion.object.id).into_iter().flatten().copied();
            // Helm removes a release after its objects.
            let is_release = matches!(linked.key.resource.0, "configmaps" | "secrets")
                && linked.key.name.starts_with("sh.helm.release.");
            let last = deletion.ended.filter(|_| is_release).unwrap_or(began);
            let words = || layout.words(&deletion.key, &deletion.object.kind);
            rows.push(Row {
                time: index.clock.time_of(began).filter(|_| !is_open),
                is_later,
                revision: began,
                deleted: layout.title(&deletion.key, &deletion.object.kind),
                key: shown(&deletion.key),
                state,
                objects,
                bytes,
                command: match is_open {
                    true => format!("kelson undo {} --from OLDER_SNAPSHOT", words()),
                    false => deletions.command(deletion, flags),
                },
                compacted: Some(index.first)
                    .filter(|first| *first > 1 && !is_later && is_close(first)),
                parts: Vec::new(),
                is_open,
                namespace: linked.namespace().map(str::to_owned),
                since: dependents.filter(is_close).fold(began, i64::min),
                end: index.clock.time_after(last),
            });
        }
    }
    Ok(rows)
}

/// Joins deletions that follow each other closely to suggested intervals, and those that are missing since a snapshot by
/// their namespaces. Returns the latest first. `namespace` narrows the commands.
pub(crate) fn suggest(mut rows: Vec<Row>, namespace: Option<&str>, flags: &str) -> Vec<Row> {
    rows.sort_by_cached_key(|row| (row.revision, row.namespace.clone()));
    let mut groups: Vec<Vec<Row>> = Vec::new();
    // The end of the last group. `Some(None)`: no later time is known.
    let mut end: Option<Option<UtcTime>> = None;
    for row in rows {
        let is_apart = end
            .flatten()
            .zip(row.time)
            .is_some_and(|(end, time)| time.since(end).as_secs() > PAUSE_MAX);
        let joins = |first: &Row| match (first.is_later, row.is_later) {
            (true, true) => row.namespace.is_some() && first.namespace == row.namespace,
            (false, false) => !first.is_open && !row.is_open && !is_apart,
            _ => false,
        };
        match groups.last_mut().filter(|group| joins(&group[0])) {
            Some(group) => {
                end = end.map(|end| end.zip(row.end).map(|(one, other)| one.max(other)));
                group.push(row);
            }
            None => {
                end = Some(row.end);
                groups.push(vec![row]);
            }
        }
    }
    let join = |mut parts: Vec<Row>| {
        if parts.len() == 1 {
            return parts.remove(0);
        }
        let first = parts[0].clone();
        parts.reverse();
        let (deleted, words) = match first.namespace.as_ref().filter(|_| first.is_later) {
            Some(name) => {
                let name = shown(name.as_bytes());
                (
                    format!("{} deletions in {name}", parts.len()),
                    quoted(&format!("namespace/{name}")).into_owned(),
                )
            }
            None => {
                let since = parts.iter().map(|it| it.since).fold(first.revision, i64::min);
                let only = namespace.map(|it| format!("-n {} ", quoted(it))).unwrap_or_default();
                let interval = format!(
                    "--since {} --until {}",
                    first.compacted.unwrap_or(since),
                    parts[0].revision
                );
                (format!("{} deletions", parts.len()), only + &interval)
            }
        };
        Row {
            deleted,
            key: String::new(),
            state: "gone",
            objects: parts.iter().map(|it| it.objects).sum(),
            bytes: parts.iter().map(|it| it.bytes).sum(),
            command: format!("kelson undo {words}{flags}"),
            parts,
            ..first
        }
    };
    groups.into_iter().rev().map(join).collect()
}

/// The rows for people.
pub(crate) fn table(rows: &[Row]) -> String {
    let cells = |row: &Row, indent: &str| {
        let time = row.time.map_or("unknown".to_owned(), |it| {
            format!("{}{it}", if row.is_later { "after " } else { "" })
        });
        let state = if row.state == "gone" { String::new() } else { format!(" ({})", row.state) };
        let star = if row.compacted.is_some() && indent.is_empty() { " *" } else { "" };
        let deleted = format!("{indent}{}{state}{star}", row.deleted);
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
    let mut text = kelson_report::text::columns(lines, &[2, 3]);
    if rows.iter().any(|row| row.compacted.is_some()) {
        text +=
            "* The accident may have begun earlier: the revisions before these are compacted.\n";
    }
    text
}

/// The deletions that are close to a selection and not part of it.
#[derive(Default)]
pub(crate) struct Nearby {
    pub(super) rows: Vec<Row>,
    /// Those of opaque objects that may have had a named object as their owner.
    pub(super) possible_dependents: Vec<Row>,
    /// The compaction that is right before the selection, if there is one.
    pub(super) compacted: Option<i64>,
}

impl Nearby {
    /// `deletions` may go on after the end of the selection's own history.
    pub(crate) fn find(
        live: &Live<'_>,
        deletions: &Deletions<'_>,
        selection: &Selection<'_>,
        flags: &str,
    ) -> Result<Self, String> {
        let Some(span) = &selection.span else { return Ok(Self::default()) };
        let Deletions { index, layout, .. } = deletions;
        let is_near = |deletion: &Deletion, namespace: Option<&str>| {
            let is_in_selected = |name| {
                selection
                    .keys
                    .contains_key(format!("{}/namespaces/{name}", layout.prefix()).as_bytes())
            };
            // In a selected namespace, what was already terminating is named however long ago it began.
            let last = match namespace.is_some_and(is_in_selected) {
                true => deletion.ended.unwrap_or(*span.start()),
                false => deletion.began,
            };
            !selection.keys.contains_key(&deletion.key[..])
                && !index.clock.are_apart(last, *span.start(), NEARBY)
                && !index.clock.are_apart(*span.end(), deletion.began, NEARBY)
        };
        let owners = selection.keys.iter().filter(|it| it.1.role == Role::Named);
        let owners = owners.filter_map(|(key, _)| Some((key, layout.parse(key)?)));
        let deleted: HashSet<&[u8]> = index.deletions.iter().map(|it| &it.key[..]).collect();
        let scopes: HashSet<_> = owners
            .filter(|(key, parts)| {
                deleted.contains(&key[..])
                    && !matches!(parts.resource.0, "configmaps" | "namespaces" | "secrets")
            })
            .map(|(_, parts)| parts.namespace)
            .collect();
        let may_depend = |deletion: &Deletion, namespace: Option<&str>| {
            deletion.object.is_opaque
                && deletion.began >= *span.start()
                && (scopes.contains(&None) || scopes.contains(&namespace))
        };
        let near = |depends| {
            rows(
                live,
                deletions,
                &|it, namespace| is_near(it, namespace) && may_depend(it, namespace) == depends,
                flags,
            )
        };
        let has_interval =
            selection.keys.values().any(|it| it.role == Role::Matched && it.is_latest);
        let is_cut = has_interval
            && index.first > 1
            && !index.clock.are_apart(index.first, *span.start(), NEARBY);
        Ok(Self {
            rows: near(false)?,
            possible_dependents: near(true)?,
            compacted: is_cut.then_some(index.first),
        })
    }
}
