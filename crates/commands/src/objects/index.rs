//! One pass over a history. It finds the clusters, their resources, the times of revisions, and where each deletion
//! began. Of each key it keeps a few words.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::hash::{DefaultHasher, Hasher};
use std::rc::Rc;

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{ObjectKey, Resources, Value};

use super::clock::Clock;
use super::history::History;
use super::layout::{Layout, is_namespace};

/// Longest pause within one deletion. By default, Kubernetes gives a pod half of it to end. Unit: seconds.
pub(super) const PAUSE_MAX: u64 = 60;
/// Changes of one encrypted object that are remembered. A deletion makes a few.
const CHANGES_MAX: usize = 32;

pub(crate) fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

/// An object before its deletion.
#[derive(Clone)]
pub(crate) struct Summary {
    /// Empty if it cannot be read.
    pub(crate) kind: Rc<str>,
    pub(crate) bytes: usize,
    /// A digest of its UID, or of its value if it cannot be read.
    pub(super) id: u64,
    pub(super) owners: Box<[u64]>,
}

/// The deletion of one object.
pub(crate) struct Deletion {
    pub(crate) key: Rc<[u8]>,
    pub(crate) object: Summary,
    /// The revision that has marked it as terminating, or else the one that has removed it.
    pub(crate) began: i64,
    /// `None` while it is terminating.
    pub(crate) ended: Option<i64>,
    /// When the same object came back.
    pub(crate) undone: Option<i64>,
    /// It began before the history.
    pub(crate) is_open: bool,
    /// Encryption hides whether its last changes have marked it. `began` is the first of them.
    pub(crate) is_hidden: bool,
}

