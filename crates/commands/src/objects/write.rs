//! Writes the objects of a plan, and reads them back.

use bytes::Bytes;
use kelson_api::etcdserverpb::PutRequest;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{Address, reverted, with_node_ports};

use super::pause::Pause;
use super::plan::{BATCH_OBJECTS, Fate, Plan, Present, present, version_now};
use super::request::Request;
use super::saved::{Id, Values};
use crate::live::{Live, Put, failure, is_too_large};
use crate::tools::progress::{Progress, Unit};

/// Bytes of one transaction: two thirds of what etcd allows by default.
const BATCH_BYTES: usize = 1 << 20;
/// Kubelets and operators go on, and may write a key between our read and our write.
const ATTEMPTS: usize = 20;

/// Writes all, and corrects the fates of those that are not back then.
pub(super) fn all(
    live: &Live<'_>,
    pause: &mut Pause,
    plan: &mut Plan<'_>,
    values: &Values,
    request: &Request<'_>,
) -> Result<(), String> {
    let ids = Vec::from_iter(plan.writes().map(|it| it.0));
    let mut writer = Writer { live, pause, plan, values, request };
    writer.reserve_node_ports(&ids)?;
    let mut progress = Progress::new("restoring", Unit::Keys);
    let mut done = 0;
    for batch in ids.chunks(BATCH_OBJECTS) {
        writer.write(batch)?;
        done += batch.len() as u64;
        progress.set(done, ids.len() as u64);
    }
    let snapshot = plan.snapshot;
    for (id, present) in present(live, pause, snapshot, plan.writes().map(|it| it.0))? {
        let saved = &snapshot.objects[id];
        let is_back = match present {
            Present::Nothing => false,
            Present::Unchanged => true,
            Present::Other(now, _) => !now.value.is_terminating(),
        };
        // An event may expire at any time.
        if !is_back && saved.lease != 0 {
            plan.fates.insert(id, Fate::Expired);
        } else if !is_back {
            plan.fates.insert(id, Fate::Blocked("somebody has deleted it again".to_owned()));
        }
    }
    Ok(())
}

struct Writer<'a, 'b> {
    live: &'a Live<'a>,
    pause: &'a mut Pause,
    plan: &'a mut Plan<'b>,
    values: &'a Values,
    request: &'a Request<'a>,
}

impl Writer<'_, '_> {
    /// kube-apiserver would give the ports to other Services until its next repair, minutes later.
    fn reserve_node_ports(&mut self, ids: &[Id]) -> Result<(), String> {
        let snapshot = self.plan.snapshot;
        let services = ids.iter().filter_map(|id| snapshot.value(*id).object());
        let ports =
            Vec::from_iter(services.flat_map(|it| &it.addresses).filter_map(|it| match it {
                Address::NodePort(port) => Some(*port),
                Address::ClusterIp(_) => None,
            }));
        if ports.is_empty() {
            return Ok(());
        }
        let key = Bytes::from(format!("{}/ranges/servicenodeports", snapshot.layout.prefix()));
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
        let keys = Vec::from_iter(ids.iter().map(|id| self.plan.snapshot.objects[*id].key.clone()));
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
                            self.plan.fates.insert(*id, Fate::Expired);
                            Ok(())
                        }
                        [_, _, ..] if has_expired || is_too_large(&error) => self.write_halves(ids),
                        _ => Err(failure("write", &keys[0], &error)),
                    };
                }
            }
        }
        match ids {
            [id] => Err(format!(
                "{} changes too often to be written",
                self.plan.snapshot.title(*id, self.request)
            )),
            _ => self.write_halves(ids),
        }
    }

    fn write_halves(&mut self, ids: &[Id]) -> Result<(), String> {
        let (first, second) = ids.split_at(ids.len() / 2);
        self.write(first)?;
        self.write(second)
    }

    /// `now` is what the cluster has under the key. `None`: there is nothing to write any more.
    fn put(&mut self, id: Id, now: Option<&KeyValue>) -> Result<Option<Put>, String> {
        let snapshot = self.plan.snapshot;
        let saved = &snapshot.objects[id];
        let mut value = self.values.get(id)?;
        let is_change = self.plan.fates[&id] == Fate::Changed;
        let version = now.map(|kv| version_now(self.live, kv, &saved.version)).transpose()?;
        if is_change && version.as_ref().is_none_or(|it| it.value.is_terminating()) {
            return Err(format!("{} was just deleted", snapshot.title(id, self.request)));
        }
        if let Some((now, version)) = now.zip(version) {
            if now.value == value {
                return Ok(None);
            } else if !version.is_same_object(&saved.version) && !self.request.overwrites {
                self.plan.fates.insert(id, Fate::Recreated);
                return Ok(None);
            } else if is_change
                && version.value.object().is_some()
                && saved.version.value.object().is_some()
            {
                let unchangeable =
                    || format!("{} cannot get a new generation", snapshot.title(id, self.request));
                value = reverted(&value, &now.value).ok_or_else(unchangeable)?;
            }
        }
        let request =
            PutRequest { key: saved.key.clone(), value, lease: saved.lease, ..Default::default() };
        Ok(Some(Put { request, expected: Some(now.map_or(0, |kv| kv.mod_revision)) }))
    }
}
