//! Reads what the cluster has now of the selected keys, and of the objects around them.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{Address, ObjectKey, Value, differs_in_body, differs_in_intent};

use super::index::digest;
use super::live::{Live, failure};
use super::pause::Pause;
use super::saved::{Id, Saved, Version};

/// Keys of one transaction: half of what etcd allows by default.
pub(super) const BATCH_KEYS: usize = 64;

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

/// What kube-apiserver must be configured for to decode a value: its encryption key, or else its version if that is
/// alpha. Kubernetes goes on decoding all other versions of its built-in kinds.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Format {
    Encrypted(Box<[u8]>),
    Alpha(String),
    Stable,
}

impl Format {
    fn of(version: &Version, key: &ObjectKey<'_>) -> Self {
        let built_in = version.value.object().filter(|_| key.resource.group().is_none());
        match (&version.encryption_key, built_in) {
            (Some(name), _) => Self::Encrypted(name.clone()),
            (None, Some(it)) if it.api_version.contains("alpha") => {
                Self::Alpha(it.api_version.clone())
            }
            (None, _) => Self::Stable,
        }
    }
}

/// The cluster during one planning. Each key is read once.
pub(super) struct Present<'a, 'b> {
    pub(super) live: &'a mut Live<'b>,
    pause: &'a mut Pause,
    saved: &'a Saved<'a>,
    versions: HashMap<Bytes, Option<Version>>,
    /// The selected keys whose content is the saved one.
    alike: HashSet<Id>,
    /// The selected keys whose objects differ from the saved ones in more than their metadata and their status.
    edited: HashSet<Id>,
    /// Whether the objects of a resource have a format. `None`: it has no objects.
    formats: HashMap<(String, Format), Option<bool>>,
}

impl<'a, 'b> Present<'a, 'b> {
    pub(super) fn read(
        live: &'a mut Live<'b>,
        pause: &'a mut Pause,
        saved: &'a Saved<'a>,
    ) -> Result<Self, String> {
        let mut versions = HashMap::new();
        let mut alike = HashSet::new();
        let mut edited = HashSet::new();
        for ids in Vec::from_iter(saved.ids()).chunks(BATCH_KEYS) {
            pause.keep(live)?;
            let keys = Vec::from_iter(ids.iter().map(|id| saved.items[*id].key.clone()));
            for (&id, kv) in ids.iter().zip(live.get(&keys, false)?) {
                let item = &saved.items[id];
                let version = kv.as_ref().map(|kv| version_now(live, kv, &item.version));
                versions.insert(item.key.clone(), version.transpose()?);
                let Some(kv) = kv else { continue };
                match saved.bytes(id)?.filter(|bytes| differs_in_intent(bytes, &kv.value)) {
                    Some(bytes) => edited.extend(differs_in_body(&bytes, &kv.value).then_some(id)),
                    None => alike.extend([id]),
                }
            }
        }
        Ok(Self { live, pause, saved, versions, alike, edited, formats: HashMap::new() })
    }

    /// What the cluster has under a selected key.
    pub(super) fn of(&self, id: Id) -> Option<&Version> {
        self.versions.get(&self.saved.items[id].key)?.as_ref()
    }

    pub(super) fn differs(&self, id: Id) -> bool {
        !self.alike.contains(&id)
    }

    pub(super) fn is_edited(&self, id: Id) -> bool {
        self.edited.contains(&id)
    }

    /// What the cluster has under any key.
    pub(super) fn value(&mut self, key: &Bytes) -> Result<Option<&Value>, String> {
        self.pause.keep(self.live)?;
        if !self.versions.contains_key(key) {
            let kv = self.live.get(std::slice::from_ref(key), false)?.pop().flatten();
            self.versions.insert(key.clone(), kv.as_ref().map(Version::of));
        }
        Ok(self.versions[key].as_ref().map(|version| &version.value))
    }

