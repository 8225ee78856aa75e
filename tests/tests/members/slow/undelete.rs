//! What `kelson undo` and `restore-keys` do with objects of Kubernetes. The tests write them as kube-apiserver and its
//! controllers do; `TestUndelete` in tests/kube has the real ones.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{Said, kelson, run, temp_dir};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::nightly::backup::KEYS;
use crate::nightly::changes::{backup, has_backup};
use crate::slow::timelines::{PUBLIC_KEY, hourly};

const SHOP: &str = "--before-delete=/registry/namespaces/shop";
const STOPPED: &str = "--controllers-stopped";
const LEASE: &str = "leases/kube-system/kube-controller-manager";
const SEALED: &str = "k8s:enc:aescbc:v1:k:";
const WEB: [&str; 3] = ["deployments/shop/web", "replicasets/shop/web-1", "pods/shop/web-1-a"];
const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com";

struct Store {
    member: Member,
    repo: TempDir,
    work: TempDir,
    prefix: &'static str,
}

/// The UID of an object is its kind and its name.
fn object(kind: &str, name: &str, owner: Option<(&str, &str)>) -> Value {
    let owners = owner
        .map(|(kind, name)| json!({"kind": kind, "name": name, "uid": format!("{kind}-{name}")}));
    let metadata =
        json!({"uid": format!("{kind}-{name}"), "ownerReferences": Vec::from_iter(owners)});
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
}

fn with(mut object: Value, path: &str, value: impl Into<Value>) -> Value {
    *path.split('.').fold(&mut object, |object, name| &mut object[name]) = value.into();
    object
}

fn ago(seconds: u64) -> String {
    format!("{:.0}", jiff::Timestamp::now() - Duration::from_secs(seconds))
}

/// As a manager has written it so many seconds ago.
fn by(object: Value, manager: &str, seconds: u64) -> Value {
    with(object, "metadata.managedFields", json!([{"manager": manager, "time": ago(seconds)}]))
}

fn has_all(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "{part:?} is not in {text}"));
}

impl Store {
    fn start(flags: &[&str]) -> Self {
        let repo = temp_dir();
        let flags =
            [hourly(repo.path()), flags.iter().map(|flag| (*flag).to_owned()).collect()].concat();
        let member = Member::start(&kelson_binary(), &flags);
        has_backup(&member, 1);
        let store = Self { member, repo, work: temp_dir(), prefix: "/registry" };
        store.put("namespaces/shop", object("Namespace", "shop", None));
        store
    }

    fn ask(&self, words: &[&str]) -> Said {
        kelson([words, &["--endpoints", &self.member.endpoint()]].concat())
    }

    fn ctl(&self, words: &[&str]) -> String {
        self.ask(words).ok()
    }

    fn put(&self, key: &str, value: impl ToString) -> i64 {
        let said =
            self.ctl(&["put", &format!("{}/{key}", self.prefix), &value.to_string(), "-w=json"]);
        serde_json::from_str::<Value>(&said).expect("JSON")["header"]["revision"]
            .as_i64()
            .expect("a revision")
    }

    fn get(&self, key: &str) -> String {
        self.ctl(&["get", &format!("{}/{key}", self.prefix), "--print-value-only"])
            .trim()
            .to_owned()
    }

    fn read(&self, key: &str) -> Value {
        serde_json::from_str(&self.get(key)).unwrap_or_else(|_| panic!("{key} is missing"))
    }

    fn mark(&self, key: &str) -> i64 {
        self.put(key, with(self.read(key), "metadata.deletionTimestamp", "2020-01-01T00:00:00Z"))
    }

    fn delete(&self, keys: &[&str]) {
        keys.iter().for_each(|key| drop(self.ctl(&["del", &format!("{}/{key}", self.prefix)])));
    }

    /// As the namespace controller does it.
    fn delete_shop(&self, contents: &[&str]) {
        self.mark("namespaces/shop");
        self.delete(&[contents, &["namespaces/shop"]].concat());
    }

    fn modified(&self, key: &str) -> i64 {
        let said = self.ctl(&["get", &format!("{}/{key}", self.prefix), "-w=json"]);
        let found: Value = serde_json::from_str(&said).expect("JSON");
        found["kvs"][0]["mod_revision"].as_i64().unwrap_or_else(|| panic!("{key} is missing"))
    }

    fn compact(&self) {
        let revision = self.put("other", "");
        self.ctl(&["compaction", &revision.to_string()]);
    }

    fn restore(&self, words: &[&str]) -> Said {
        let connection = ["--endpoints", &self.member.endpoint(), STOPPED];
        backup("restore-keys", self.repo.path(), &[words, &connection].concat())
    }

    fn work_flag(&self) -> String {
        format!("--work-dir={}", self.work.path().display())
    }

    fn list(&self, words: &[&str]) -> Said {
        self.ask(&[&["undo", &self.work_flag()], words].concat())
    }

    fn undo(&self, words: &[&str]) -> Said {
        self.list(&[words, &[STOPPED]].concat())
    }

    /// Runs the first `kelson undo` that a text has.
    fn follow(&self, advice: &str) -> Said {
        let command = advice.split_once("kelson undo ").and_then(|it| it.1.lines().next());
        let words = command.unwrap_or_else(|| panic!("no command in {advice}")).split(' ');
        kelson(["undo"].into_iter().chain(words.filter(|word| *word != STOPPED)).chain([STOPPED]))
    }

    fn repository_flag(&self) -> String {
        format!("--from={}", self.repo.path().display())
    }

    fn snapshot(&self) -> String {
        let file = self.work.path().join("nightly.db").display().to_string();
        self.ctl(&["ctl", "snapshot", "save", &file]);
        format!("--from={file}")
    }

    fn deploy(&self) {
        // The ReplicaSet is adopted, so it is older than its owner.
        self.put(WEB[1], object("ReplicaSet", "web-1", Some(("Deployment", "web"))));
        self.put(WEB[2], object("Pod", "web-1-a", Some(("ReplicaSet", "web-1"))));
        self.put(WEB[0], object("Deployment", "web", None));
    }

    /// Writes an object that tells the time, as the control plane does with its Leases.
    fn tick(&self, seconds_ago: u64) -> i64 {
        self.put("leases/kube-system/tick", by(object("Lease", "tick", None), "kube", seconds_ago))
    }

