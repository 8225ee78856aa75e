//! Tests the storage formats of kube-apiserver, with values that kube-apiserver 1.34.3 has written.

use std::io::Write;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kelson_kubernetes::{
    Address, LeaderLease, ObjectKey, Resource, Resources, Stage, Value, built_in_plural,
    differs_in_intent, encryption_key, fields, restarted, reverted, with_node_ports,
};
use serde_json::json;

const SERVICE: &str = "\
    azhzAAoNCgJ2MRIHU2VydmljZRLJBAq/AwoDd2ViEgAaBHNob3AiACokNjk1YTA5N2YtZmM0Zi00MzdhLTlkNWYtZjA1\
    Y2VlOWU5N2Q4MgA4AEIICILC99kGEABaCgoDYXBwEgN3ZWKKAewCCg5rdWJlY3RsLWNyZWF0ZRIGVXBkYXRlGgJ2MSII\
    CILC99kGEAAyCEZpZWxkc1YxOrcCCrQCeyJmOm1ldGFkYXRhIjp7ImY6bGFiZWxzIjp7Ii4iOnt9LCJmOmFwcCI6e319\
    fSwiZjpzcGVjIjp7ImY6ZXh0ZXJuYWxUcmFmZmljUG9saWN5Ijp7fSwiZjppbnRlcm5hbFRyYWZmaWNQb2xpY3kiOnt9\
    LCJmOnBvcnRzIjp7Ii4iOnt9LCJrOntcInBvcnRcIjo4MCxcInByb3RvY29sXCI6XCJUQ1BcIn0iOnsiLiI6e30sImY6\
    bmFtZSI6e30sImY6bm9kZVBvcnQiOnt9LCJmOnBvcnQiOnt9LCJmOnByb3RvY29sIjp7fSwiZjp0YXJnZXRQb3J0Ijp7\
    fX19LCJmOnNlbGVjdG9yIjp7fSwiZjpzZXNzaW9uQWZmaW5pdHkiOnt9LCJmOnR5cGUiOnt9fX1CABKAAQoXCgI4MBID\
    VENQGFAiBggAEFAaACik7gESCgoDYXBwEgN3ZWIaCzEwLjk2LjAuMjA4IghOb2RlUG9ydDoETm9uZUIAUgBaB0NsdXN0\
    ZXJgAGgAigELU2luZ2xlU3RhY2uSAQsxMC45Ni4wLjIwOJoBBElQdjSyAQdDbHVzdGVyGgIKABoAIgA=";
const LEASE: &str = "\
    azhzAAofChZjb29yZGluYXRpb24uazhzLmlvL3YxEgVMZWFzZRL7AgqvAgoXa3ViZS1jb250cm9sbGVyLW1hbmFnZXIS\
    ABoLa3ViZS1zeXN0ZW0iACokMDQyZDljYTctMmEzYi00Mjg4LWFjNjAtNGMyYmY3Yjk0MGQxMgA4AEIICNq/99kGEACK\
    Ac0BChdrdWJlLWNvbnRyb2xsZXItbWFuYWdlchIGVXBkYXRlGhZjb29yZGluYXRpb24uazhzLmlvL3YxIggIhsL32QYQ\
    ADIIRmllbGRzVjE6fAp6eyJmOnNwZWMiOnsiZjphY3F1aXJlVGltZSI6e30sImY6aG9sZGVySWRlbnRpdHkiOnt9LCJm\
    OmxlYXNlRHVyYXRpb25TZWNvbmRzIjp7fSwiZjpsZWFzZVRyYW5zaXRpb25zIjp7fSwiZjpyZW5ld1RpbWUiOnt9fX1C\
    ABJHCid2bV9kMTQxNjc0OC01YTc1LTQxYjAtYWVlMS0zZjhhZWYwNmViOWIQDxoLCNq/99kGEJik6WMiCwiGwvfZBhCI\
    v8gPKAAaACIA";
