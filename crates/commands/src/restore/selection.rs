//! Which version of which key is restored. A deleted object has the version just before its own deletion began. Only
//! facts extend a selection: owner references, the contents of a namespace, and the objects of a definition.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::error::Error;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kelson_kubernetes::{DEFINITIONS, ObjectKey, Stage, Value};

use super::deletions::{Deletions, Linked};
use super::history::History;
use super::index::{Deletion, Index, Summary};
use super::layout::Layout;

/// Why a key is selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// The user has named it.
    Named,
    /// It is in the interval, or has the prefix, that the user has given.
    Matched,
    /// Kubernetes deletes it with another selected object, or as routine within the interval.
    Linked,
}

/// What the history has against a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// Different objects with this name were deleted, by the deletions that began at these revisions.
    Several(Vec<i64>),
    /// It is opaque, and may have been marked by the change at this revision.
    MaybeMarked(i64),
    /// It came back after this deletion, and was deleted again.
    DeletedAgain,
}

/// A selected version.
#[derive(Clone, Debug)]
pub(super) struct Selected {
    /// The revision that has written it.
    pub(super) version: i64,
    pub(super) role: Role,
    /// It is the last version before a deletion, and not the state at a recovery point.
    pub(super) is_latest: bool,
    pub(super) doubt: Option<Doubt>,
}

/// The selected keys.
pub(crate) struct Selection<'a> {
    pub(super) deletions: &'a Deletions<'a>,
    pub(super) keys: BTreeMap<Bytes, Selected>,
    /// The revisions at which the deletions began that the user has asked for, or the recovery point.
    pub(super) span: Option<RangeInclusive<i64>>,
}

/// The selected objects that take others with them which are still living at the end of the history.
#[derive(Default)]
struct Takers {
    /// The value of each tells whether what it takes has its latest version.
    namespaces: HashMap<String, bool>,
    definitions: HashMap<String, bool>,
    services: HashMap<String, bool>,
    owners: HashMap<u64, bool>,
}

impl Takers {
    fn add_container(&mut self, key: &ObjectKey<'_>, is_latest: bool) {
        match key.resource.0 {
            "namespaces" => self.namespaces.insert(key.name.to_owned(), is_latest),
            DEFINITIONS => self.definitions.insert(key.name.to_owned(), is_latest),
            "services/specs" => self.services.insert(key.join(), is_latest),
            _ => None,
        };
    }

    fn take(&self, key: &ObjectKey<'_>, object: &Summary) -> Option<bool> {
        let by_namespace = key.namespace.and_then(|name| self.namespaces.get(name));
        by_namespace
            .or_else(|| self.definitions.get(&key.resource.definition()?))
            .or_else(|| self.services.get(&key.service_key()?))
            .or_else(|| object.owners.iter().find_map(|owner| self.owners.get(owner)))
            .copied()
    }
}

impl<'a> Selection<'a> {
    pub(crate) fn new(deletions: &'a Deletions<'a>) -> Self {
        Self { deletions, keys: BTreeMap::new(), span: None }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn widen(&mut self, revision: i64) {
        let span = self.span.take().unwrap_or(revision..=revision);
        self.span = Some(revision.min(*span.start())..=revision.max(*span.end()));
    }

    /// Selects deletions that the user has named, and what they have removed. If the user has given an interval, the pods
    /// of the named objects that were deleted within the interval are selected too: `kubectl delete all` deletes the pods
    /// of a Job before the Job.
    pub(crate) fn add_named(
        &mut self,
        named: &[&Deletion],
        interval: Option<&RangeInclusive<i64>>,
    ) {
        let wanted: HashSet<_> = named.iter().map(|it| (&it.key, it.began)).collect();
        let owners: HashSet<_> = named.iter().map(|it| it.object.id).collect();
        let role = |linked: &Linked<'_>| {
            let Deletion { key, began, object, .. } = linked.deletion;
            if wanted.contains(&(key, *began)) {
                return Some(Role::Named);
            }
            let is_pod_of_named = linked.key.resource.0 == "pods"
                && object.is_generated
                && interval.is_some_and(|interval| interval.contains(began))
                && object.owners.iter().any(|owner| owners.contains(owner));
            is_pod_of_named.then_some(Role::Linked)
        };
        let all = self.deletions.all.iter().enumerate();
        self.add_deletions(all.filter_map(|(at, it)| Some((at, role(it)?))).collect());
    }

