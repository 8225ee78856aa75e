//! Decides what becomes of each object, and writes those that are missing.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bytes::Bytes;
use kelson_api::etcdserverpb::PutRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::kubernetes::Value;

use super::order::Wave;
use super::saved::{Id, Saved, Snapshot, Values, digest};
use crate::backup::live::{Live, Put, failure};
use crate::tools::progress::{Progress, Unit};

/// Objects and bytes of one transaction: half of what etcd allows by default, and two thirds.
const BATCH_OBJECTS: usize = 64;
const BATCH_BYTES: usize = 1 << 20;
/// Time for the controllers to hear of a wave.
const PAUSE: Duration = Duration::from_secs(1);
/// All pauses of one pass together, however many waves it has.
const PAUSES_MAX: Duration = Duration::from_secs(30);

/// What becomes of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It has to be written.
    Missing,
    /// The cluster has it.
    Exists,
    /// The cluster has a newer object with its name.
    Replaced,
    /// Its owner is replaced, or one of the two was terminating at the recovery point.
    Obsolete,
    /// Its lease has ended.
    Expired,
    /// Why it cannot come back.
    Blocked(String),
}

/// What the cluster has under the key of an object.
pub(super) struct Present {
    pub(super) value: Value,
    pub(super) created: i64,
    pub(super) modified: i64,
    pub(super) is_same: bool,
}

impl Present {
    fn of(kv: &KeyValue, saved: &Saved) -> Self {
        Self {
            value: Value::of(&kv.value),
            created: kv.create_revision,
            modified: kv.mod_revision,
            is_same: digest(&kv.value) == saved.digest,
        }
    }

    fn is_another(&self, saved: &Saved) -> bool {
        self.value
            .object()
            .zip(saved.value.object())
            .is_some_and(|(own, saved)| own.uid != saved.uid)
    }
}

/// Reads what the cluster has of some objects.
pub(super) fn present(
    live: &Live<'_>,
    snapshot: &Snapshot,
    ids: &[Id],
) -> Result<Vec<Option<Present>>, String> {
    let mut all = Vec::new();
    for ids in ids.chunks(BATCH_OBJECTS) {
        let keys = Vec::from_iter(ids.iter().map(|id| snapshot.objects[*id].key.clone()));
        let found = live.get(&keys)?.into_iter().zip(ids);
        all.extend(found.map(|(kv, id)| kv.map(|kv| Present::of(&kv, &snapshot.objects[*id]))));
    }
    Ok(all)
}

pub(super) struct Writer<'a, 'b> {
    pub(super) live: &'a mut Live<'b>,
    pub(super) snapshot: &'a Snapshot,
    /// Written even if the cluster has another value.
    pub(super) overwritten: BTreeSet<Id>,
    /// The namespaces that come back, while they do not exist. Only deletions change their contents then.
    pub(super) closed: BTreeSet<Id>,
    /// The key of the service that has each address.
    pub(super) addresses: HashMap<String, Bytes>,
    /// Of the objects that come back, and of those that they need.
    pub(super) fates: BTreeMap<Id, Fate>,
    pub(super) written: BTreeSet<Id>,
}

impl Writer<'_, '_> {
    /// Goes through the waves, and returns the number of objects that were missing. Writes them if it has `values`.
    pub(super) fn pass(
        &mut self,
        waves: &[Wave],
        values: Option<&Values>,
    ) -> Result<usize, String> {
        let total = waves.iter().map(Vec::len).sum::<usize>() as u64;
        let pause = PAUSE.min(PAUSES_MAX / u32::try_from(waves.len().max(1)).unwrap_or(u32::MAX));
        let mut progress =
            Progress::new(if values.is_some() { "restoring" } else { "comparing" }, Unit::Keys);
        let mut seen = 0;
        let mut missing = 0;
        for wave in waves {
            let before = missing;
            for ids in wave.chunks(BATCH_OBJECTS) {
                let mut batch = Vec::new();
                for (&id, present) in ids.iter().zip(present(self.live, self.snapshot, ids)?) {
                    let fate = self.decide(id, present.as_ref())?;
                    if fate == Fate::Missing {
                        batch.push((id, present.map_or(0, |present| present.modified)));
                    }
                    self.fates.insert(id, fate);
                }
                missing += batch.len();
                values.map_or(Ok(()), |values| self.write(&batch, values))?;
                seen += ids.len() as u64;
                progress.set(seen, total);
            }
            if values.is_some() && missing > before {
                std::thread::sleep(pause);
            }
        }
        Ok(missing)
    }