/// Port 30500 is taken.
const NODE_PORTS: &str = "\
    azhzAAoVCgJ2MRIPUmFuZ2VBbGxvY2F0aW9uEmAKEAoAEgAaACIAKgAyADgAQgASCzMwMDAwLTMyNzY3Gj8QAAAAAAAA\
    AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAaACIA";
const WIDGET: &str = r#"{"apiVersion":"example.com/v1","kind":"Widget","metadata":{"uid":"u1","generation":1,
    "creationTimestamp":null,"deletionTimestamp":"1970-01-01T00:01:30Z","deletionGracePeriodSeconds":30,
    "managedFields":[{"manager":"helm","time":"1970-01-01T00:00:10Z"}],
    "ownerReferences":[{"kind":"Shop","name":"main","uid":"o1","controller":true}]},
    "spec":{"id":123456789012345678901234,"text":"a\nb","none":{}},"status":{"seen":1}}"#;

fn recorded(text: &str) -> Bytes {
    BASE64_STANDARD.decode(text).expect("base64").into()
}

fn lines(value: &Bytes) -> String {
    let all = fields(value).expect("an object");
    all.iter().map(|(path, value)| format!("{path}: {}\n", value.escape_ascii())).collect()
}

/// As kube-apiserver 1.38 does it.
fn compressed(plain: &[u8]) -> Bytes {
    let mut body = Vec::new();
    prost::encoding::encode_varint(plain.len() as u64, &mut body);
    let mut encoder = flate2::write::DeflateEncoder::new(body, flate2::Compression::fast());
    encoder.write_all(plain).expect("compresses");
    let body = encoder.finish().expect("compresses");
    let checksum = crc32c::crc32c(&[b"\0k8s\x01", &body[..]].concat());
    [b"\0k8s\x01", &checksum.to_le_bytes()[..], &body].concat().into()
}