    /// Shows that kube-apiserver uses the key of [`SEALED`].
    fn seal(&self) {
        self.put("secrets/kube-system/sealed", SEALED);
    }

    fn exist<const N: usize>(&self, keys: [&str; N]) -> [bool; N] {
        keys.map(|key| !self.get(key).is_empty())
    }

    fn lead(&self, holder: &str, age: u64) {
        let spec =
            json!({"holderIdentity": holder, "leaseDurationSeconds": 2, "renewTime": ago(age)});
        self.put(LEASE, with(object("Lease", "manager", None), "spec", spec));
    }

    /// Returns when the command holds the Lease.
    fn begin_undo(&self, name: &str) -> Child {
        let mut command = Command::new(kelson_binary());
        command.args(["undo", name, &self.work_flag(), "--endpoints", &self.member.endpoint()]);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("starts");
        let mut lines = BufReader::new(child.stderr.as_mut().expect("a pipe")).lines();
        assert!(lines.any(|line| line.expect("text").starts_with("pausing")));
        child
    }
}

#[test]
fn a_namespace_comes_back_as_it_was_before_it_was_marked() {
    let store = Store::start(&["--max-txn-ops=1"]);
    store.deploy();
    let others =
        ["example.com/widgets/shop/w", "clusterroles/of-shop", "jobs/shop/old", "secrets/shop/s"];
    store.put(others[0], object("Widget", "w", None));
    store.put(others[1], object("ClusterRole", "of-shop", Some(("Namespace", "shop"))));
    store.put(others[2], object("Job", "old", Some(("CronJob", "nightly"))));
    store.put(others[3], SEALED);
    store.seal();
    store.mark(others[2]);
    let unrelated = ["configmaps/shop2/c", "example.com/shop/x", "namespaces/shop2"];
    unrelated.iter().for_each(|key| _ = store.put(key, object("Other", key, None)));
    let set = store.get(WEB[1]);
    let marked = store.mark("namespaces/shop");
    store.mark(WEB[2]);
    store.mark("namespaces/shop");
    store.delete(&[&WEB[..], &others, &unrelated, &["namespaces/shop"]].concat());

    let point = format!(", revision {}. Leaves out 14 later saved revisions.\n", marked - 1);
    let dry = store.restore(&[SHOP, "--dry-run"]);
    assert!(dry.err.starts_with("Recovery point: ") && dry.err.contains(&point), "{dry:?}");
    has_all(&dry.ok(), &["\nReplicaSet       1\n", "would restore 6 of 6 keys"]);
    assert_eq!(store.get(WEB[0]), "");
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
    let orphan = store.undo(&["-n", "shop", "deploy/web"]).failure(1);
    has_all(&orphan, &["its namespace shop is deleted"]);
    let late = store.undo(&["ns/shop", &format!("--to-revision={marked}")]).failure(1);
    assert!(late.contains("is terminating at this recovery point"), "{late}");

    assert!(store.restore(&[SHOP]).ok().contains("restored 6 of 6 keys"));
    assert_eq!(store.get(WEB[1]), set);
    let order = [others[3], WEB[1], WEB[0], others[0], "namespaces/shop"];
    assert!(order.map(|key| store.modified(key)).is_sorted_by(|one, next| one < next));
    let namespace = store.modified("namespaces/shop");
    assert!(store.modified(others[1]) < namespace);
    assert!(unrelated.iter().chain([&others[2], &WEB[2]]).all(|key| store.get(key).is_empty()));
    assert!(store.undo(&["namespace", "shop"]).ok().contains("restored 0 of 6 objects"));
    assert_eq!(store.modified("namespaces/shop"), namespace);
}

#[test]
fn each_source_gives_the_same_plan_and_lists_the_deletion() {
    let store = Store::start(&[]);
    store.deploy();
    let snapshot = store.snapshot();
    let file = snapshot.trim_start_matches("--from=");
    run("gzip".as_ref(), ["--keep", file]).ok();
    store.delete_shop(&WEB);
    let compressed = format!("{snapshot}.gz");
    let repository = store.repository_flag();
    let plan = store.undo(&["ns/shop", "--dry-run"]).ok();
    has_all(
        &plan,
        &[
            "restore  replicaset shop/web-1\n",
            "recreate them:\n  pod shop/web-1-a\n",
            "would restore 3 of 3 objects",
        ],
    );
    for source in [&snapshot, &compressed, &repository, "--from="] {
        assert_eq!(store.undo(&["ns/shop", "--dry-run", source]).ok(), plan);
        let list: Value =
            serde_json::from_str(&store.list(&[source, "-wjson"]).ok()).expect("JSON");
        let [row] = &list.as_array().expect("a list")[..] else { panic!("{list}") };
        assert_eq!((&row["deleted"], &row["objects"]), (&json!("namespace shop"), &json!(4)));
    }
    // The deletion lies before two backups and a compaction.
    for _ in 0..2 {
        store.compact();
        store.ctl(&["backup", "now"]);
    }
    assert_eq!(store.undo(&["ns/shop", "--dry-run", &repository]).ok(), plan);
    store.follow(&store.list(&[&repository]).ok()).ok();
    assert_eq!(store.exist(WEB), [true, true, false]);
    assert!(store.list(&[&repository]).ok().starts_with("No deletion"));

    let mut bytes = std::fs::read(file).expect("reads");
    *bytes.last_mut().expect("a digest") ^= 1;
    std::fs::write(file, bytes).expect("writes");
    assert!(store.undo(&["ns/shop", &snapshot]).failure(1).contains("is damaged"));
}

