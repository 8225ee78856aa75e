//! Compares the objects at the recovery point with the cluster, and decides what becomes of each.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::UtcTime;
use kelson_kubernetes::{Address, DEFINITIONS, Value, differs_in_intent};
use kelson_report::text::shown;

use super::index::digest;
use super::order::dependents_first;
use super::pause::Pause;
use super::request::Request;
use super::saved::{Id, Snapshot, Version};
use crate::live::{Live, failure};

/// Objects of one transaction: half of what etcd allows by default.
pub(super) const BATCH_OBJECTS: usize = 64;

/// What becomes of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It is gone or terminating, and is written.
    Missing,
    /// It exists, and goes back to its earlier version.
    Changed,
    /// It is written over a newer object with its name.
    Replacing,
    /// The cluster has it.
    Exists,
    /// The cluster has a newer object with its name, which stays.
    Recreated,
    /// It stays deleted with its owner, which was recreated.
    Orphaned,
    /// It was terminating at the recovery point, or its owner has stayed and has deleted it.
    Obsolete,
    /// Its lease has ended.
    Expired,
    /// Why it cannot come back.
    Blocked(String),
}

impl Fate {
    pub(super) fn is_written(&self) -> bool {
        matches!(self, Self::Missing | Self::Changed | Self::Replacing)
    }

    fn is_return(&self) -> bool {
        matches!(self, Self::Missing | Self::Replacing)
    }
}

/// What the cluster has under the key of an object.
pub(super) enum Present {
    Nothing,
    /// The saved value.
    Unchanged,
    /// The flag tells whether it differs in more than its status.
    Other(Version, bool),
}

/// What the cluster has under the key of a saved version. An encrypted object shows no UID. But if its first version
/// is the saved one, an earlier undo has written that, and it is the same object.
pub(super) fn version_now(
    live: &Live<'_>,
    kv: &KeyValue,
    saved: &Version,
) -> Result<Version, String> {
    let now = Version::of(kv);
    if saved.value != Value::Opaque || kv.version == 1 || now.is_same_object(saved) {
        return Ok(now);
    }
    let first =
        RangeRequest { key: kv.key.clone(), revision: kv.create_revision, ..Default::default() };
    match live.range(first) {
        Ok(found) if found.kvs.iter().any(|first| digest(&first.value) == saved.digest) => {
            Ok(Version { created: saved.created, ..now })
        }
        Err(error) if !error.is(kelson_api::Error::Compacted) => {
            Err(failure("read", &kv.key, &error))
        }
        _ => Ok(now),
    }
}

/// Reads what the cluster has of some objects. Only the values of those that were written since are fetched.
pub(super) fn present(
    live: &Live<'_>,
    pause: &mut Pause,
    snapshot: &Snapshot<'_>,
    ids: impl IntoIterator<Item = Id>,
) -> Result<HashMap<Id, Present>, String> {
    let keys = |ids: &[Id]| Vec::from_iter(ids.iter().map(|id| snapshot.objects[*id].key.clone()));
    let mut all = HashMap::new();
    for ids in Vec::from_iter(ids).chunks(BATCH_OBJECTS) {
        pause.keep(live)?;
        let mut written = Vec::new();
        for (&id, kv) in ids.iter().zip(live.get(&keys(ids), true)?) {
            let saved = &snapshot.objects[id].version;
            match kv.map(|kv| (kv.create_revision, kv.mod_revision)) {
                None => drop(all.insert(id, Present::Nothing)),
                Some(found)
                    if found == (saved.created, saved.modified)
                        && !snapshot.roots.contains(&id) =>
                {
                    all.insert(id, Present::Unchanged);
                }
                Some(_) => written.push(id),
            }
        }
        for (&id, kv) in written.iter().zip(live.get(&keys(&written), false)?) {
            let saved = &snapshot.objects[id];
            let version =
                kv.as_ref().map(|kv| version_now(live, kv, &saved.version)).transpose()?;
            let present = match version.zip(kv.map(|kv| kv.value)) {
                None => Present::Nothing,
                Some((version, _)) if version.digest == saved.version.digest => Present::Unchanged,
                Some((version, value)) => {
                    let differs =
                        saved.bytes.as_ref().is_none_or(|it| differs_in_intent(it, &value));
                    Present::Other(version, differs)
                }
            };
            all.insert(id, present);
        }
    }
    Ok(all)
}

