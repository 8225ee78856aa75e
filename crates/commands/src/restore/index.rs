//! One pass over a history. It finds the clusters, their resources, the times of revisions, and where each deletion
//! began. Of each key it keeps a few words.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::error::Error;
use std::hash::{DefaultHasher, Hasher};
use std::rc::Rc;

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{ObjectKey, Owner, Resources, Stage, Value};

use super::clock::Clock;
use super::history::History;
use super::layout::{Layout, is_namespace};

/// A change of an encrypted object that precedes its removal by less than this may have marked it as terminating.
/// Unit: seconds.
const MARKED_WITHIN: u64 = 60;
/// The names of the Secrets and ConfigMaps in which Helm stores the revisions of a release begin with this.
const HELM_RELEASE: &str = "/sh.helm.release.v1.";

pub(crate) fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// A version of an object.
#[derive(Clone)]
pub(super) struct Summary {
    /// Empty if it cannot be read.
    pub(super) kind: Rc<str>,
    pub(super) bytes: usize,
    /// The revision that has written it.
    pub(super) modified: i64,
    /// A digest of its UID, or of its value if it cannot be read.
    pub(super) id: u64,
    /// The same for the object that an undo writes.
    restored_id: u64,
    pub(super) owners: Box<[u64]>,
    pub(super) stage: Stage,
    /// A controller creates a replacement when it is missing.
    pub(super) is_generated: bool,
    /// It is encrypted at rest, or in CBOR.
    pub(super) is_opaque: bool,
    /// The revisions of this version and of the earlier ones. Only Jobs and opaque objects have them.
    versions: Vec<i64>,
}

impl Summary {
    /// Whether kube-apiserver may have written it.
    pub(super) fn is_object(&self) -> bool {
        self.is_opaque || !self.kind.is_empty()
    }

    /// The last known version before a revision.
    pub(super) fn version_before(&self, revision: i64) -> Option<i64> {
        self.versions.iter().copied().rfind(|version| *version < revision)
    }
}

/// The deletion of one object.
pub(crate) struct Deletion {
    pub(crate) key: Rc<[u8]>,
    /// Its last version before the deletion began.
    pub(super) object: Summary,
    /// The revision that has marked it as terminating or uninstalling, or else the one that has removed it.
    pub(crate) began: i64,
    /// `None` while it is terminating.
    pub(super) ended: Option<i64>,
    /// When the same object came back.
    pub(crate) undone: Option<i64>,
    /// It began before the history, so the version before it is not known.
    pub(crate) is_open: bool,
    /// The first of the last changes of an opaque object, which may have marked it.
    pub(super) possible_mark: Option<i64>,
}

impl Deletion {
    /// Whether a value is of the deleted object.
    pub(super) fn is_of(&self, value: &Bytes) -> bool {
        self.has_id(id_of(&Value::of(value), value))
    }

    fn has_id(&self, id: u64) -> bool {
        id == self.object.id || id == self.object.restored_id
    }

    /// The first revision that may belong to it.
    pub(super) fn earliest(&self) -> i64 {
        self.possible_mark.unwrap_or(self.began)
    }
}

fn id_of(value: &Value, bytes: &[u8]) -> u64 {
    digest(value.object().map_or(bytes, |object| object.uid.as_bytes()))
}

struct Entry {
    object: Summary,
    /// The revision of the version that it had at the first one of the history.
    compacted: Option<i64>,
    is_gone: bool,
    /// Its last one, in [`Index::deletions`].
    deletion: Option<usize>,
}

/// What the versions of one definition say.
#[derive(Default)]
struct Definition {
    names: Vec<String>,
    stored_versions: BTreeSet<String>,
}

/// What a history has.
pub(crate) struct Index {
    /// The first revision whose state it has.
    pub(crate) first: i64,
    /// Its last revision.
    pub(crate) last: i64,
    pub(crate) clock: Clock,
    pub(crate) deletions: Vec<Deletion>,
    entries: HashMap<Rc<[u8]>, Entry>,
    kinds: BTreeSet<Rc<str>>,
    definitions: BTreeMap<Rc<[u8]>, Definition>,
}

