//! Gathers the facts about each selected key, and lets `check` decide on it. Owners are decided before their dependents.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use kelson_kubernetes::{Address, ObjectKey, Resource, Stage, Value};
use kelson_report::text::shown;

use super::check::{Facts, Fate, Standing, Warning, check};
use super::live::{Live, failure};
use super::order::dependents_first;
use super::pause::Pause;
use super::present::Present;
use super::request::Policy;
use super::saved::{Id, Relative, Saved};
use super::selection::Role;

const CLAIMS: Resource<'static> = Resource("persistentvolumeclaims");

/// The selected keys and their fates.
pub(super) struct Plan<'a> {
    pub(super) saved: &'a Saved<'a>,
    policy: Policy,
    /// The order of writing.
    pub(super) order: Vec<Id>,
    pub(super) fates: Vec<Fate>,
    pub(super) warnings: BTreeMap<Id, Warning>,
    /// The keys of the last decision, in the order of writing.
    open: Vec<Id>,
    /// The revision that has created what the cluster had under each key when it was decided on.
    pub(super) seen: HashMap<Id, i64>,
    /// The terminating pods that must be gone, each with the end of its grace period in seconds since 1970.
    pub(super) awaited: BTreeMap<Id, u64>,
}

impl<'a> Plan<'a> {
    pub(super) fn make(
        live: &mut Live<'_>,
        pause: &mut Pause,
        saved: &'a Saved<'a>,
        policy: Policy,
    ) -> Result<Self, String> {
        let order = dependents_first(saved);
        let mut plan = Self {
            saved,
            policy,
            open: order.clone(),
            order,
            fates: vec![Fate::Create; saved.items.len()],
            warnings: BTreeMap::new(),
            seen: HashMap::new(),
            awaited: BTreeMap::new(),
        };
        plan.decide(live, pause, false)?;
        Ok(plan)
    }

    /// Leaves only the objects that have waited for old pods to the next decision.
    pub(super) fn keep_waiting(&mut self) {
        self.open.retain(|id| self.fates[*id] == Fate::Wait);
    }

    /// The keys of the last decision that are written, in their order.
    pub(super) fn writes(&self) -> impl Iterator<Item = (Id, &Fate)> {
        self.open.iter().map(|id| (*id, &self.fates[*id])).filter(|it| it.1.is_written())
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.fates.contains(&Fate::Wait)
    }

    /// To the controllers, the undo of a change is one more update, and a pod without an owner is a new pod. But the
    /// controller of Jobs remembers which ones it has finished, and would ignore a resumed one.
    pub(super) fn needs_pause(&self) -> bool {
        self.writes().any(|(id, fate)| {
            *fate != Fate::Revert
                && self.saved.parts(id).is_some_and(|key| key.resource.0 != "pods")
        })
    }

    /// Reads the cluster, and decides again.
    pub(super) fn decide(
        &mut self,
        live: &mut Live<'_>,
        pause: &mut Pause,
        has_waited: bool,
    ) -> Result<(), String> {
        let saved = self.saved;
        let mut present = Present::read(live, pause, saved)?;
        let mut dependents: HashMap<Id, Vec<Id>> = HashMap::new();
        for id in saved.ids() {
            for owner in saved.owners(id).iter().filter_map(|it| saved.id_of(it)) {
                dependents.entry(owner).or_default().push(id);
            }
        }
        let addresses = present.addresses()?;
        let present_dependents = present.dependents()?;
        let has_sets = saved.ids().any(|id| saved.resource(id).0 == "statefulsets");
        let claims = if has_sets { numbered_claims(saved) } else { HashMap::new() };
        let mut judge =
            Judge { saved, present, dependents, present_dependents, addresses, claims, has_waited };
        // Objects that own each other would each wait for the other.
        self.open.iter().for_each(|id| self.fates[*id] = Fate::Create);
        // A StatefulSet also depends on its claims, which are decided after it.
        for _ in 0..=usize::from(has_sets) {
            for &id in self.open.iter().rev() {
                let (fate, warning) = judge.decide(id, &self.fates, self.policy)?;
                self.fates[id] = fate;
                self.warnings.remove(&id);
                self.warnings.extend(warning.map(|warning| (id, warning)));
            }
        }
        self.seen =
            self.open.iter().filter_map(|id| Some((*id, judge.present.of(*id)?.created))).collect();
        self.awaited.clear();
        for id in saved.ids().filter(|id| self.fates[*id] == Fate::Wait) {
            for pod in judge.pods_of(id).chain([id]).filter(|id| saved.resource(*id).0 == "pods") {
                let Some(now) = judge.present.of(pod) else { continue };
                match now.value.object() {
                    Some(it) => {
                        self.awaited.extend(it.deleted_at.map(|at| (pod, at + it.grace_period)))
                    }
                    None => self.awaited.extend([(pod, 0)]),
                }
            }
        }
        Ok(())
    }
}

