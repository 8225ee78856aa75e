//! Reads the flags that choose a recovery point, and tells the user which one that is.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use kelson_backup::changes::Catalog;
use kelson_backup::{Repository, RestorePlan, Until, UtcTime};
use kelson_storage::Position;

use super::target;

fn until(matches: &ArgMatches) -> Until {
    if let Some(&revision) = matches.get_one("to-revision") {
        let entry = matches.try_get_one("to-entry").ok().flatten().copied().unwrap_or(0);
        Until::Position(Position { revision, entry })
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

/// Chooses the recovery point and prints it.
pub(super) fn choose<'a>(
    repository: &'a Repository,
    catalog: &'a Catalog,
    matches: &ArgMatches,
) -> Result<RestorePlan<'a>, String> {
    let target = target(matches);
    let plan = RestorePlan::choose(repository, catalog, &target, until(matches));
    let plan = plan.map_err(|error| error.to_string())?;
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

/// Like [`RestorePlan::write`], and warns of each damaged backup.
pub(super) fn write(
    plan: &mut RestorePlan<'_>,
    dir: &Path,
) -> Result<(PathBuf, Option<String>), String> {
    let written = plan.write(dir);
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