impl Index {
    /// An index without objects.
    pub(super) fn empty(first: i64) -> Self {
        Self {
            first,
            last: first,
            clock: Clock::new(),
            deletions: Vec::new(),
            entries: HashMap::new(),
            kinds: BTreeSet::new(),
            definitions: BTreeMap::new(),
        }
    }

    pub(crate) fn read(history: &History) -> Result<Self, Box<dyn Error>> {
        Self::read_until(history, i64::MAX)
    }

    /// Reads the rows up to a revision.
    pub(crate) fn read_until(history: &History, last: i64) -> Result<Self, Box<dyn Error>> {
        let mut index = Self::empty(history.first);
        let mut times = history.time_index.iter().peekable();
        history.for_each(|row, kv| {
            if row.main > last {
                return Ok(());
            }
            index.last = index.last.max(row.main);
            let earlier = std::iter::from_fn(|| times.next_if(|it| it.revision < row.main));
            if let Some(entry) = earlier.last() {
                index.clock.note(row.main, entry.time);
            }
            match kv.version {
                _ if !kv.key.starts_with(b"/") => {}
                0 => index.remove(&kv.key, row.main),
                _ => index.put(&kv),
            }
            Ok(())
        })?;
        Ok(index)
    }

    fn put(&mut self, kv: &KeyValue) {
        let revision = kv.mod_revision;
        let value = Value::of(&kv.value);
        if let Some(time) = value.object().and_then(|it| it.stamped_at) {
            self.clock.note(revision, time);
        }
        let before = self.entries.remove_entry(&kv.key[..]);
        // Keys with a lease end by themselves.
        if kv.lease != 0 {
            return;
        }
        let (key, before) =
            before.map_or_else(|| (kv.key[..].into(), None), |it| (it.0, Some(it.1)));
        if let Some(object) = value.object().filter(|it| !it.defined_names.is_empty()) {
            let definition = self.definitions.entry(Rc::clone(&key)).or_default();
            definition.names.clone_from(&object.defined_names);
            definition.stored_versions.extend(object.stored_versions.iter().cloned());
        }
        let mut object = self.summary(kv, &value);
        let mut deletion = before.as_ref().and_then(|it| it.deletion);
        let compacted = if revision <= self.first {
            Some(revision)
        } else {
            before.as_ref().and_then(|it| it.compacted)
        };
        let living = before.filter(|it| !it.is_gone).map(|it| it.object);
        // A release that was uninstalled before the history, and kept, is an object like any other.
        let begins = value.is_terminating() || object.stage == Stage::Uninstalling;
        match deletion.map(|at| &mut self.deletions[at]) {
            Some(last) if last.ended.is_none() && value.is_marked() => {}
            _ if begins => {
                let unmarked = living.as_ref().unwrap_or(&object).clone();
                deletion = Some(self.begin(&key, unmarked, revision, living.is_none()));
            }
            Some(last) => {
                last.ended.get_or_insert(revision);
                if last.has_id(object.id) {
                    last.undone.get_or_insert(revision);
                }
            }
            None => {}
        }
        if object.is_opaque || &*object.kind == "Job" {
            object.versions = living.map(|it| it.versions).unwrap_or_default();
            object.versions.push(revision);
        }
        self.entries.insert(key, Entry { object, compacted, is_gone: false, deletion });
    }

    fn summary(&mut self, kv: &KeyValue, value: &Value) -> Summary {
        let object = value.object();
        let name = object.map_or("", |it| &it.kind);
        let kind = self.kinds.get(name).cloned().unwrap_or_else(|| {
            let kind = Rc::from(name);
            self.kinds.insert(Rc::clone(&kind));
            kind
        });
        let id = id_of(value, &kv.value);
        let owners = object.into_iter().flat_map(|it| &it.owners);
        Summary {
            kind,
            bytes: kv.value.len(),
            modified: kv.mod_revision,
            id,
            restored_id: object.map_or(id, |it| digest(it.restored_uid().as_bytes())),
            owners: owners.map(|owner| digest(owner.uid.as_bytes())).collect(),
            stage: value.stage(),
            is_generated: object.is_some_and(|it| it.is_generated),
            is_opaque: *value == Value::Opaque,
            versions: Vec::new(),
        }
    }

