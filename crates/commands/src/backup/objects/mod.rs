//! `kelson backup restore-keys` for objects of Kubernetes: brings them back with all that was deleted with them,
//! while the controllers run. It keeps no state of its own, so it can be interrupted and repeated.
//!
//! `saved` finds the objects, `order` sorts them, `write` decides on each and writes it, and `report` tells the result.

mod order;
mod report;
mod saved;
mod write;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::kubernetes::Value;
use kelson_backup::{RestorePlan, Until};
use kelson_storage::etcd::Database;

use super::live::Live;
use order::Wave;
use saved::{Id, Snapshot, Values};
use write::{Fate, Present, Writer, present};

/// How often an object is written that Kubernetes deletes again, as it does if an encrypted owner came too late.
const ATTEMPTS: usize = 3;
/// The namespace controller begins 5 s after it has heard of a deletion, and a pass over all resources takes seconds.
const NAMESPACE_CONTROLLER: Duration = Duration::from_secs(10);

/// What the user has asked for.
pub(super) struct Request<'a> {
    pub(super) name: &'a [u8],
    pub(super) is_prefix: bool,
    pub(super) overwrites: bool,
    pub(super) is_dry: bool,
    pub(super) work_dir: &'a Path,
}

impl Request<'_> {
    pub(super) fn names(&self, key: &[u8]) -> bool {
        key == self.name || self.is_prefix && key.starts_with(self.name)
    }
}

/// Returns false, and does nothing, if none of the keys is an object of Kubernetes.
pub(super) fn restore(
    live: &mut Live<'_>,
    plan: &RestorePlan<'_>,
    database: &Database,
    request: &Request<'_>,
) -> Result<bool, Box<dyn Error>> {
    if !request.name.starts_with(b"/") || !has_objects(database, request)? {
        return Ok(false);
    }
    let snapshot = &Snapshot::read(database, request.name, request.is_prefix)?;
    let roots = Vec::from_iter(
        (0..snapshot.objects.len()).filter(|id| request.names(&snapshot.objects[*id].key)),
    );
    if roots.iter().all(|id| snapshot.objects[*id].value == Value::Other) {
        return Ok(false);
    }
    let chosen = choose(live, plan, snapshot, &roots, request)?;
    let roots = BTreeSet::from_iter(roots);
    let [early, late] = order::waves(snapshot, &chosen);
    let all = [early.clone(), late].concat();
    let mut writer = Writer {
        overwritten: if request.overwrites { roots.clone() } else { BTreeSet::new() },
        closed: closed_namespaces(live, snapshot, &chosen, request)?,
        addresses: addresses(live, snapshot, &chosen)?,
        // Objects that own each other would each wait for the other.
        fates: BTreeMap::from_iter(chosen.iter().map(|id| (*id, Fate::Missing))),
        written: BTreeSet::new(),
        live,
        snapshot,
    };
    // Contents are decided before their namespace, which may turn out to be blocked.
    writer.pass(&all, None)?;
    writer.closed.retain(|id| writer.fates[id] == Fate::Missing);
    if writer.pass(&all, None)? > 0 && !request.is_dry {
        let values = Values::read(database, snapshot, &chosen, request.work_dir)?;
        write_all(&mut writer, &early, &all, &values)
            .map_err(|error| format!("{error}; repeat the command to complete the restore"))?;
    }
    report::print(&writer, &chosen, &roots, request.is_dry)?;
    Ok(true)
}

/// Spares other stores the index of all their keys.
fn has_objects(database: &Database, request: &Request<'_>) -> Result<bool, Box<dyn Error>> {
    let mut has_any = false;
    database.for_each_row::<Box<dyn Error>>(|row| {
        let KeyValue { key, value, .. } = KeyValue::decode(row.kv)?;
        has_any = has_any || request.names(&key) && Value::of(&value) != Value::Other;
        Ok(())
    })?;
    Ok(has_any)
}

/// Whether the cluster has had this object ever since the recovery point.
fn has_stayed(present: Option<&Present>, saved: &saved::Saved) -> bool {
    present.is_some_and(|it| it.created == saved.created && !it.value.is_terminating())
}