#[test]
fn without_the_secret_key_of_the_backups_the_default_source_is_the_history() {
    let files = temp_dir();
    let [public, secret, settings] =
        ["public", "secret", "settings"].map(|name| files.path().join(name).display().to_string());
    std::fs::write(&public, PUBLIC_KEY).expect("writes");
    std::fs::write(&secret, KEYS[0]).expect("writes");
    let store = Store::start(&[&format!("--backup-key-file={public}")]);
    let text = format!("backup-to: {}\nbackup-key-file: {public}\n", store.repo.path().display());
    std::fs::write(&settings, text).expect("writes");
    store.deploy();
    store.delete_shop(&WEB);
    let undo =
        |words: &[&str]| store.undo(&[&["ns/shop", "--member-config", &settings], words].concat());
    has_all(&undo(&[&store.repository_flag()]).failure(1), &["--backup-key-file"]);
    let planned = undo(&["--dry-run", "--backup-key-file", &secret]);
    assert!(planned.code == Some(0) && planned.err.contains("of the backups"), "{planned:?}");
    // A repository that cannot be read does not keep the history from being saved either.
    let planned = undo(&["--dry-run", "--backup-key-file", "/missing"]);
    assert!(planned.code == Some(0) && planned.err.contains("/missing"), "{planned:?}");
    let unmounted = files.path().join("unmounted").display().to_string();
    std::fs::write(&unmounted, "backup-to: /missing\n").expect("writes");
    let planned = store.undo(&["ns/shop", "--dry-run", "--member-config", &unmounted]);
    assert!(planned.code == Some(0) && planned.err.contains("not a directory"), "{planned:?}");
    let done = undo(&[]);
    assert!(done.code == Some(0) && done.err.contains("of the store's history"), "{done:?}");
    assert_eq!(store.exist(WEB), [true, true, false]);
}

#[test]
fn the_history_is_kept_over_a_compaction_but_not_taken_on_a_guess() {
    let store = Store::start(&[]);
    store.deploy();
    store.delete(&WEB);
    let list = store.list(&[]).ok();
    has_all(
        &list,
        &["deployment shop/web", "kelson undo -n shop deployment/web --since 6 --until 6"],
    );
    store.put("other", "");
    store.compact();
    let doubt = store.undo(&["-n", "shop", "deploy/web"]).failure(1);
    assert!(
        doubt.contains("a later deletion may have been compacted") && store.get(WEB[1]).is_empty(),
        "{doubt}"
    );
    store.follow(&doubt).ok();
    assert_eq!(store.exist(WEB), [true, true, false]);

    // A command that was killed knows its point.
    store.delete_shop(&WEB);
    store.lead("old", 0);
    let mut killed = store.begin_undo("ns/shop");
    killed.kill().and_then(|()| killed.wait()).expect("ends");
    store.compact();
    store.lead("", 0);
    assert!(store.list(&["ns/shop"]).ok().contains("restored 3 of 3 objects"));
}

#[test]
fn nothing_is_written_unless_the_controllers_are_paused() {
    let store = Store::start(&[]);
    store.deploy();
    store.delete_shop(&WEB);
    let refuses = |reason: &str| {
        for words in [&["ns/shop"][..], &["ns/shop", "--dry-run"]] {
            has_all(&store.list(words).failure(1), &[reason, STOPPED]);
        }
    };
    refuses("it has no Lease");
    store.put(LEASE, SEALED);
    refuses("its Lease cannot be read");
    store.lead("gone", 3600);
    refuses("its Lease was last renewed");

    store.lead("old", 0);
    let robbed = store.begin_undo("ns/shop");
    store.lead("thief", 0);
    let said = robbed.wait_with_output().expect("ends");
    assert!(!said.status.success() && store.get(WEB[1]).is_empty(), "{said:?}");

    let began = Instant::now();
    let mut undo = store.begin_undo("ns/shop");
    let holder =
        || store.read(LEASE)["spec"]["holderIdentity"].as_str().expect("a text").to_owned();
    assert!(holder().starts_with("kelson-undo"));
    assert!(undo.wait().expect("ends").success());
    assert!(
        began.elapsed() > Duration::from_secs(4),
        "the old leader may act for the duration of its Lease"
    );
    assert!(holder().is_empty() && store.modified("namespaces/shop") < store.modified(LEASE));
}

#[test]
fn a_second_undo_waits_for_the_first() {
    let store = Store::start(&[]);
    store.put("namespaces/blog", object("Namespace", "blog", None));
    store.delete(&["namespaces/blog", "namespaces/shop"]);
    store.lead("old", 0);
    let mut first = store.begin_undo("ns/shop");
    assert!(store.list(&["ns/blog"]).ok().contains("restored 1 of 1"));
    assert!(first.wait().expect("ends").success() && !store.get("namespaces/shop").is_empty());
}

#[test]
fn what_was_deleted_shortly_before_the_namespace_is_named_and_an_interval_has_it() {
    let store = Store::start(&[]);
    let keys = ["secrets/shop/revoked", "clusterroles/reader", "configmaps/shop/c"];
    store.put(keys[0], object("Secret", "revoked", None));
    store.put(keys[1], object("ClusterRole", "reader", None));
    store.put(keys[2], object("ConfigMap", "c", None));
    store.deploy();
    store.delete(&keys[..1]);
    store.tick(3000);
    store.tick(0);
    store.delete(&[&keys[1..], &WEB[..]].concat());
    store.delete_shop(&[]);
    let list = store.list(&[]).ok();
    has_all(&list, &["4 deletions", "kelson undo --since 12 --until 17"]);
    has_all(
        &store.restore(&[SHOP, "--dry-run"]).ok(),
        &["are not selected:", "\n  clusterrole reader: "],
    );
    let said = store.undo(&["ns/shop"]);
    has_all(&said.err, &["\n  clusterrole reader: kelson undo ", "\n  deployment shop/web: "]);
    assert!(!said.err.contains("revoked") && said.ok().contains("restored 1 of 1"));
    assert!(
        store.undo(&["--since=1m", "-n=shop", "--dry-run"]).ok().contains("would restore 3 of 4")
    );
    let clock = |seconds| ago(seconds).split_off("2027-01-01T".len());
    if ago(60)[..10] == ago(0)[..10] {
        store.undo(&["--since", &clock(60), "--until", &clock(0), "--dry-run"]).ok();
    }
    assert!(store.follow(&list).ok().contains("restored 4 of 5 objects"));
    assert_eq!(store.exist(keys), [false, true, true]);
}