    fn begin(&mut self, key: &Rc<[u8]>, object: Summary, began: i64, is_open: bool) -> usize {
        self.deletions.push(Deletion {
            key: Rc::clone(key),
            object,
            began: began.max(self.first),
            ended: None,
            undone: None,
            is_open: is_open || began <= self.first,
            possible_mark: None,
        });
        self.deletions.len() - 1
    }

    fn remove(&mut self, key: &[u8], revision: i64) {
        let Some((key, mut entry)) = self.entries.remove_entry(key) else { return };
        if !std::mem::replace(&mut entry.is_gone, true) {
            let marked = entry.deletion.filter(|at| self.deletions[*at].ended.is_none());
            let at = marked.unwrap_or_else(|| {
                let at = self.begin(&key, entry.object.clone(), revision, false);
                self.deletions[at].possible_mark =
                    self.possible_mark(&key, &entry.object, revision);
                at
            });
            self.deletions[at].ended = Some(revision);
            entry.deletion = Some(at);
            entry.compacted.take_if(|_| revision <= self.first);
        }
        self.entries.insert(key, entry);
    }

    /// The first of the changes of an opaque object that may have been part of its deletion.
    fn possible_mark(&self, key: &[u8], object: &Summary, removed: i64) -> Option<i64> {
        let changes = object.versions.get(1..).filter(|_| object.is_opaque)?;
        let text = String::from_utf8_lossy(key);
        // Helm marks only the last revision of a release, and may wait long before it removes that.
        if let Some((release, number)) =
            text.rsplit_once(".v").filter(|_| text.contains(HELM_RELEASE))
            && let Ok(number) = number.parse::<u32>()
        {
            let next = format!("{release}.v{}", u64::from(number) + 1);
            return changes.last().copied().filter(|_| !self.entries.contains_key(next.as_bytes()));
        }
        let mut first = removed;
        for &change in changes.iter().rev() {
            if self.clock.are_apart(change, first, MARKED_WITHIN) {
                break;
            }
            first = change;
        }
        (first < removed).then_some(first)
    }

    /// Adds a deletion right after the history for each object that is missing now. The objects still count as living.
    pub(crate) fn note_missing(&mut self, is_missing: impl Fn(&[u8]) -> bool) {
        let missing = self.living().filter(|(key, _)| is_missing(key));
        let mut missing = Vec::from_iter(missing.map(|(key, it)| (Rc::clone(key), it.clone())));
        missing.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        for (key, object) in missing {
            let at = self.begin(&key, object, self.last + 1, false);
            self.deletions[at].ended = Some(self.last + 1);
        }
    }

    /// The prefixes that have namespaces.
    pub(crate) fn prefixes(&self) -> BTreeSet<String> {
        let namespaces = self.objects().filter_map(|(key, object)| {
            ObjectKey::of_namespace(key).filter(|key| is_namespace(key, &object.kind))
        });
        namespaces.map(|key| key.prefix.to_owned()).collect()
    }

    pub(crate) fn resources(&self, layout: &Layout) -> Resources {
        let mut resources = Resources::default();
        for key in self.keys().filter_map(|key| layout.parse(key)) {
            resources.add(key.resource, key.namespace.is_some());
        }
        for (key, definition) in &self.definitions {
            layout.parse(key).inspect(|key| resources.define(key.name, definition.names.clone()));
        }
        resources
    }

    /// All versions in which the objects of a definition may have been stored.
    pub(super) fn stored_versions(&self, definition: &[u8]) -> Vec<&str> {
        let all = self.definitions.get(definition).into_iter().flat_map(|it| &it.stored_versions);
        all.map(String::as_str).collect()
    }