#[test]
fn objects_are_read_in_each_encoding() {
    let service = Value::of(&recorded(SERVICE));
    let object = service.object().expect("an object");
    assert_eq!(
        object.addresses,
        [Address::ClusterIp("10.96.0.208".into()), Address::NodePort(30_500)]
    );
    assert_eq!(object.latest_manager(), Some("kubectl-create"));
    let widget = Value::of(&WIDGET.into());
    let object = widget.object().expect("an object");
    assert_eq!((object.deleted_at, &object.owners[0].uid[..]), (Some(60), "o1"));
    assert_eq!(Value::of(&compressed(&recorded(SERVICE))), service);
    assert_eq!(Value::of(&compressed(WIDGET.as_bytes())), widget);
    for opaque in [&b"k8s:enc:aescbc:v1:key1:x"[..], b"\xd9\xd9\xf7\xa0", b"\0k8s\x02later"] {
        assert_eq!(Value::of(&opaque.into()), Value::Opaque);
    }
    let mut damaged = compressed(WIDGET.as_bytes()).to_vec();
    damaged[6] ^= 1;
    for other in
        [&b""[..], b"tea", b"k8s\0", br#"{"kind":"x","apiVersion":"v1","metadata":{}}"#, &damaged]
    {
        assert_eq!(Value::of(&other.to_vec().into()), Value::Other);
    }
}

#[test]
fn fields_have_paths_and_leave_out_the_managers() {
    let text = lines(&recorded(SERVICE)) + &lines(&WIDGET.into());
    for part in [
        "metadata.creationTimestamp: 2027-01-06T06:36:50Z\nmetadata.labels.app: web\n",
        "spec.1.5: 30500\n",
        "spec.4: NodePort\n",
        "spec.id: 123456789012345678901234\nspec.text: a\nspec.text: b\nspec.none: {}\n",
    ] {
        assert!(text.contains(part) && !text.contains("managedFields"), "{text}");
    }
}

#[test]
fn a_reverted_object_has_the_old_spec_the_new_status_and_the_next_generation() {
    let old = Bytes::from(WIDGET);
    let seen = WIDGET
        .replace(r#""generation":1"#, r#""generation":7"#)
        .replace(r#""seen":1"#, r#""seen":7"#);
    let new = Bytes::from(seen.replace("1234,", "1235,"));
    assert!(differs_in_intent(&old, &new) && !differs_in_intent(&old, &seen.clone().into()));
    let expected = lines(&seen.replace(r#""generation":7"#, r#""generation":8"#).into());
    assert_eq!(lines(&reverted(&old, &compressed(&new)).expect("is changed")), expected);
    // A Service has no generation.
    assert_eq!(reverted(&recorded(SERVICE), &recorded(SERVICE)), Some(recorded(SERVICE)));
}

#[test]
fn an_empty_item_and_the_end_of_an_item_make_a_difference() {
    let field = |number: u8, content: &[u8]| {
        [&[number << 3 | 2, content.len() as u8][..], content].concat()
    };
    let policy = |rules: &[&[u8]]| {
        let spec = Vec::from_iter(rules.iter().flat_map(|rule| field(2, rule)));
        let object = [field(1, &field(5, b"uid")), field(2, &spec)].concat();
        Bytes::from(
            [b"k8s\0".to_vec(), field(1, &field(2, b"NetworkPolicy")), field(2, &object)].concat(),
        )
    };
    let [first, second] = [field(1, b"a"), field(2, b"b")];
    let both = [&first[..], &second[..]].concat();
    for (one, other) in
        [(policy(&[]), policy(&[&[]])), (policy(&[&both]), policy(&[&first, &second]))]
    {
        assert!(differs_in_intent(&one, &other));
        assert_ne!(lines(&one), lines(&other));
    }
}

#[test]
fn the_stage_of_an_object_is_read_from_its_status_or_its_labels() {
    let condition = |name, status| json!({"conditions": [{"type": name, "status": status}]});
    let helm = |status| json!({"labels": {"owner": "helm", "status": status}});
    let policy = |name| json!({"persistentVolumeReclaimPolicy": name});
    let released = json!({"phase": "Released"});
    let none = json!({});
    for (kind, metadata, spec, status, stage) in [
        ("Pod", &none, &none, &json!({"phase": "Failed"}), Stage::Failed),
        ("Pod", &none, &none, &json!({"phase": "Running"}), Stage::Active),
        ("Job", &none, &none, &condition("FailureTarget", "True"), Stage::Failed),
        ("Job", &none, &none, &condition("Complete", "False"), Stage::Active),
        ("CronJob", &none, &json!({"suspend": true}), &none, Stage::Suspended),
        ("PersistentVolume", &none, &policy("Delete"), &released, Stage::Reclaiming),
        ("PersistentVolume", &none, &policy("Retain"), &released, Stage::Active),
        ("Secret", &helm("uninstalling"), &none, &none, Stage::Uninstalling),
        ("ConfigMap", &helm("uninstalled"), &none, &none, Stage::Uninstalled),
        ("Secret", &helm("deployed"), &none, &none, Stage::Active),
        ("Secret", &json!({"labels": {"status": "uninstalling"}}), &none, &none, Stage::Active),
    ] {
        let version = if kind.ends_with("Job") { "batch/v1" } else { "v1" };
        let mut object = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec, "status": status});
        object["metadata"]["uid"] = "u".into();
        assert_eq!(Value::of(&object.to_string().into()).stage(), stage, "{object}");
    }
}

#[test]
fn an_unfinished_pod_is_restarted_and_gets_a_new_uid_only_if_it_runs_once() {
    let uid = "695a097f-fc4f-437a-9d5f-f05cee9e97d8";
    let pod = |policy: &str, phase: &str| {
        let status = json!({"phase": phase, "podIP": "10.0.0.1", "qosClass": "Burstable"});
        let spec = json!({"restartPolicy": policy});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"uid": uid}, "spec": spec, "status": status});
        Bytes::from(pod.to_string())
    };
    for (policy, keeps_uid) in [("Always", true), ("OnFailure", false), ("Never", false)] {
        let old = pod(policy, "Running");
        let new = restarted(&old).expect("is changed");
        let read: serde_json::Value = serde_json::from_slice(&new).expect("JSON");
        assert_eq!(read["status"], json!({"phase": "Pending", "qosClass": "Burstable"}));
        assert_eq!(read["metadata"]["uid"] == uid, keeps_uid);
        assert!(!differs_in_intent(&old, &new));
    }
    assert_eq!(restarted(&pod("Never", "Succeeded")), None);
    assert_eq!(restarted(&recorded(SERVICE)), None);
}