    fn write(&mut self, batch: &[(Id, i64)], values: &Values) -> Result<(), String> {
        let mut puts = Vec::new();
        let mut bytes = 0;
        for &(id, expected) in batch {
            let Saved { key, lease, .. } = &self.snapshot.objects[id];
            let value = values.get(id).map_err(|error| format!("read a saved value: {error}"))?;
            if bytes + value.len() > BATCH_BYTES {
                self.live.put_together(&std::mem::take(&mut puts))?;
                bytes = 0;
            }
            bytes += value.len();
            let request =
                PutRequest { key: key.clone(), value, lease: *lease, ..Default::default() };
            puts.push(Put { request, expected: Some(expected) });
        }
        self.live.put_together(&puts)?;
        for (id, _) in batch {
            self.overwritten.remove(id);
            self.written.insert(*id);
        }
        Ok(())
    }

    fn decide(&mut self, id: Id, present: Option<&Present>) -> Result<Fate, String> {
        let snapshot = self.snapshot;
        let saved = &snapshot.objects[id];
        if saved.value.is_terminating() {
            return Ok(Fate::Obsolete);
        }
        let namespace = snapshot.namespace_of(id);
        let is_closed = self.closed.contains(&namespace.unwrap_or(id));
        match present {
            None => {}
            Some(present) if present.is_same => return Ok(Fate::Exists),
            Some(_) if is_closed || self.overwritten.contains(&id) => {}
            Some(present) => match (present.is_another(saved), present.value.is_terminating()) {
                (false, false) => return Ok(Fate::Exists),
                (false, true) => {}
                (true, false) => return Ok(Fate::Replaced),
                (true, true) => {
                    let reason =
                        "a newer object with its name is terminating: repeat this when it is gone";
                    return Ok(Fate::Blocked(reason.to_owned()));
                }
            },
        }
        if !self
            .live
            .has_lease(saved.lease)
            .map_err(|error| failure("read the lease of", &saved.key, &error))?
        {
            return Ok(Fate::Expired);
        }
        let gone = |what: &str, other: Id| {
            let key = snapshot.objects[other].key.escape_ascii();
            Fate::Blocked(format!("its {what} {key} is deleted: restore that first"))
        };
        for (what, container) in [
            ("namespace", namespace.filter(|_| !is_closed)),
            ("definition", snapshot.definition_of(id)),
        ] {
            if let Some(container) = container
                && !matches!(
                    self.fate_of(container)?,
                    Fate::Missing | Fate::Exists | Fate::Replaced
                )
            {
                return Ok(gone(what, container));
            }
        }
        let owners = &snapshot.owners[id];
        let fates =
            owners.iter().map(|owner| self.fate_of(*owner)).collect::<Result<Vec<_>, _>>()?;
        // An owner that the snapshot lacks may be served by another API server.
        let has_other =
            saved.value.object().is_some_and(|object| object.owners.len() > owners.len());
        if !has_other
            && !fates.is_empty()
            && !fates.iter().any(|it| matches!(it, Fate::Missing | Fate::Exists))
        {
            let blocked = fates.iter().position(|fate| matches!(fate, Fate::Blocked(_)));
            return Ok(blocked.map_or(Fate::Obsolete, |at| gone("owner", owners[at])));
        }
        let mut addresses = saved.value.object().into_iter().flat_map(|object| &object.addresses);
        let taken = addresses.find_map(|address| {
            let other = self.addresses.get(address).filter(|other| **other != saved.key)?;
            Some(format!(
                "{} has its {address} now: recreate it without that",
                other.escape_ascii()
            ))
        });
        Ok(taken.map_or(Fate::Missing, Fate::Blocked))
    }

    /// An object that does not come back itself is looked up once.
    fn fate_of(&mut self, id: Id) -> Result<Fate, String> {
        if let Some(fate) = self.fates.get(&id) {
            return Ok(fate.clone());
        }
        let saved = &self.snapshot.objects[id];
        let fate = match present(self.live, self.snapshot, &[id])?.pop().flatten() {
            Some(present) if !present.value.is_terminating() => {
                if present.is_another(saved) {
                    Fate::Replaced
                } else {
                    Fate::Exists
                }
            }
            _ => Fate::Blocked(String::new()),
        };
        Ok(self.fates.entry(id).or_insert(fate).clone())
    }
}
