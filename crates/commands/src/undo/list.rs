//! The recent deletions, each with the command that undoes it.

use std::collections::HashSet;
use std::error::Error;

use clap::ArgMatches;
use kelson_backup::{Until, UtcTime};

use super::chapters::Chapters;
use super::sources::Source;
use crate::common::print::out;
use crate::restore::listing::{self, Row};
use crate::restore::live::Live;
use crate::restore::{Deletion, Deletions};

/// So far the list goes back at least, and further while it is empty. Unit: seconds.
const RECENT: u64 = 3600;

pub(super) fn list(
    live: &Live<'_>,
    chapters: &mut Chapters<'_>,
    until: &Until,
    matches: &ArgMatches,
    flags: &str,
) -> Result<(), Box<dyn Error>> {
    let only = matches.get_one::<String>("namespace").map(String::as_str);
    let mut rows: Vec<Row> = Vec::new();
    let mut beginning = String::new();
    let mut unread = i64::MAX;
    while let Some(chapter) = chapters.next(live, None)? {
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
        let is_wanted = |deletion: &Deletion, namespace: Option<&str>| {
            (after + 1..=unread).contains(&deletion.began) && only.is_none_or(|_| namespace == only)
        };
        let earlier =
            listing::rows(live, &Deletions::of(index, &chapter.layout), &is_wanted, flags)?;
        // This snapshot has what the compaction has removed from the later one.
        let keys: HashSet<&str> = earlier.iter().map(|row| row.key.as_str()).collect();
        rows.retain(|row| !row.is_open || !keys.contains(row.key.as_str()));
        if !chapter.ends_in_gap {
            let complete =
                rows.iter_mut().filter(|row| row.compacted == Some(unread) && !row.is_open);
            complete.for_each(|row| row.compacted = None);
        }
        rows.extend(earlier);
        beginning = chapter.beginning();
        unread = index.first;
        let is_cut = rows.iter().any(|row| row.compacted == Some(unread) && !row.is_open);
        if is_enough && !is_cut && (after > 0 || !rows.is_empty()) {
            break;
        }
    }
    if rows.is_empty() {
        chapters.refuse_plain_keys()?;
    }
    let mut rows = listing::suggest(rows, only, flags);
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
            listing::table(&rows)
        ));
    }
    if count > rows.len() {
        out(&format!("and {} more: narrow the list with -n, or add --rows\n", count - rows.len()));
    }
    if rows.iter().any(|row| !row.parts.is_empty()) {
        out("An interval includes every deletion of that time. To narrow an interval, name the \
             objects, or add -n NAMESPACE, which also leaves out cluster-scoped objects. -w \
             json lists all objects.\n");
    }
    if matches!(chapters.source, Source::Store(_)) {
        out("For earlier deletions, name a snapshot or a repository with --from.\n");
    }
    Ok(())
}
