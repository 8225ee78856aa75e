//! The objects at the recovery point, and which of them belong to the ones that the user has named.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{ObjectKey, Owner, Resource, Value};
use kelson_report::text::shown;
use kelson_storage::RevisionKey;

use super::history::History;
use super::index::{Index, digest};
use super::layout::Layout;
use super::request::Request;

/// An index into [`Snapshot::objects`].
pub(super) type Id = usize;

/// A version of a key, without its bytes.
pub(super) struct Version {
    pub(super) value: Value,
    pub(super) digest: u64,
    pub(super) created: i64,
    pub(super) modified: i64,
}

impl Version {
    pub(super) fn of(kv: &KeyValue) -> Self {
        let mut value = Value::of(&kv.value);
        if let Value::Object(object) = &mut value {
            object.forget_managers();
        }
        Self {
            value,
            digest: digest(&kv.value),
            created: kv.create_revision,
            modified: kv.mod_revision,
        }
    }

    /// Whether both are known to be of one object.
    pub(super) fn is_same_object(&self, other: &Self) -> bool {
        match self.value.object().zip(other.value.object()) {
            Some((own, other)) => own.uid == other.uid,
            None => self.digest == other.digest || self.created == other.created,
        }
    }
}

/// A key that exists at the recovery point.
pub(super) struct Saved {
    pub(super) key: Bytes,
    pub(super) version: Version,
    /// The value itself, if the user has named the key and it may go back.
    pub(super) bytes: Option<Bytes>,
    pub(super) lease: i64,
    row: RevisionKey,
}

/// The keys that may be related to the named ones.
pub(super) struct Snapshot<'a> {
    pub(super) layout: &'a Layout,
    /// By their keys.
    pub(super) objects: Vec<Saved>,
    /// The named ones.
    pub(super) roots: BTreeSet<Id>,
    /// The owners of each that were found.
    pub(super) owners: Vec<Vec<Id>>,
    /// The namespace and the definition of each.
    pub(super) containers: Vec<[Option<Id>; 2]>,
}

impl<'a> Snapshot<'a> {
    pub(super) fn read(
        history: &History,
        index: &Index,
        layout: &'a Layout,
        request: &Request<'_>,
    ) -> Result<Self, Box<dyn Error>> {
        let named = layout.parse(request.key);
        let namespace = named.and_then(|it| {
            let is_closed =
                || it.is_namespace() && !request.is_prefix && !index.owns_elsewhere(layout, &it);
            it.namespace.or_else(|| is_closed().then_some(it.name))
        });
        let is_related = |key: &[u8]| match layout.parse(key) {
            Some(key) => key.namespace.zip(namespace).is_none_or(|(own, named)| own == named),
            None => request.names(key),
        };
        let mut objects = BTreeMap::new();
        history.for_each(|row, kv| {
            if row.main > request.revision || !is_related(&kv.key) {
                return Ok(());
            }
            if kv.version == 0 {
                objects.remove(&kv.key);
                return Ok(());
            }
            // The row would stay in memory with a part of it.
            let key = Bytes::copy_from_slice(&kv.key);
            let bytes = (request.reverts && key == request.key).then(|| kv.value.clone());
            objects.insert(
                key.clone(),
                Saved { key, version: Version::of(&kv), bytes, lease: kv.lease, row },
            );
            Ok(())
        })?;
        let objects = Vec::from_iter(objects.into_values());
        let roots = (0..objects.len()).filter(|id| request.names(&objects[*id].key)).collect();
        let mut snapshot =
            Self { layout, objects, roots, owners: Vec::new(), containers: Vec::new() };
        snapshot.owners = snapshot.find_owners();
        let containers = snapshot.ids().map(|id| {
            let keys = snapshot.parts(id).map(|key| [key.namespace_key(), key.definition_key()]);
            keys.unwrap_or_default().map(|key| snapshot.find(key?.as_bytes()))
        });
        snapshot.containers = containers.collect();
        Ok(snapshot)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = Id> + use<> {
        0..self.objects.len()
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Id> {
        self.objects.binary_search_by(|object| object.key[..].cmp(key)).ok()
    }

    pub(super) fn parts(&self, id: Id) -> Option<ObjectKey<'_>> {
        self.layout.parse(&self.objects[id].key)
    }

    pub(super) fn resource(&self, id: Id) -> Resource<'_> {
        self.parts(id).map_or(Resource(""), |parts| parts.resource)
    }

    pub(super) fn value(&self, id: Id) -> &Value {
        &self.objects[id].version.value
    }

    /// Empty if it cannot be read.
    pub(super) fn kind(&self, id: Id) -> &str {
        self.value(id).object().map_or("", |object| &object.kind)
    }