#[test]
fn each_object_of_an_interval_has_its_last_content_and_a_release_is_not_uninstalling() {
    let store = Store::start(&[]);
    let keys =
        ["secrets/shop/sh.helm.release.v1.shop.v1", "secrets/shop/password", "pods/shop/build"];
    let release = |status| {
        with(
            object("Secret", "release", None),
            "metadata.labels",
            json!({"owner": "helm", "status": status}),
        )
    };
    let password = |value| with(object("Secret", "password", None), "data.value", value);
    for keeps_history in [false, true] {
        store.put(keys[0], release("deployed"));
        store.put(keys[1], password("old"));
        let since = format!("--since={}", store.put(keys[2], object("Pod", "build", None)));
        store.delete(&keys[2..]);
        store.put(keys[1], password("new"));
        store.put(keys[0], release("uninstalling"));
        store.delete(&keys[1..2]);
        match keeps_history {
            true => drop(store.put(keys[0], release("uninstalled"))),
            false => store.delete(&keys[..1]),
        }
        has_all(&store.undo(&["ns/shop"]).failure(1), &["is not deleted", "kelson undo --since"]);
        store.undo(&[&since, "-n=shop", "secrets", "password", "sh.helm.release.v1.shop.v1"]).ok();
        assert_eq!(
            (store.read(keys[0]), store.read(keys[1])),
            (release("deployed"), password("new"))
        );
        assert_eq!(store.get(keys[2]), "");
    }
}

#[test]
fn an_interval_that_a_compaction_has_cut_is_refused_unless_an_earlier_snapshot_completes_it() {
    let store = Store::start(&[]);
    let keys = ["configmaps/shop/a", "configmaps/shop/b", "configmaps/shop/c"];
    keys.iter().for_each(|key| _ = store.put(key, object("ConfigMap", key, None)));
    let since = format!("--since={}", store.tick(0));
    store.delete(&keys[..1]);
    store.ctl(&["backup", "now"]);
    store.compact();
    store.ctl(&["backup", "now"]);
    store.delete(&keys[1..]);
    let list = store.list(&[]).ok();
    has_all(&list, &["2 deletions *", "compacted"]);
    for refusal in [store.follow(&list), store.undo(&[&since])] {
        has_all(&refusal.failure(1), &["is compacted up to", "--from"]);
    }
    assert_eq!(store.exist(keys), [false; 3]);
    let list = store.list(&[&store.repository_flag()]).ok();
    assert!(store.follow(&list).ok().contains("restored 3 of 3"), "{list}");

    store.mark("namespaces/shop");
    store.compact();
    let fresh = temp_dir();
    let work = format!("--work-dir={}", fresh.path().display());
    has_all(&store.ask(&["undo", &work]).ok(), &["namespace shop (terminating)"]);
    has_all(
        &store.ask(&["undo", &work, "ns/shop"]).failure(1),
        &["no version before the deletion"],
    );
}

#[test]
fn different_objects_with_one_name_are_offered_and_none_is_guessed() {
    let store = Store::start(&[]);
    let key = "secrets/shop/password";
    for name in ["tuned", "default"] {
        store.put(key, object("Secret", name, None));
        store.delete(&[key]);
    }
    has_all(&store.undo(&["--since=1"]).failure(1), &["different objects with this name"]);
    let choice = store.undo(&["-n=shop", "secret/password"]).failure(1);
    assert_eq!(store.get(key), "");
    store.follow(&choice).ok();
    assert_eq!(store.read(key), object("Secret", "tuned", None));
}

#[test]
fn a_named_job_has_its_state_from_before_the_deletion_of_its_pod_in_the_interval() {
    let store = Store::start(&[]);
    let keys = ["pods/shop/report-a", "jobs/shop/report"];
    let job = with(object("Job", "report", None), "apiVersion", "batch/v1");
    store.put(keys[1], &job);
    store.put(keys[0], object("Pod", "report-a", Some(("Job", "report"))));
    let since = store.mark(keys[0]).to_string();
    let failed = json!([{"type": "Failed", "status": "True"}]);
    store.put(keys[1], with(job.clone(), "status.conditions", failed));
    store.delete(&keys);
    store.undo(&["-n=shop", "job/report", "--since", &since]).ok();
    assert_eq!((store.get(keys[0]), store.read(keys[1])), (String::new(), job));
}

#[test]
fn a_pod_is_written_when_the_old_one_is_gone_and_a_job_goes_on() {
    let store = Store::start(&[]);
    let keys = ["pods/shop/bare", "pods/shop/report-a", "jobs/shop/report"];
    let job = with(object("Job", "report", None), "apiVersion", "batch/v1");
    store.put(keys[0], with(object("Pod", "bare", None), "status.phase", "Running"));
    store.put(keys[1], object("Pod", "report-a", Some(("Job", "report"))));
    store.put(keys[2], &job);
    store.mark("namespaces/shop");
    for pod in &keys[..2] {
        store.put(pod, with(store.read(pod), "metadata.deletionTimestamp", ago(0)));
    }
    store.put(
        keys[2],
        with(job.clone(), "status.conditions", json!([{"type": "Failed", "status": "True"}])),
    );
    std::thread::scope(|scope| {
        let undo = scope.spawn(|| store.undo(&["ns/shop"]));
        while store.get("namespaces/shop").contains("deletionTimestamp") && !undo.is_finished() {}
        assert!(store.get(keys[0]).contains("deletionTimestamp") && !undo.is_finished());
        store.delete(&keys[..2]);
        assert!(undo.join().expect("ends").ok().contains("restored 3 of 3"));
    });
    assert_eq!(store.read(keys[0])["status"], json!({"phase": "Pending"}));
    assert_eq!((store.get(keys[1]), store.read(keys[2])), (String::new(), job));

    store.mark(keys[0]);
    has_all(
        &store.undo(&["-n=shop", "pod/bare"]).failure(1),
        &["pod shop/bare: the old pod is still"],
    );
}

#[test]
fn a_terminal_gets_the_plan_and_a_question_before_anything_is_written() {
    let store = Store::start(&[]);
    store.deploy();
    store.delete(&WEB);
    let on_terminal = |flag: &str, answer: &str| {
        let (binary, endpoint) = (kelson_binary(), store.member.endpoint());
        let line = format!(
            "{} undo -n shop deploy/web {STOPPED} {} --endpoints {endpoint} {flag}",
            binary.display(),
            store.work_flag()
        );
        let mut script = Command::new("script");
        script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        let mut child =
            script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
        let mut keyboard = child.stdin.take().expect("a pipe");
        keyboard.write_all(answer.as_bytes()).expect("types");
        String::from_utf8(child.wait_with_output().expect("ends").stdout).expect("text")
    };
    has_all(
        &on_terminal("", "no\n"),
        &["restore  deployment shop/web", "Type yes", "nothing was changed"],
    );
    assert_eq!(store.get(WEB[0]), "");
    for (flag, answer) in [("", "yes\n"), ("--yes", "")] {
        has_all(&on_terminal(flag, answer), &["restored 2 of 2"]);
        store.delete(&WEB);
    }
}

