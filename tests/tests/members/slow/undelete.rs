//! What `restore-keys` does with objects of Kubernetes. The test writes them as kube-apiserver and its controllers do;
//! `TestUndelete` in tests/kube has the real ones.

use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{Said, kelson, temp_dir};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::nightly::changes::{backup, has_backup};
use crate::slow::timelines::hourly;

const SHOP: &str = "--before-delete=/registry/namespaces/shop";

struct Store {
    member: Member,
    repo: TempDir,
}

/// The UID of an object is its kind and its name.
fn object(kind: &str, name: &str, owner: Option<(&str, &str)>) -> Value {
    let owners = owner
        .map(|(kind, name)| json!({"kind": kind, "name": name, "uid": format!("{kind}-{name}")}));
    let metadata =
        json!({"uid": format!("{kind}-{name}"), "ownerReferences": Vec::from_iter(owners)});
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
}

fn with_spec(mut object: Value, spec: Value) -> Value {
    object["spec"] = spec;
    object
}

impl Store {
    fn start(flags: &[&str]) -> Self {
        let repo = temp_dir();
        let flags =
            [hourly(repo.path()), flags.iter().map(|flag| (*flag).to_owned()).collect()].concat();
        let member = Member::start(&kelson_binary(), &flags);
        has_backup(&member, 1);
        let store = Self { member, repo };
        store.put("namespaces/shop", object("Namespace", "shop", None));
        store
    }

    fn ctl(&self, words: &[&str]) -> String {
        kelson([words, &["--endpoints", &self.member.endpoint()]].concat()).ok()
    }

    fn put(&self, key: &str, value: impl ToString) -> i64 {
        let said = self.ctl(&["put", &format!("/registry/{key}"), &value.to_string(), "-w=json"]);
        serde_json::from_str::<Value>(&said).expect("JSON")["header"]["revision"]
            .as_i64()
            .expect("a revision")
    }

    fn get(&self, key: &str) -> String {
        self.ctl(&["get", &format!("/registry/{key}"), "--print-value-only"]).trim().to_owned()
    }

    fn mark(&self, key: &str) -> i64 {
        let mut object: Value = serde_json::from_str(&self.get(key)).expect("an object");
        object["metadata"]["deletionTimestamp"] = "2020-01-01T00:00:00Z".into();
        self.put(key, object)
    }

    fn delete(&self, keys: &[&str]) {
        keys.iter().for_each(|key| drop(self.ctl(&["del", &format!("/registry/{key}")])));
    }

    fn modified(&self, key: &str) -> i64 {
        let said = self.ctl(&["get", &format!("/registry/{key}"), "-w=json"]);
        let found: Value = serde_json::from_str(&said).expect("JSON");
        found["kvs"][0]["mod_revision"].as_i64().unwrap_or_else(|| panic!("{key} is missing"))
    }

    fn restore(&self, words: &[&str]) -> Said {
        backup(
            "restore-keys",
            self.repo.path(),
            &[words, &["--endpoints", &self.member.endpoint()]].concat(),
        )
    }

    fn deploy(&self) -> [&'static str; 3] {
        let keys = ["deployments/shop/web", "replicasets/shop/web-1", "pods/shop/web-1-a"];
        // The pod is adopted, so it is older than its owner.
        self.put(keys[2], object("Pod", "web-1-a", Some(("ReplicaSet", "web-1"))));
        self.put(keys[0], object("Deployment", "web", None));
        self.put(keys[1], object("ReplicaSet", "web-1", Some(("Deployment", "web"))));
        keys
    }
}

#[test]
fn a_namespace_comes_back_as_it_was_before_it_was_marked() {
    let store = Store::start(&["--max-txn-ops=2"]);
    let web = store.deploy();
    let others = ["example.com/widgets/shop/w", "clusterroles/of-shop", "jobs/shop/old"];
    store.put(others[0], object("Widget", "w", None));
    store.put(others[1], object("ClusterRole", "of-shop", Some(("Namespace", "shop"))));
    store.put(others[2], object("Job", "old", None));
    store.mark(others[2]);
    let unrelated = ["configmaps/shop2/c", "example.com/shop/x", "namespaces/shop2"];
    unrelated.iter().for_each(|key| _ = store.put(key, object("Other", key, None)));
    let pod = store.get(web[2]);
    let marked = store.mark("namespaces/shop");
    store.mark(web[2]);
    store.mark("namespaces/shop");
    store.delete(&[&web[..], &others, &unrelated, &["namespaces/shop"]].concat());

    let point = format!(", revision {}. Leaves out 13 later saved revisions.\n", marked - 1);
    let dry = store.restore(&[SHOP, "--dry-run"]);
    assert!(dry.err.starts_with("Recovery point: ") && dry.err.contains(&point), "{dry:?}");
    let dry = dry.ok();
    assert!(
        dry.contains("\nPod              1\n") && dry.contains("would restore 6 of 7 keys"),
        "{dry}"
    );
    assert_eq!(store.get(web[0]), "");
    for words in [
        &[SHOP][..],
        &["--before-delete=/registry/pods/shop/", "--prefix"],
        &["--before-delete=/registry/deployments/shop/web"],
    ] {
        let target = temp_dir();
        let to = format!("--data-dir={}", target.path().display());
        let whole = backup("restore", store.repo.path(), &[words, &[&to]].concat());
        assert!(whole.code == Some(0) && whole.err.contains(&point), "{whole:?}");
    }
    let orphan = store.restore(&["--before-delete=/registry/deployments/shop/web"]).failure(1);
    assert!(orphan.contains("its namespace /registry/namespaces/shop is deleted"), "{orphan}");
    let late = store
        .restore(&["/registry/namespaces/shop", &format!("--to-revision={marked}")])
        .failure(1);
    assert!(late.contains("is terminating at this recovery point"), "{late}");

    assert!(store.restore(&[SHOP]).ok().contains("restored 6 of 7 keys"));
    assert_eq!(store.get(web[2]), pod);
    let [deployment, replicas, pod] = web.map(|key| store.modified(key));
    let namespace = store.modified("namespaces/shop");
    assert!(
        deployment <= replicas
            && replicas < pod
            && pod < namespace
            && namespace <= store.modified(others[1])
    );
    assert!(unrelated.iter().chain([&others[2]]).all(|key| store.get(key).is_empty()));
    assert!(store.restore(&[SHOP]).ok().contains("restored 0 of 7 keys"));
    assert_eq!(store.modified("namespaces/shop"), namespace);
}

