//! The fields that identify an object, its owners, and the time at which it was written.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use crate::document::{Document, METADATA, SPEC, STATUS};
use crate::key::ObjectKey;
use crate::kinds::{
    Annotations, ClaimSpec, CronJobSpec, DefinitionSpec, DefinitionStatus, JobStatus, Labels,
    NodeSpec, Owner, Phase, PodSpec, ServiceSpec, StatefulSetSpec, VolumeSpec,
};
use crate::stored::{Stored, Unreadable};

/// What the value of a key is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// An object that can be read.
    Object(Box<Object>),
    /// An object that is encrypted at rest, or in CBOR.
    Opaque,
    /// No object of Kubernetes.
    Other,
}

/// The fields of an object that an undo needs. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// Such as `apps/v1`.
    pub api_version: String,
    /// Such as `Pod`.
    pub kind: String,
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.generation`; 0 if its kind has none.
    pub generation: i64,
    /// When its deletion was asked for. It is terminating since then.
    pub deleted_at: Option<u64>,
    /// How long it may take to terminate. Unit: seconds.
    pub grace_period: u64,
    /// The last time that kube-apiserver has noted in it. This version was not written before that.
    pub stamped_at: Option<u64>,
    /// `metadata.ownerReferences`. The account of a token Secret counts too, because the token controller deletes
    /// the Secret when no account has that UID.
    pub owners: Vec<Owner>,
    /// The volume of a claim, or the UID of the claim of a volume.
    pub bound_to: Option<String>,
    /// What was allocated to a Service or a node.
    pub addresses: Vec<Address>,
    /// The kind, the singular and the short names that a definition gives to its resource.
    pub defined_names: Vec<String>,
    /// The versions that a definition has.
    pub versions: Vec<String>,
    /// Those in which objects of its resource may be stored.
    pub stored_versions: Vec<String>,
    /// The claims that a pod mounts, or the names of the claim templates of a StatefulSet.
    pub claims: Vec<String>,
    /// What its status or its labels say about its life cycle.
    pub stage: Stage,
    /// A controller creates a replacement when it is missing.
    pub is_generated: bool,
    /// It is a pod whose containers are not restarted after they have succeeded.
    runs_once: bool,
    managers: Vec<Manager>,
}

/// The part of its life cycle that an object is in, apart from a deletion by kube-apiserver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// None of the others.
    #[default]
    Active,
    /// A pod or a Job has succeeded.
    Succeeded,
    /// A pod or a Job has failed.
    Failed,
    /// A CronJob starts no Jobs.
    Suspended,
    /// A volume has lost its claim and has the reclaim policy `Delete`, so its provisioner deletes the disk.
    Reclaiming,
    /// Helm is deleting the objects of this release.
    Uninstalling,
    /// Helm has deleted them, and has kept the release because of `--keep-history`.
    Uninstalled,
}

/// What only one Service or one node may have.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "they are those of Kubernetes")]
pub enum Address {
    ClusterIp(String),
    NodePort(u16),
    PodRange(String),
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClusterIp(ip) => write!(out, "cluster IP {}", ip.escape_default()),
            Self::NodePort(port) => write!(out, "node port {port}"),
            Self::PodRange(range) => write!(out, "pod range {}", range.escape_default()),
        }
    }
}

impl Value {
    /// Reads a value as kube-apiserver has stored it.
    #[must_use]
    pub fn of(value: &Bytes) -> Self {
        match Stored::read(value) {
            Ok(stored) => Object::of(&stored).map_or(Self::Other, |it| Self::Object(Box::new(it))),
            Err(Unreadable::Opaque) => Self::Opaque,
            Err(Unreadable::Other) => Self::Other,
        }
    }

    /// The object, if it can be read.
    #[must_use]
    pub fn object(&self) -> Option<&Object> {
        if let Self::Object(object) = self { Some(object) } else { None }
    }

    /// Whether it shows that its deletion has begun.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.object().is_some_and(|object| object.deleted_at.is_some())
    }

    /// [`Stage::Active`] if it cannot be read.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.object().map_or(Stage::Active, |object| object.stage)
    }

    /// Whether it is terminating, or is a release that Helm has begun to uninstall.
    #[must_use]
    pub fn is_marked(&self) -> bool {
        self.is_terminating() || matches!(self.stage(), Stage::Uninstalling | Stage::Uninstalled)
    }

    /// Whether kube-apiserver may have stored it under this key.
    #[must_use]
    pub fn fits(&self, key: &ObjectKey<'_>) -> bool {
        match self {
            // A custom resource may have any plural.
            Self::Object(object) => {
                let group = object.api_version.split_once('/').map(|it| it.0);
                key.resource.is_of_kind(&object.kind)
                    || group.is_some() && group == key.resource.group()
            }
            Self::Opaque => true,
            Self::Other => false,
        }
    }
}

fn account_of_token(secret: &Document) -> Option<Owner> {
    let mut annotations = secret.child(METADATA)?.read::<Annotations>()?.annotations;
    Some(Owner {
        kind: "ServiceAccount".to_owned(),
        name: annotations.remove("kubernetes.io/service-account.name")?,
        uid: annotations.remove("kubernetes.io/service-account.uid")?,
    })
}

impl Object {
    pub(crate) fn of(stored: &Stored) -> Option<Self> {
        let head: Head = stored.object.read()?;
        let TypeMeta { api_version, kind } = match stored.type_meta() {
            Some(outside) => outside.read()?,
            None => TypeMeta { api_version: head.api_version, kind: head.kind },
        };
        let metadata = head.metadata;
        if kind.is_empty() || metadata.uid.is_empty() {
            return None;
        }
        // The timestamp is the end of the grace period.
        let grace = metadata.deletion_grace_period_seconds.unwrap_or(0).max(0).cast_unsigned();
        let deleted_at = metadata.deletion_timestamp.map(|it| it.seconds().saturating_sub(grace));
        let managed = metadata.managed_fields.iter().filter_map(|manager| manager.time);
        let stamps = managed.chain(metadata.creation_timestamp).map(Time::seconds);
        let mut object = Self {
            api_version,
            kind,
            uid: metadata.uid,
            generation: metadata.generation,
            deleted_at,
            grace_period: grace,
            stamped_at: stamps.chain(deleted_at).max(),
            owners: metadata.owner_references,
            managers: metadata.managed_fields,
            ..Self::default()
        };
        if object.kind == "Secret" {
            object.owners.extend(account_of_token(&stored.object));
        }
        object.read_spec(&stored.object);
        Some(object)
    }

    fn read_spec(&mut self, object: &Document) -> Option<()> {
        let spec = || object.child(SPEC);
        let phase = || Some(object.child(STATUS)?.read::<Phase>()?.phase);
        let labels = || Some(object.child(METADATA)?.read::<Labels>()?.labels);
        match (self.api_version.as_str(), self.kind.as_str()) {
            ("v1", "PersistentVolumeClaim") => {
                let volume = spec()?.read::<ClaimSpec>()?.volume_name;
                self.bound_to = Some(volume).filter(|it| !it.is_empty());
            }
            ("v1", "Pod") => {
                self.is_generated = !self.owners.is_empty();
                self.stage = match phase().as_deref() {
                    Some("Succeeded") => Stage::Succeeded,
                    Some("Failed") => Stage::Failed,
                    _ => Stage::Active,
                };
                let PodSpec { volumes, restart_policy } = spec()?.read()?;
                self.runs_once = matches!(restart_policy.as_str(), "Never" | "OnFailure");
                self.claims = volumes
                    .into_iter()
                    .filter_map(|it| Some(it.source.persistent_volume_claim?.claim_name))
                    .collect();
            }
            ("v1", "PersistentVolume") => {
                let spec: VolumeSpec = spec()?.read()?;
                self.bound_to = spec.claim_ref.map(|claim| claim.uid).filter(|it| !it.is_empty());
                if spec.persistent_volume_reclaim_policy == "Delete" && phase()? == "Released" {
                    self.stage = Stage::Reclaiming;
                }
            }
            ("v1", "Node") => {
                let NodeSpec { pod_cidr, mut pod_cidrs } = spec()?.read()?;
                if pod_cidrs.is_empty() && !pod_cidr.is_empty() {
                    pod_cidrs.push(pod_cidr);
                }
                self.addresses.extend(pod_cidrs.into_iter().map(Address::PodRange));
            }
            ("v1", "ConfigMap" | "Secret") => {
                let labels =
                    labels().filter(|it| it.get("owner").is_some_and(|it| it == "helm"))?;
                self.stage = match labels.get("status")?.as_str() {
                    "uninstalling" => Stage::Uninstalling,
                    "uninstalled" => Stage::Uninstalled,
                    _ => Stage::Active,
                };
            }
            ("v1", "Endpoints") => {
                self.is_generated =
                    labels()?.get("endpoints.kubernetes.io/managed-by")? == "endpoint-controller";
            }
            ("discovery.k8s.io/v1", "EndpointSlice") => {
                self.is_generated = matches!(
                    labels()?.get("endpointslice.kubernetes.io/managed-by")?.as_str(),
                    "endpointslice-controller.k8s.io" | "endpointslicemirroring-controller.k8s.io"
                );
            }
            (version, "APIService") if version.starts_with("apiregistration.") => {
                self.is_generated =
                    labels()?.contains_key("kube-aggregator.kubernetes.io/automanaged");
            }
            ("apps/v1", "StatefulSet") => {
                let templates = spec()?.read::<StatefulSetSpec>()?.volume_claim_templates;
                self.claims = templates.into_iter().map(|it| it.metadata.name).collect();
            }
            ("batch/v1", "Job") => {
                let conditions = object.child(STATUS)?.read::<JobStatus>()?.conditions;
                let mut met = conditions.iter().filter(|it| it.status == "True");
                self.stage = met.find_map(|condition| match condition.r#type.as_str() {
                    "Complete" | "SuccessCriteriaMet" => Some(Stage::Succeeded),
                    "Failed" | "FailureTarget" => Some(Stage::Failed),
                    _ => None,
                })?;
            }
            ("batch/v1", "CronJob") if spec()?.read::<CronJobSpec>()?.suspend => {
                self.stage = Stage::Suspended;
            }
            ("v1", "Service") => {
                let spec: ServiceSpec = spec()?.read()?;
                let ips = spec.cluster_ips.into_iter().filter(|ip| ip != "None");
                let ports = spec.ports.iter().map(|it| it.node_port);
                let ports = ports.chain([spec.health_check_node_port]);
                let ports = ports.filter_map(|it| u16::try_from(it).ok()).filter(|it| *it != 0);
                self.addresses
                    .extend(ips.map(Address::ClusterIp).chain(ports.map(Address::NodePort)));
            }
            (version, "CustomResourceDefinition") if version.starts_with("apiextensions.") => {
                let DefinitionSpec { names, versions } = spec()?.read()?;
                self.versions = versions.into_iter().map(|it| it.name).collect();
                self.defined_names = [vec![names.kind, names.singular], names.short_names].concat();
                self.stored_versions =
                    object.child(STATUS)?.read::<DefinitionStatus>()?.stored_versions;
            }
            _ => {}
        }
        Some(())
    }

    /// The UID that it has when it is restored. That is its own, except for an unfinished pod that runs once: a kubelet
    /// would find the stopped containers of the old UID, and report the pod as finished. The new UID is derived from the
    /// old one, so that a repeated undo recognizes the pod.
    #[must_use]
    pub fn restored_uid(&self) -> Cow<'_, str> {
        if !self.runs_once || self.stage != Stage::Active {
            return Cow::Borrowed(&self.uid);
        }
        let first_group = crc32c::crc32c(self.uid.as_bytes());
        Cow::Owned(format!("{first_group:08x}{}", self.uid.get(8..).unwrap_or_default()))
    }

    /// Frees the memory of what tells who has written it.
    pub fn forget_managers(&mut self) {
        self.managers = Vec::new();
    }

    /// The field manager that has written last, to the second.
    #[must_use]
    pub fn latest_manager(&self) -> Option<&str> {
        self.managers
            .iter()
            .max_by_key(|it| it.time.map(Time::seconds))
            .map(|it| it.manager.as_str())
    }

    /// The field manager that has made this version of the one before, if `managedFields` tells.
    #[must_use]
    pub fn manager_since(&self, before: &Self, is_status_only: bool) -> Option<&str> {
        fn only<'a>(mut managers: impl Iterator<Item = &'a Manager>) -> Option<&'a str> {
            let first = &managers.next()?.manager;
            managers.all(|other| other.manager == *first).then_some(first)
        }
        // An undo brings old entries back.
        if self.stamped_at < before.stamped_at || self.deleted_at != before.deleted_at {
            return None;
        }
        // A second write within a second changes no entry. Nor does one of the subresource `scale`, which has no time.
        let has_status = self.managers.iter().any(|it| it.subresource == "status");
        let may_have_written = |manager: &&Manager| {
            manager.time.is_none_or(|time| Some(time.seconds()) == self.stamped_at)
                && (manager.subresource == "status") == (is_status_only && has_status)
        };
        let may_be_scaled = self.generation != before.generation
            && self.managers.iter().any(|it| it.time.is_none());
        only(self.managers.iter().filter(|it| !before.managers.contains(it))).or_else(|| {
            only(self.managers.iter().filter(may_have_written)).filter(|_| !may_be_scaled)
        })
    }

    /// Whether the status is apart from what users write. In protobuf, it is field 3 of these kinds.
    pub(crate) fn has_status(&self, object: &Document) -> bool {
        const KINDS: [&str; 17] = [
            "CronJob",
            "DaemonSet",
            "Deployment",
            "HorizontalPodAutoscaler",
            "Ingress",
            "Job",
            "Namespace",
            "Node",
            "PersistentVolume",
            "PersistentVolumeClaim",
            "Pod",
            "PodDisruptionBudget",
            "ReplicaSet",
            "ReplicationController",
            "ResourceQuota",
            "Service",
            "StatefulSet",
        ];
        matches!(object, Document::Json(_)) || KINDS.contains(&self.kind.as_str())
    }
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Head {
    #[prost(message, required, tag = "1")]
    metadata: Metadata,
    /// Only JSON has this and the kind here. No message has fields with these numbers.
    #[prost(string, tag = "1001")]
    api_version: String,
    #[prost(string, tag = "1002")]
    kind: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(int64, tag = "7")]
    generation: i64,
    #[prost(message, optional, tag = "8")]
    creation_timestamp: Option<Time>,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(int64, optional, tag = "10")]
    deletion_grace_period_seconds: Option<i64>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<Owner>,
    #[prost(message, repeated, tag = "17")]
    managed_fields: Vec<Manager>,
}

#[derive(Clone, PartialEq, Eq, Message, Deserialize)]
#[serde(default)]
struct Manager {
    #[prost(string, tag = "1")]
    manager: String,
    #[prost(message, optional, tag = "4")]
    time: Option<Time>,
    #[prost(string, tag = "8")]
    subresource: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Message, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

impl Time {
    pub(crate) fn seconds(self) -> u64 {
        self.seconds.max(0).cast_unsigned()
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Self { seconds: text.parse::<jiff::Timestamp>()?.as_second() })
    }
}
