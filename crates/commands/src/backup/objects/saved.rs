//! The objects at the recovery point, and which of them belong to the ones that the user has named.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::kubernetes::{ObjectKey, Owner, Value};
use kelson_storage::RevisionKey;
use kelson_storage::etcd::Database;

/// The built-in controllers that make objects, and the resources of those. Their names begin with the owner's.
const MAKERS: [&str; 8] = [
    "cronjobs",
    "controllers",
    "daemonsets",
    "deployments",
    "jobs",
    "replicasets",
    "services/specs",
    "statefulsets",
];
const MADE: [&str; 5] = ["controllerrevisions", "endpointslices", "jobs", "pods", "replicasets"];

/// An index into [`Snapshot::objects`].
pub(super) type Id = usize;

/// A key that exists at the recovery point.
pub(super) struct Saved {
    pub(super) key: Bytes,
    pub(super) value: Value,
    pub(super) digest: u64,
    pub(super) created: i64,
    pub(super) lease: i64,
    row: RevisionKey,
}

pub(super) fn digest(value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(value);
    hasher.finish()
}

impl Saved {
    pub(super) fn parts(&self) -> Option<ObjectKey<'_>> {
        ObjectKey::parse(&self.key)
    }

    pub(super) fn resource(&self) -> &str {
        self.parts().map_or("", |parts| parts.resource)
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.parts().is_some_and(|parts| parts.is_namespace())
    }

    pub(super) fn is_opaque(&self) -> bool {
        self.value == Value::Opaque
    }

    /// For people.
    pub(super) fn kind(&self) -> &str {
        match self.value.object() {
            Some(object) => &object.kind,
            None => Some(self.resource()).filter(|it| !it.is_empty()).unwrap_or("other keys"),
        }
    }

    /// What the keys alone tell. A custom resource may own anything that is younger.
    pub(super) fn may_own(&self, other: &Self) -> bool {
        let Some((own, others)) = self.parts().zip(other.parts()) else { return false };
        let is_made = MAKERS.contains(&own.resource)
            && MADE.contains(&others.resource)
            && own.resource != others.resource
            && others.name.strip_prefix(own.name).is_some_and(|rest| rest.starts_with('-'));
        self.created < other.created
            && own.namespace.is_none_or(|namespace| others.namespace == Some(namespace))
            && (is_made || own.definition_key().is_some())
    }
}

/// The keys of one cluster of Kubernetes, without their values.
pub(super) struct Snapshot {
    /// By their keys.
    pub(super) objects: Vec<Saved>,
    /// The owners of each that were found.
    pub(super) owners: Vec<Vec<Id>>,
}

