//! `--skip-damaged` of `recover` and `export`: copies the readable data of a damaged member, and
//! lists the data that is missing from the copy.

use std::path::Path;

use kelson_member::Losses;
use kelson_raft::StartError;

use crate::common::progress::report_io;

/// Makes a member in `copy` of what can be read in `dir`. The lost and outdated keys go to standard output, one in each line,
/// and all else to standard error. Returns `None` if nothing has to be skipped.
pub(crate) fn salvage(dir: &Path, copy: &Path) -> Result<Option<Losses>, StartError> {
    let Some(losses) = report_io(|| kelson_member::salvage(dir, copy))? else {
        eprintln!("Nothing has to be skipped.");
        return Ok(None);
    };
    let Losses {
        damage, keys, unknown_changes, revisions, entries, outdated, log_ends_after, ..
    } = &losses;
    damage.iter().for_each(|damage| eprintln!("damaged: {damage}"));
    eprintln!("Keys whose values are lost, and which are left out: {}", keys.len());
    keys.iter()
        .for_each(|key| crate::common::print::out(&format!("lost: {}\n", key.escape_ascii())));
    if *unknown_changes > 0 {
        let place = |(after, before): &(i64, Option<i64>)| match before {
            Some(before) => format!("between revisions {after} and {before}"),
            None => format!("after revision {after}"),
        };
        eprintln!(
            "Changes to unknown keys are lost: at least {unknown_changes}, {}. Those keys now \
             have an earlier value, or are missing.",
            revisions
                .iter()
                .map(place)
                .reduce(|all, next| format!("{all}, {next}"))
                .as_deref()
                .unwrap_or("at unknown revisions")
        );
    }
    if let Some((first, last)) = entries.clone().map(std::ops::RangeInclusive::into_inner) {
        eprintln!(
            "Log entry {first} is missing, so the replay stops before it. All writes of entries {first} to \
             {last} are lost. The keys that a missing entry wrote are unknown."
        );
    }
    if !outdated.is_empty() {
        eprintln!("Keys that may lack their last writes: {}", outdated.len());
    }
    for (key, end) in outdated {
        let to = if end.is_empty() { "" } else { " to " };
        crate::common::print::out(&format!(
            "outdated: {}{to}{}\n",
            key.escape_ascii(),
            end.escape_ascii()
        ));
    }
    if let Some(index) = log_ends_after {
        eprintln!(
            "Any write after log entry {index} would be lost: the log is damaged, and no later entry can be read."
        );
    }
    eprintln!("The history of the keys is compacted.");
    if losses.has_window {
        eprintln!(
            "warning: etcd's files of the rollback window are current: start the old binary instead, unless it \
             has failed on them"
        );
    }
    Ok(Some(losses))
}
