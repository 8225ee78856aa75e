//! Reads the flags that choose a recovery point, and prints which recovery point was chosen.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use kelson_backup::changes::{Catalog, RecoveryPointError};
use kelson_backup::{Repository, RestorePlan, Until, UtcTime};
use kelson_report::text::quoted;
use kelson_storage::Position;

use super::target;
use crate::common::progress::{Progress, Unit};
use crate::common::room::{Room, lacks_room};

fn until(matches: &ArgMatches) -> Until {
    if let Some(&revision) = matches.get_one("to-revision") {
        Until::Position(Position::at(revision))
    } else if let Some(&time) = matches.get_one("to-time") {
        Until::Time(time)
    } else if let Some(key) = matches.get_one::<String>("before-delete") {
        Until::BeforeDelete { key: key.clone().into(), is_prefix: matches.get_flag("prefix") }
    } else if matches.contains_id("backup") {
        Until::Backup
    } else {
        Until::Latest
    }
}

/// This command line, with other flags for the recovery point in place of `--before-delete`, and without passwords.
fn command_with(matches: &ArgMatches, point: &str) -> String {
    let restores_keys = std::env::args().any(|word| word == "restore-keys");
    let mut kept = vec!["kelson".to_owned()];
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let (flag, attached) =
            word.split_once('=').map_or((&word[..], None), |(flag, value)| (flag, Some(value)));
        let mut value = || attached.map(str::to_owned).or_else(|| words.next()).unwrap_or_default();
        match flag {
            // It also names the keys, unless an argument does.
            "--before-delete" if restores_keys && !matches.contains_id("name") => {
                kept.push(value())
            }
            "--before-delete" | "--timeline" | "--password" | "--auth-jwt-token" => drop(value()),
            "--user" => {
                kept.push(format!("--user={}", value().split(':').next().unwrap_or_default()))
            }
            "--prefix" if !restores_keys => {}
            _ => kept.push(word),
        }
    }
    format!("{} {point}", Vec::from_iter(kept.iter().map(|word| quoted(word))).join(" "))
}

/// Chooses the recovery point and prints it.
pub(super) fn choose<'a>(
    repository: &'a Repository,
    catalog: &'a Catalog,
    matches: &ArgMatches,
) -> Result<RestorePlan<'a>, String> {
    let target = target(matches);
    let plan = RestorePlan::choose(repository, catalog, &target, until(matches));
    let plan = plan.map_err(|error| match error {
        RecoveryPointError::Several(deletions) => {
            deletions.list(|point| command_with(matches, point))
        }
        error => error.to_string(),
    })?;
    let RestorePlan { point, time, later_revisions: later, .. } = &plan;
    let revision = point.revision;
    let plural = if *later == 1 { "" } else { "s" };
    eprintln!(
        "Recovery point: {time}, {}, revision {revision}. Leaves out {later} later saved revision{plural}.",
        age(*time, UtcTime::now())
    );
    plan.deletion.iter().for_each(|deletion| eprintln!("{deletion}"));
    if *plan.until() != Until::Backup {
        let base = point.base.time;
        eprintln!(
            "restoring revision {revision}: from the full backup of {base} and the change log"
        );
    }
    Ok(plan)
}

/// Like [`RestorePlan::write`], and warns of each damaged backup. With `room`, it keeps a reserve on the disk.
pub(super) fn write(
    plan: &mut RestorePlan<'_>,
    dir: &Path,
    mut room: Option<Room>,
) -> Result<(PathBuf, Option<String>), String> {
    let mut progress = Progress::new("reading the backup", Unit::Bytes);
    let mut done = 0;
    let written = plan.write_in_steps(dir, &mut |bytes| {
        done += bytes;
        progress.set(done, 0);
        let taken = room.as_mut().map_or(Ok(()), |room| room.take(bytes));
        taken.map_err(|error| std::io::Error::other(lacks_room(error)))
    });
    drop(progress);
    for problem in &plan.bypassed {
        eprintln!("warning: {problem}; taking an older backup and the change log instead");
    }
    written.map_err(|error| error.to_string())
}

pub(crate) fn age(time: UtcTime, now: UtcTime) -> String {
    let seconds = time.distance(now).as_secs();
    let units = [("days", 86_400), ("h", 3600), ("min", 60)];
    let (unit, length) =
        units.into_iter().find(|(_, length)| seconds >= 2 * length).unwrap_or(("s", 1));
    let side = if time > now { "ahead of this clock" } else { "ago" };
    format!("{} {unit} {side}", seconds / length)
}
