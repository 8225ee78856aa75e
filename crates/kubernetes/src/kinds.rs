//! The few kind-specific fields that an undo reads, with their protobuf field numbers and their
//! JSON names.

use std::collections::BTreeMap;

use prost::Message;
use serde::Deserialize;

/// An entry of `metadata.ownerReferences`.
#[derive(Clone, PartialEq, Eq, Message, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "they are those of Kubernetes")]
pub struct Owner {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub uid: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSpec {
    #[prost(string, tag = "3")]
    pub(crate) volume_name: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeSpec {
    /// An `ObjectReference` has these fields under the same numbers.
    #[prost(message, optional, tag = "4")]
    pub(crate) claim_ref: Option<Owner>,
    #[prost(string, tag = "5")]
    pub(crate) persistent_volume_reclaim_policy: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[prost(message, repeated, tag = "1")]
    pub(crate) ports: Vec<ServicePort>,
    #[prost(int32, tag = "12")]
    pub(crate) health_check_node_port: i32,
    #[prost(string, repeated, tag = "18")]
    #[serde(rename = "clusterIPs")]
    pub(crate) cluster_ips: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServicePort {
    #[prost(int32, tag = "5")]
    pub(crate) node_port: i32,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct DefinitionSpec {
    #[prost(message, required, tag = "3")]
    pub(crate) names: DefinedNames,
    #[prost(message, repeated, tag = "7")]
    pub(crate) versions: Vec<DefinedVersion>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct DefinedVersion {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DefinitionStatus {
    #[prost(string, repeated, tag = "3")]
    pub(crate) stored_versions: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct DefinedNames {
    #[prost(string, tag = "2")]
    pub(crate) singular: String,
    #[prost(string, repeated, tag = "3")]
    pub(crate) short_names: Vec<String>,
    #[prost(string, tag = "4")]
    pub(crate) kind: String,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    #[prost(message, repeated, tag = "1")]
    pub(crate) volumes: Vec<PodVolume>,
    #[prost(string, tag = "3")]
    pub(crate) restart_policy: String,
}

#[derive(Message, Deserialize)]
pub(crate) struct PodVolume {
    #[prost(message, required, tag = "2")]
    #[serde(flatten)]
    pub(crate) source: VolumeSource,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeSource {
    #[prost(message, optional, tag = "10")]
    pub(crate) persistent_volume_claim: Option<ClaimSource>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSource {
    #[prost(string, tag = "1")]
    pub(crate) claim_name: String,
}

/// The status of a pod or of a volume.
#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct Phase {
    #[prost(string, tag = "1")]
    pub(crate) phase: String,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    #[prost(string, tag = "1")]
    #[serde(rename = "podCIDR")]
    pub(crate) pod_cidr: String,
    #[prost(string, repeated, tag = "7")]
    #[serde(rename = "podCIDRs")]
    pub(crate) pod_cidrs: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct JobStatus {
    #[prost(message, repeated, tag = "1")]
    pub(crate) conditions: Vec<Condition>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    #[prost(string, tag = "1")]
    pub(crate) r#type: String,
    #[prost(string, tag = "2")]
    pub(crate) status: String,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct CronJobSpec {
    #[prost(bool, tag = "4")]
    pub(crate) suspend: bool,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StatefulSetSpec {
    #[prost(message, repeated, tag = "4")]
    pub(crate) volume_claim_templates: Vec<ClaimTemplate>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct ClaimTemplate {
    #[prost(message, required, tag = "1")]
    pub(crate) metadata: Name,
}

/// A part of the metadata.
#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct Name {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

/// A part of the metadata.
#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct Annotations {
    #[prost(btree_map = "string, string", tag = "12")]
    pub(crate) annotations: BTreeMap<String, String>,
}

/// A part of the metadata.
#[derive(Message, Deserialize)]
#[serde(default)]
pub(crate) struct Labels {
    #[prost(btree_map = "string, string", tag = "11")]
    pub(crate) labels: BTreeMap<String, String>,
}