    /// Selects the deletions that began within these revisions, and what they have removed.
    pub(crate) fn add_interval(
        &mut self,
        interval: &RangeInclusive<i64>,
        namespace: Option<&str>,
    ) -> Result<(), String> {
        let deletions = self.deletions;
        let mut roots = BTreeMap::new();
        for (at, linked) in deletions.all.iter().enumerate() {
            if !interval.contains(&linked.deletion.began)
                || deletions.is_after_end(linked.deletion)
                || namespace.is_some_and(|only| linked.namespace() != Some(only))
            {
                continue;
            }
            let origin = deletions.all[deletions.origin(at)].deletion;
            if origin.is_open && deletions.all[deletions.origin(at)].is_requested() {
                return Err(format!(
                    "the interval contains only part of the deletion of {}, whose beginning is \
                     compacted: name a snapshot or a repository with --from",
                    deletions.layout.title(&origin.key, &origin.object.kind)
                ));
            }
            if linked.is_requested() {
                roots.insert(at, Role::Matched);
            } else if linked.causes.is_empty()
                && !linked.deletion.is_open
                && linked.deletion.object.is_object()
                && !linked.key.resource.is_transient()
            {
                roots.insert(at, Role::Linked);
            }
        }
        if roots.values().any(|role| *role == Role::Matched) {
            self.add_deletions(roots);
        }
        Ok(())
    }

