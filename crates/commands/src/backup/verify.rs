//! `kelson backup verify`: reads a backup and the change log of its timeline.

use clap::ArgMatches;
use kelson_backup::changes::RecoveryPoints;
use kelson_backup::{Repository, UtcTime};
use serde::Serialize;

use super::point::age;
use super::{catalog, target, wants_json};
use crate::common::print::out;
use crate::common::progress::report_io;
use crate::common::progress::{Progress, Unit};

/// What was found out before the first error. Its fields are those of `-w json`.
#[derive(Default, Serialize)]
struct Verdict {
    good: bool,
    error: Option<String>,
    backup: Option<Checked>,
    /// The last revision that the backup and the changes after it lead to.
    until_revision: Option<i64>,
    /// The last time that the repository has of the timeline.
    saved_until: Option<UtcTime>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Checked {
    path: String,
    time: UtcTime,
    revision: i64,
    hash: u32,
    cluster: String,
    timeline: String,
}

pub(super) fn verify(repository: &Repository, matches: &ArgMatches) -> Result<String, String> {
    let mut verdict = Verdict::default();
    let checked = check(repository, matches, &mut verdict);
    verdict.good = checked.is_ok();
    verdict.error = checked.clone().err();
    verdict.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    if wants_json(matches) {
        out(&(serde_json::to_string(&verdict).map_err(|error| error.to_string())? + "\n"));
        return checked.map(|()| String::new());
    }
    checked?;
    if let Some(time) = verdict.saved_until {
        eprintln!("Last saved: {time}, {}.", age(time, UtcTime::now()));
    }
    let mut text = String::new();
    if let Some(Checked { path, revision, hash, .. }) = verdict.backup {
        text += &format!("{path} is good: revision {revision}, hash {hash}\n");
        let last = verdict.until_revision.filter(|last| *last > revision);
        text.extend(
            last.map(|last| format!("the changes after it are good until revision {last}\n")),
        );
    }
    Ok(text)
}

fn check(
    repository: &Repository,
    matches: &ArgMatches,
    verdict: &mut Verdict,
) -> Result<(), String> {
    let catalog = catalog(repository)?;
    let (backup, record) = target(matches).choose(&catalog)?;
    let path = backup.found.path.display();
    verdict.backup = Some(Checked {
        path: path.to_string(),
        time: record.time,
        revision: record.revision,
        hash: record.hash_kv,
        cluster: record.cluster_id.clone(),
        timeline: backup.history.clone(),
    });
    let mut progress = Progress::new("checking the backup", Unit::Bytes);
    let mut done = 0;
    let verified = kelson_backup::verify(repository, record, &mut |bytes| {
        done += bytes;
        progress.set(done, 0);
        Ok(())
    });
    drop(progress);
    verified.map_err(|error| error.to_string())?;
    let own = || catalog.backups_of(&backup.history).map(|backup| &backup.found);
    let ends = report_io(|| RecoveryPoints::of(repository, &catalog, own()).verify());
    let ends = ends.map_err(|error| {
        format!("{path} can be restored, but not to every recovery point: {error}")
    })?;
    verdict.until_revision = ends.into_iter().filter(|end| *end >= record.revision).min();
    let listed = catalog.histories.iter().find(|listed| listed.id == backup.history);
    verdict.saved_until = listed.map(|listed| listed.end.time);
    for found in own().filter(|found| !found.is_unfinished()) {
        let unusable = |problem| format!("{} cannot be used: {problem}", found.path.display());
        verdict.warnings.extend(found.problem.as_ref().map(unusable));
    }
    let gaps = catalog.gaps().into_iter().filter(|gap| gap.timeline == backup.history);
    verdict.warnings.extend(gaps.map(|gap| format!("changes are missing {gap}")));
    Ok(())
}
