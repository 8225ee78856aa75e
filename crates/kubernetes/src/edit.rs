//! Builds the values that an undo has to modify before it writes them: an earlier version of an
//! existing object, a pod that must start again, the Lease of a leader election, and the allocation
//! of node ports. An undo writes all other values exactly as they were stored.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use crate::document::{Content, Document, Field, METADATA, SPEC, STATUS};
use crate::object::{Object, Stage, Time};
use crate::stored::Stored;

const UID: Field = Field(5, "uid");
const NOTHING: Content<'static> = Content::Number(0);
const GENERATION: Field = Field(7, "generation");

/// The earlier version of an object as its next one: with the present status, and the next generation, so that
/// controllers notice it. `None`: one of the two cannot be read.
#[must_use]
pub fn reverted(earlier: &Bytes, present: &Bytes) -> Option<Bytes> {
    let earlier = Stored::read(earlier).ok()?;
    let present = Stored::read(present).ok()?;
    let was = Object::of(&earlier)?;
    let is = Object::of(&present)?;
    let mut object = earlier.object.clone();
    let generation = was.generation.max(is.generation);
    if generation > 0 {
        let next = Content::Number(generation.checked_add(1)?);
        let metadata = object.child(METADATA)?.with(GENERATION, &next)?;
        object = object.with(METADATA, &Content::Document(metadata))?;
    }
    let has_same_form = was.api_version == is.api_version
        && std::mem::discriminant(&object) == std::mem::discriminant(&present.object);
    if let Some(status) = present.object.child(STATUS)
        && has_same_form
        && is.has_status(&object)
    {
        object = object.with(STATUS, &Content::Document(status))?;
    }
    earlier.with(object)
}

/// An unfinished pod with the status of a new one, so that its kubelet starts it. `None`: it is no such pod.
#[must_use]
pub fn restarted(pod: &Bytes) -> Option<Bytes> {
    // kube-apiserver sets this field at the creation, and refuses a status that changes it.
    const QOS_CLASS: Field = Field(9, "qosClass");
    let stored = Stored::read(pod).ok()?;
    let was = Object::of(&stored)?;
    if (was.api_version.as_str(), was.kind.as_str(), was.stage) != ("v1", "Pod", Stage::Active) {
        return None;
    }
    let empty = match stored.object {
        Document::Protobuf(_) => Document::Protobuf(Bytes::new()),
        Document::Json(_) => Document::Json("{}".into()),
    };
    let mut status = empty.with(Field(1, "phase"), &Content::Text("Pending"))?;
    if let Some(class) = stored.object.child(STATUS).and_then(|old| old.child(QOS_CLASS)) {
        status = status.with(QOS_CLASS, &Content::Document(class))?;
    }
    let metadata = stored.object.child(METADATA)?.with(UID, &Content::Text(&was.restored_uid()))?;
    let object = stored.object.with(METADATA, &Content::Document(metadata))?;
    stored.with(object.with(STATUS, &Content::Document(status))?)
}

/// Whether two objects differ in more than their status and what kube-apiserver sets itself: the UID, the time of
/// creation, the generation and the managers.
#[must_use]
pub fn differs_in_intent(one: &Bytes, other: &Bytes) -> bool {
    differs_apart_from(one, other, |metadata| {
        let fields = [UID, GENERATION, Field(8, "creationTimestamp"), Field(17, "managedFields")];
        let cleared = fields.into_iter().try_fold(metadata, |it, field| it.with(field, &NOTHING));
        cleared.map(Content::Document)
    })
}

/// Whether two objects differ in more than their status and their metadata.
#[must_use]
pub fn differs_in_body(one: &Bytes, other: &Bytes) -> bool {
    differs_apart_from(one, other, |_| Some(NOTHING))
}

/// Compares two objects without their status, and with what `keep` leaves of their metadata.
fn differs_apart_from(
    one: &Bytes,
    other: &Bytes,
    keep: fn(Document) -> Option<Content<'static>>,
) -> bool {
    let intent = |value: &Bytes| {
        let stored = Stored::read(value).ok()?;
        let mut object = stored.object.with(METADATA, &keep(stored.object.child(METADATA)?)?)?;
        if Object::of(&stored)?.has_status(&object) {
            object = object.with(STATUS, &NOTHING)?;
        }
        stored.with(object)
    };
    one != other && intent(one).zip(intent(other)).is_none_or(|(one, other)| one != other)
}

/// The Lease by which a component of Kubernetes elects its leader.
pub struct LeaderLease {
    /// Empty if it is free.
    pub holder: String,
    /// How long it holds without a renewal.
    pub duration: Duration,
    /// Unit: seconds since 1970.
    pub renewed_at: u64,
    stored: Stored,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    #[prost(string, tag = "1")]
    holder_identity: String,
    #[prost(uint32, tag = "2")]
    lease_duration_seconds: u32,
    #[prost(message, optional, tag = "4")]
    renew_time: Option<Time>,
}

impl LeaderLease {
    /// `None`: it is no Lease that can be read.
    #[must_use]
    pub fn read(value: &Bytes) -> Option<Self> {
        let stored = Stored::read(value).ok()?;
        Object::of(&stored).filter(|object| object.kind == "Lease")?;
        let spec: LeaseSpec = stored.object.child(SPEC)?.read()?;
        Some(Self {
            holder: spec.holder_identity,
            duration: Duration::from_secs(spec.lease_duration_seconds.into()),
            renewed_at: spec.renew_time?.seconds(),
            stored,
        })
    }

    /// Its value with another holder and duration, renewed at a time since 1970.
    #[must_use]
    pub fn held_by(&self, holder: &str, duration: Duration, now: Duration) -> Option<Bytes> {
        let seconds = Content::Number(duration.as_secs().cast_signed());
        let spec = self.stored.object.child(SPEC)?;
        let spec = spec.with(Field(1, "holderIdentity"), &Content::Text(holder))?;
        let spec = spec.with(Field(2, "leaseDurationSeconds"), &seconds)?;
        let spec = spec.with(Field(4, "renewTime"), &Content::Time(now))?;
        self.stored.with(self.stored.object.with(SPEC, &Content::Document(spec))?)
    }
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct RangeAllocation {
    #[prost(string, tag = "2")]
    range: String,
}

/// kube-apiserver's allocation of node ports, with these marked as taken. It is a number in big-endian order, whose
/// lowest bit stands for the first port of its range. `None`: it cannot be read.
#[must_use]
pub fn with_node_ports(allocation: &Bytes, ports: &[u16]) -> Option<Bytes> {
    const DATA: Field = Field(3, "data");
    let stored = Stored::read(allocation).ok()?;
    let range = stored.object.read::<RangeAllocation>()?.range;
    let (first, last) = range.split_once('-')?;
    let range = first.parse::<u16>().ok()?..=last.parse().ok()?;
    let mut bits = match stored.object.child(DATA) {
        Some(_) => stored.object.binary(DATA)?,
        None => Vec::new(),
    };
    bits.reverse();
    for port in ports.iter().filter(|port| range.contains(port)) {
        let bit = usize::from(port - range.start());
        bits.resize(bits.len().max(bit / 8 + 1), 0);
        bits[bit / 8] |= 1 << (bit % 8);
    }
    bits.reverse();
    stored.with(stored.object.with(DATA, &Content::Bytes(&bits))?)
}