#[test]
fn an_encrypted_value_names_its_key() {
    assert_eq!(encryption_key(b"k8s:enc:kms:v2:vault:\0:"), Some(&b"kms:v2:vault"[..]));
    assert_eq!(encryption_key(&recorded(SERVICE)), None);
}

#[test]
fn the_plural_of_a_built_in_resource_follows_from_its_name() {
    for (word, plural) in [
        ("ClusterRole", Some("clusterroles")),
        ("roles.rbac.authorization.k8s.io", Some("roles")),
        ("runtimeclass", Some("runtimeclasses")),
        ("validatingadmissionpolicy", Some("validatingadmissionpolicies")),
        ("widget.example.com", None),
    ] {
        assert_eq!(built_in_plural(word).as_deref(), plural);
    }
}

#[test]
fn only_a_manager_that_is_certain_is_named() {
    let version = |managers: &[(&str, &str, Option<u8>)], generation: i64| {
        let entry = |(name, subresource, second): &(&str, &str, Option<u8>)| {
            let time = second.map(|second| format!("2027-01-01T00:00:0{second}Z"));
            json!({"manager": name, "subresource": subresource, "time": time})
        };
        let managers = Vec::from_iter(managers.iter().map(entry));
        let metadata = json!({"uid": "u", "generation": generation, "managedFields": managers});
        let value = json!({"kind": "Widget", "metadata": metadata}).to_string();
        Value::of(&value.into()).object().expect("an object").clone()
    };
    let both = [("helm", "", Some(1)), ("operator", "status", Some(1))];
    let before = version(&both, 1);
    assert_eq!(before.manager_since(&before, true), Some("operator"));
    assert_eq!(version(&both, 2).manager_since(&before, false), Some("helm"));
    let scaled = [both[0], both[1], ("kubectl", "scale", None)];
    assert_eq!(version(&scaled, 2).manager_since(&before, false), Some("kubectl"));
    assert_eq!(version(&scaled, 3).manager_since(&version(&scaled, 2), false), None);
    assert_eq!(version(&[("old", "", Some(0))], 2).manager_since(&before, false), None);
}

