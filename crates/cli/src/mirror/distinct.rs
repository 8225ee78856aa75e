//! Makes sure that the source and the target are two clusters. A mirror into its own source would
//! write old values over newer ones.

use std::time::Duration;

use futures::future::join_all;
use kelson_api::Error;
use kelson_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};

use super::args::{ClusterOptions, MirrorOptions};
use super::client::MirrorClient;
use super::leases::lease_ids;

/// An endpoint that is silent for this long is not checked, because the mirror must start while a
/// member is down.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// The lease that tells the clusters apart ends by itself if the mirror is killed. Unit: seconds.
const PROBE_TTL: i64 = 600;

pub(super) async fn check(
    options: &MirrorOptions,
    source: &MirrorClient,
    target: &MirrorClient,
) -> Result<(), String> {
    let (there, here) =
        tokio::try_join!(cluster_id(&options.source, source), cluster_id(&options.target, target))?;
    if there != here {
        return Ok(());
    }
    // Clusters with the same peer URLs have the same id. A lease is a write without a revision.
    let grant = LeaseGrantRequest { id: 0, ttl: PROBE_TTL };
    let id = target.call_or(grant, None).await?.unwrap_or_default().id;
    let is_same = lease_ids(source).await?.contains(&id);
    target.call_or(LeaseRevokeRequest { id }, Some(Error::LeaseNotFound)).await?;
    if is_same {
        return Err("the source and the target are the same cluster: correct their URLs".to_owned());
    }
    Ok(())
}

/// The id of a cluster, on which all its endpoints that answer must agree.
async fn cluster_id(options: &ClusterOptions, cluster: &MirrorClient) -> Result<u64, String> {
    let id = cluster.header().await?.cluster_id;
    let ask = async |url: &String| {
        let alone = ClusterOptions { endpoints: vec![url.clone()], ..options.clone() };
        let header = async { MirrorClient::open(alone).await?.header().await };
        let answer = tokio::time::timeout(ANSWER_TIME, header).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no answer within {ANSWER_TIME:?}")));
        let warn = |why: &String| eprintln!("warning: the cluster of {url} is not checked: {why}");
        let other = answer.inspect_err(warn).ok()?.cluster_id;
        (other != id).then(|| format!("{url} is in {other:x}, another endpoint in {id:x}"))
    };
    match join_all(options.endpoints.iter().map(ask)).await.into_iter().flatten().next() {
        Some(which) => Err(format!("--{} names two clusters: {which}", options.name)),
        None => Ok(id),
    }
}
