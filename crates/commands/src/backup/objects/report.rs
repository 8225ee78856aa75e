//! Tells what has come back, and what cannot.

use std::collections::{BTreeMap, BTreeSet};

use kelson_backup::kubernetes::Value;

use super::saved::Id;
use super::write::{Fate, Writer, present};
use crate::tools::out;

/// Objects that are named with their problem. The others are counted.
const NAMED_MAX: usize = 20;

/// Prints the result. `roots` are the objects that the user has named.
pub(super) fn print(
    writer: &Writer<'_, '_>,
    chosen: &BTreeSet<Id>,
    roots: &BTreeSet<Id>,
    is_dry: bool,
) -> Result<(), String> {
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    let mut others: BTreeMap<&str, usize> = BTreeMap::new();
    let mut problems = Vec::new();
    for id in chosen {
        let saved = &writer.snapshot.objects[*id];
        let key = saved.key.escape_ascii();
        let mut count = |remark| *others.entry(remark).or_default() += 1;
        match &writer.fates[id] {
            Fate::Missing if is_dry => {
                out(&format!("{key}\n"));
                *kinds.entry(saved.kind()).or_default() += 1;
            }
            Fate::Exists if writer.written.contains(id) => {
                *kinds.entry(saved.kind()).or_default() += 1
            }
            Fate::Missing => problems.push(format!("{key}: Kubernetes deletes it again")),
            Fate::Blocked(reason) => problems.push(format!("{key}: {reason}")),
            Fate::Exists | Fate::Replaced if roots == chosen => {
                count("exist and stay as they are; --overwrite replaces them");
            }
            Fate::Exists => count("exist and stay as they are"),
            Fate::Replaced => count("were recreated, with another UID, and stay as they are"),
            Fate::Obsolete if roots.contains(id) => problems.push(format!(
                "{key}: it was terminating at the recovery point, or its owner was recreated"
            )),
            Fate::Obsolete => {
                count("stay deleted, because they were terminating or their owners were recreated");
            }
            Fate::Expired if roots.contains(id) => {
                problems.push(format!("{key}: its lease has ended"))
            }
            Fate::Expired => count("stay deleted, because their leases have ended"),
        }
    }
    let width = kinds.keys().map(|kind| kind.len()).max().unwrap_or(0).max("KIND".len());
    if !kinds.is_empty() {
        out(&format!("{:<width$}  COUNT\n", "KIND"));
    }
    for (kind, count) in &kinds {
        out(&format!("{:<width$}  {count:>5}\n", kind.escape_default().to_string()));
    }
    let verb = if is_dry { "would restore" } else { "restored" };
    out(&format!("{verb} {} of {} keys\n", kinds.values().sum::<usize>(), chosen.len()));
    others.iter().for_each(|(remark, count)| out(&format!("{count} {remark}\n")));
    warn_of_volumes(writer, chosen)?;
    if problems.is_empty() {
        return Ok(());
    }
    let count = problems.len();
    if count > NAMED_MAX {
        problems.truncate(NAMED_MAX);
        problems.push(format!("and {} more", count - NAMED_MAX));
    }
    Err(format!(
        "{count} of {} objects cannot be brought back:\n  {}",
        chosen.len(),
        problems.join("\n  ")
    ))
}

/// A deleted volume is not restored, because its object would name a missing disk.
fn warn_of_volumes(writer: &Writer<'_, '_>, chosen: &BTreeSet<Id>) -> Result<(), String> {
    let Writer { live, snapshot, .. } = writer;
    let of_resource = |resource| {
        (0..snapshot.objects.len()).filter(move |id| snapshot.objects[*id].resource() == resource)
    };
    let claims =
        Vec::from_iter(of_resource("persistentvolumeclaims").filter(|id| chosen.contains(id)));
    if claims.is_empty() {
        return Ok(());
    }
    let volumes = Vec::from_iter(of_resource("persistentvolumes"));
    for (id, present) in volumes.iter().zip(present(live, snapshot, &volumes)?) {
        let saved = &snapshot.objects[*id];
        let name = saved.parts().map_or("", |parts| parts.name);
        let claims = || claims.iter().map(|id| &snapshot.objects[*id]);
        let has_it =
            |value: &Value| value.object().is_some_and(|it| it.bound_to.as_deref() == Some(name));
        let claim = claims().find(|claim| has_it(&claim.value));
        let bound_to = |value: &Value| value.object().and_then(|volume| volume.bound_to.clone());
        let fate = match present.map(|present| present.value) {
            None => "was deleted",
            Some(value) if value.is_terminating() => "is being deleted",
            Some(value)
                if bound_to(&value).is_some_and(|uid| Some(uid) != bound_to(&saved.value)) =>
            {
                "has another claim now"
            }
            Some(_) => continue,
        };
        let whose = match claim {
            Some(claim) => format!("of {}", claim.key.escape_ascii()),
            None if claims().any(|claim| claim.is_opaque()) => {
                "(perhaps of an encrypted claim)".to_owned()
            }
            None => continue,
        };
        eprintln!(
            "warning: the volume {} {whose} {fate}, and its contents cannot be brought back: restore them \
             from a snapshot of the volume, or delete the claim for an empty one",
            name.escape_default()
        );
    }
    eprintln!(
        "note: the contents of volumes are in no backup; a claim finds them only if its volume was retained"
    );
    Ok(())
}