impl Deletion {
    /// Whether a value is of the deleted object.
    pub(crate) fn is_of(&self, value: &Bytes) -> bool {
        id_of(&Value::of(value), value) == self.object.id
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
    /// The revisions of its last changes, if it cannot be read.
    opaque_changes: Vec<i64>,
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
    /// The names that each definition gives, by its key.
    definitions: BTreeMap<Rc<[u8]>, Vec<String>>,
}

impl Index {
    pub(crate) fn read(history: &History) -> Result<Self, Box<dyn Error>> {
        let mut index = Self {
            first: history.first,
            last: history.first,
            clock: Clock::new(),
            deletions: Vec::new(),
            entries: HashMap::new(),
            kinds: BTreeSet::new(),
            definitions: BTreeMap::new(),
        };
        let mut times = history.time_index.iter().peekable();
        history.for_each(|row, kv| {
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
        let object = value.object();
        if let Some(time) = object.and_then(|it| it.stamped_at) {
            self.clock.note(revision, time);
        }
        let before = self.entries.remove_entry(&kv.key[..]);
        // Keys with a lease end by themselves.
        if value == Value::Other || kv.lease != 0 {
            return;
        }
        let (key, before) =
            before.map_or_else(|| (kv.key[..].into(), None), |it| (it.0, Some(it.1)));
        let owners = object.into_iter().flat_map(|it| &it.owners);
        let summary = Summary {
            kind: self.kind(object.map_or("", |it| &it.kind)),
            bytes: kv.value.len(),
            id: id_of(&value, &kv.value),
            owners: owners.map(|owner| digest(owner.uid.as_bytes())).collect(),
        };
        if let Some(names) = object.map(|it| &it.defined_names).filter(|it| !it.is_empty()) {
            self.definitions.insert(Rc::clone(&key), names.clone());
        }
        let mut deletion = before.as_ref().and_then(|it| it.deletion);
        let compacted = if revision <= self.first {
            Some(revision)
        } else {
            before.as_ref().and_then(|it| it.compacted)
        };
        let living = before.filter(|it| !it.is_gone);
        let last = deletion.map(|at| &mut self.deletions[at]);
        match last {
            Some(last) if last.ended.is_none() && value.is_terminating() => {}
            _ if value.is_terminating() => {
                let object = living.as_ref().map_or(&summary, |it| &it.object).clone();
                deletion = Some(self.begin(&key, object, revision, living.is_none()));
            }
            Some(last) => {
                last.ended.get_or_insert(revision);
                if last.object.id == summary.id {
                    last.undone.get_or_insert(revision);
                }
            }
            None => {}
        }
        let mut opaque_changes = living.map(|it| it.opaque_changes).unwrap_or_default();
        if value == Value::Opaque && kv.version > 1 {
            opaque_changes.drain(..opaque_changes.len().saturating_sub(CHANGES_MAX));
            opaque_changes.push(revision);
        }
        let entry = Entry { object: summary, compacted, is_gone: false, deletion, opaque_changes };
        self.entries.insert(key, entry);
    }

    fn kind(&mut self, name: &str) -> Rc<str> {
        self.kinds.get(name).cloned().unwrap_or_else(|| {
            let kind = Rc::from(name);
            self.kinds.insert(Rc::clone(&kind));
            kind
        })
    }

    fn begin(&mut self, key: &Rc<[u8]>, object: Summary, began: i64, is_open: bool) -> usize {
        self.deletions.push(Deletion {
            key: Rc::clone(key),
            object,
            began,
            ended: None,
            undone: None,
            is_open: is_open || began <= self.first,
            is_hidden: false,
        });
        self.deletions.len() - 1
    }

    fn remove(&mut self, key: &[u8], revision: i64) {
        let Some((key, mut entry)) = self.entries.remove_entry(key) else { return };
        if !std::mem::replace(&mut entry.is_gone, true) {
            let marked = entry.deletion.filter(|at| self.deletions[*at].ended.is_none());
            let at = marked.unwrap_or_else(|| {
                let mut began = revision;
                for change in std::mem::take(&mut entry.opaque_changes).into_iter().rev() {
                    if self.clock.are_apart(change, began, PAUSE_MAX) {
                        break;
                    }
                    began = change;
                }
                let at = self.begin(&key, entry.object.clone(), began, false);
                self.deletions[at].is_hidden = began < revision;
                self.deletions[at].is_open = revision <= self.first;
                at
            });
            self.deletions[at].ended = Some(revision);
            entry.deletion = Some(at);
            entry.compacted.take_if(|_| revision <= self.first);
        }
        self.entries.insert(key, entry);
    }

    /// Adds a deletion right after the history for each object that is missing now.
    pub(crate) fn remove_missing(&mut self, is_missing: impl Fn(&[u8]) -> bool) {
        let living = self.entries.iter_mut().filter(|(key, it)| !it.is_gone && is_missing(key));
        let mut missing = Vec::from_iter(living.map(|(key, entry)| {
            entry.opaque_changes.clear();
            Rc::clone(key)
        }));
        missing.sort_unstable();
        missing.iter().for_each(|key| self.remove(key, self.last + 1));
    }

    /// The prefixes that have namespaces.
    pub(crate) fn prefixes(&self) -> BTreeSet<String> {
        let namespaces = self.entries.iter().filter_map(|(key, entry)| {
            ObjectKey::of_namespace(key).filter(|key| is_namespace(key, &entry.object.kind))
        });
        namespaces.map(|key| key.prefix.to_owned()).collect()
    }

    pub(crate) fn resources(&self, layout: &Layout) -> Resources {
        let mut resources = Resources::default();
        for key in self.entries.keys().filter_map(|key| layout.parse(key)) {
            resources.add(key.resource, key.namespace.is_some());
        }
        for (key, names) in &self.definitions {
            layout.parse(key).inspect(|key| resources.define(key.name, names.clone()));
        }
        resources
    }

    /// Whether a namespace may be the owner of objects in other ones, also through objects of the whole cluster.
    pub(super) fn owns_elsewhere(&self, layout: &Layout, namespace: &ObjectKey<'_>) -> bool {
        let key = namespace.join();
        let deleted =
            self.deletions.iter().filter(|it| *it.key == *key.as_bytes()).map(|it| it.object.id);
        let mut owners: BTreeSet<u64> =
            deleted.chain(self.entries.get(key.as_bytes()).map(|it| it.object.id)).collect();
        loop {
            let known = owners.len();
            for (key, Entry { object, .. }) in &self.entries {
                if object.owners.iter().any(|owner| owners.contains(owner)) {
                    match layout.parse(key).and_then(|key| key.namespace) {
                        None => owners.extend([object.id]),
                        Some(own) if own != namespace.name => return true,
                        Some(_) => {}
                    }
                }
            }
            if owners.len() == known {
                return false;
            }
        }
    }

    /// The keys of all objects, also of deleted ones, in no order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.entries.keys().map(|key| &key[..])
    }

    /// The kind of an object; empty if it is not known.
    pub(crate) fn kind_of(&self, key: &[u8]) -> &str {
        self.entries.get(key).map_or("", |entry| &entry.object.kind)
    }

    /// Whether an object exists at the end of the history, and is not terminating.
    pub(crate) fn is_living(&self, key: &[u8]) -> bool {
        let is_marked =
            |entry: &Entry| entry.deletion.is_some_and(|at| self.deletions[at].ended.is_none());
        self.entries.get(key).is_some_and(|entry| !entry.is_gone && !is_marked(entry))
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