    /// `chosen` has positions in [`Deletions::all`].
    fn add_deletions(&mut self, mut chosen: BTreeMap<usize, Role>) {
        let Deletions { all, index, .. } = self.deletions;
        for (at, _) in chosen.iter().filter(|it| *it.1 != Role::Linked) {
            self.widen(all[*at].deletion.began);
        }
        let mut effects: HashMap<usize, Vec<usize>> = HashMap::new();
        for (at, linked) in all.iter().enumerate().filter(|it| it.1.deletion.began <= index.last) {
            linked.causes.iter().for_each(|cause| effects.entry(*cause).or_default().push(at));
        }
        let mut next = Vec::from_iter(chosen.keys().copied());
        while let Some(cause) = next.pop() {
            for at in effects.remove(&cause).unwrap_or_default() {
                chosen.entry(at).or_insert(Role::Linked);
                next.push(at);
            }
        }
        chosen.retain(|at, _| !all[*at].deletion.is_open);

        // A Job counts the deletion of a running pod as a failure, so its own deletion begins with that one.
        let mut first_pods: HashMap<u64, i64> = HashMap::new();
        let mut emptied_owners = HashSet::new();
        let pods = chosen.keys().map(|at| &all[*at]).filter(|it| it.key.resource.0 == "pods");
        for pod in pods.filter(|it| it.deletion.object.stage == Stage::Active) {
            for &owner in &pod.deletion.object.owners {
                first_pods.entry(owner).or_insert(pod.deletion.began);
                if pod.container.is_some_and(|at| chosen.contains_key(&at)) {
                    emptied_owners.insert(owner);
                }
            }
        }
        let version_of = |object: &Summary| {
            let first_pod = first_pods.get(&object.id);
            first_pod.and_then(|it| object.version_before(*it)).unwrap_or(object.modified)
        };

        let mut takers = Takers::default();
        let mut candidates: HashMap<&[u8], Vec<&Linked<'_>>> = HashMap::new();
        for (&at, &role) in &chosen {
            let (deletion, key) = (all[at].deletion, &all[at].key);
            let earlier = candidates.entry(&deletion.key).or_default();
            earlier.retain(|it| {
                it.deletion.undone.is_none() && it.deletion.object.id != deletion.object.id
            });
            // A controller has recreated it while its owner was already being deleted. The first object is the original.
            if earlier.iter().any(|it| it.causes.iter().any(|cause| all[at].causes.contains(cause)))
            {
                continue;
            }
            earlier.push(&all[at]);
            let container = all[at].container.filter(|at| chosen.contains_key(at));
            // What is in a namespace is marked only after the namespace.
            let unmarked = container
                .filter(|_| deletion.object.is_opaque)
                .and_then(|at| deletion.object.version_before(all[at].deletion.earliest()));
            // An undo writes the container last. If the container is still missing, the undo was interrupted, and a
            // second deletion is the garbage collector's, also where encryption hides the owner.
            let is_undone = deletion.undone.is_some()
                && container.is_none_or(|at| all[at].deletion.undone.is_some());
            let doubt = if earlier.len() > 1 {
                Some(Doubt::Several(earlier.iter().map(|it| it.deletion.began).collect()))
            } else if is_undone && index.is_deleted_after(deletion) {
                Some(Doubt::DeletedAgain)
            } else {
                deletion.possible_mark.filter(|_| unmarked.is_none()).map(Doubt::MaybeMarked)
            };
            let version = unmarked.unwrap_or_else(|| version_of(&deletion.object));
            let role = self.keys.get(&deletion.key[..]).map_or(role, |it| it.role.min(role));
            let selected = Selected { version, role, is_latest: true, doubt };
            self.keys.insert(Bytes::copy_from_slice(&deletion.key), selected);
            if deletion.undone.is_none() {
                takers.owners.insert(deletion.object.id, true);
            }
            if deletion.ended.is_none() {
                takers.add_container(key, true);
            }
        }
        let is_interrupted = |it: &Summary| &*it.kind == "Job" && emptied_owners.contains(&it.id);
        for (key, job) in index.living().filter(|it| is_interrupted(it.1)) {
            let selected = Selected {
                version: version_of(job),
                role: Role::Linked,
                is_latest: true,
                doubt: None,
            };
            self.keys.entry(Bytes::copy_from_slice(key)).or_insert(selected);
        }
        // The controllers go on deleting until they are paused.
        self.add_taken(takers);
    }

    /// Selects objects as they are at the end of the history, with what a deletion of them would remove.
    pub(crate) fn add_living(&mut self, keys: &[Bytes], is_named: bool) -> Result<(), String> {
        let Deletions { index, layout, .. } = self.deletions;
        let role = if is_named { Role::Named } else { Role::Matched };
        let mut takers = Takers::default();
        for key in keys {
            let Some((object, parts)) = index.last_version(key).zip(layout.parse(key)) else {
                let title = layout.title(key, index.kind_of(key));
                return Err(match index.is_terminating(key) {
                    _ if !is_named => continue,
                    true => format!(
                        "{title} is terminating at this recovery point, and Kubernetes would \
                         delete it again: choose an earlier recovery point"
                    ),
                    false => format!(
                        "{title} does not exist at revision {}: choose another recovery point",
                        index.last
                    ),
                });
            };
            self.widen(index.last + 1);
            let selected =
                Selected { version: object.modified, role, is_latest: false, doubt: None };
            self.keys.insert(key.clone(), selected);
            takers.add_container(&parts, false);
            takers.owners.insert(object.id, false);
        }
        self.add_taken(takers);
        Ok(())
    }

