//! One row for each rule of the check.

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use serde_json::json;

use super::Standing::{Blocked, Changed, Gone, Returns, Stays, Waits};
use super::*;

const OLD: &str = r#"{"metadata": {"uid": "old"}}"#;
const CHANGED: &str = r#"{"metadata": {"uid": "old"}, "spec": {"changed": true}}"#;
const TERMINATING: &str =
    r#"{"metadata": {"uid": "old", "deletionTimestamp": "2020-01-01T00:00:00Z"}}"#;
const NEW: &str = r#"{"metadata": {"uid": "new"}}"#;
const OWNED: &str = r#"{"metadata": {"uid": "old", "ownerReferences": [{"uid": "owner"}]}}"#;
const FAILED: &str = r#"{"metadata": {"uid": "old"}, "status": {"conditions": [{"type": "Failed", "status": "True"}]}}"#;
const UNINSTALLED: &str =
    r#"{"metadata": {"uid": "old", "labels": {"owner": "helm", "status": "uninstalled"}}}"#;
const BOUND: &str = r#"{"metadata": {"uid": "old"}, "spec": {"volumeName": "disk"}}"#;
const RELEASED: &str = r#"{"metadata": {"uid": "old"}, "spec": {"persistentVolumeReclaimPolicy": "Delete"}, "status": {"phase": "Released"}}"#;
const TAKEN: &str = r#"{"metadata": {"uid": "old"}, "spec": {"claimRef": {"uid": "other"}}}"#;
const SEALED: &str = "k8s:enc:aescbc:v1:retired:1";
const RESEALED: &str = "k8s:enc:aescbc:v1:retired:2";