/// The objects that belong to the named ones, and their fates.
pub(super) struct Plan<'a> {
    pub(super) snapshot: &'a Snapshot<'a>,
    /// In the order of writing.
    pub(super) order: Vec<Id>,
    pub(super) fates: BTreeMap<Id, Fate>,
    /// Why each claim will not find its data.
    pub(super) lost_volumes: BTreeMap<Id, String>,
}

impl<'a> Plan<'a> {
    pub(super) fn make(
        live: &mut Live<'_>,
        pause: &mut Pause,
        snapshot: &'a Snapshot<'a>,
        request: &Request<'_>,
    ) -> Result<Self, String> {
        let chosen = choose(live, pause, snapshot, request)?;
        let order = dependents_first(snapshot, &chosen);
        let mut needed = chosen.clone();
        needed.extend(chosen.iter().flat_map(|id| snapshot.above(*id)));
        needed.extend(chosen.iter().filter_map(|id| volume_of(snapshot, *id)));
        let present = present(live, pause, snapshot, needed)?;
        let has_addresses =
            |id: &Id| snapshot.value(*id).object().is_some_and(|it| !it.addresses.is_empty());
        let mut addresses = HashMap::new();
        if chosen.iter().any(has_addresses) {
            live.list(&format!("{}/services/specs/", snapshot.layout.prefix()), false, |kv| {
                let key = Bytes::copy_from_slice(&kv.key);
                let own = Value::of(&kv.value).object().map(|service| service.addresses.clone());
                addresses.extend(own.into_iter().flatten().map(|address| (address, key.clone())));
                pause.keep(live)
            })?;
        }
        let mut plan =
            Self { snapshot, order, fates: BTreeMap::new(), lost_volumes: BTreeMap::new() };
        // Objects that own each other would each wait for the other.
        plan.fates.extend(chosen.iter().map(|id| (*id, Fate::Missing)));
        let judge = Judge { snapshot, request, present, addresses };
        for id in plan.order.clone().into_iter().rev() {
            let saved = &snapshot.objects[id];
            let mut fate = judge.decide(id, &plan.fates);
            let unread = |error| failure("read the lease of", &saved.key, &error);
            if fate.is_written() && !live.has_lease(saved.lease).map_err(unread)? {
                fate = Fate::Expired;
            }
            pause.keep(live)?;
            match (judge.lost_volume(id), &fate) {
                (Some(loss), Fate::Replacing) => {
                    fate = Fate::Blocked(format!("{loss}, so the new claim stays"))
                }
                (Some(loss), Fate::Missing) => drop(plan.lost_volumes.insert(id, loss)),
                _ => {}
            }
            plan.fates.insert(id, fate);
        }
        Ok(plan)
    }

    /// The objects that are written, in their order.
    pub(super) fn writes(&self) -> impl Iterator<Item = (Id, &Fate)> {
        self.order.iter().map(|id| (*id, &self.fates[id])).filter(|it| it.1.is_written())
    }
}

