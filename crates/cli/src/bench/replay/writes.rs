//! The writes of a replay: the initial objects, and each later change in the form in which an
//! apiserver sends it.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use kelson_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use tokio::time::Instant;

use super::model::{APISERVERS, EVENT_TTL, EVENTS, POD_UPDATES, PODS};
use super::state::Replay;
use super::timeline::{CLIENT_DELAY, COMPACTION, WRITE};
use crate::bench::refusal::Refusal;

/// Limits for one transaction of the first objects, within those that etcd has without flags.
const FILL_OBJECTS: usize = 125;
const FILL_BYTES: usize = 512 << 10;
const FILLING: usize = 4;
/// An apiserver takes a new lease after so many events, or after this time.
const LEASE_EVENTS: u64 = 1000;
const LEASE_REUSE: Duration = Duration::from_secs(60);
/// Time between two updates of a new pod.
const POD_STEP: Duration = Duration::from_millis(500);

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

impl Replay {
    fn put(&self, kind: usize, object: u64, version: i64, lease: i64) -> RequestOp {
        let kind = &self.model.kinds[kind];
        let key = kind.key(object).into();
        let value = kind.values.make(object, version).into();
        operation(Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() }))
    }

    /// Writes all objects of the model, and counts them in `done`.
    pub(super) async fn fill(&self, done: &AtomicU64) -> Result<(), Refusal> {
        let parts = self.model.kinds.iter().enumerate().flat_map(|(kind, of)| {
            let firsts = (0..of.count).step_by(LEASE_EVENTS as usize);
            firsts.map(move |first| (kind, first..of.count.min(first + LEASE_EVENTS)))
        });
        let parts = parts.map(|(kind, objects)| self.fill_part(kind, objects, done));
        futures::stream::iter(parts).buffer_unordered(FILLING).try_collect().await
    }

    async fn fill_part(
        &self,
        kind: usize,
        objects: Range<u64>,
        done: &AtomicU64,
    ) -> Result<(), Refusal> {
        let channel = self.channel(kind, objects.start);
        let of = &self.model.kinds[kind];
        let mut lease = 0;
        if kind == EVENTS {
            // They expire as fast as new ones come.
            let ttl = 60 + EVENT_TTL * objects.start.cast_signed() / of.count.cast_signed();
            lease = self.try_call(channel, LeaseGrantRequest { ttl, id: 0 }).await?.id;
        }
        let all: Vec<u64> = objects.clone().collect();
        for objects in all.chunks(FILL_OBJECTS.min(FILL_BYTES / of.values.len())) {
            let success = objects.iter().map(|object| self.put(kind, *object, 1, lease)).collect();
            let response =
                self.try_call(channel, TxnRequest { success, ..TxnRequest::default() }).await?;
            let revision = response.header.unwrap_or_default().revision;
            if kind < EVENTS {
                self.known.lock().extend(objects.iter().map(|it| ((kind, *it), (revision, 1))));
            }
            done.fetch_add(objects.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Sends one write that compares the revision. `version` is the new one, or 0 for a deletion.
    /// Returns its revision.
    async fn write(
        &self,
        (kind, object): (usize, u64),
        revision: i64,
        version: i64,
        lease: i64,
        planned: Instant,
    ) -> Option<i64> {
        let key = self.model.kinds[kind].key(object);
        let compare = Compare {
            target: CompareTarget::Mod.into(),
            key: key.clone().into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let read = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
        let change = match version {
            0 => operation(Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            })),
            _ => self.put(kind, object, version, lease),
        };
        let failure = (revision != 0).then(|| operation(Request::RequestRange(read)));
        let request = TxnRequest {
            compare: vec![compare],
            success: vec![change],
            failure: Vec::from_iter(failure),
        };
        if kind != EVENTS {
            self.unseen.lock().insert((kind, object, version), (planned, APISERVERS));
        }
        let response = self.call(self.channel(kind, object), request).await;
        let Some(response) = response.filter(|response| {
            self.expect(response.succeeded, "an object has changed without a write");
            response.succeeded
        }) else {
            self.unseen.lock().remove(&(kind, object, version));
            return None;
        };
        self.time(WRITE, planned);
        Some(response.header.unwrap_or_default().revision)
    }

    /// Updates or deletes an object. After an error its state is unknown, so it is left alone.
    pub(super) async fn change(&self, object: (usize, u64), deletes: bool, planned: Instant) {
        self.time(CLIENT_DELAY, planned);
        let Some((revision, version)) = self.known.lock().remove(&object) else {
            return self.fail("not sent: the write before it has failed or is not answered");
        };
        let version = if deletes { 0 } else { version + 1 };
        if let Some(revision) = self.write(object, revision, version, 0, planned).await
            && !deletes
        {
            self.known.lock().insert(object, (revision, version));
        }
    }

    /// Creates a pod, and updates it until it runs.
    pub(super) async fn start_pod(&self, object: u64, planned: Instant) {
        let mut known = (0, 0);
        for step in 0..=POD_UPDATES {
            let planned = planned + POD_STEP * step;
            tokio::time::sleep_until(planned).await;
            self.time(CLIENT_DELAY, planned);
            let version = known.1 + 1;
            let written = self.write((PODS, object), known.0, version, 0, planned).await;
            let Some(revision) = written else { return };
            known = (revision, version);
        }
        self.known.lock().insert((PODS, object), known);
    }

    pub(super) async fn add_event(&self, object: u64, planned: Instant) {
        self.time(CLIENT_DELAY, planned);
        let mut lease = self.event_leases[object as usize % APISERVERS].lock().await;
        let (id, since, uses) = match *lease {
            Some(it @ (_, since, uses)) if uses < LEASE_EVENTS && since.elapsed() < LEASE_REUSE => {
                it
            }
            _ => {
                let grant = LeaseGrantRequest { ttl: EVENT_TTL + 60, id: 0 };
                let Some(granted) = self.call(self.channel(EVENTS, object), grant).await else {
                    return;
                };
                (granted.id, planned, 0)
            }
        };
        *lease = Some((id, since, uses + 1));
        drop(lease);
        self.write((EVENTS, object), 0, 1, id, planned).await;
    }

    /// Compacts at `revision`, after it has noted that in `key`. Returns the revision for the next time.
    pub(super) async fn compact(&self, key: &str, revision: i64, planned: Instant) -> Option<i64> {
        let key = key.to_owned().into();
        let value = revision.to_string().into();
        let channel = &self.channels[0][PODS];
        let noted = self.call(channel, PutRequest { key, value, ..PutRequest::default() }).await?;
        self.call(channel, CompactionRequest { revision, physical: false }).await?;
        self.time(COMPACTION, planned);
        noted.header.map(|header| header.revision)
    }
}
