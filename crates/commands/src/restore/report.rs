//! Tells what is going to be written, and afterwards what is back and what is not.

use std::collections::BTreeMap;

use kelson_kubernetes::Value;
use kelson_report::text::{quoted, shown};

use super::check::{Fate, Refusal, Warning};
use super::diff::diff;
use super::listing::{Nearby, Row};
use super::live::Live;
use super::plan::Plan;
use super::request::Request;
use super::saved::Id;
use super::selection::{Doubt, Role};

/// Lines of one list, outside a dry run. The others are counted.
const NAMED_MAX: usize = 100;
/// The same for what is not restored, where that is no failure.
const ASIDE_MAX: usize = 20;

/// Each on a line of its own.
fn listed(mut lines: Vec<String>, most: usize) -> String {
    let count = lines.len();
    if count > most {
        lines.truncate(most);
        lines.push(format!("and {} more", count - most));
    }
    lines.iter().map(|line| format!("\n  {line}")).collect()
}

fn with_commands(rows: &[Row]) -> Vec<String> {
    rows.iter().map(|row| format!("{}: {}", row.deleted, row.command)).collect()
}

/// The plan: a line for each write with the diff of what it overwrites, what is left out, and what is not selected.
pub(super) fn plan(
    live: &Live<'_>,
    plan: &Plan<'_>,
    nearby: &Nearby,
    request: &Request<'_>,
) -> Result<String, String> {
    let saved = plan.saved;
    let limit = |most| if request.is_dry { usize::MAX } else { most };
    let mut text = String::new();
    let mut counts = [0, 0];
    let mut left_out: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for &id in &plan.order {
        let fate = &plan.fates[id];
        let verb = match fate {
            Fate::Create => "restore  ",
            Fate::Revert => "revert   ",
            Fate::Replace => "replace  ",
            Fate::Resume => "resume   ",
            Fate::Wait => "later    ",
            Fate::LeftOut(reason) => {
                left_out.entry(reason).or_default().push(saved.title(id));
                continue;
            }
            _ => continue,
        };
        // Many creations must not push an overwrite out of the list.
        let overwrites = *fate != Fate::Wait && plan.seen.contains_key(&id);
        counts[usize::from(overwrites)] += 1;
        if counts[usize::from(overwrites)] > limit(NAMED_MAX) {
            continue;
        }
        let verb = if request.speaks_of_keys { "" } else { verb };
        let remark = if *fate == Fate::Wait { ", when the old pods are gone" } else { "" };
        text += &format!("{verb}{}{remark}\n", saved.title(id));
        if overwrites
            && let Some(now) =
                live.get(std::slice::from_ref(&saved.items[id].key), false)?.pop().flatten()
            && let Some(value) = saved.bytes(id)?
        {
            // A revert keeps the status, so that is no part of its diff.
            let reverted =
                kelson_kubernetes::reverted(&value, &now.value).filter(|_| *fate == Fate::Revert);
            text += &diff(&now.value, &reverted.unwrap_or(value), saved.kind(id) == "Secret");
        }
    }
    let more: usize = counts.iter().map(|count| count.saturating_sub(limit(NAMED_MAX))).sum();
    if more > 0 {
        text += &format!("and {more} more; --dry-run prints the whole list\n");
    }
    for (reason, titles) in left_out {
        text += &format!("Left out, because {reason}:{}\n", listed(titles, limit(ASIDE_MAX)));
    }
    if !nearby.rows.is_empty() {
        let lines = listed(with_commands(&nearby.rows), limit(ASIDE_MAX));
        text += &format!("Other deletions of that time, which are not selected:{lines}\n");
    }
    if let Some(revision) = nearby.compacted {
        text += &format!(
            "The revisions up to {revision} are compacted, so earlier deletions cannot be listed.\n"
        );
    }
    for (&id, warning) in &plan.warnings {
        if let Warning::Note(note) = warning {
            text += &format!("Note on {}: {note}.\n", saved.title(id));
        }
    }
    Ok(text)
}

/// The numbers. What is left out does not count.
pub(super) fn counts(plan: &Plan<'_>, request: &Request<'_>) -> String {
    let saved = plan.saved;
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    let is_written = |id: &Id| plan.fates[*id].is_written() || plan.fates[*id] == Fate::Wait;
    for id in saved.ids().filter(is_written) {
        let kind = [saved.kind(id), saved.resource(id).0].into_iter().find(|it| !it.is_empty());
        *kinds.entry(shown(kind.unwrap_or("other keys").as_bytes())).or_default() += 1;
    }
    let mut text = String::new();
    if saved.ids().filter(is_written).any(|id| saved.parts(id).is_some()) {
        let rows = kinds.iter().map(|(kind, count)| [kind.clone(), count.to_string()]);
        let titles = ["KIND", "COUNT"].map(str::to_owned);
        text += &kelson_report::text::columns(std::iter::once(titles).chain(rows), &[1]);
    }
    let verb = if request.is_dry { "would restore" } else { "restored" };
    let noun = if request.speaks_of_keys { "keys" } else { "objects" };
    let total =
        plan.fates.iter().filter(|it| !matches!(it, Fate::LeftOut(_) | Fate::Unrelated)).count();
    text += &format!("{verb} {} of {total} {noun}\n", kinds.values().sum::<usize>());
    match plan.fates.iter().filter(|fate| **fate == Fate::Exists).count() {
        0 => text,
        count => text + &format!("{count} exist and stay as they are\n"),
    }
}