/// The claims in the source whose names end with a number, by their key without `-NUMBER`. Each has its name, and the
/// revision at which its deletion began.
fn numbered_claims<'a>(saved: &'a Saved<'a>) -> HashMap<String, Vec<(&'a str, i64)>> {
    let living = saved.index.living().map(|(key, _)| (&**key, i64::MAX));
    let deleted = saved.index.deletions.iter().map(|it| (&*it.key, it.began));
    let mut claims = HashMap::<_, Vec<_>>::new();
    for (key, until) in living.chain(deleted) {
        if let Some(key) = saved.layout.parse(key).filter(|key| key.resource == CLAIMS)
            && let Some((name, number)) = key.name.rsplit_once('-')
            && number.parse::<u32>().is_ok()
        {
            claims.entry(ObjectKey { name, ..key }.join()).or_default().push((key.name, until));
        }
    }
    claims
}

struct Judge<'a, 'b> {
    saved: &'a Saved<'a>,
    present: Present<'a, 'b>,
    /// The selected dependents of each selected object.
    dependents: HashMap<Id, Vec<Id>>,
    present_dependents: HashMap<Id, String>,
    /// The key of the object that has each address, or will get it.
    addresses: HashMap<Address, Bytes>,
    /// The result of [`numbered_claims`].
    claims: HashMap<String, Vec<(&'a str, i64)>>,
    has_waited: bool,
}

impl Judge<'_, '_> {
    fn decide(
        &mut self,
        id: Id,
        fates: &[Fate],
        policy: Policy,
    ) -> Result<(Fate, Option<Warning>), String> {
        let saved = self.saved;
        let item = &saved.items[id];
        let key = saved.parts(id);
        let has_lease = self.present.live.has_lease(item.lease);
        let has_expired =
            !has_lease.map_err(|error| failure("read the lease of", &item.key, &error))?;
        let [namespace, definition] = saved.containers(id);
        let mut containers = Vec::new();
        for key in [&namespace, &definition].into_iter().flatten() {
            containers.push((saved.title_of(key), self.container(key, fates)?));
        }
        let is_generated = saved.value(id).object().is_some_and(|it| it.is_generated);
        let mut owners = Vec::new();
        // A generated object is left out whatever its owner does, so that is not read from the cluster.
        for owner in saved.owners(id).iter().filter(|it| !is_generated || saved.id_of(it).is_some())
        {
            owners.push((saved.title_of(&owner.key), self.owner(owner, fates)?));
        }
        for owner in saved.unknown_owners(id) {
            // Another API server may have the objects of a kind that this store lacks.
            let standing =
                if saved.index.has_kind(&owner.kind) { Standing::Gone } else { Standing::Returns };
            owners.push((shown(format!("{} {}", owner.kind, owner.name).as_bytes()), standing));
        }
        let definition_after = definition.as_ref().map(|key| self.after(key, fates)).transpose()?;
        let defined_versions =
            definition_after.flatten().and_then(|it| Some(it.object()?.versions.clone()));
        let is_format_in_use = match &key {
            Some(key) if !is_generated => self.present.is_format_in_use(id, key)?,
            _ => true,
        };
        let volume = saved.value(id).object().filter(|it| it.kind == "PersistentVolumeClaim");
        let volume = volume.and_then(|it| it.bound_to.as_ref()).map(|name| {
            self.after(&format!("{}/persistentvolumes/{name}", saved.layout.prefix()).into(), fates)
        });
        let volume = volume.transpose()?.flatten();
        let missing_claims = self.missing_claims(id, fates)?;
        let own_addresses = saved.value(id).object().into_iter().flat_map(|it| &it.addresses);
        let taken_address = own_addresses.clone().find_map(|address| {
            let other = self.addresses.get(address).filter(|other| **other != item.key)?;
            Some((address.clone(), saved.title_of(other)))
        });
        let unfinished =
            || self.pods_of(id).filter(|pod| saved.value(*pod).stage() == Stage::Active);
        let is_terminating = |pod| self.present.of(pod).is_some_and(|it| it.value.is_terminating());
        let mut dependents = self.dependents.get(&id).into_iter().flatten();
        let facts = Facts {
            key,
            selected: &item.selected,
            saved: &item.version,
            now: self.present.of(id),
            differs: self.present.differs(id),
            is_edited: self.present.is_edited(id),
            has_expired,
            containers,
            is_contained: [&namespace, &definition]
                .into_iter()
                .flatten()
                .any(|it| saved.find(it).is_some()),
            owners,
            has_dependents: dependents.any(|it| !saved.resource(*it).is_made_for_owner()),
            present_dependent: self.present_dependents.get(&id).cloned(),
            defined_versions: defined_versions.filter(|versions| !versions.is_empty()),
            stored_versions: definition
                .as_ref()
                .map(|key| saved.index.stored_versions(key))
                .unwrap_or_default(),
            is_format_in_use,
            taken_address,
            volume,
            missing_claims,
            has_lost_pod: unfinished()
                .any(|pod| self.present.of(pod).is_none() || is_terminating(pod)),
            has_terminating_pod: unfinished().any(is_terminating),
            has_waited: self.has_waited,
        };
        let (fate, warning) = check(&facts, policy);
        if fate.is_written() {
            self.addresses.extend(own_addresses.map(|address| (address.clone(), item.key.clone())));
        }
        Ok((fate, warning))
    }

