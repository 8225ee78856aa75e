//! Tells what comes back, and what does not.

use std::collections::BTreeMap;

use kelson_kubernetes::Value;
use kelson_report::text::shown;

use super::plan::{Fate, Plan};
use super::request::Request;
use crate::tools::out;

/// Objects that are named in one list. The others are counted.
const NAMED_MAX: usize = 100;

/// Each on a line of its own.
pub(super) fn listed(mut lines: Vec<String>) -> String {
    let count = lines.len();
    if count > NAMED_MAX {
        lines.truncate(NAMED_MAX);
        lines.push(format!("and {} more", count - NAMED_MAX));
    }
    lines.iter().map(|line| format!("\n  {line}")).collect()
}

/// A line for each write, in their order.
pub(super) fn print_writes(plan: &Plan<'_>, request: &Request<'_>) {
    for (id, fate) in plan.writes() {
        let verb = match fate {
            _ if request.speaks_of_keys => "",
            Fate::Changed => "revert   ",
            Fate::Replacing => "replace  ",
            _ => "restore  ",
        };
        out(&format!("{verb}{}\n", plan.snapshot.title(id, request)));
    }
}

/// Prints the numbers.
pub(super) fn print_counts(plan: &Plan<'_>, request: &Request<'_>) {
    let snapshot = plan.snapshot;
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    let mut others: BTreeMap<&str, usize> = BTreeMap::new();
    for (&id, fate) in &plan.fates {
        let remark = match fate {
            Fate::Missing | Fate::Changed | Fate::Replacing => {
                let kind = [snapshot.kind(id), snapshot.resource(id).0]
                    .into_iter()
                    .find(|it| !it.is_empty());
                *kinds.entry(shown(kind.unwrap_or("other keys").as_bytes())).or_default() += 1;
                continue;
            }
            Fate::Exists
                if !request.reverts && request.speaks_of_keys && snapshot.roots.contains(&id) =>
            {
                "exist and stay as they are; --overwrite replaces them"
            }
            Fate::Exists if !request.reverts && snapshot.roots.contains(&id) => {
                "exist and stay as they are; to undo a change, add a --to-revision from `kelson history`"
            }
            Fate::Exists => "exist and stay as they are",
            Fate::Obsolete => {
                "stay deleted, because they were terminating, or their owners have deleted them"
            }
            Fate::Orphaned => "stay deleted, because their owners were recreated",
            Fate::Expired => "stay deleted, because their leases have ended",
            Fate::Recreated | Fate::Blocked(_) => continue,
        };
        *others.entry(remark).or_default() += 1;
    }
    if !kinds.is_empty() {
        let rows = kinds.iter().map(|(kind, count)| [kind.clone(), count.to_string()]);
        let titles = ["KIND", "COUNT"].map(str::to_owned);
        out(&kelson_report::text::columns(std::iter::once(titles).chain(rows), &[1]));
    }
    let verb = if request.is_dry { "would restore" } else { "restored" };
    let noun = if request.speaks_of_keys { "keys" } else { "objects" };
    out(&format!("{verb} {} of {} {noun}\n", kinds.values().sum::<usize>(), plan.fates.len()));
    let replaced = plan.writes().filter(|it| *it.1 == Fate::Replacing).map(|it| it.0);
    for claim in replaced.filter(|id| snapshot.resource(*id).0 == "persistentvolumeclaims") {
        let title = snapshot.title(claim, request);
        out(&format!(
            "a running pod keeps the volume that it has mounted: delete those that use {title}\n"
        ));
    }
    others.iter().for_each(|(remark, count)| out(&format!("{count} {remark}\n")));
}

/// A text for each reason why the plan is not back as a whole. `command` repeats it.
pub(super) fn problems(plan: &Plan<'_>, request: &Request<'_>, command: &str) -> Vec<String> {
    let snapshot = plan.snapshot;
    let title = |id| snapshot.title(id, request);
    let mut recreated = Vec::new();
    let mut blocked = Vec::new();
    for &id in plan.order.iter().rev() {
        let is_named = snapshot.roots.contains(&id);
        match &plan.fates[&id] {
            Fate::Recreated if *snapshot.value(id) == Value::Opaque => {
                recreated.push(format!(
                    "{} (or has changed it after an earlier undo: it is encrypted)",
                    title(id)
                ));
            }
            Fate::Recreated => recreated.push(title(id)),
            Fate::Blocked(reason) => blocked.push(format!("{}: {reason}", title(id))),
            Fate::Obsolete if is_named => {
                blocked.push(format!("{}: it was terminating at the recovery point", title(id)))
            }
            Fate::Expired if is_named => {
                blocked.push(format!("{}: its lease has ended", title(id)))
            }
            _ => {}
        }
    }
    let mut problems = Vec::new();
    if !blocked.is_empty() {
        let count = blocked.len();
        problems.push(format!(
            "{count} of {} objects cannot be brought back:{}",
            plan.fates.len(),
            listed(blocked)
        ));
    }
    if !recreated.is_empty() {
        problems.push(format!(
            "somebody has recreated these, so the old ones are not back:{}\nTo replace the new ones, pause the tool \
             that has made them, and run: {command} --to-revision {} --overwrite",
            listed(recreated),
            request.revision
        ));
    }
    if !plan.lost_volumes.is_empty() {
        problems.push(format!(
            "these claims will not find their data, which are in no backup:{}\nIf the disk of a deleted volume still exists, \
             undo persistentvolume/NAME too. For an empty one, delete the claim",
            listed(plan.lost_volumes.iter().map(|(id, loss)| format!("{}: {loss}", title(*id))).collect())
        ));
    }
    problems
}