/// The named objects, and all that went with those that were deleted.
fn choose(
    live: &Live<'_>,
    pause: &mut Pause,
    snapshot: &Snapshot<'_>,
    request: &Request<'_>,
) -> Result<BTreeSet<Id>, String> {
    if snapshot.roots.is_empty() {
        return Err(format!(
            "{} does not exist at revision {}: choose another recovery point",
            snapshot.layout.title(request.key, ""),
            request.revision
        ));
    }
    let present = present(live, pause, snapshot, snapshot.roots.iter().copied())?;
    let mut whole = Vec::new();
    for &id in &snapshot.roots {
        let saved = &snapshot.objects[id].version;
        if let Some(since) =
            saved.value.object().and_then(|it| it.deleted_at).filter(|_| !request.is_prefix)
        {
            return Err(format!(
                "{} is terminating at this recovery point, since {}, and Kubernetes would delete it again: choose an \
                 earlier one",
                snapshot.title(id, request),
                UtcTime::from_seconds(since).unwrap_or_else(UtcTime::now)
            ));
        }
        // What an object has deleted while it lived is no part of the undo of a change.
        let is_change = matches!(&present[&id], Present::Other(now, _)
            if now.created == saved.created && now.is_same_object(saved) && !now.value.is_terminating());
        let is_container = matches!(snapshot.resource(id).0, "namespaces" | DEFINITIONS);
        if is_container || !is_change || request.is_point_found {
            whole.push(id);
        }
    }
    let mut chosen = snapshot.with_dependents(whole);
    chosen.extend(&snapshot.roots);
    // A workload would start with empty claims. Those that a pod owns come and go with it.
    let family = snapshot.with_dependents(snapshot.roots.iter().copied());
    let is_of_pod =
        |claim: &Id| snapshot.owners[*claim].iter().any(|it| snapshot.resource(*it).0 == "pods");
    chosen.extend(
        family.into_iter().flat_map(|id| snapshot.claims_of(id)).filter(|it| !is_of_pod(it)),
    );
    // With a prefix, the user has named plain keys too.
    let is_plain = |id: &Id| *snapshot.value(*id) == Value::Other && snapshot.roots.contains(id);
    let misfits = |id: &Id| snapshot.parts(*id).is_some_and(|key| !snapshot.value(*id).fits(&key));
    match chosen.iter().copied().filter(|id| !is_plain(id)).find(misfits) {
        None => Ok(chosen),
        Some(id) => Err(format!(
            "the value of {} is {}, which does not fit a key of {} below the prefix {}: nothing is written",
            shown(&snapshot.objects[id].key),
            match snapshot.kind(id) {
                "" => "in an unknown format".to_owned(),
                kind => format!("of the kind {}", shown(kind.as_bytes())),
            },
            shown(snapshot.resource(id).0.as_bytes()),
            shown(snapshot.layout.prefix().as_bytes())
        )),
    }
}

fn volume_of(snapshot: &Snapshot<'_>, claim: Id) -> Option<Id> {
    let is_claim = snapshot.resource(claim).0 == "persistentvolumeclaims";
    let name = snapshot.value(claim).object()?.bound_to.as_ref().filter(|_| is_claim)?;
    snapshot.find(format!("{}/persistentvolumes/{name}", snapshot.layout.prefix()).as_bytes())
}

struct Judge<'a> {
    snapshot: &'a Snapshot<'a>,
    request: &'a Request<'a>,
    present: HashMap<Id, Present>,
    /// The key of the Service that has each address now.
    addresses: HashMap<Address, Bytes>,
}