/// A key below `/registry`, with the version and the kind of its object.
type Kind = (&'static str, &'static str, &'static str);
const CLAIM: Kind = ("persistentvolumeclaims/shop/data", "v1", "PersistentVolumeClaim");
const CRON_JOB: Kind = ("cronjobs/shop/nightly", "batch/v1", "CronJob");
const JOB: Kind = ("jobs/shop/report", "batch/v1", "Job");
const MISFIT: Kind = ("pods/shop/web", "batch/v1", "Job");
const NAMESPACE: Kind = ("namespaces/shop", "v1", "Namespace");
const NODE: Kind = ("minions/n1", "v1", "Node");
const PLAIN: Kind = ("plain", "", "");
const POD: Kind = ("pods/shop/web", "v1", "Pod");
const REPLICA_SET: Kind = ("replicasets/shop/web-1", "apps/v1", "ReplicaSet");
const ROOT_CA: Kind = ("configmaps/shop/kube-root-ca.crt", "v1", "ConfigMap");
const SECRET: Kind = ("secrets/shop/db", "v1", "Secret");
const SET: Kind = ("statefulsets/shop/db", "apps/v1", "StatefulSet");
const VOLUME: Kind = ("persistentvolumes/disk", "v1", "PersistentVolume");
const WIDGET: Kind = ("example.com/widgets/shop/w", "example.com/v1beta1", "Widget");

fn version((_, api_version, kind): Kind, text: &str) -> Version {
    let value =
        serde_json::from_str::<serde_json::Value>(text).map_or(text.to_owned(), |mut it| {
            it["apiVersion"] = json!(api_version);
            it["kind"] = json!(kind);
            it.to_string()
        });
    Version::of(&KeyValue { value: Bytes::from(value), ..Default::default() })
}

/// How an object was selected, and the flags.
#[derive(Clone, Copy)]
struct How(Role, bool, Policy);

const UNDO: Policy = Policy { reverts: true, compares: false, overwrites: false };
const NAMED: How = How(Role::Named, true, UNDO);
const LINKED: How = How(Role::Linked, true, UNDO);
const OVERWRITTEN: How = How(Role::Linked, true, Policy { overwrites: true, ..UNDO });
const NAMED_IN_FILE: How = How(Role::Named, false, UNDO);
const LINKED_IN_FILE: How = How(Role::Linked, false, UNDO);
const NAMED_AT_POINT: How = How(Role::Named, false, Policy { compares: true, ..UNDO });
const LINKED_AT_POINT: How = How(Role::Linked, false, Policy { compares: true, ..UNDO });

/// The kind, the selection, the saved and the present value, other facts, and a part of the result.
type Row = (Kind, How, &'static str, Option<&'static str>, fn(&mut Facts<'_>), &'static str);

fn owner(facts: &mut Facts<'_>, standing: Standing) {
    facts.owners.push(("deployment shop/web".to_owned(), standing));
}

fn volume(facts: &mut Facts<'_>, text: &str) {
    facts.volume = Some(version(VOLUME, text).value);
}

#[rustfmt::skip]
const TABLE: &[Row] = &[
    (PLAIN, NAMED, "a", None, |_| {}, "(Create, None)"),
    (PLAIN, NAMED, "a", Some("a"), |_| {}, "Exists"),
    (PLAIN, NAMED, "a", Some("b"), |_| {}, "Conflict"),
    (PLAIN, OVERWRITTEN, "a", Some("b"), |_| {}, "Replace"),
    (PLAIN, NAMED, "a", None, |it| it.has_expired = true, "its lease has ended"),

    (SECRET, NAMED, OLD, None, |_| {}, "(Create, None)"),
    (SECRET, NAMED, OLD, Some(TERMINATING), |_| {}, "Create"),
    (SECRET, NAMED, OLD, Some(UNINSTALLED), |_| {}, "Create"),
    (SECRET, NAMED, OLD, Some(CHANGED), |_| {}, "Exists"),
    (SECRET, NAMED_IN_FILE, OLD, Some(CHANGED), |_| {}, "Revert"),
    (SECRET, LINKED_IN_FILE, OLD, Some(CHANGED), |_| {}, "Conflict(\"it has changed"),
    (VOLUME, NAMED, OLD, Some(TERMINATING), |it| it.is_edited = true, "was changed after its saved version"),
    (VOLUME, OVERWRITTEN, OLD, Some(TERMINATING), |it| it.is_edited = true, "Create"),
    (NAMESPACE, NAMED, OLD, Some(TERMINATING), |it| it.is_edited = true, "Create"),
    (SECRET, LINKED_AT_POINT, OLD, Some(CHANGED), |_| {}, "Conflict(\"it has changed"),
    (NAMESPACE, NAMED_IN_FILE, OLD, Some(CHANGED), |_| {}, "Exists"),
    (NAMESPACE, NAMED_AT_POINT, OLD, Some(CHANGED), |_| {}, "Conflict"),
    (SECRET, LINKED_IN_FILE, SEALED, Some(RESEALED), |it| it.containers.push((String::new(), Returns)), "Conflict"),
    (SET, LINKED, SEALED, Some(RESEALED), |it| it.containers.push((String::new(), Returns)), "Create"),
    (SET, NAMED_AT_POINT, SEALED, Some(RESEALED), |_| {}, "hides whether it is terminating"),

    (SET, LINKED, OLD, Some(NEW), |_| {}, "Conflict(\"it was recreated"),
    (SET, LINKED, OLD, Some(NEW), |it| it.differs = false, "Exists"),
    (SET, LINKED, OLD, Some(NEW), |it| (it.differs, it.has_dependents) = (false, true), "Conflict"),
    (SET, OVERWRITTEN, OLD, Some(NEW), |_| {}, "Replace"),
    (SET, OVERWRITTEN, OLD, Some(NEW), |it| it.present_dependent = Some("claim".into()), "Dependent(\"claim"),
    (SET, LINKED, OLD, Some(NEW), |it| it.present_dependent = Some("claim".into()), "Dependent(\"claim"),
    (SET, NAMED, OLD, None, |it| it.missing_claims.push("data-db-0".into()), "Claims"),

    (ROOT_CA, LINKED, OLD, Some(NEW), |_| {}, "LeftOut"),
    (POD, LINKED, OWNED, None, |it| owner(it, Returns), "LeftOut"),
    (POD, LINKED, OWNED, Some(TERMINATING), |it| owner(it, Returns), "LeftOut"),
    (POD, NAMED, OWNED, None, |_| {}, "a controller creates it"),
    (POD, LINKED, OLD, None, |_| {}, "(Create, None)"),
    (POD, LINKED, OLD, Some(TERMINATING), |_| {}, "Wait"),
    (POD, LINKED, OLD, Some(TERMINATING), |it| it.has_waited = true, "still terminating"),
    (JOB, LINKED, OLD, None, |it| it.has_terminating_pod = true, "Wait"),
    (JOB, LINKED, OLD, Some(OLD), |it| it.has_terminating_pod = true, "Wait"),
    (JOB, LINKED, OLD, Some(FAILED), |it| it.has_lost_pod = true, "Resume"),
    (JOB, LINKED, OLD, Some(FAILED), |_| {}, "Exists"),
    (JOB, LINKED_IN_FILE, OLD, Some(FAILED), |it| (it.has_lost_pod, it.differs) = (true, false), "Exists"),
    (CRON_JOB, LINKED_IN_FILE, OLD, None, |_| {}, "will repeat its last scheduled run"),
    (CRON_JOB, LINKED, OLD, None, |_| {}, "(Create, None)"),

    (REPLICA_SET, LINKED, OWNED, None, |it| owner(it, Returns), "Create"),
    (REPLICA_SET, LINKED, OWNED, None, |it| owner(it, Stays), "LeftOut"),
    (REPLICA_SET, NAMED, OWNED, None, |it| owner(it, Stays), "Create"),
    (REPLICA_SET, LINKED_AT_POINT, OWNED, None, |it| owner(it, Changed), "Unrelated"),
    (REPLICA_SET, LINKED, OWNED, None, |it| owner(it, Blocked), "LeftOut"),
    (SECRET, LINKED, OWNED, None, |it| owner(it, Stays), "Create"),
    (SECRET, LINKED, OWNED, None, |it| owner(it, Waits), "Wait"),
    (SECRET, LINKED, OWNED, None, |it| owner(it, Gone), "LeftOut"),
    (SECRET, LINKED, OWNED, None, |it| owner(it, Blocked), "its owner deployment shop/web"),
    (SECRET, NAMED, OWNED, None, |it| owner(it, Gone), "its owner deployment shop/web"),
    (SECRET, NAMED, OLD, None, |it| it.containers.push(("namespace shop".into(), Gone)), "its namespace shop is deleted"),

    (MISFIT, LINKED, OLD, None, |_| {}, "does not match its key"),
    (POD, LINKED, "?", None, |_| {}, "unknown format"),
    (WIDGET, LINKED, OLD, None, |it| it.defined_versions = Some(vec!["v1".into()]), "is stored in the version v1beta1"),
    (WIDGET, LINKED, OLD, None, |it| it.defined_versions = Some(vec!["v1".into(), "v1beta1".into()]), "Create"),
    (WIDGET, LINKED, SEALED, None, |it| (it.defined_versions, it.stored_versions) = (Some(vec!["v1".into()]), vec!["v0"]), "may be stored in the version v0"),
    (SECRET, LINKED, SEALED, None, |it| it.is_format_in_use = false, "the key aescbc:v1:retired"),
    (SECRET, LINKED, OLD, None, |it| it.is_format_in_use = false, "unencrypted"),
    (NODE, NAMED, OLD, None, |it| it.taken_address = Some((Address::PodRange("10.0.1.0/24".into()), "node n2".into())), "node n2 has its pod range"),

    (CLAIM, NAMED, BOUND, None, |it| volume(it, OLD), "(Create, None)"),
    (CLAIM, NAMED, BOUND, None, |_| {}, "(Create, Some(Data(\"its volume disk was deleted"),
    (CLAIM, NAMED, BOUND, None, |it| volume(it, TERMINATING), "is being deleted"),
    (CLAIM, NAMED, BOUND, None, |it| volume(it, TAKEN), "has another claim"),
    (CLAIM, NAMED, BOUND, None, |it| volume(it, RELEASED), "about to be deleted"),
    (CLAIM, OVERWRITTEN, BOUND, Some(NEW), |_| {}, "The new claim stays"),
    (CLAIM, OVERWRITTEN, BOUND, Some(NEW), |it| volume(it, OLD), "(Replace, Some(Note"),
    (VOLUME, NAMED, RELEASED, None, |_| {}, "its disk is probably deleted"),
];

#[test]
fn each_row_of_the_table_gets_its_fate() {
    for (number, &(kind, How(role, is_latest, policy), saved, now, adjust, expected)) in
        TABLE.iter().enumerate()
    {
        let key = format!("/registry/{}", kind.0);
        let now = now.map(|text| version(kind, text));
        let mut facts = Facts {
            key: ObjectKey::below("/registry", key.as_bytes()),
            selected: &Selected { version: 2, role, is_latest, doubt: None },
            saved: &version(kind, saved),
            now: now.as_ref(),
            differs: true,
            is_edited: false,
            has_expired: false,
            containers: Vec::new(),
            is_contained: false,
            owners: Vec::new(),
            has_dependents: false,
            present_dependent: None,
            defined_versions: None,
            stored_versions: Vec::new(),
            is_format_in_use: true,
            taken_address: None,
            volume: None,
            missing_claims: Vec::new(),
            has_lost_pod: false,
            has_terminating_pod: false,
            has_waited: false,
        };
        adjust(&mut facts);
        let result = format!("{:?}", check(&facts, policy));
        assert!(result.contains(expected), "row {number}, {key}: {result} lacks {expected}");
    }
}
