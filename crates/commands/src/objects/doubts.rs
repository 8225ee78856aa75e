//! Objects that are missing, and that the user may have meant too. They are named, and never written on a guess.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use kelson_kubernetes::Value;
use kelson_report::text::{quoted, shown};

use super::deletions::Deletions;
use super::index::{Deletion, PAUSE_MAX};
use super::plan::{BATCH_OBJECTS, Fate, Plan};
use super::report::listed;
use super::request::Request;
use super::saved::Id;
use crate::live::Live;

/// How long before the recovery point a deletion in a namespace may be of the same accident. Unit: seconds.
pub(crate) const SHORTLY: u64 = 300;

/// A text for each kind of doubt.
pub(super) fn find(
    live: &Live<'_>,
    deletions: &Deletions<'_>,
    plan: &Plan<'_>,
    request: &Request<'_>,
) -> Result<Vec<String>, String> {
    let earlier = deleted_before(live, deletions, plan, request)?;
    Ok(earlier.into_iter().chain(hidden_dependents(live, deletions, plan, request)?).collect())
}

fn missing<T>(live: &Live<'_>, all: Vec<T>, key: impl Fn(&T) -> Bytes) -> Result<Vec<T>, String> {
    let mut found = Vec::new();
    for chunk in all.chunks(BATCH_OBJECTS) {
        found.extend(live.get(&Vec::from_iter(chunk.iter().map(&key)), true)?);
    }
    Ok(all.into_iter().zip(found).filter(|it| it.1.is_none()).map(|it| it.0).collect())
}

/// `kubectl delete -f` and `helm uninstall` delete objects before their namespace.
fn deleted_before(
    live: &Live<'_>,
    deletions: &Deletions<'_>,
    plan: &Plan<'_>,
    request: &Request<'_>,
) -> Result<Option<String>, String> {
    let layout = deletions.layout;
    let named = layout.parse(request.key).filter(|key| key.is_namespace() && !request.is_prefix);
    let Some(namespace) = named else { return Ok(None) };
    let mut earlier = deletions.ownerless_in(namespace.name);
    let mut seen = HashSet::new();
    earlier.reverse();
    earlier.retain(|it| {
        let is_back =
            plan.snapshot.find(&it.key).is_some_and(|id| !plan.snapshot.value(id).is_terminating());
        it.began <= request.revision
            && !is_back
            && !deletions.index.clock.are_apart(it.began, request.revision + 1, SHORTLY)
            && seen.insert(&it.key)
    });
    let earlier = missing(live, earlier, |it| Bytes::copy_from_slice(&it.key))?;
    let Some(first) = earlier.last() else { return Ok(None) };
    let names = earlier.iter().rev().map(|it| match request.speaks_of_keys {
        true => shown(&it.key),
        false => layout.title(&it.key, &it.object.kind),
    });
    Ok(Some(format!(
        "these were deleted in the namespace shortly before the recovery point, and stay deleted:{}\nTo bring them \
         back too: {} --to-revision {}",
        listed(names.collect()),
        command(plan, request),
        first.began - 1
    )))
}

/// A claim that is deleted before its pod stays terminating until that is gone. Its StatefulSet would make an empty one.
pub(super) fn terminating_claims(
    deletions: &Deletions<'_>,
    plan: &Plan<'_>,
    request: &Request<'_>,
) -> Option<String> {
    let snapshot = plan.snapshot;
    let mounted = plan.writes().flat_map(|(id, _)| snapshot.claims_of(id));
    let claims: BTreeSet<Id> = mounted.filter(|id| snapshot.value(*id).is_terminating()).collect();
    if claims.is_empty() {
        return None;
    }
    let is_own = |it: &&Deletion| {
        !it.is_open
            && it.began <= request.revision
            && it.ended.is_none_or(|ended| ended > request.revision)
            && snapshot.find(&it.key).is_some_and(|id| claims.contains(&id))
    };
    let earlier = match deletions.all().find(is_own) {
        Some(first) => format!("{} --to-revision {}", command(plan, request), first.began - 1),
        None => "choose an earlier recovery point".to_owned(),
    };
    Some(format!(
        "these claims of its pods are terminating at the recovery point, so that empty ones may take their place:{}\nTo \
         bring them back too: {earlier}\nWithout them, the point is --to-revision {}",
        listed(claims.iter().map(|id| snapshot.title(*id, request)).collect()),
        request.revision
    ))
}

/// The user's command without its recovery point.
pub(super) fn command(plan: &Plan<'_>, request: &Request<'_>) -> String {
    let stopped = if request.are_controllers_stopped { " --controllers-stopped" } else { "" };
    let flags = [request.flags, stopped].concat();
    if request.speaks_of_keys {
        let prefix = if request.is_prefix { " --prefix" } else { "" };
        return format!(
            "kelson backup restore-keys {}{prefix}{flags}",
            quoted(&shown(request.key))
        );
    }
    let kind = plan.snapshot.find(request.key).map_or("", |id| plan.snapshot.kind(id));
    format!("kelson undo {}{flags}", plan.snapshot.layout.words(request.key, kind))
}

/// Encryption hides the owners of an object. In a namespace that comes back, all objects are certain anyway.
fn hidden_dependents(
    live: &Live<'_>,
    deletions: &Deletions<'_>,
    plan: &Plan<'_>,
    request: &Request<'_>,
) -> Result<Option<String>, String> {
    let snapshot = plan.snapshot;
    let may_own = |id: &Id| {
        matches!(plan.fates[id], Fate::Missing | Fate::Replacing)
            && !matches!(snapshot.resource(*id).0, "configmaps" | "namespaces" | "secrets")
    };
    let Some(&root) = snapshot.roots.iter().find(|id| may_own(id)) else { return Ok(None) };
    let is_namespaced = snapshot.containers[root][0].is_some();
    // The history may end before the deletions.
    let later = || deletions.all().filter(|it| it.began > request.revision);
    let own = later().find(|it| request.names(&it.key));
    let are_apart = |earlier, later| deletions.index.clock.are_apart(earlier, later, PAUSE_MAX);
    let unrelated = later().filter(|it| {
        own.is_some_and(|own| {
            it.ended.is_some_and(|ended| ended < own.began)
                || own.ended.is_some_and(|ended| are_apart(ended, it.began))
        })
    });
    let unrelated: HashSet<&[u8]> = unrelated.map(|it| &it.key[..]).collect();
    let candidates = snapshot.ids().filter(|id| {
        *snapshot.value(*id) == Value::Opaque
            && !plan.fates.contains_key(id)
            && !snapshot.resource(*id).is_transient()
            && (!is_namespaced || snapshot.containers[*id][0].is_some())
            && !unrelated.contains(&snapshot.objects[*id].key[..])
    });
    let candidates = missing(live, candidates.collect(), |id| snapshot.objects[*id].key.clone())?;
    let Some(&first) = candidates.first() else { return Ok(None) };
    Ok(Some(format!(
        "encryption at rest hides whether these were deleted with it, so they stay deleted:{}\nTo bring one back: \
         kelson undo {}{} --to-revision {}",
        listed(candidates.iter().map(|id| snapshot.title(*id, request)).collect()),
        snapshot.layout.words(&snapshot.objects[first].key, ""),
        request.flags,
        request.revision
    )))
}