    /// The keys of the owners that the history knows, by their UIDs. Each reference comes with the namespace of its
    /// dependent. It has the kind and the name of the owner, so the owner is found even if it is opaque.
    pub(super) fn find_owners(
        &self,
        layout: &Layout,
        references: &[(Option<&str>, &Owner)],
    ) -> HashMap<String, Bytes> {
        let ids: HashSet<u64> = references.iter().map(|it| digest(it.1.uid.as_bytes())).collect();
        let mut by_id = HashMap::new();
        let mut opaque: HashMap<_, Vec<_>> = HashMap::new();
        let deleted = self.deletions.iter().map(|it| (&it.key, &it.object));
        for (key, object) in self.objects().chain(deleted) {
            if ids.contains(&object.id) {
                by_id.insert(object.id, key);
            } else if object.is_opaque
                && let Some(parts) = layout.parse(key)
            {
                opaque
                    .entry((parts.namespace, parts.name))
                    .or_default()
                    .push((parts.resource, key));
            }
        }
        let find = |&(namespace, owner): &(Option<&str>, &Owner)| {
            let key = by_id.get(&digest(owner.uid.as_bytes())).copied().or_else(|| {
                let named = [namespace, None].map(|it| opaque.get(&(it, owner.name.as_str())));
                let mut named = named.into_iter().flatten().flatten();
                named.find(|it| it.0.is_of_kind(&owner.kind)).map(|it| it.1)
            })?;
            Some((owner.uid.clone(), Bytes::copy_from_slice(key)))
        };
        references.iter().filter_map(find).collect()
    }

    /// The last versions of all objects, also of deleted ones, in no order.
    fn objects(&self) -> impl Iterator<Item = (&Rc<[u8]>, &Summary)> {
        self.entries.iter().map(|(key, entry)| (key, &entry.object)).filter(|it| it.1.is_object())
    }

    /// The keys of all objects, also of deleted ones, in no order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.objects().map(|(key, _)| &key[..])
    }

    pub(super) fn has_kind(&self, kind: &str) -> bool {
        self.kinds.contains(kind)
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        self.entries.contains_key(key)
    }

    /// The kind of an object; empty if it is not known.
    pub(crate) fn kind_of(&self, key: &[u8]) -> &str {
        self.entries.get(key).map_or("", |entry| &entry.object.kind)
    }

    fn lives(&self, entry: &Entry) -> bool {
        !entry.is_gone && entry.deletion.is_none_or(|at| self.deletions[at].ended.is_some())
    }

    /// The keys that exist at the end of the history and are not being deleted, in no order.
    pub(super) fn living(&self) -> impl Iterator<Item = (&Rc<[u8]>, &Summary)> {
        self.entries.iter().filter(|it| self.lives(it.1)).map(|(key, entry)| (key, &entry.object))
    }

    /// The last version of a key, if it exists at the end of the history and is not being deleted.
    pub(super) fn last_version(&self, key: &[u8]) -> Option<&Summary> {
        self.entries.get(key).filter(|entry| self.lives(entry)).map(|entry| &entry.object)
    }

    pub(crate) fn is_living(&self, key: &[u8]) -> bool {
        self.last_version(key).is_some()
    }

    /// Whether an object exists at the end of the history, and is being deleted.
    pub(super) fn is_terminating(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some_and(|entry| !entry.is_gone && !self.lives(entry))
    }

    /// Whether a key was deleted again after one of its deletions.
    pub(super) fn is_deleted_after(&self, deletion: &Deletion) -> bool {
        let last = self.entries.get(&deletion.key).and_then(|entry| entry.deletion);
        last.is_some_and(|at| self.deletions[at].began > deletion.began)
    }

    /// The revision of the version that an object had at the first one of the history.
    pub(crate) fn compacted_version(&self, key: &[u8]) -> Option<i64> {
        self.entries.get(key)?.compacted
    }

    /// Whether the last version of an object is known to have another UID.
    pub(crate) fn has_other_uid(&self, key: &[u8], uid: &str) -> bool {
        let readable = self.entries.get(key).filter(|entry| !entry.object.kind.is_empty());
        readable.is_some_and(|entry| entry.object.id != digest(uid.as_bytes()))
    }
}