impl Judge<'_> {
    /// `fates` has those of all chosen objects above this one.
    fn decide(&self, id: Id, fates: &BTreeMap<Id, Fate>) -> Fate {
        let snapshot = self.snapshot;
        if snapshot.value(id).is_terminating() {
            return Fate::Obsolete;
        }
        let is_emptied = snapshot.containers[id]
            .iter()
            .flatten()
            .any(|it| fates.get(it).is_some_and(Fate::is_return));
        let fate = self.by_itself(id, is_emptied);
        if fate == Fate::Exists || matches!(fate, Fate::Blocked(_)) {
            return fate;
        }
        let is_named = snapshot.roots.contains(&id);
        let fate_of = |above: Id| fates.get(&above).cloned().unwrap_or_else(|| self.outside(above));
        let needs = |what: &str, above: Id, fate: &Fate| {
            let title = snapshot.title(above, self.request);
            let title = if self.request.speaks_of_keys || what == "owner" {
                format!("{what} {title}")
            } else {
                title
            };
            Fate::Blocked(match fate {
                Fate::Recreated => format!("its {title} was recreated"),
                _ => format!("its {title} is deleted: restore that first"),
            })
        };
        for (what, container) in
            ["namespace", "definition"].into_iter().zip(snapshot.containers[id])
        {
            let Some(container) = container else { continue };
            match fate_of(container) {
                Fate::Exists => {}
                Fate::Recreated if !self.is_terminating(container) => {}
                fate if fate.is_written() => {}
                fate => return needs(what, container, &fate),
            }
        }
        let owners =
            Vec::from_iter(snapshot.owners[id].iter().map(|owner| (*owner, fate_of(*owner))));
        let has_owner = |wanted: fn(&Fate) -> bool| owners.iter().any(|it| wanted(&it.1));
        // An owner that the snapshot lacks may be served by another API server.
        let has_unknown =
            snapshot.value(id).object().is_some_and(|it| it.owners.len() > owners.len());
        let is_needed = has_owner(Fate::is_return) || has_unknown;
        let has_stayed = has_owner(|it| matches!(it, Fate::Exists | Fate::Changed));
        if !is_needed
            && has_stayed
            && snapshot.resource(id).is_made_for_owner()
            && !is_emptied
            && !is_named
        {
            return Fate::Obsolete;
        }
        if let Some((owner, fate)) = owners.first().filter(|_| !is_needed && !has_stayed) {
            return match fate {
                Fate::Recreated | Fate::Orphaned if !is_named && fates.contains_key(owner) => {
                    Fate::Orphaned
                }
                Fate::Obsolete | Fate::Expired if !is_named => Fate::Obsolete,
                _ => needs("owner", *owner, fate),
            };
        }
        let mut addresses = snapshot.value(id).object().into_iter().flat_map(|it| &it.addresses);
        let taken = addresses.find_map(|address| {
            let other =
                self.addresses.get(address).filter(|other| **other != snapshot.objects[id].key)?;
            let other = if self.request.speaks_of_keys {
                shown(other)
            } else {
                snapshot.layout.title(other, "")
            };
            Some(format!("{other} has its {address} now: free that, and repeat the command"))
        });
        taken.filter(|_| fate.is_written()).map_or(fate, Fate::Blocked)
    }

    /// `is_emptied` says that its namespace or its definition comes back.
    fn by_itself(&self, id: Id, is_emptied: bool) -> Fate {
        let snapshot = self.snapshot;
        let saved = &snapshot.objects[id].version;
        let (now, differs) = match &self.present[&id] {
            Present::Nothing => return Fate::Missing,
            Present::Unchanged => return Fate::Exists,
            Present::Other(now, differs) => (now, *differs),
        };
        let is_opaque = now.value == Value::Opaque || saved.value == Value::Opaque;
        let reverts = self.request.reverts && snapshot.roots.contains(&id) && differs;
        // These have no generation, and are hardly ever terminating.
        let is_data = matches!(snapshot.resource(id).0, "configmaps" | "secrets");
        let lost_version = saved.value.object().zip(now.value.object()).and_then(|(saved, now)| {
            now.stored_versions.iter().find(|version| !saved.versions.contains(version))
        });
        if let Some(version) = lost_version.filter(|_| reverts || self.request.overwrites) {
            Fate::Blocked(format!(
                "objects may be stored in its version {}, which it lacked then, so that none could be read",
                shown(version.as_bytes())
            ))
        } else if !now.is_same_object(saved) {
            if self.request.overwrites { Fate::Replacing } else { Fate::Recreated }
        } else if now.value.is_terminating() || is_opaque && is_emptied {
            Fate::Missing
        } else if is_opaque && !is_data && snapshot.roots.contains(&id) {
            match self.request.overwrites {
                true => Fate::Missing,
                false => Fate::Blocked(
                    "it has changed, and encryption at rest hides whether it is terminating, and its generation: \
                     --overwrite writes it as it was"
                        .to_owned(),
                ),
            }
        } else if reverts {
            Fate::Changed
        } else {
            Fate::Exists
        }
    }

    fn is_terminating(&self, id: Id) -> bool {
        match &self.present[&id] {
            Present::Nothing => false,
            Present::Unchanged => self.snapshot.value(id).is_terminating(),
            Present::Other(now, _) => now.value.is_terminating(),
        }
    }

    /// The state of an object that does not come back itself.
    fn outside(&self, id: Id) -> Fate {
        match &self.present[&id] {
            Present::Nothing => Fate::Blocked(String::new()),
            _ if self.is_terminating(id) => Fate::Blocked(String::new()),
            Present::Other(now, _) if !now.is_same_object(&self.snapshot.objects[id].version) => {
                Fate::Recreated
            }
            _ => Fate::Exists,
        }
    }

    /// A deleted volume is not restored, because its object may name a missing disk.
    fn lost_volume(&self, claim: Id) -> Option<String> {
        let volume = volume_of(self.snapshot, claim)?;
        let uid = &self.snapshot.value(claim).object()?.uid;
        let fate = match &self.present[&volume] {
            Present::Nothing => "was deleted",
            _ if self.is_terminating(volume) => "is being deleted",
            Present::Other(now, _)
                if now.value.object()?.bound_to.as_ref().is_some_and(|it| it != uid) =>
            {
                "has another claim now"
            }
            _ => return None,
        };
        Some(format!("its volume {} {fate}", shown(self.snapshot.parts(volume)?.name.as_bytes())))
    }
}