    /// The selected pods that an object owns.
    fn pods_of(&self, id: Id) -> impl Iterator<Item = Id> {
        let dependents = self.dependents.get(&id).into_iter().flatten().copied();
        dependents.filter(|id| self.saved.resource(*id).0 == "pods")
    }

    /// What a key has once the plan is carried out.
    fn after(&mut self, key: &Bytes, fates: &[Fate]) -> Result<Option<Value>, String> {
        match self.saved.find(key).filter(|id| fates[*id].is_written()) {
            Some(id) => Ok(Some(self.saved.value(id).clone())),
            None => Ok(self.present.value(key)?.cloned()),
        }
    }

    /// Any namespace or definition with the name will do, whatever its UID.
    fn container(&mut self, key: &Bytes, fates: &[Fate]) -> Result<Standing, String> {
        Ok(match self.saved.find(key).map(|id| &fates[id]) {
            Some(Fate::Create | Fate::Replace) => Standing::Returns,
            // It may be terminating.
            Some(Fate::Conflict(_)) if self.present.value(key)? == Some(&Value::Opaque) => {
                Standing::Blocked
            }
            _ if self.present.value(key)?.is_some_and(|it| !it.is_terminating()) => Standing::Stays,
            _ => Standing::Gone,
        })
    }

    fn owner(&mut self, owner: &Relative<'_>, fates: &[Fate]) -> Result<Standing, String> {
        let exists =
            self.present.value(&owner.key)?.is_some_and(|it| owner.is(it) && !it.is_terminating());
        let Some(id) = self.saved.id_of(owner) else {
            let is_replaced =
                self.saved.find(&owner.key).is_some_and(|id| fates[id] == Fate::Replace);
            return Ok(if exists && !is_replaced { Standing::Stays } else { Standing::Gone });
        };
        let item = &self.saved.items[id];
        let has_new_uid = item.version.value.object().is_some_and(|it| it.restored_uid() != it.uid);
        let was_never_deleted =
            self.present.of(id).is_some_and(|now| now.created == item.version.created);
        let is_changed =
            item.selected.role != Role::Linked && !item.selected.is_latest && was_never_deleted;
        Ok(match &fates[id] {
            Fate::Create | Fate::Replace | Fate::Wait if has_new_uid => Standing::Blocked,
            Fate::Create | Fate::Replace | Fate::Resume => Standing::Returns,
            Fate::Wait => Standing::Waits,
            Fate::Unrelated => Standing::Changed,
            _ if exists && item.selected.is_latest => Standing::Returns,
            _ if exists && is_changed && self.saved.resource(id).0 != "namespaces" => {
                Standing::Changed
            }
            _ if exists => Standing::Stays,
            Fate::Conflict(_) | Fate::Refused(_) => Standing::Blocked,
            _ => Standing::Gone,
        })
    }

    /// A StatefulSet creates an empty claim for each one of its templates that is missing.
    fn missing_claims(&mut self, id: Id, fates: &[Fate]) -> Result<Vec<String>, String> {
        let saved = self.saved;
        let set = saved.parts(id).filter(|key| key.resource.0 == "statefulsets");
        let Some((set, object)) = set.zip(saved.value(id).object()) else { return Ok(Vec::new()) };
        let mut names = BTreeSet::new();
        for pod in
            self.pods_of(id).filter_map(|pod| saved.parts(pod).zip(saved.value(pod).object()))
        {
            names.extend(
                pod.1.claims.iter().map(String::as_str).filter(|it| it.ends_with(pod.0.name)),
            );
        }
        // A set that was scaled down has no pods for some of its claims.
        let version = saved.items[id].selected.version;
        for template in &object.claims {
            let name = &format!("{template}-{}", set.name);
            let claims = self.claims.get(&ObjectKey { resource: CLAIMS, name, ..set }.join());
            names.extend(claims.into_iter().flatten().filter(|it| it.1 > version).map(|it| it.0));
        }
        let mut missing = Vec::new();
        for name in names {
            let key = ObjectKey { resource: CLAIMS, name, ..set };
            if self.after(&key.join().into(), fates)?.is_none_or(|it| it.is_terminating()) {
                missing.push(name.to_owned());
            }
        }
        Ok(missing)
    }
}