#[test]
fn plain_keys_that_have_another_value_are_named_with_a_diff_and_a_command() {
    let store = Store::start(&[]);
    for key in ["config/a", "config/b", "config/c"] {
        store.ctl(&["put", key, "tuned"]);
    }
    store.ctl(&["del", "config/", "--prefix"]);
    store.ctl(&["put", "config/b", "default"]);
    store.ctl(&["put", "config/c", "tuned"]);
    let words = ["--before-delete=config/", "--prefix"];
    let said = store.restore(&words).failure(1);
    has_all(&said, &["unchanged:\n  config/b: it has another value\nTo see"]);
    let plan = store.restore(&[&words[..], &["--overwrite", "--dry-run"]].concat()).ok();
    has_all(&plan, &["config/b\n  - default\n  + tuned\n"]);
    let advice = said.rsplit_once("run: kelson ").expect("a command").1.replace('\'', "");
    assert!(kelson(advice.split_whitespace()).ok().contains("restored 1 of 3 keys"));
    assert_eq!(
        store.ctl(&["get", "config/", "--prefix", "--print-value-only"]),
        "tuned\n".repeat(3)
    );
}

#[test]
fn a_namespace_that_exists_gets_its_missing_contents_but_no_pods_that_were_replaced() {
    let store = Store::start(&[]);
    store.deploy();
    let keys = ["configmaps/shop/c", "secrets/shop/of-web"];
    store.put(keys[0], object("ConfigMap", "c", None));
    let before = store.put(keys[1], object("Secret", "of-web", Some(("Deployment", "web"))));
    let snapshot = store.snapshot();
    store.delete(&[WEB[2]]);
    let before = format!("--to-revision={before}");
    let ways: [&dyn Fn() -> Said; 3] = [
        &|| store.follow(&store.undo(&["ns/shop"]).failure(1)),
        &|| store.undo(&["ns/shop", &snapshot]),
        &|| store.restore(&["/registry/namespaces/shop", &before]),
    ];
    for undo in ways {
        store.delete(&keys);
        assert!(undo().ok().contains("restored 2 of"));
        assert!(keys.iter().all(|key| !store.get(key).is_empty()) && store.get(WEB[2]).is_empty());
    }

    // What has changed is reverted only on request, and the plan shows no data of a Secret.
    let changed = ["namespaces/shop", keys[1]];
    changed.iter().for_each(|key| {
        _ = store.put(key, with(store.read(key), "metadata.labels.new", "confidential"))
    });
    let said = store.undo(&["ns/shop", &snapshot]).failure(1);
    assert!(
        said.contains("secret shop/of-web: it has changed") && !said.contains("namespace shop:"),
        "{said}"
    );
    let said = store.undo(&["ns/shop", &before]).failure(1);
    has_all(&said, &["namespace shop: it has changed", "secret shop/of-web: it has changed"]);
    assert!(changed.iter().all(|key| store.get(key).contains("confidential")));
    let plan = store.undo(&["-n=shop", "secret/of-web", &before, "--dry-run"]).ok();
    assert!(
        plan.contains("  - metadata.labels.new: (hidden)") && !plan.contains("confidential"),
        "{plan}"
    );
    store.follow(&said).ok();
    assert!(changed.iter().all(|key| !store.get(key).contains("confidential")));
}

#[test]
fn an_object_comes_back_with_its_dependents_also_while_it_is_terminating() {
    let store = Store::start(&[]);
    store.deploy();
    let service = ["services/specs/shop/db", "services/endpoints/shop/db"];
    store.put(service[0], object("Service", "db", None));
    store.put(service[1], object("Endpoints", "of-db", None));
    let deployment = store.get(WEB[0]);
    store.mark(WEB[0]);
    let set = store.get(WEB[1]);
    store.delete(&[WEB[2], WEB[1], service[0], service[1]]);
    // During a deletion in the foreground, a controller may recreate a dependent.
    store.put(WEB[1], object("ReplicaSet", "again", Some(("Deployment", "web"))));
    store.delete(&[WEB[1]]);
    has_all(
        &store.follow(&store.undo(&["-n=shop", "rs/web-1"]).failure(1)).failure(1),
        &["its owner deployment shop/web is deleted"],
    );
    assert!(store.undo(&["-n=shop", "Deployments.apps/web"]).ok().contains("restored 2 of 2"));
    assert_eq!((store.get(WEB[0]), store.get(service[0])), (deployment, String::new()));
    assert_eq!(store.get(WEB[1]), set);
    assert!(store.undo(&["svc/db"]).failure(1).contains("add -n shop"));
    assert!(store.undo(&["-n=shop", "svc/db"]).ok().contains("restored 2 of 2"));
    assert!(store.undo(&["teapot/db"]).failure(1).contains("no resource \"teapot\""));
}

#[test]
fn recreated_objects_are_named_and_one_flag_replaces_them() {
    let store = Store::start(&[]);
    store.deploy();
    let secret = "secrets/shop/password";
    store.put(secret, format!("{SEALED}old"));
    let old = ["namespaces/shop", WEB[0], secret].map(|key| (key, store.get(key)));
    store.delete_shop(&[&WEB[..], &[secret]].concat());
    store.put(old[0].0, with(object("Namespace", "new", None), "metadata.labels.by", "argo"));
    store.put(old[1].0, with(object("Deployment", "new", None), "spec.replicas", 1));
    store.put(secret, format!("{SEALED}new"));
    assert!(store.list(&[]).ok().contains("namespace shop (recreated)"));
    let said = store.undo(&["ns/shop"]).failure(1);
    has_all(
        &said,
        &[
            "\n  namespace shop: it was recreated",
            "\n  deployment shop/web: ",
            "\n  secret shop/password: ",
        ],
    );
    assert!(store.get(WEB[1]).is_empty() && store.get(secret).ends_with("new"));
    let adopted = "configmaps/shop/adopted";
    let owner = json!([{"kind": "Deployment", "name": "web", "uid": "Deployment-new"}]);
    store.put(
        adopted,
        with(object("ConfigMap", "adopted", None), "metadata.ownerReferences", owner),
    );
    let refusal = store.undo(&["ns/shop", "--overwrite", "--dry-run"]).failure(1);
    has_all(&refusal, &["Kubernetes would delete configmap shop/adopted"]);
    store.delete(&[adopted]);
    // The owners of the encrypted Secret are not known, so the Deployment is replaced only without it.
    has_all(
        &store.undo(&["ns/shop", "--overwrite", "--dry-run"]).failure(1),
        &["secret shop/password, if that encrypted"],
    );
    store.delete(&[WEB[0]]);
    let advice = said.split_once("To overwrite them").expect("advice").1;
    assert!(store.follow(advice).ok().contains("restored 4 of 4 objects"));
    old.iter().for_each(|(key, value)| assert_eq!(store.get(key), *value));

    // An encrypted object that was restored and then changed is not taken for a new one.
    let secret = "secrets/shop/token";
    store.put(secret, SEALED);
    store.delete(&[secret]);
    store.undo(&["-n=shop", "secret/token"]).ok();
    store.put(secret, format!("{SEALED}changed"));
    assert!(store.undo(&["-n=shop", "secret/token"]).ok().contains("restored 0 of 1"));
}

