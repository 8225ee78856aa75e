//! Drills in which data come back from a scheduled backup.

use std::fs;
use std::time::Instant;

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tokio::time::sleep;

use super::follower::all_keys;
use super::load::{self, PATIENCE};
use super::stage::{RETRY, Stage};
use crate::folder::name;

const FLAGS: [&str; 3] = ["--backup-to=backups", "--backup-interval=2s", "--backup-keep=100"];
/// The keys that are deleted by mistake.
const NAMESPACE: &str = "shop/";
const KEYS: usize = 100;

async fn begin(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &FLAGS)?;
    fs::create_dir(stage.dir.join("backups")).map_err(|error| error.to_string())?;
    stage.begin().await
}

/// Waits for a verified backup that has this revision, and returns its own.
async fn backup_of(stage: &mut Stage, revision: i64) -> Result<i64, String> {
    let until = Instant::now() + PATIENCE;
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

/// The keys come back from a backup, while everything else goes on.
pub(super) async fn deleted_namespace(stage: &mut Stage) -> Result<(), String> {
    begin(stage).await?;
    let clients = stage.clients().await?;
    let put = |number| {
        let (key, value) = (format!("{NAMESPACE}{number}"), value_of(number));
        let put = PutRequest { key: key.into(), value: value.into(), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let all = TxnRequest { success: (0..KEYS).map(put).collect(), ..Default::default() };
    let written = load::answer(|| clients[0].call_idempotent(all.clone())).await?;
    let revision = written.header.map_or(0, |header| header.revision);
    let backup = backup_of(stage, revision).await?;
    stage
        .tell(&format!("Somebody deletes all keys under {NAMESPACE}, which an application needs."));
    stage.kelson(&format!("del --prefix {NAMESPACE}")).await?;

    stage.tell("Bring them back from the last backup before that.");
    let from = format!("--from backups --revision {backup}");
    stage.kelson(&format!("backup restore-keys {from} --prefix {NAMESPACE}")).await?;
    let all = RangeRequest { keys_only: false, ..all_keys(NAMESPACE) };
    let found = load::answer(|| clients[1].call(all.clone())).await?;
    let is_complete = (0..KEYS).all(|number| {
        let (key, value) = (format!("{NAMESPACE}{number}"), value_of(number));
        found.kvs.iter().any(|kv| kv.key == key && kv.value == value)
    });
    if is_complete { Ok(()) } else { Err(format!("keys under {NAMESPACE} are missing")) }
}

fn value_of(number: usize) -> String {
    format!("value of {number}")
}

/// All data go back to a backup. Clients go on, and see higher revisions than before.
pub(super) async fn restore(stage: &mut Stage) -> Result<(), String> {
    begin(stage).await?;
    let backup = backup_of(stage, 50).await?;
    stage.load()?.goes_on().await?;
    stage.tell("A faulty program deletes the data of all others.");
    stage.kelson(&format!("del --prefix {}", load::PREFIX)).await?;

    stage.tell("Stop all members, and keep their data until all is well.");
    for number in 1..=3 {
        stage.kelson(&format!("lab stop {}", name(number))).await?;
        let dir = stage.data_dir(number);
        stage.rename(&dir, &format!("{}-before", name(number)))?;
    }
    stage.load()?.goes_back_to(backup);
    stage.tell("Restore each of them from the last backup before the deletion.");
    stage.kelson("backup list --from backups").await?;
    let all = stage.initial_cluster(",");
    let command = |stage: &Stage, number| {
        let (name, dir, peer) = (name(number), stage.data_dir(number), stage.peer_url(number));
        format!(
            "backup restore --from backups --revision {backup} --name {name} --data-dir {dir} \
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
