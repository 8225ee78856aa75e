//! The selected versions, read from the history, and the objects that each of them depends on.

use std::collections::HashMap;
use std::error::Error;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{ObjectKey, Owner, Resource, Value, encryption_key};
use kelson_report::text::shown;

use super::history::History;
use super::index::{Index, digest};
use super::layout::Layout;
use super::request::Request;
use super::selection::{Role, Selected, Selection};
use crate::common::room::{Room, lacks_room};

/// An index into [`Saved::items`].
pub(super) type Id = usize;

/// A version of a key, without its bytes.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) value: Value,
    pub(super) digest: u64,
    pub(super) created: i64,
    /// The provider and the name of the key that it is encrypted with.
    pub(super) encryption_key: Option<Box<[u8]>>,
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
            encryption_key: encryption_key(&kv.value).map(Box::from),
        }
    }

    /// Whether it is known to be of the saved object, or of the object that an undo has made of that.
    pub(super) fn is_same_object(&self, saved: &Self) -> bool {
        match self.value.object().zip(saved.value.object()) {
            Some((own, saved)) => own.uid == saved.uid || own.uid == saved.restored_uid(),
            None => self.digest == saved.digest || self.created == saved.created,
        }
    }
}

/// The offset and the length of a value in [`Saved::file`].
type Span = (u64, usize);

/// A selected key.
pub(super) struct Item {
    pub(super) key: Bytes,
    pub(super) selected: Selected,
    pub(super) version: Version,
    pub(super) lease: i64,
    /// `None` if a controller recreates it, so that it is never written.
    span: Option<Span>,
}

/// An object that a selected one depends on.
pub(super) struct Relative<'a> {
    pub(super) key: Bytes,
    /// The reference, if it is an owner that is named by one.
    pub(super) reference: Option<&'a Owner>,
}

/// The selected versions. Their values are in a file without a name, because they are written in another order than
/// they are read.
pub(super) struct Saved<'a> {
    pub(super) index: &'a Index,
    pub(super) layout: &'a Layout,
    /// By their keys.
    pub(super) items: Vec<Item>,
    /// The earlier values of each key, if the user has asked for them.
    earlier: HashMap<Bytes, Vec<Span>>,
    /// The keys of owners, by their UIDs.
    owner_keys: HashMap<String, Bytes>,
    speaks_of_keys: bool,
    file: File,
}

impl<'a> Saved<'a> {
    pub(super) fn read(
        history: &History,
        selection: &Selection<'a>,
        request: &Request<'_>,
    ) -> Result<Self, Box<dyn Error>> {
        let (index, layout) = (selection.deletions.index, selection.deletions.layout);
        let mut file = tempfile::tempfile_in(request.work_dir).map_err(lacks_room)?;
        let mut room = Room::new(request.work_dir);
        let mut length = 0;
        let mut keep = |value: &[u8]| {
            room.take(value.len() as u64)
                .and_then(|()| file.write_all(value))
                .map_err(lacks_room)?;
            length += value.len() as u64;
            Ok::<_, String>((length - value.len() as u64, value.len()))
        };
        let mut items = Vec::new();
        let mut earlier: HashMap<Bytes, Vec<Span>> = HashMap::new();
        history.for_each(|row, kv| {
            let Some((key, selected)) = selection.keys.get_key_value(&kv.key) else {
                return Ok(());
            };
            if kv.version > 0 && row.main == selected.version {
                let version = Version::of(&kv);
                let is_generated = version.value.object().is_some_and(|it| it.is_generated);
                let is_needed = !is_generated || selected.role == Role::Named;
                let span = is_needed.then(|| keep(&kv.value)).transpose()?;
                let selected = selected.clone();
                items.push(Item { key: key.clone(), selected, version, lease: kv.lease, span });
            } else if kv.version > 0 && row.main < selected.version && request.has_history {
                earlier.entry(key.clone()).or_default().push(keep(&kv.value)?);
            }
            Ok(())
        })?;
        if items.len() != selection.keys.len() {
            return Err("the snapshot has changed while it was read".into());
        }
        items.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let references = items.iter().flat_map(|item| {
            let namespace = layout.parse(&item.key).and_then(|key| key.namespace);
            let owners = item.version.value.object().into_iter().flat_map(|it| &it.owners);
            owners.map(move |owner| (namespace, owner))
        });
        let owner_keys = index.find_owners(layout, &Vec::from_iter(references));
        let speaks_of_keys = request.speaks_of_keys;
        Ok(Self { index, layout, items, earlier, owner_keys, speaks_of_keys, file })
    }