#[test]
fn what_cannot_come_back_is_named() {
    let store = Store::start(&[]);
    let service = |name, spec| with(object("Service", name, None), "spec", spec);
    let claim = |name| with(object("PersistentVolumeClaim", name, None), "spec.volumeName", name);
    let objects = [
        ("services/specs/shop/web", service("web", json!({"clusterIPs": ["10.96.0.7"]}))),
        ("services/specs/shop/lb", service("lb", json!({"healthCheckNodePort": 31_111}))),
        ("persistentvolumeclaims/shop/data", claim("data")),
        ("persistentvolumeclaims/shop/logs", claim("logs")),
        ("persistentvolumes/data", object("PersistentVolume", "data", None)),
        ("persistentvolumes/logs", object("PersistentVolume", "logs", None)),
        (DEFINITION, object("CustomResourceDefinition", "widgets", None)),
        ("example.com/widgets/shop/w", object("Widget", "w", None)),
        ("secrets/shop/retired", json!(null)),
    ];
    objects.iter().for_each(|(key, object)| _ = store.put(key, object));
    store.put("secrets/shop/retired", "k8s:enc:aescbc:v1:retired:");
    store.seal();
    store.delete_shop(&objects.map(|(key, _)| key));
    let taken = json!({"clusterIPs": ["10.96.0.7"], "ports": [{"nodePort": 31_111}]});
    store.put("services/specs/other/new", service("new", taken));
    store.put("persistentvolumeclaims/shop/logs", claim("new"));
    for words in [&["ns/shop", "--overwrite", "--dry-run"][..], &["ns/shop", "--overwrite"]] {
        has_all(
            &store.undo(words).failure(1),
            &[
                "persistentvolumeclaim shop/data: its volume data was deleted.",
                "persistentvolume/logs too. The new claim stays",
                "service other/new has its cluster IP 10.96.0.7 now",
                "service other/new has its node port 31111 now",
                "widgets.example.com is deleted: restore that first",
                "secret shop/retired: it is stored encrypted with the key aescbc:v1:retired",
            ],
        );
    }
    assert!(
        !store.get("namespaces/shop").is_empty() && store.get("persistentvolumes/data").is_empty()
    );
}

#[test]
fn encrypted_objects_that_may_be_dependents_are_listed_and_stay_deleted() {
    let store = Store::start(&[]);
    let names = json!({"kind": "Widget", "shortNames": ["wg"]});
    let definition = with(object("CustomResourceDefinition", "widgets", None), "spec.names", names);
    store.put(DEFINITION, with(definition, "apiVersion", "apiextensions.k8s.io/v1"));
    let keys =
        ["secrets/ci/earlier", "example.com/widgets/main", "configmaps/shop/c", "secrets/ci/token"];
    store.put(keys[1], object("Widget", "main", None));
    store.put(keys[2], object("ConfigMap", "c", Some(("Widget", "main"))));
    [keys[0], keys[3]].iter().for_each(|key| _ = store.put(key, format!("{SEALED}{key}")));
    store.seal();
    store.delete(&keys);
    let said = store.undo(&["wg/main"]).failure(1);
    let said = said.split_once("so they stay deleted:\n  secret ci/token: ").expect("is named").1;
    assert_eq!(keys.map(|key| store.get(key).is_empty()), [true, false, false, true]);
    store.follow(said).ok();
    assert_eq!(keys.map(|key| store.get(key).is_empty()), [true, false, false, false]);
}

#[test]
fn an_encrypted_namespace_needs_a_recovery_point() {
    let store = Store::start(&[]);
    store.put("namespaces/other", SEALED);
    let keys = ["namespaces/sealed", "deployments/sealed/web", "pods/sealed/web-1-a"];
    let before = keys.map(|key| store.put(key, format!("{SEALED}{key}")))[2];
    let before = format!("--to-revision={before}");
    store.put(keys[0], format!("{SEALED}marked"));
    store.delete(&keys[1..]);
    let unknown = store.undo(&["ns/sealed", &before]).failure(1);
    assert!(unknown.contains("hides whether it is terminating"), "{unknown}");
    store.delete(&keys[..1]);
    let asked = store.restore(&["--before-delete=/registry/namespaces/sealed"]).failure(1);
    has_all(&asked, &["--to-time 20", &before.replace('=', " ")]);
    let asked = store.undo(&["ns/sealed"]).failure(1);
    assert!(store.follow(&asked).ok().contains("restored 3 of 3"));
    assert!(store.get(keys[0]).ends_with(keys[0]));
}