    /// For people.
    pub(super) fn title(&self, id: Id, request: &Request<'_>) -> String {
        match request.speaks_of_keys {
            true => shown(&self.objects[id].key),
            false => self.layout.title(&self.objects[id].key, self.kind(id)),
        }
    }

    /// The claims that a pod mounts.
    pub(super) fn claims_of(&self, pod: Id) -> impl Iterator<Item = Id> {
        let names = self.value(pod).object().into_iter().flat_map(|object| &object.claims);
        names.filter_map(move |name| {
            let key = ObjectKey {
                resource: Resource("persistentvolumeclaims"),
                name: name.as_str(),
                ..self.parts(pod)?
            };
            self.find(key.join().as_bytes())
        })
    }

    /// What Kubernetes deletes an object with.
    pub(super) fn above(&self, id: Id) -> impl Iterator<Item = Id> {
        self.containers[id].into_iter().flatten().chain(self.owners[id].iter().copied())
    }

    /// These objects, and all that Kubernetes deletes with them.
    pub(super) fn with_dependents(&self, roots: impl IntoIterator<Item = Id>) -> BTreeSet<Id> {
        let mut dependents: HashMap<Id, Vec<Id>> = HashMap::new();
        for id in self.ids() {
            self.above(id).for_each(|above| dependents.entry(above).or_default().push(id));
        }
        let mut all = BTreeSet::new();
        let mut next = Vec::from_iter(roots);
        while let Some(id) = next.pop() {
            all.insert(id);
            next.extend(dependents.remove(&id).unwrap_or_default());
        }
        all
    }

    /// A reference has the kind and the name of its owner, so that is found even if it cannot be read.
    fn find_owners(&self) -> Vec<Vec<Id>> {
        let mut by_uid = HashMap::new();
        let mut opaque: HashMap<(Option<&str>, &str), Vec<Id>> = HashMap::new();
        for id in self.ids() {
            if let Some(object) = self.value(id).object() {
                by_uid.insert(object.uid.as_str(), id);
            } else if let Some(parts) = self.parts(id) {
                opaque.entry((parts.namespace, parts.name)).or_default().push(id);
            }
        }
        let find = |namespace: Option<&str>, owner: &Owner| {
            by_uid.get(owner.uid.as_str()).copied().or_else(|| {
                let named = [namespace, None].map(|it| opaque.get(&(it, owner.name.as_str())));
                let mut named = named.into_iter().flatten().flatten().copied();
                named.find(|id| self.resource(*id).is_of_kind(&owner.kind))
            })
        };
        let of = |id| {
            let parts = self.parts(id);
            let named = self.value(id).object().into_iter().flat_map(|object| &object.owners);
            let found = named.filter_map(|owner| find(parts.and_then(|it| it.namespace), owner));
            found.chain(parts.and_then(|it| self.find(it.service_key()?.as_bytes()))).collect()
        };
        self.ids().map(of).collect()
    }
}

/// The values of some objects, in a file without a name: they are written in another order than they are read.
pub(super) struct Values {
    file: File,
    /// Offset and length of each.
    spans: HashMap<Id, (u64, usize)>,
    length: u64,
}

impl Values {
    pub(super) fn new(work_dir: &Path) -> Result<Self, String> {
        let file = tempfile::tempfile_in(work_dir).map_err(lacks_room)?;
        Ok(Self { file, spans: HashMap::new(), length: 0 })
    }

    /// Reads those that it lacks. `after_row` is called all along.
    pub(super) fn add(
        &mut self,
        history: &History,
        snapshot: &Snapshot<'_>,
        ids: impl Iterator<Item = Id>,
        mut after_row: impl FnMut() -> Result<(), String>,
    ) -> Result<(), Box<dyn Error>> {
        let new = ids.filter(|id| !self.spans.contains_key(id));
        let mut rows = BTreeMap::from_iter(new.map(|id| (snapshot.objects[id].row, id)));
        if rows.is_empty() {
            return Ok(());
        }
        history.for_each(|row, kv| {
            if let Some(id) = rows.remove(&row) {
                self.file.write_all(&kv.value).map_err(lacks_room)?;
                self.spans.insert(id, (self.length, kv.value.len()));
                self.length += kv.value.len() as u64;
            }
            Ok(after_row()?)
        })?;
        if rows.is_empty() {
            Ok(())
        } else {
            Err("the snapshot has changed while it was read".into())
        }
    }

    pub(super) fn get(&self, id: Id) -> Result<Bytes, String> {
        let (offset, length) = self.spans[&id];
        let mut value = vec![0; length];
        let read = self.file.read_exact_at(&mut value, offset);
        read.map(|()| value.into()).map_err(|error| format!("read a saved value: {error}"))
    }
}

fn lacks_room(error: io::Error) -> String {
    format!("{error}: choose another --work-dir")
}
