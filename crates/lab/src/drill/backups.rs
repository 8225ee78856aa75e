//! Drills in which lost data are restored from a scheduled backup.

use std::fs;
use std::time::Instant;

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::follower::all_keys;
use super::load::{self, TIMEOUT};
use super::stage::{RETRY, Stage};
use crate::dir::name;

const FLAGS: [&str; 3] = ["--backup-to=backups", "--backup-interval=2s", "--backup-keep=100"];
/// The key of the namespace that is deleted by mistake.
const NAMESPACE: &str = "/registry/namespaces/shop";
const PODS: usize = 20;

async fn begin(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &FLAGS)?;
    fs::create_dir(stage.dir.join("backups")).map_err(|error| error.to_string())?;
    stage.begin().await
}

/// Waits for a verified backup that has this revision, and returns its own.
async fn backup_of(stage: &mut Stage, revision: i64) -> Result<i64, String> {
    let until = Instant::now() + TIMEOUT;
    loop {
        let list = stage.run(&[], "backup list --from backups").await?;
        let verified = list.lines().filter_map(|line| {
            let cells: Vec<&str> = line.split_whitespace().collect();
            let is_verified = cells.contains(&"yes");
            cells.get(1)?.parse::<i64>().ok().filter(|found| is_verified && *found >= revision)
        });
        match verified.min() {
            Some(found) => return Ok(found),
            None if Instant::now() > until => {
                return Err(format!("there is no verified backup of revision {revision}:\n{list}"));
            }
            None => sleep(RETRY).await,
        }
    }
}

/// A namespace of Kubernetes comes back from the backups, while everything else goes on. The drill writes what
/// kube-apiserver and the namespace controller would.
pub(super) async fn deleted_namespace(stage: &mut Stage) -> Result<(), String> {
    begin(stage).await?;
    let clients = stage.clients().await?;
    let write = async |objects: &[(String, Value)]| {
        let put = |(key, object): &(String, Value)| {
            let put = PutRequest {
                key: key.clone().into(),
                value: object.to_string().into(),
                ..Default::default()
            };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let all = TxnRequest { success: objects.iter().map(put).collect(), ..Default::default() };
        let written = load::answer(|| clients[0].call_idempotent(all.clone())).await?;
        Ok::<_, String>(written.header.map_or(0, |header| header.revision))
    };
    let mut objects = vec![
        object(NAMESPACE, "Namespace", None),
        object("/registry/deployments/shop/web", "Deployment", None),
        object("/registry/secrets/shop/password", "Secret", None),
    ];
    objects.push(object("/registry/replicasets/shop/web-1", "ReplicaSet", Some(&objects[1].1)));
    let pod =
        |number| object(&format!("/registry/pods/shop/web-1-{number}"), "Pod", Some(&objects[3].1));
    objects.extend(Vec::from_iter((0..PODS).map(pod)));
    let revision = write(&objects).await?;
    backup_of(stage, revision).await?;

    stage.tell("Somebody runs `kubectl delete namespace shop`. Kubernetes marks it as terminating, and deletes its objects.");
    let mut marked = objects[0].clone();
    marked.1["metadata"]["deletionTimestamp"] = now().into();
    write(&[marked]).await?;
    for resource in ["pods", "replicasets", "deployments", "secrets"] {
        stage.kelson(&format!("del --prefix /registry/{resource}/shop/")).await?;
    }
    stage.kelson(&format!("del {NAMESPACE}")).await?;
    let later = object("/registry/namespaces/blog", "Namespace", None);
    write(std::slice::from_ref(&later)).await?;
    objects.push(later);
    let mut lease = object("/registry/leases/kube-system/kube-controller-manager", "Lease", None);
    lease.1["spec"] =
        json!({"holderIdentity": "cp1", "leaseDurationSeconds": 1, "renewTime": now()});
    write(&[lease]).await?;

    stage.tell(
        "List what was deleted. Without --from, the command searches the store's own history of \
         the last minutes.",
    );
    stage.kelson("undo --from backups").await?;
    stage.tell("See what the namespace had before its deletion began.");
    stage.kelson("undo namespace/shop --from backups --dry-run").await?;
    stage.tell(
        "Restore the namespace while the controllers are paused. All other changes since the \
         deletion are kept.",
    );
    stage.kelson("undo namespace/shop --from backups").await?;
    let all = RangeRequest { keys_only: false, ..all_keys("/registry/") };
    let found = load::answer(|| clients[1].call(all.clone())).await?;
    let is_missing = |(key, object): &&(String, Value)| {
        let value = object.to_string();
        !found.kvs.iter().any(|kv| kv.key == key && kv.value == value)
    };
    // The controller of the ReplicaSet would create new pods.
    objects.retain(|(_, object)| object["kind"] != "Pod");
    objects
        .iter()
        .find(is_missing)
        .map_or(Ok(()), |(key, _)| Err(format!("{key} is not as it was")))
}

fn now() -> String {
    format!("{:.0}", jiff::Timestamp::now())
}

/// Its key stands for its UID.
fn object(key: &str, kind: &str, owner: Option<&Value>) -> (String, Value) {
    let owner = owner.map(|owner| json!({"kind": owner["kind"], "uid": owner["metadata"]["uid"]}));
    let metadata = json!({"uid": key, "ownerReferences": Vec::from_iter(owner)});
    (key.to_owned(), json!({"apiVersion": "v1", "kind": kind, "metadata": metadata}))
}

/// All data go back to a backup. Clients go on, and see higher revisions than before.
pub(super) async fn restore(stage: &mut Stage) -> Result<(), String> {
    begin(stage).await?;
    let backup = backup_of(stage, 50).await?;
    stage.load()?.goes_on().await?;
    stage.tell("A faulty program deletes the data of all other programs.");
    stage.kelson(&format!("del --prefix {}", load::PREFIX)).await?;

    stage.tell("Stop all members, and keep their data until all is well.");
    for number in 1..=3 {
        stage.kelson(&format!("lab stop {}", name(number))).await?;
        let dir = stage.data_dir(number);
        stage.rename(&dir, &format!("{}-before", name(number)))?;
    }
    stage.load()?.goes_back_to(backup);
    stage.tell("Restore each member to a revision before the deletion.");
    stage.kelson("backup list --from backups").await?;
    let all = stage.initial_cluster(",");
    let command = |stage: &Stage, number| {
        let name = name(number);
        let dir = stage.data_dir(number);
        let peer = stage.peer_url(number);
        format!(
            "backup restore --from backups --to-revision {backup} --name {name} --data-dir {dir} \
             --initial-cluster {all} --initial-advertise-peer-urls {peer}"
        )
    };
    stage.kelson(&command(stage, 1)).await?;
    for number in 2..=3 {
        stage.kelson_again(&command(stage, number)).await?;
    }
    stage.kelson("lab start").await?;
    stage.kelson("lab wait").await?;
    stage.load()?.goes_on().await
}