#[test]
fn a_bad_change_goes_back_with_the_next_generation_and_without_a_pause() {
    let store = Store::start(&[]);
    let version = |generation: i64, image: &str| {
        let object = with(object("Deployment", "web", None), "metadata.generation", generation);
        with(with(object, "spec.image", image), "status.observedGeneration", generation)
    };
    let good = store.put(WEB[0], by(version(1, "good"), "helm", 900));
    store.put(WEB[0], by(version(2, "bad"), "kubectl-edit", 300));
    let history = store.ctl(&["history", "-n", "shop", "deploy/web"]);
    has_all(
        &history,
        &[
            "Z, by helm\n",
            "Z, by kubectl-edit\n",
            "  - spec.image: \"good\"\n",
            "  + spec.image: \"bad\"\n",
        ],
    );
    assert!(!history.contains("managedFields"), "{history}");
    let snapshot = store.snapshot();
    assert_eq!(kelson(["history", "-n", "shop", "deploy/web", &snapshot]).ok(), history);
    let raw = store.ctl(&["history", "-n=shop", "deploy/web", &format!("--print-revision={good}")]);
    assert_eq!(serde_json::from_str::<Value>(&raw).expect("JSON")["spec"]["image"], "good");
    let top = store.ctl(&["top", "writes"]);
    assert!(
        top.lines().nth(2).is_some_and(|it| it.contains(WEB[0]) && it.ends_with("kubectl-edit")),
        "{top}"
    );

    has_all(&store.list(&["-n=shop", "deploy/web"]).failure(1), &["no deletion", "add --to-time"]);
    assert!(
        store
            .list(&["-n=shop", "deploy/web", "--to-time=1h"])
            .failure(1)
            .contains("no such recovery point")
    );
    assert!(
        store
            .list(&["-n=shop", "deploy/web", "--to-time=1m", &snapshot])
            .failure(1)
            .contains("ends at")
    );
    for restored in ["restored 1 of 1", "restored 0 of 1"] {
        assert!(store.list(&["-n=shop", "deploy/web", "--to-time=10m"]).ok().contains(restored));
        let now = store.read(WEB[0]);
        let found = [
            &now["spec"]["image"],
            &now["metadata"]["generation"],
            &now["status"]["observedGeneration"],
        ];
        assert_eq!(found, [&json!("good"), &json!(3), &json!(2)]);
    }
}

#[test]
fn the_prefix_is_found_in_the_data_and_each_value_must_fit_its_key() {
    let mut store = Store::start(&[]);
    store.put("configmaps/shop/outer", object("ConfigMap", "outer", None));
    store.delete_shop(&["configmaps/shop/outer"]);
    store.prefix = "/registry/blue";
    store.put("namespaces/shop", object("Namespace", "shop", None));
    store.put("namespaces/kube-system", object("Namespace", "kube-system", None));
    store.deploy();
    let snapshot = store.snapshot();
    store.delete_shop(&WEB);
    has_all(
        &store.undo(&["ns/shop"]).failure(1),
        &["/registry and /registry/blue", "--etcd-prefix"],
    );
    assert!(store.undo(&["ns/shop", "--etcd-prefix=/registry/"]).ok().contains("restored 2 of 2"));
    assert!(
        store
            .restore(&["--before-delete=/registry/blue/namespaces/shop"])
            .ok()
            .contains("restored 3 of 3")
    );

    let blue = ["ns/shop", "--etcd-prefix=/registry/blue"];
    for (value, said) in
        [(object("Job", "x", None).to_string(), "of the kind Job"), ("?".into(), "unknown format")]
    {
        store.put(WEB[2], value);
        let point = format!("--to-revision={}", store.modified(WEB[2]));
        store.delete(&WEB[2..]);
        assert!(store.undo(&[&blue[..], &[&point]].concat()).failure(1).contains(said));
    }
    store.put("namespaces/kube-system", object("Namespace", "of another cluster", None));
    assert!(store.undo(&[&blue[..], &[&snapshot]].concat()).failure(1).contains("another cluster"));
}

#[test]
fn a_stateful_set_does_not_come_back_without_the_claims_of_its_pods() {
    let store = Store::start(&[]);
    let keys = ["statefulsets/shop/db", "pods/shop/db-0", "persistentvolumeclaims/shop/data-db-0"];
    let set = |replicas: i64| with(object("StatefulSet", "db", None), "spec.replicas", replicas);
    let volumes = json!([{"name": "none"}, {"persistentVolumeClaim": {"claimName": "data-db-0"}}]);
    let claim = object("PersistentVolumeClaim", "data-db-0", None);
    store.put(keys[0], set(1));
    let pod = with(object("Pod", "db-0", Some(("StatefulSet", "db"))), "spec.volumes", volumes);
    store.put(keys[1], &pod);
    store.put(keys[2], &claim);
    store.delete(&keys);
    let follow = |said: Said| {
        let said = said.failure(1);
        store.follow(said.split_once("would start with empty volumes").expect("is refused").1).ok()
    };
    let alone = store.undo(&["-n=shop", "sts/db"]);
    assert_eq!(store.exist(keys), [false; 3]);
    assert!(follow(alone).contains("restored 2 of 2"));

    store.put(keys[1], &pod);
    let before = store.put(keys[0], set(0)) - 1;
    store.put(keys[2], object("PersistentVolumeClaim", "data-db-0", Some(("Pod", "db-0"))));
    store.delete(&keys[1..]);
    assert!(store.list(&[]).ok().contains("persistentvolumeclaim shop/data-db-0"));
    follow(store.undo(&["-n=shop", "sts/db", &format!("--to-revision={before}")]));
    assert_eq!((store.read(keys[0]), store.read(keys[2])), (set(1), claim));
}

#[test]
fn a_namespace_comes_back_with_what_it_owns_in_other_ones() {
    let store = Store::start(&[]);
    let keys = ["clusterroles/of-shop", "configmaps/shared/c", "configmaps/shared/unrelated"];
    store.put(keys[0], object("ClusterRole", "of-shop", Some(("Namespace", "shop"))));
    store.put(keys[1], object("ConfigMap", "c", Some(("ClusterRole", "of-shop"))));
    store.put(keys[2], object("ConfigMap", "unrelated", None));
    store.delete_shop(&keys);
    store.undo(&["ns/shop"]).ok();
    assert_eq!(keys.map(|key| store.get(key).is_empty()), [false, false, true]);
}

#[test]
fn a_definition_keeps_the_versions_in_which_objects_are_stored() {
    let store = Store::start(&[]);
    let definition = |versions: &[&str]| {
        let named = Vec::from_iter(versions.iter().map(|name| json!({"name": name})));
        let object = object("CustomResourceDefinition", "widgets", None);
        let object =
            with(with(object, "apiVersion", "apiextensions.k8s.io/v1"), "spec.versions", named);
        with(object, "status.storedVersions", versions.to_vec())
    };
    let before = format!("--to-revision={}", store.put(DEFINITION, definition(&["v1"])));
    store.put(DEFINITION, definition(&["v1", "v2"]));
    assert!(
        store.undo(&["crd/widgets.example.com", &before]).failure(1).contains("its version v2")
    );
    assert_eq!(store.read(DEFINITION), definition(&["v1", "v2"]));
}