    /// Calls `each` for the objects below a prefix, until it returns false.
    fn scan(
        &mut self,
        prefix: &str,
        mut each: impl FnMut(&ObjectKey<'_>, Version) -> bool,
    ) -> Result<(), String> {
        self.live.list(prefix, false, |kv| {
            self.pause.keep(self.live)?;
            let goes_on =
                self.saved.layout.parse(&kv.key).is_none_or(|key| each(&key, Version::of(&kv)));
            Ok(if goes_on { Continue(()) } else { Break(()) })
        })
    }

    fn has_format(&mut self, resource: &str, format: &Format) -> Result<Option<bool>, String> {
        let question = (resource.to_owned(), format.clone());
        if let Some(answer) = self.formats.get(&question) {
            return Ok(*answer);
        }
        let mut answer = None;
        self.scan(&format!("{}/{resource}/", self.saved.layout.prefix()), |key, version| {
            answer = Some(Format::of(&version, key) == *format);
            answer == Some(false)
        })?;
        self.formats.insert(question, answer);
        Ok(answer)
    }

    /// Whether an object of its resource has the format of a saved object. If the resource has no objects, any
    /// unencrypted format counts, and so does a key that is used for one of the most common resources.
    pub(super) fn is_format_in_use(&mut self, id: Id, key: &ObjectKey<'_>) -> Result<bool, String> {
        let format = Format::of(&self.saved.items[id].version, key);
        if let Some(answer) = self.has_format(key.resource.0, &format)? {
            return Ok(answer);
        }
        if !matches!(format, Format::Encrypted(_)) {
            return Ok(true);
        }
        for resource in ["secrets", "namespaces", "configmaps"] {
            if self.has_format(resource, &format)? == Some(true) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The key of the object that has each address, for the resources of the selected objects with addresses.
    pub(super) fn addresses(&mut self) -> Result<HashMap<Address, Bytes>, String> {
        let saved = self.saved;
        let has_addresses =
            |id: &Id| saved.value(*id).object().is_some_and(|it| !it.addresses.is_empty());
        let resources: BTreeSet<_> =
            saved.ids().filter(has_addresses).map(|id| saved.resource(id)).collect();
        let mut all = HashMap::new();
        for resource in resources {
            self.scan(&format!("{}/{}/", saved.layout.prefix(), resource.0), |key, version| {
                let own = version.value.object().into_iter().flat_map(|it| &it.addresses);
                all.extend(own.map(|address| (address.clone(), Bytes::from(key.join()))));
                true
            })?;
        }
        Ok(all)
    }

    /// For each selected object that was recreated, an object that names the new one as its owner. An encrypted object
    /// may do so unseen, if it is younger and the owner is of a kind that usually has dependents.
    pub(super) fn dependents(&mut self) -> Result<HashMap<Id, String>, String> {
        let saved = self.saved;
        let mut recreated: HashMap<&str, Vec<(Id, ObjectKey<'_>, Version)>> = HashMap::new();
        let mut may_own_unseen = Vec::new();
        for (id, key) in saved.ids().filter_map(|id| Some((id, saved.parts(id)?))) {
            let is_new = |now: &&Version| !now.is_same_object(&saved.items[id].version);
            let is_kept =
                key.is_published() || saved.value(id).object().is_some_and(|it| it.is_generated);
            if let Some(now) = self.of(id).filter(is_new).filter(|_| !is_kept) {
                recreated.entry(key.name).or_default().push((id, key, now.clone()));
                if !matches!(
                    key.resource.0,
                    "configmaps"
                        | "namespaces"
                        | "persistentvolumeclaims"
                        | "secrets"
                        | "serviceaccounts"
                        | "services/specs"
                ) {
                    may_own_unseen.push((id, key.namespace, now.created));
                }
            }
        }
        let mut found = HashMap::new();
        let scopes: HashSet<_> = recreated.values().flatten().map(|it| it.1.namespace).collect();
        if scopes.is_empty() {
            return Ok(found);
        }
        // An owner in a namespace has its dependents there.
        let mut keys = Vec::new();
        self.live.list(&format!("{}/", saved.layout.prefix()), true, |kv| {
            let key = saved.layout.parse(&kv.key).filter(|key| key.resource.0 != "events");
            if key.is_some_and(|key| scopes.contains(&None) || scopes.contains(&key.namespace)) {
                keys.push(Bytes::copy_from_slice(&kv.key));
            }
            self.pause.keep(self.live).map(Continue)
        })?;
        for keys in keys.chunks(BATCH_KEYS) {
            self.pause.keep(self.live)?;
            for kv in self.live.get(keys, false)?.into_iter().flatten() {
                let value = Value::of(&kv.value);
                let namespace = saved.layout.parse(&kv.key).and_then(|key| key.namespace);
                let is_in = |scope: Option<&str>| scope.is_none() || scope == namespace;
                for owner in value.object().into_iter().flat_map(|it| &it.owners) {
                    for (id, key, now) in recreated.get(owner.name.as_str()).into_iter().flatten() {
                        let is_named = match now.value.object() {
                            Some(object) => object.uid == owner.uid,
                            None => is_in(key.namespace) && key.resource.is_of_kind(&owner.kind),
                        };
                        if is_named {
                            found.insert(*id, saved.title_of(&kv.key));
                        }
                    }
                }
                for &(id, scope, created) in
                    may_own_unseen.iter().filter(|_| value == Value::Opaque)
                {
                    if is_in(scope) && kv.mod_revision > created && kv.key != saved.items[id].key {
                        let title = || {
                            format!(
                                "{}, if that encrypted object is its dependent,",
                                saved.title_of(&kv.key)
                            )
                        };
                        found.entry(id).or_insert_with(title);
                    }
                }
            }
        }
        Ok(found)
    }
}