#[test]
fn an_object_comes_back_with_its_dependents_also_while_it_is_terminating() {
    let store = Store::start(&[]);
    let web = store.deploy();
    store.put("configmaps/shop/c", object("ConfigMap", "c", None));
    let deployment = store.get(web[0]);
    store.mark(web[0]);
    store.delete(&[web[2], web[1], "configmaps/shop/c"]);
    let pod = store.restore(&["--before-delete=/registry/pods/shop/web-1-a"]).failure(1);
    assert!(pod.contains("its owner /registry/replicasets/shop/web-1 is deleted"), "{pod}");
    let said = store.restore(&["--before-delete=/registry/deployments/shop/web"]).ok();
    assert!(said.contains("restored 3 of 3 keys"), "{said}");
    assert_eq!((store.get(web[0]), store.get("configmaps/shop/c")), (deployment, String::new()));

    store.delete(&web);
    let mut recreated = object("Deployment", "web", None);
    recreated["metadata"]["uid"] = "another".into();
    store.put(web[0], &recreated);
    let said = store.restore(&["--before-delete=/registry/deployments/shop/web"]).ok();
    assert!(said.contains("restored 0 of 3 keys") && store.get(web[1]).is_empty(), "{said}");
}

#[test]
fn a_service_comes_back_with_its_endpoints() {
    let store = Store::start(&[]);
    store.deploy();
    let keys = ["services/specs/shop/db", "services/endpoints/shop/db"];
    store.put(keys[0], object("Service", "db", None));
    store.put(keys[1], object("Endpoints", "of-db", None));
    let endpoints = store.get(keys[1]);
    keys.iter().for_each(|key| store.delete(&[key]));
    let said = store.restore(&["--before-delete=/registry/services/specs/shop/db"]).ok();
    assert!(said.contains("restored 2 of 2 keys"), "{said}");
    assert_eq!(store.get(keys[1]), endpoints);
}

#[test]
fn what_cannot_come_back_is_named() {
    let store = Store::start(&[]);
    let service =
        |name| with_spec(object("Service", name, None), json!({"clusterIPs": ["10.96.0.7"]}));
    let definition = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";
    let claim =
        with_spec(object("PersistentVolumeClaim", "data", None), json!({"volumeName": "disk"}));
    let objects = [
        ("services/specs/shop/web", service("web")),
        ("persistentvolumeclaims/shop/data", claim),
        ("persistentvolumes/disk", object("PersistentVolume", "disk", None)),
        (definition, object("CustomResourceDefinition", "widgets", None)),
        ("example.com/widgets/shop/w", object("Widget", "w", None)),
    ];
    objects.iter().for_each(|(key, object)| _ = store.put(key, object));
    store.mark("namespaces/shop");
    store.delete(&objects.map(|(key, _)| key));
    store.delete(&["namespaces/shop"]);
    store.put("services/specs/other/new", service("new"));
    for words in [&[SHOP, "--dry-run"][..], &[SHOP]] {
        let said = store.restore(words).failure(1);
        for part in [
            "the volume disk of /registry/persistentvolumeclaims/shop/data was deleted",
            "/registry/services/specs/other/new has its cluster IP 10.96.0.7 now",
            &format!("its definition /registry/{definition} is deleted"),
            "2 of 4 objects cannot be brought back",
        ] {
            assert!(said.contains(part), "{said}");
        }
    }
    assert!(
        !store.get("namespaces/shop").is_empty() && store.get("persistentvolumes/disk").is_empty()
    );
}

#[test]
fn encrypted_objects_need_a_time_and_come_back_in_the_order_of_their_age() {
    let store = Store::start(&[]);
    let keys = [
        "namespaces/sealed",
        "deployments/sealed/web",
        "replicasets/sealed/web-1",
        "pods/sealed/web-1-a",
    ];
    let before = keys.map(|key| store.put(key, "k8s:enc:aescbc:v1:k:one"))[3];
    let before = format!("--to-revision={before}");
    store.put(keys[0], "k8s:enc:aescbc:v1:k:marked");
    store.delete(&keys[1..]);
    let unknown = store.restore(&["/registry/namespaces/sealed", &before]).failure(1);
    assert!(unknown.contains("hides whether it is terminating"), "{unknown}");
    store.delete(&keys[..1]);
    let asked = store.restore(&["--before-delete=/registry/namespaces/sealed"]).failure(1);
    assert!(asked.contains("--to-time 20") && asked.contains(&before.replace('=', " ")), "{asked}");
    store.restore(&["/registry/namespaces/sealed", &before]).ok();
    let [namespace, deployment, replicas, pod] = keys.map(|key| store.modified(key));
    assert!(deployment <= replicas && replicas < pod && pod < namespace);
}
