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

/// Cluster ids prove only a difference: clusters with the same peer URLs have the same id. So the target
/// also gets a lease, which is a write without a revision, and only its endpoints may have that lease.
pub(super) async fn check(
    options: &MirrorOptions,
    source: &MirrorClient,
    target: &MirrorClient,
) -> Result<(), String> {
    let grant = LeaseGrantRequest { id: 0, ttl: PROBE_TTL };
    let probe = target.call_or(grant, None).await?.unwrap_or_default().id;
    let checked = async {
        let is_same = lease_ids(source).await?.contains(&probe);
        tokio::try_join!(
            check_endpoints(&options.source, source, probe, is_same),
            check_endpoints(&options.target, target, probe, true)
        )?;
        let same = "the source and the target are the same cluster: correct their URLs";
        if is_same { Err(same.to_owned()) } else { Ok(()) }
    };
    let checked = checked.await;
    let revoke = LeaseRevokeRequest { id: probe };
    checked.and(target.call_or(revoke, Some(Error::LeaseNotFound)).await).map(drop)
}

/// Asks each endpoint alone, because the mirror turns to the next one when one fails. All must agree
/// on the id of their cluster, and on whether it has the probe.
async fn check_endpoints(
    options: &ClusterOptions,
    cluster: &MirrorClient,
    probe: i64,
    has_probe: bool,
) -> Result<(), String> {
    let id = cluster.header().await?.cluster_id;
    let difference = async |url: &String| {
        let alone = ClusterOptions { endpoints: vec![url.clone()], ..options.clone() };
        let alone = in_time(MirrorClient::open(alone)).await?;
        let other = in_time(alone.header()).await?.cluster_id;
        if other != id {
            return Ok(Some(format!("{url} is in {other:x}, another endpoint in {id:x}")));
        }
        let differs = in_time(lease_ids(&alone)).await?.contains(&probe) != has_probe;
        Ok(differs.then(|| format!("{url} and another endpoint share only the cluster id {id:x}")))
    };
    let ask = async |url: &String| {
        let warn = |why: &String| eprintln!("warning: the cluster of {url} is not checked: {why}");
        difference(url).await.inspect_err(warn).ok()?
    };
    match join_all(options.endpoints.iter().map(ask)).await.into_iter().flatten().next() {
        Some(which) => Err(format!("--{} names two clusters: {which}", options.name)),
        None => Ok(()),
    }
}

async fn in_time<T>(question: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let answer = tokio::time::timeout(ANSWER_TIME, question).await;
    answer.unwrap_or_else(|_| Err(format!("no answer within {ANSWER_TIME:?}")))
}