impl Snapshot {
    /// Reads all that may be related to a key, or to the keys with a prefix.
    pub(super) fn read(
        database: &Database,
        name: &[u8],
        is_prefix: bool,
    ) -> Result<Self, Box<dyn Error>> {
        let named = ObjectKey::parse(name);
        let namespace = named
            .and_then(|it| it.namespace.or((it.is_namespace() && !is_prefix).then_some(it.name)));
        let is_related = |key: &[u8]| {
            let parts = ObjectKey::parse(key).zip(named);
            key.starts_with(name)
                || named.is_none()
                || parts.is_some_and(|(it, named)| {
                    it.prefix == named.prefix
                        && it.namespace.zip(namespace).is_none_or(|(it, named)| it == named)
                })
        };
        let mut objects = BTreeMap::new();
        database.for_each_row::<Box<dyn Error>>(|row| {
            let KeyValue { key, value, create_revision, lease, .. } = KeyValue::decode(row.kv)?;
            if row.tombstone {
                objects.remove(&key);
            } else if key.starts_with(b"/") && is_related(&key) {
                // The row would stay in memory with a part of it.
                let key = Bytes::copy_from_slice(&key);
                let saved = Saved {
                    key: key.clone(),
                    value: Value::of(&value),
                    digest: digest(&value),
                    created: create_revision,
                    lease,
                    row: row.key,
                };
                objects.insert(key, saved);
            }
            Ok(())
        })?;
        let objects = Vec::from_iter(objects.into_values());
        Ok(Self { owners: owners(&objects), objects })
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Id> {
        self.objects.binary_search_by(|object| object.key[..].cmp(key)).ok()
    }

    pub(super) fn namespace_of(&self, id: Id) -> Option<Id> {
        self.find(self.objects[id].parts()?.namespace_key()?.as_bytes())
    }

    pub(super) fn definition_of(&self, id: Id) -> Option<Id> {
        self.find(self.objects[id].parts()?.definition_key()?.as_bytes())
    }

    /// kube-apiserver deletes Endpoints with the Service of their name, although they name no owner.
    fn service_of(&self, id: Id) -> Option<Id> {
        let (prefix, name) =
            str::from_utf8(&self.objects[id].key).ok()?.split_once("/services/endpoints/")?;
        self.find(format!("{prefix}/services/specs/{name}").as_bytes())
    }

    /// These objects, and all that Kubernetes deletes with them.
    pub(super) fn with_dependents(&self, roots: impl IntoIterator<Item = Id>) -> BTreeSet<Id> {
        let mut dependents: HashMap<Id, Vec<Id>> = HashMap::new();
        for (id, owners) in self.owners.iter().enumerate() {
            let containers = self
                .namespace_of(id)
                .into_iter()
                .chain(self.definition_of(id))
                .chain(self.service_of(id));
            for above in containers.chain(owners.iter().copied()) {
                dependents.entry(above).or_default().push(id);
            }
        }
        let mut all = BTreeSet::new();
        let mut next = Vec::from_iter(roots);
        while let Some(id) = next.pop() {
            all.insert(id);
            next.extend(dependents.remove(&id).unwrap_or_default());
        }
        all
    }
}

fn owners(objects: &[Saved]) -> Vec<Vec<Id>> {
    let mut by_uid = HashMap::new();
    let mut opaque: HashMap<(Option<&str>, &str), Vec<Id>> = HashMap::new();
    for (id, saved) in objects.iter().enumerate() {
        if let Some(object) = saved.value.object() {
            by_uid.insert(object.uid.as_str(), id);
        } else if let Some(parts) = saved.parts().filter(|_| saved.is_opaque()) {
            opaque.entry((parts.namespace, parts.name)).or_default().push(id);
        }
    }
    let find = |namespace: Option<&str>, owner: &Owner| {
        // The plural of `Policy` is `policies`.
        let stem = owner.kind.trim_end_matches('y').to_lowercase();
        let is_of_kind =
            |id: &Id| objects[*id].resource().split('/').any(|it| it.starts_with(&stem));
        let named =
            [namespace, None].map(|namespace| opaque.get(&(namespace, owner.name.as_str())));
        by_uid
            .get(owner.uid.as_str())
            .copied()
            .or_else(|| named.into_iter().flatten().flatten().copied().find(is_of_kind))
    };
    let of = |saved: &Saved| {
        let namespace = saved.parts().and_then(|parts| parts.namespace);
        let named = saved.value.object().into_iter().flat_map(|object| &object.owners);
        named.filter_map(|owner| find(namespace, owner)).collect()
    };
    objects.iter().map(of).collect()
}

/// The values of some objects, in a file without a name: they are written in another order than they are read.
pub(super) struct Values {
    file: File,
    /// Offset and length of each.
    spans: HashMap<Id, (u64, usize)>,
}

impl Values {
    pub(super) fn read(
        database: &Database,
        snapshot: &Snapshot,
        chosen: &BTreeSet<Id>,
        work_dir: &Path,
    ) -> Result<Self, Box<dyn Error>> {
        let rows = BTreeMap::from_iter(chosen.iter().map(|id| (snapshot.objects[*id].row, *id)));
        let mut file = tempfile::tempfile_in(work_dir)?;
        let mut spans = HashMap::new();
        let mut offset = 0;
        database.for_each_row::<Box<dyn Error>>(|row| {
            if let Some(id) = rows.get(&row.key) {
                let value = KeyValue::decode(row.kv)?.value;
                file.write_all(&value)
                    .map_err(|error| format!("{error}: choose another --work-dir"))?;
                spans.insert(*id, (offset, value.len()));
                offset += value.len() as u64;
            }
            Ok(())
        })?;
        assert_eq!(spans.len(), chosen.len(), "each object has its row");
        Ok(Self { file, spans })
    }

    pub(super) fn get(&self, id: Id) -> io::Result<Bytes> {
        let (offset, length) = self.spans[&id];
        let mut value = vec![0; length];
        self.file.read_exact_at(&mut value, offset)?;
        Ok(value.into())
    }
}
