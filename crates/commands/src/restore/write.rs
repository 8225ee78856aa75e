//! Writes the keys of a plan, and reads the objects back.

use bytes::Bytes;
use kelson_api::etcdserverpb::PutRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{Address, Value, restarted, reverted, with_node_ports};

use super::check::{Fate, refused};
use super::live::{Live, Put, failure, is_too_large};
use super::pause::Pause;
use super::plan::Plan;
use super::present::{BATCH_KEYS, version_now};
use super::saved::Id;
use crate::common::progress::{Progress, Unit};

/// Bytes of one transaction: two thirds of what etcd allows by default.
const BATCH_BYTES: usize = 1 << 20;
/// Kubelets and operators go on, and may write a key between our read and our write.
const ATTEMPTS: usize = 20;

/// Writes all, and corrects the fates of those that are not back then.
pub(super) fn all(live: &Live<'_>, pause: &mut Pause, plan: &mut Plan<'_>) -> Result<(), String> {
    let saved = plan.saved;
    let ids = Vec::from_iter(plan.writes().map(|it| it.0));
    let mut writer = Writer { live, pause, plan };
    writer.reserve_node_ports(&ids)?;
    let mut progress = Progress::new("restoring", Unit::Keys);
    let mut done = 0;
    for batch in ids.chunks(BATCH_KEYS) {
        batch.iter().try_for_each(|id| writer.write_earlier(*id))?;
        writer.write(batch)?;
        done += batch.len() as u64;
        progress.set(done, ids.len() as u64);
    }
    let objects =
        Vec::from_iter(plan.writes().map(|it| it.0).filter(|id| saved.parts(*id).is_some()));
    for ids in objects.chunks(BATCH_KEYS) {
        pause.keep(live)?;
        let keys = Vec::from_iter(ids.iter().map(|id| saved.items[*id].key.clone()));
        for (&id, now) in ids.iter().zip(live.get(&keys, false)?) {
            if now.is_none_or(|kv| Value::of(&kv.value).is_terminating()) {
                plan.fates[id] = refused("another client has deleted it again");
            }
        }
    }
    Ok(())
}

struct Writer<'a, 'b> {
    live: &'a Live<'a>,
    pause: &'a mut Pause,
    plan: &'a mut Plan<'b>,
}

impl Writer<'_, '_> {
    /// kube-apiserver would give the ports to other Services until its next repair, minutes later.
    fn reserve_node_ports(&mut self, ids: &[Id]) -> Result<(), String> {
        let saved = self.plan.saved;
        let services = ids.iter().filter_map(|id| saved.value(*id).object());
        let ports =
            Vec::from_iter(services.flat_map(|it| &it.addresses).filter_map(|it| match it {
                Address::NodePort(port) => Some(*port),
                Address::ClusterIp(_) | Address::PodRange(_) => None,
            }));
        if ports.is_empty() {
            return Ok(());
        }
        let key = Bytes::from(format!("{}/ranges/servicenodeports", saved.layout.prefix()));
        for _ in 0..ATTEMPTS {
            let found = self.live.get(std::slice::from_ref(&key), false)?.pop().flatten();
            let changed =
                found.and_then(|kv| Some((with_node_ports(&kv.value, &ports)?, kv.mod_revision)));
            let Some((value, revision)) = changed else { break };
            let request = PutRequest { key: key.clone(), value, ..Default::default() };
            let written =
                self.live.put_together(None, &[Put { request, expected: Some(revision) }]);
            if written.map_err(|error| failure("write", &key, &error))?.is_some() {
                return Ok(());
            }
        }
        let ports = Vec::from_iter(ports.iter().map(|port| format!("node port {port}"))).join(", ");
        eprintln!(
            "warning: cannot reserve {ports}: create no Service with a node port in the next three minutes"
        );
        Ok(())
    }