/// The named objects, and all that went with those that were deleted.
fn choose(
    live: &Live<'_>,
    plan: &RestorePlan<'_>,
    snapshot: &Snapshot,
    roots: &[Id],
    request: &Request<'_>,
) -> Result<BTreeSet<Id>, Box<dyn Error>> {
    let is_after_deletion = matches!(plan.until(), Until::BeforeDelete { .. });
    let mut deleted = Vec::new();
    for (&id, present) in roots.iter().zip(present(live, snapshot, roots)?) {
        let saved = &snapshot.objects[id];
        if let Some(since) =
            saved.value.object().and_then(|it| it.deleted_at).filter(|_| !request.is_prefix)
        {
            return Err(format!(
                "{0} is terminating at this recovery point, since {since}, and Kubernetes would delete it \
                 again: choose an earlier one, or --before-delete {0}",
                saved.key.escape_ascii()
            )
            .into());
        }
        let may_be_terminating =
            saved.is_opaque() && present.as_ref().is_some_and(|it| !it.is_same);
        if !has_stayed(present.as_ref(), saved)
            || may_be_terminating
            || is_after_deletion && !request.is_prefix
        {
            deleted.push(id);
        }
    }
    let mut chosen = snapshot.with_dependents(deleted.iter().copied());
    // Encryption hides the owners of an object. Its key and the time of its deletion have to tell.
    let owners = Vec::from_iter(chosen.iter().map(|id| &snapshot.objects[*id]).filter(|it| {
        it.parts()
            .and_then(|parts| parts.namespace_key())
            .and_then(|key| snapshot.find(key.as_bytes()))
            .is_none_or(|id| !chosen.contains(&id))
    }));
    let mut opaque = Vec::from_iter(
        (0..snapshot.objects.len())
            .filter(|id| snapshot.objects[*id].is_opaque() && !chosen.contains(id)),
    );
    if !opaque.is_empty() && owners.iter().any(|owner| !owner.is_namespace()) {
        let together = plan.deleted_with(&|key| request.names(key))?;
        opaque.retain(|id| {
            let saved = &snapshot.objects[*id];
            together.contains(&saved.key[..]) && owners.iter().any(|owner| owner.may_own(saved))
        });
        if let Some(first) = opaque.first().filter(|_| is_after_deletion) {
            return Err(format!(
                "encryption at rest hides the owners of {} objects that were deleted at the same time, such as {}: \
                 to bring them back too, give the key {} with --to-time and a time before the deletion, or exactly \
                 --to-revision {}",
                opaque.len(),
                snapshot.objects[*first].key.escape_ascii(),
                request.name.escape_ascii(),
                plan.point.revision
            )
            .into());
        }
        for id in &opaque {
            let key = snapshot.objects[*id].key.escape_ascii();
            eprintln!(
                "note: {key} is encrypted and was deleted at the same time, so it counts as a dependent"
            );
        }
        chosen.extend(snapshot.with_dependents(opaque));
    }
    chosen.extend(roots);
    Ok(chosen)
}

/// The chosen namespaces that are gone or terminating.
fn closed_namespaces(
    live: &Live<'_>,
    snapshot: &Snapshot,
    chosen: &BTreeSet<Id>,
    request: &Request<'_>,
) -> Result<BTreeSet<Id>, String> {
    let ids =
        Vec::from_iter(chosen.iter().copied().filter(|id| snapshot.objects[*id].is_namespace()));
    let mut closed = BTreeSet::new();
    for (&id, present) in ids.iter().zip(present(live, snapshot, &ids)?) {
        let saved = &snapshot.objects[id];
        let is_unknown = saved.is_opaque()
            && has_stayed(present.as_ref(), saved)
            && present.as_ref().is_some_and(|it| !it.is_same);
        if is_unknown && !request.overwrites {
            return Err(format!(
                "{} exists and has changed, and encryption at rest hides whether it is terminating: wait until it \
                 is gone, or add --overwrite to return it and all its objects to the recovery point",
                saved.key.escape_ascii()
            ));
        }
        if is_unknown || present.is_none_or(|it| it.value.is_terminating()) {
            closed.insert(id);
        }
    }
    Ok(closed)
}

/// Kubernetes may have given the addresses of deleted services to others.
fn addresses(
    live: &Live<'_>,
    snapshot: &Snapshot,
    chosen: &BTreeSet<Id>,
) -> Result<HashMap<String, Bytes>, String> {
    let keys = chosen.iter().filter_map(|id| snapshot.objects[*id].parts());
    let prefixes = BTreeSet::from_iter(
        keys.filter(|key| key.resource == "services/specs").map(|key| key.prefix),
    );
    let mut addresses = HashMap::new();
    for prefix in prefixes {
        live.list(&format!("{prefix}/services/specs/"), |kv| {
            let key = Bytes::copy_from_slice(&kv.key);
            let own = Value::of(&kv.value).object().map(|service| service.addresses.clone());
            addresses.extend(own.into_iter().flatten().map(|address| (address, key.clone())));
        })?;
    }
    Ok(addresses)
}

fn write_all(
    writer: &mut Writer<'_, '_>,
    early: &[Wave],
    all: &[Wave],
    values: &Values,
) -> Result<(), String> {
    let snapshot = writer.snapshot;
    let closed = Vec::from_iter(writer.closed.iter().copied());
    if end_deletions(writer, &closed)? {
        eprintln!("note: the namespace was still terminating; waiting for its controller to stop");
        sleep(NAMESPACE_CONTROLLER);
    }
    if !closed.is_empty() {
        write_until_all_stay(writer, early, values)?;
    }
    writer.closed.clear();
    write_until_all_stay(writer, all, values)?;
    // It may have been terminating at the recovery point, and only the controller can tell.
    if closed.iter().any(|id| snapshot.objects[*id].is_opaque()) {
        sleep(NAMESPACE_CONTROLLER);
        if writer.pass(all, None)? > 0 {
            eprintln!(
                "note: if the namespace was terminating at the recovery point, choose an earlier --to-time"
            );
        }
    }
    Ok(())
}

/// Removes the namespaces that are still terminating, but not their contents. Tells whether there was one.
fn end_deletions(writer: &Writer<'_, '_>, namespaces: &[Id]) -> Result<bool, String> {
    let mut has_ended = false;
    for &id in namespaces {
        while let Some(Some(present)) = present(writer.live, writer.snapshot, &[id])?.pop() {
            let saved = &writer.snapshot.objects[id];
            if !present.value.is_terminating() && !has_stayed(Some(&present), saved) {
                return Err(format!("{} was just recreated", saved.key.escape_ascii()));
            }
            has_ended |= writer.live.delete(&saved.key, present.modified)?;
        }
    }
    Ok(has_ended)
}

fn write_until_all_stay(
    writer: &mut Writer<'_, '_>,
    waves: &[Wave],
    values: &Values,
) -> Result<(), String> {
    for _ in 0..ATTEMPTS {
        if writer.pass(waves, Some(values))? == 0 {
            return Ok(());
        }
    }
    writer.pass(waves, None).map(drop)
}