    fn bytes_at(&self, (offset, length): Span) -> Result<Bytes, String> {
        let mut value = vec![0; length];
        let read = self.file.read_exact_at(&mut value, offset);
        read.map(|()| value.into()).map_err(|error| format!("read a saved value: {error}"))
    }

    /// The saved value, unless a controller recreates the object.
    pub(super) fn bytes(&self, id: Id) -> Result<Option<Bytes>, String> {
        self.items[id].span.map(|span| self.bytes_at(span)).transpose()
    }

    /// The values before the saved one, the oldest first.
    pub(super) fn earlier(&self, id: Id) -> impl Iterator<Item = Result<Bytes, String>> {
        self.earlier.get(&self.items[id].key).into_iter().flatten().map(|span| self.bytes_at(*span))
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = Id> + use<> {
        0..self.items.len()
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Id> {
        self.items.binary_search_by(|item| item.key[..].cmp(key)).ok()
    }

    /// `None`: it is a plain key. A value that is no object counts as one only if the user has asked for its key.
    pub(super) fn parts(&self, id: Id) -> Option<ObjectKey<'_>> {
        let Item { key, selected, version, lease, .. } = &self.items[id];
        let is_plain = self.speaks_of_keys
            && selected.role != Role::Linked
            && (version.value == Value::Other || *lease != 0);
        self.layout.parse(key).filter(|_| !is_plain)
    }

    pub(super) fn resource(&self, id: Id) -> Resource<'_> {
        self.parts(id).map_or(Resource(""), |parts| parts.resource)
    }

    pub(super) fn value(&self, id: Id) -> &Value {
        &self.items[id].version.value
    }

    /// Empty if it cannot be read.
    pub(super) fn kind(&self, id: Id) -> &str {
        self.value(id).object().map_or("", |object| &object.kind)
    }

    /// The name of any key for people.
    pub(super) fn title_of(&self, key: &[u8]) -> String {
        match self.speaks_of_keys {
            true => shown(key),
            false => self.layout.title(key, self.index.kind_of(key)),
        }
    }

    pub(super) fn title(&self, id: Id) -> String {
        self.title_of(&self.items[id].key)
    }

    /// The keys of its namespace and its definition, as far as the history knows them.
    pub(super) fn containers(&self, id: Id) -> [Option<Bytes>; 2] {
        let keys = self.parts(id).map(|key| [key.namespace_key(), key.definition_key()]);
        keys.unwrap_or_default().map(|key| key.map(Bytes::from).filter(|it| self.index.has_key(it)))
    }

    /// Its owners that the history knows, among them the Service of Endpoints.
    pub(super) fn owners(&self, id: Id) -> Vec<Relative<'_>> {
        let Some(parts) = self.parts(id) else { return Vec::new() };
        let references = self.value(id).object().into_iter().flat_map(|it| &it.owners);
        let owners = references.filter_map(|owner| {
            Some(Relative { key: self.owner_keys.get(&owner.uid)?.clone(), reference: Some(owner) })
        });
        let service = parts.service_key().map(Bytes::from).filter(|key| self.index.has_key(key));
        owners.chain(service.map(|key| Relative { key, reference: None })).collect()
    }

    /// Its other owners.
    pub(super) fn unknown_owners(&self, id: Id) -> impl Iterator<Item = &Owner> {
        let references = self.value(id).object().into_iter().flat_map(|it| &it.owners);
        references.filter(|owner| !self.owner_keys.contains_key(&owner.uid))
    }

    /// The selected object that a relative is, if it is one.
    pub(super) fn id_of(&self, relative: &Relative<'_>) -> Option<Id> {
        self.find(&relative.key).filter(|id| relative.is(self.value(*id)))
    }

    /// The selected objects that Kubernetes deletes an object with.
    pub(super) fn above(&self, id: Id) -> Vec<Id> {
        let containers = self.containers(id).into_iter().filter_map(|key| self.find(&key?));
        containers.chain(self.owners(id).iter().filter_map(|it| self.id_of(it))).collect()
    }
}

impl Relative<'_> {
    /// Whether a value under its key may be this very object.
    pub(super) fn is(&self, value: &Value) -> bool {
        self.reference.zip(value.object()).is_none_or(|(owner, object)| owner.uid == object.uid)
    }
}