    /// Writes in one revision, as far as the limits of the cluster allow.
    fn write(&mut self, ids: &[Id]) -> Result<(), String> {
        let keys = Vec::from_iter(ids.iter().map(|id| self.plan.saved.items[*id].key.clone()));
        for _ in 0..ATTEMPTS {
            self.pause.keep(self.live)?;
            let mut puts = Vec::new();
            for (&id, now) in ids.iter().zip(self.live.get(&keys, false)?) {
                puts.extend(self.put(id, now.as_ref())?);
            }
            let bytes: usize = puts.iter().map(|put| put.request.value.len()).sum();
            if bytes > BATCH_BYTES && ids.len() > 1 {
                return self.write_halves(ids);
            }
            match self.live.put_together(self.pause.guard(), &puts) {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => self.pause.renew(self.live)?,
                Err(error) => {
                    let has_expired = error.is(kelson_api::Error::LeaseNotFound);
                    return match ids {
                        [id] if has_expired => {
                            self.plan.fates[*id] = refused("its lease has ended");
                            Ok(())
                        }
                        [_, _, ..] if has_expired || is_too_large(&error) => self.write_halves(ids),
                        _ => Err(failure("write", &keys[0], &error)),
                    };
                }
            }
        }
        match ids {
            [id] => Err(format!("{} changes too often to be written", self.plan.saved.title(*id))),
            _ => self.write_halves(ids),
        }
    }

    fn write_halves(&mut self, ids: &[Id]) -> Result<(), String> {
        let (first, second) = ids.split_at(ids.len() / 2);
        self.write(first)?;
        self.write(second)
    }

    /// Writes the earlier values of a plain key. They get the lease of its last value, so that none outlives that.
    fn write_earlier(&mut self, id: Id) -> Result<(), String> {
        let saved = self.plan.saved;
        let item = &saved.items[id];
        let mut expected = (self.plan.fates[id] == Fate::Create).then_some(0);
        for value in saved.earlier(id) {
            let request = PutRequest {
                key: item.key.clone(),
                value: value?,
                lease: item.lease,
                ..Default::default()
            };
            match self.live.put(&Put { request, expected }) {
                Ok(Some(revision)) => {
                    if expected.replace(revision) == Some(0) {
                        self.plan.seen.insert(id, revision);
                    }
                }
                // The write of the last value finds the same, and reports it.
                Ok(None) => break,
                Err(error) if error.is(kelson_api::Error::LeaseNotFound) => break,
                Err(error) => return Err(failure("write", &item.key, &error)),
            }
        }
        Ok(())
    }

    /// `now` is what the cluster has under the key. `None`: there is nothing to write any more.
    fn put(&mut self, id: Id, now: Option<&KeyValue>) -> Result<Option<Put>, String> {
        let saved = self.plan.saved;
        let item = &saved.items[id];
        let is_object = saved.parts(id).is_some();
        let Some(mut value) = saved.bytes(id)?.filter(|_| self.plan.fates[id].is_written()) else {
            return Ok(None);
        };
        let is_change = self.plan.fates[id] == Fate::Revert;
        if is_object && !is_change {
            value = restarted(&value).unwrap_or(value);
        }
        if now.is_some_and(|now| now.value == value) {
            return Ok(None);
        }
        let version = now.map(|kv| version_now(self.live, kv, &item.version)).transpose()?;
        if is_change && version.as_ref().is_none_or(|it| it.value.is_terminating()) {
            return Err(format!("{} was just deleted", saved.title(id)));
        }
        if let Some((now, version)) = now.zip(version) {
            // The plan has checked only what it has seen.
            if self.plan.seen.get(&id) != Some(&version.created) {
                self.plan.fates[id] = refused(
                    "another client has just created it: repeat the \
                    command",
                );
                return Ok(None);
            } else if is_change
                && version.value.object().is_some()
                && item.version.value.object().is_some()
            {
                let unchangeable = || format!("{} cannot get a new generation", saved.title(id));
                value = reverted(&value, &now.value).ok_or_else(unchangeable)?;
            }
        }
        let request =
            PutRequest { key: item.key.clone(), value, lease: item.lease, ..Default::default() };
        Ok(Some(Put { request, expected: Some(now.map_or(0, |kv| kv.mod_revision)) }))
    }
}