#[test]
fn an_object_in_a_dropped_version_and_a_node_with_a_taken_pod_range_stay_deleted() {
    let store = Store::start(&[]);
    let definition = |version| {
        let object = with(
            object("CustomResourceDefinition", "widgets", None),
            "apiVersion",
            "apiextensions.k8s.io/v1",
        );
        with(object, "spec.versions", json!([{"name": version}]))
    };
    let node = |name| with(object("Node", name, None), "spec.podCIDRs", json!(["10.244.1.0/24"]));
    let keys = ["example.com/widgets/shop/w", "minions/old"];
    store.put(DEFINITION, definition("v1beta1"));
    store.put(keys[0], with(object("Widget", "w", None), "apiVersion", "example.com/v1beta1"));
    store.put(keys[1], node("old"));
    store.delete(&keys);
    store.put(DEFINITION, definition("v1"));
    store.put("minions/new", node("new"));
    has_all(
        &store.undo(&["--since=1"]).failure(1),
        &["in the version v1beta1", "node new has its pod range 10.244.1.0/24"],
    );
    assert_eq!(store.exist(keys), [false; 2]);
}

#[test]
fn history_finds_the_last_object_of_a_kind() {
    let store = Store::start(&[]);
    let keys = ["validatingadmissionpolicies/p", "roles/shop/r", "example.com/widgets/shop/w"];
    keys.iter().for_each(|key| _ = store.put(key, object("Any", key, None)));
    store.delete(&keys);
    for name in ["validatingadmissionpolicy/p", "role/r", "widget.example.com/w"] {
        has_all(&store.ctl(&["history", "-n=shop", name]), &["version 1", " deleted"]);
    }
}

#[test]
fn inspect_reads_a_repository_and_one_of_its_backups() {
    let store = Store::start(&[]);
    store.deploy();
    store.ctl(&["backup", "now"]);
    let files =
        std::fs::read_dir(store.repo.path()).expect("lists").map(|it| it.expect("a file").path());
    let last = files.filter(|path| path.to_string_lossy().ends_with("revision-5.db.zst")).max();
    for path in [store.repo.path(), &last.expect("a backup")] {
        let said = kelson(["inspect".as_ref(), path.as_os_str()]).ok();
        assert!(said.starts_with("4 keys with"), "{said}");
    }
}

#[test]
fn a_stateful_set_without_pods_does_not_come_back_without_its_claims() {
    let store = Store::start(&[]);
    let keys = ["statefulsets/shop/db", "persistentvolumeclaims/shop/data-db-0"];
    let set = with(object("StatefulSet", "db", None), "apiVersion", "apps/v1");
    store.put(keys[1], object("PersistentVolumeClaim", "data-db-0", None));
    store.put(
        keys[0],
        with(set, "spec.volumeClaimTemplates", json!([{"metadata": {"name": "data"}}])),
    );
    store.delete(&keys);
    let refusal = store.undo(&["-n=shop", "sts/db"]).failure(1);
    store.follow(refusal.split_once("would start with empty volumes").expect("is refused").1).ok();
    assert_eq!(store.exist(keys), [true; 2]);
}

#[test]
fn a_change_of_a_terminating_object_is_not_reverted_unasked() {
    let store = Store::start(&[]);
    let key = "persistentvolumes/disk";
    let policy = "spec.persistentVolumeReclaimPolicy";
    store.put(key, with(object("PersistentVolume", "disk", None), policy, "Delete"));
    store.mark(key);
    store.put(key, with(store.read(key), policy, "Retain"));
    let refusal = store.undo(&["pv/disk"]).failure(1);
    assert!(store.get(key).contains("Retain"), "{refusal}");
    let said = store.follow(refusal.split_once("and run:").expect("a command").1);
    has_all(&said.err, &["Retain", "Delete"]);
    assert!(!store.get(key).contains("deletionTimestamp"), "{said:?}");
}

/// The token controller deletes a token whose account has another UID.
#[test]
fn a_token_comes_back_only_with_its_account() {
    let store = Store::start(&[]);
    let keys = ["serviceaccounts/shop/default", "secrets/shop/token"];
    let account = object("ServiceAccount", "default", None);
    let annotations = json!({
        "kubernetes.io/service-account.name": "default",
        "kubernetes.io/service-account.uid": "ServiceAccount-default",
    });
    store.put(keys[0], &account);
    store.put(keys[1], with(object("Secret", "token", None), "metadata.annotations", annotations));
    store.delete(&keys);
    store.put(keys[0], with(account.clone(), "metadata.uid", "new"));
    let refusal = store.undo(&["-n=shop", "sa/default"]).failure(1);
    store.follow(refusal.split_once("and run:").expect("a command").1).ok();
    assert_eq!((store.read(keys[0]), store.exist(keys)), (account, [true; 2]));
}

#[test]
fn the_advice_for_a_recreated_owner_works_as_printed() {
    let store = Store::start(&[]);
    store.deploy();
    store.delete(&WEB);
    let other = with(object("Deployment", "web", None), "spec.replicas", 2);
    store.put(WEB[0], with(other, "metadata.uid", "new"));
    let owners = json!([{"kind": "Deployment", "name": "web", "uid": "new"}]);
    store.put(
        "secrets/shop/owned",
        with(object("Secret", "owned", None), "metadata.ownerReferences", owners),
    );
    let refusal = store.undo(&["-n=shop", "deploy/web", "--overwrite"]).failure(1);
    store.delete(&WEB[..1]);
    store.follow(refusal.split_once("--cascade=orphan").expect("is refused").1).ok();
    assert_eq!(store.read(WEB[0]), object("Deployment", "web", None));
}

#[test]
fn json_of_another_program_is_a_plain_key_even_if_it_resembles_an_object() {
    let store = Store { prefix: "/app", ..Store::start(&[]) };
    store.put("configs/x", object("Thing", "x", None));
    store.delete(&["configs/x"]);
    store.ctl(&["backup", "now"]);
    store.restore(&["--before-delete=/app/configs/x"]).ok();
    assert_eq!(store.read("configs/x"), object("Thing", "x", None));
}