#[test]
fn a_lease_and_the_node_ports_change_only_where_they_must() {
    let lease = LeaderLease::read(&recorded(LEASE)).expect("a Lease");
    assert_eq!(lease.duration, Duration::from_secs(15));
    let held =
        lease.held_by("us", Duration::from_secs(20), Duration::from_secs(99)).expect("is changed");
    assert_eq!(Value::of(&held), Value::of(&recorded(LEASE)));
    let held = LeaderLease::read(&held).expect("a Lease");
    assert_eq!((&held.holder[..], held.duration.as_secs(), held.renewed_at), ("us", 20, 99));
    assert!(LeaderLease::read(&recorded(SERVICE)).is_none());

    let ports = recorded(NODE_PORTS);
    assert_eq!(with_node_ports(&ports, &[30_500, 80]), Some(ports.clone()));
    let json = Bytes::from(r#"{"range":"30000-32767","data":"AQ=="}"#);
    let changed = with_node_ports(&json, &[30_009]).expect("is changed");
    assert_eq!(changed, r#"{"range":"30000-32767","data":"AgE="}"#);
}

#[test]
fn a_key_names_its_resource_and_its_namespace() {
    for (key, expected) in [
        ("/registry/namespaces/shop", Some(("/registry", "namespaces", None))),
        ("/registry/pods/registry/web", Some(("/registry", "pods", Some("registry")))),
        ("/registry/services/specs/a/b", Some(("/registry", "services/specs", Some("a")))),
        ("/registry/example.com/shop/x", Some(("/registry", "example.com/shop", None))),
        ("/a/b/registry/x.io/cs/shop/y", Some(("/a/b/registry", "x.io/cs", Some("shop")))),
        ("/kubernetes.io/pods/registry/x", Some(("/kubernetes.io", "pods", Some("registry")))),
        ("/registry/health", None),
        ("shop/a/b", None),
        ("/", None),
    ] {
        let parts = ObjectKey::parse(key.as_bytes());
        assert_eq!(parts.map(|it| (it.prefix, it.resource.0, it.namespace)), expected, "{key}");
    }
    let route = ObjectKey::below("/kubernetes.io", b"/openshift.io/routes/shop/web");
    assert_eq!(
        route.and_then(|it| it.namespace_key()).as_deref(),
        Some("/kubernetes.io/namespaces/shop")
    );
}

#[test]
fn resources_have_the_names_of_kubectl() {
    let mut resources = Resources::default();
    for name in ["a.io/services", "a.io/mice", "b.io/mice", "roles", "a.io/policies"] {
        resources.add(Resource(name), true);
    }
    resources.define("mice.a.io", vec!["Mouse".to_owned(), "ms".to_owned()]);
    for (words, expected) in [
        ("svc Service services service.v1", "services/specs"),
        ("service.a.io services.v1beta1.a.io", "a.io/services"),
        ("deploy deployments.apps deployment.v1.apps", "deployments"),
        ("no node nodes", "minions"),
        ("ing ingress ingresses.networking.k8s.io", "ingress"),
        ("role roles.rbac.authorization.k8s.io", "roles"),
        ("crd crds", "apiextensions.k8s.io/customresourcedefinitions"),
        ("policy", "a.io/policies"),
        ("mouse ms mice.a.io", "a.io/mice"),
        ("mice", "a.io/mice b.io/mice"),
        ("service.other.io specs minion s", ""),
    ] {
        for word in words.split(' ') {
            assert_eq!(
                Vec::from_iter(resources.find(word).iter().map(|it| it.0.0)).join(" "),
                expected,
                "{word}"
            );
        }
    }
}

#[test]
fn damaged_values_and_keys_are_read_without_a_panic() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut samples = Vec::from([SERVICE, LEASE, NODE_PORTS].map(recorded));
    samples.extend([
        WIDGET.into(),
        WIDGET.replace("example.com/v1", "v1").replace("Widget", "Pod").into(),
        "k8s:enc:aescbc:v1:key1:x".into(),
        compressed(WIDGET.as_bytes()),
        "/registry/example.com/widgets/shop/ä".into(),
    ]);
    let mut objects = 0;
    let mut paths = 0;
    let mut allocations = 0;
    for _ in 0..10_000 {
        let sound = &samples[random.usize(..samples.len())];
        let mut bytes = sound.to_vec();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..bytes.len());
            match random.u8(..4) {
                0 => bytes.truncate(at + 1),
                1 => bytes.insert(at, b'/'),
                _ => bytes[at] = random.u8(..),
            }
        }
        ObjectKey::parse(&bytes).inspect(|key| assert_eq!(key.join().as_bytes(), bytes));
        let value = Bytes::from(bytes);
        if let Some(object) = Value::of(&value).object() {
            objects += 1;
            paths += fields(&value).map_or(0, |fields| fields.len());
            reverted(&value, sound).inspect(|it| {
                assert!(Value::of(it).object().is_none_or(|it| it.uid == object.uid))
            });
        }
        restarted(&value).inspect(|pod| assert!(!pod.is_empty()));
        encryption_key(&value).inspect(|name| assert!(name.len() < value.len()));
        LeaderLease::read(&value).and_then(|it| it.held_by("us", Duration::ZERO, Duration::ZERO));
        allocations += usize::from(with_node_ports(&value, &[0, 30_001, u16::MAX]).is_some());
    }
    assert!(objects > 100 && paths > 1000 && allocations > 100, "too few were still readable");
    let deep = WIDGET.replace("{}", &["[".repeat(50_000), "]".repeat(50_000)].concat());
    assert!(lines(&deep.into()).len() < 200_000);
}