/// The reason for a refusal, and the commands that overcome it.
fn explain(plan: &Plan<'_>, id: Id, refusal: &Refusal, request: &Request<'_>) -> String {
    let saved = plan.saved;
    let item = &saved.items[id];
    let Request { flags, point, .. } = request;
    let undo = format!("kelson undo {}", saved.layout.words(&item.key, saved.kind(id)));
    match refusal {
        Refusal::Because(reason) => reason.clone(),
        // A plain repetition would have two deletions to choose from, so the command names the interval.
        Refusal::Dependent(dependent) => format!(
            "it was recreated, and Kubernetes would delete {dependent} together with the new \
             object. To replace the new object, delete it with `kubectl delete \
             --cascade=orphan`, and run: {}",
            request.command
        ),
        Refusal::Claims(names) => {
            let words = names.iter().map(|name| {
                quoted(&format!("persistentvolumeclaim/{}", shown(name.as_bytes()))).into_owned()
            });
            format!(
                "claims of its pods are deleted, so its pods would start with empty volumes. \
                 Create new claims with the same names, or restore the claims too: {undo} \
                 {}{point}{flags}",
                Vec::from_iter(words).join(" ")
            )
        }
        Refusal::Doubt(Doubt::Several(revisions)) => {
            let commands =
                revisions.iter().map(|it| format!("\n    {undo} --since {it} --until {it}{flags}"));
            format!(
                "different objects with this name were deleted. Choose one of these deletions, \
                 listed oldest first:{}",
                String::from_iter(commands)
            )
        }
        Refusal::Doubt(Doubt::MaybeMarked(revision)) => format!(
            "it was changed before it was removed. A finalizer or `helm uninstall` begins a \
             deletion with such a change, but encryption at rest hides what was changed. \
             Choose:\n    before the change: {undo} --to-revision {}{flags}\
             \n    its last version: {undo} --to-revision {}{flags}",
            (revision - 1).max(saved.index.first),
            item.selected.version
        ),
        Refusal::Doubt(Doubt::DeletedAgain) => {
            format!(
                "it existed again after this deletion, and was deleted again. For its last \
                 version: {undo}{flags}"
            )
        }
    }
}

/// A text for each reason why not everything that is selected has its saved content.
pub(super) fn problems(plan: &Plan<'_>, nearby: &Nearby, request: &Request<'_>) -> Vec<String> {
    let saved = plan.saved;
    let mut conflicts = Vec::new();
    let mut refusals = Vec::new();
    let mut ids = Vec::from_iter(plan.order.iter().rev().copied());
    ids.sort_by_key(|id| saved.items[*id].selected.role == Role::Linked);
    for id in ids {
        match &plan.fates[id] {
            Fate::Conflict(reason) if *saved.value(id) == Value::Opaque => conflicts.push(format!(
                "{}: {reason}, as far as can be determined for an encrypted object",
                saved.title(id)
            )),
            Fate::Conflict(reason) => conflicts.push(format!("{}: {reason}", saved.title(id))),
            Fate::Refused(refusal) => {
                refusals.push(format!(
                    "{}: {}",
                    saved.title(id),
                    explain(plan, id, refusal, request)
                ));
            }
            _ => {}
        }
    }
    let losses = Vec::from_iter(plan.warnings.iter().filter_map(|(id, warning)| match warning {
        Warning::Data(loss) => Some(format!("{}: {loss}", saved.title(*id))),
        Warning::Note(_) => None,
    }));
    let stopped = if request.are_controllers_stopped { " --controllers-stopped" } else { "" };
    let overwrite = format!(
        "\nTo see the differences, add --overwrite --dry-run. To overwrite them, pause the tool that has written them, \
         and run: {}{stopped} --overwrite",
        request.command
    );
    let all = [
        ("these cannot be restored", refusals, ""),
        ("these exist with different content, and are left unchanged", conflicts, &overwrite),
        (
            "these claims may not find their data, because volume contents are not in the backups",
            losses,
            "",
        ),
        (
            "encryption at rest hides whether these were deleted as dependents of a named object, so they stay deleted",
            with_commands(&nearby.possible_dependents),
            "",
        ),
    ];
    let found = all.into_iter().filter(|(_, lines, _)| !lines.is_empty());
    found
        .map(|(title, lines, advice)| format!("{title}:{}{advice}", listed(lines, NAMED_MAX)))
        .collect()
}
