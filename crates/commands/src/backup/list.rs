//! `kelson backup list`. The text output shows timelines only if the repository has several.

use kelson_backup::changes::{Catalog, Gap, ListedTimeline, Range, RecoveryPoints, Stretch};
use kelson_backup::{Backup, BackupError, Found, Repository};
use kelson_report::text::columns;
use serde_json::{Value, json};

use crate::common::print::human;

pub(super) fn list(repository: &Repository, wants_json: bool) -> Result<String, String> {
    let read = Catalog::read(repository).map_err(|error| error.to_string())?;
    // The names alone tell them, so they need no key.
    let gaps = read.gaps();
    let gap_lines =
        String::from_iter(gaps.iter().map(|gap| gap_line(gap, read.histories.len() > 1)));
    let gaps = Vec::from_iter(gaps.iter().map(|Gap { timeline, after, until, .. }| {
        json!({"timeline": timeline, "after_revision": after, "until_revision": until})
    }));
    let catalog = read.with_keys(repository.backend());
    let backups = catalog.backups.iter().map(|backup| &backup.found);
    let windows = RecoveryPoints::of(repository, &catalog, backups).stretches();
    if let Some(error) = windows.as_ref().err().filter(|error| !error.is_lasting()) {
        return Err(error.to_string());
    }
    if wants_json {
        return Ok(format!("{}\n", as_json(&catalog, &windows, gaps)));
    }
    let has_several = catalog.histories.len() > 1;
    let mut text = table(&catalog, has_several);
    match windows {
        Ok(windows) if windows.is_empty() => {}
        Ok(windows) => text += &recovery_points(&windows, has_several),
        Err(error) => {
            text += &format!("\nThe change log between the backups cannot be read: {error}\n")
        }
    }
    if catalog.backups.iter().any(Backup::lacks_secret) {
        text += &format!("\n{NEEDS_SECRET}.\n");
    }
    if !gap_lines.is_empty() {
        text += &format!("\nGaps, whose changes cannot be restored:\n{gap_lines}");
    }
    if has_several {
        text += "\nTimelines:\n";
        text.extend(catalog.histories.iter().map(|listed| format!("{listed}\n")));
    }
    Ok(text)
}

const NEEDS_SECRET: &str =
    "The recovery points of encrypted backups need the secret key: give it with --backup-key-file";

fn gap_line(gap: &Gap<'_>, has_several: bool) -> String {
    let timeline = if has_several { format!(", timeline {}", gap.timeline) } else { String::new() };
    format!("{gap}{timeline}\n")
}

fn is_verified(backup: &Backup) -> bool {
    let was_verified = backup.found.record.as_ref().is_some_and(|record| record.verified);
    was_verified && problem(backup).is_none()
}

fn problem(backup: &Backup) -> Option<&String> {
    backup.found.problem.as_ref().filter(|_| !backup.lacks_secret())
}

fn recovery_points(stretches: &[Stretch<'_>], has_several: bool) -> String {
    let mut rows = vec![["FROM", "TO", "REVISIONS", "CLUSTER", "TIMELINE"].map(str::to_owned)];
    for stretch in stretches {
        let Range { cluster_id, from: (from, first), until: (until, last) } = stretch.range;
        let revisions = format!("{first} to {last}");
        rows.push(
            [&from.to_string(), &until.to_string(), &revisions, cluster_id, &stretch.history]
                .map(str::to_owned),
        );
        for (from, until) in &stretch.untimed {
            rows.push(
                [&from.to_string(), &until.to_string(), "only with --to-revision", "", ""]
                    .map(str::to_owned),
            );
        }
    }
    let rows = rows.iter().map(|row| &row[..if has_several { 5 } else { 4 }]);
    format!("\nRecovery points:\n{}", columns(rows, &[]))
}

fn table(catalog: &Catalog, has_several: bool) -> String {
    let mut rows = vec![
        ["NAME", "REVISION", "SIZE", "VERIFIED", "CLUSTER", "TIMELINE", ""].map(str::to_owned),
    ];
    for backup in &catalog.backups {
        let Backup { found: Found { revision, record, .. }, history: timeline, .. } = backup;
        let verified = match is_verified(backup) {
            true if backup.lacks_secret() => "yes (encrypted)",
            true => "yes",
            false => "no",
        };
        rows.push([
            backup.found.name().to_string(),
            revision.to_string(),
            record.as_ref().map_or("?".to_owned(), |record| human(record.size)),
            verified.to_owned(),
            record.as_ref().map_or("?", |record| record.cluster_id.as_str()).to_owned(),
            timeline.to_string(),
            problem(backup).map(|problem| format!("cannot be used: {problem}")).unwrap_or_default(),
        ]);
    }
    let mut rows = Vec::from_iter(rows.into_iter().map(Vec::from));
    if !has_several {
        rows.iter_mut().for_each(|row| drop(row.remove(5)));
    }
    columns(rows, &[1, 2])
}

fn as_json(
    catalog: &Catalog,
    windows: &Result<Vec<Stretch<'_>>, BackupError>,
    gaps: Vec<Value>,
) -> Value {
    let backup = |backup: &Backup| {
        let Found { time, revision, path, record, .. } = &backup.found;
        json!({
            "name": backup.found.name().to_string(),
            "path": path.display().to_string(),
            "time": time,
            "revision": revision,
            "size": record.as_ref().map(|record| record.size),
            "verified": is_verified(backup),
            "needs_key": backup.lacks_secret(),
            "cluster": record.as_ref().map(|record| &record.cluster_id),
            "timeline": record.as_ref().map(|_| &backup.history),
            "problem": problem(backup),
        })
    };
    let window = |Stretch { range, history: timeline, untimed }: &Stretch<'_>| {
        let untimed = untimed.iter().map(|(from, until)| json!({"from": from, "until": until}));
        json!({
            "cluster": range.cluster_id,
            "timeline": timeline,
            "from": {"time": range.from.0, "revision": range.from.1},
            "until": {"time": range.until.0, "revision": range.until.1},
            "only_by_revision": Vec::from_iter(untimed),
        })
    };
    let timeline = |listed: &ListedTimeline| {
        let parent = listed.history.as_ref().and_then(|timeline| timeline.parent.as_ref());
        json!({
            "id": listed.id,
            "cluster": listed.cluster_id,
            "cause": listed.history.as_ref().map(|timeline| timeline.cause),
            "parent": parent.map(|parent| json!({"id": parent.id, "revision": parent.revision})),
            "from": {"time": listed.begin.time, "revision": listed.begin.revision},
            "until": {"time": listed.end.time, "revision": listed.end.revision},
        })
    };
    let needs_key = catalog.backups.iter().any(Backup::lacks_secret);
    let error = windows.as_ref().err().map(ToString::to_string);
    json!({
        "backups": Vec::from_iter(catalog.backups.iter().map(backup)),
        "windows": Vec::from_iter(windows.iter().flatten().map(window)),
        "windows_error": error.or(needs_key.then(|| NEEDS_SECRET.to_owned())),
        "gaps": gaps,
        "timelines": Vec::from_iter(catalog.histories.iter().map(timeline)),
    })
}