    /// Adds the living objects that these take with them, directly or not.
    fn add_taken(&mut self, mut takers: Takers) {
        let Deletions { index, layout, .. } = self.deletions;
        if takers.owners.is_empty() {
            return;
        }
        let living = index.living().filter_map(|(key, it)| Some((key, layout.parse(key)?, it)));
        let mut others = Vec::from_iter(living);
        loop {
            let count = others.len();
            others.retain(|(key, parts, object)| {
                let Some(is_latest) = takers.take(parts, object) else { return true };
                takers.add_container(parts, is_latest);
                takers.owners.insert(object.id, is_latest);
                let selected = Selected {
                    version: object.modified,
                    role: Role::Linked,
                    is_latest,
                    doubt: None,
                };
                self.keys.entry(Bytes::copy_from_slice(key)).or_insert(selected);
                false
            });
            if others.len() == count {
                return;
            }
        }
    }
}

/// The keys with a name or a prefix that exist at the end of a history.
pub(crate) struct Keys {
    /// The revisions of the last versions of those that are no objects of Kubernetes.
    plain: BTreeMap<Bytes, i64>,
    objects: Vec<Bytes>,
    is_prefix: bool,
    pub(crate) index: Index,
    pub(crate) layout: Layout,
}

impl Keys {
    pub(crate) fn read(
        history: &History,
        name: &[u8],
        is_prefix: bool,
    ) -> Result<Self, Box<dyn Error>> {
        let mut plain = BTreeMap::new();
        // Each key that may be an object, with whether its value is JSON.
        let mut objects = BTreeMap::new();
        history.for_each(|row, kv| {
            // `--bump-revision` writes a row without a key.
            if kv.key.is_empty() || kv.key != name && !(is_prefix && kv.key.starts_with(name)) {
                return Ok(());
            }
            plain.remove(&kv.key);
            objects.remove(&kv.key);
            if kv.version > 0 {
                // The row would stay in memory with a part of it.
                let key = Bytes::copy_from_slice(&kv.key);
                if kv.lease == 0 && key.starts_with(b"/") && Value::of(&kv.value) != Value::Other {
                    objects.insert(key.clone(), kv.value.starts_with(b"{"));
                }
                plain.insert(key, row.main);
            }
            Ok(())
        })?;
        // Other stores are spared the index of all their keys.
        let index =
            if objects.is_empty() { Index::empty(history.first) } else { Index::read(history)? };
        let prefixes = index.prefixes();
        // Other programs store JSON that resembles an object, too. Such a value counts only among a cluster's keys.
        objects.retain(|key, is_json| !*is_json || Layout::is_of_cluster(&prefixes, key));
        let mut objects = BTreeSet::from_iter(objects.into_keys());
        let layout = objects.iter().find_map(|key| Layout::of_key(&prefixes, key));
        let layout = layout.unwrap_or_else(Layout::plain);
        let is_of_other = |key: &Bytes| {
            Layout::of_key(&prefixes, key)
                .is_some_and(|own| own.prefix() != layout.prefix() && own.parse(key).is_some())
        };
        if objects.iter().filter(|key| layout.parse(key).is_none()).any(is_of_other) {
            return Err(
                "the keys are objects of several Kubernetes clusters: name a longer prefix".into(),
            );
        }
        objects.retain(|key| layout.parse(key).is_some());
        plain.retain(|key, _| !objects.contains(key));
        Ok(Self { plain, objects: objects.into_iter().collect(), is_prefix, index, layout })
    }

    pub(crate) fn has_objects(&self) -> bool {
        !self.objects.is_empty()
    }

    /// `deletions` are those of [`Self::index`].
    pub(crate) fn select<'a>(&self, deletions: &'a Deletions<'a>) -> Result<Selection<'a>, String> {
        let mut selection = Selection::new(deletions);
        let role = if self.is_prefix { Role::Matched } else { Role::Named };
        for (key, &version) in &self.plain {
            selection
                .keys
                .insert(key.clone(), Selected { version, role, is_latest: false, doubt: None });
        }
        selection.add_living(&self.objects, !self.is_prefix)?;
        Ok(selection)
    }
}
