//! Makes sure that the source and the target are different clusters. A mirror into its own source
//! would write old values over newer ones.

use std::time::Duration;

use futures::future::join_all;
use kelson_api::Error;
use kelson_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};

use super::args::{ClusterOptions, MirrorOptions};
use super::client::MirrorClient;
use super::leases::lease_ids;

/// An endpoint that is silent for this long is checked later, because the mirror must start while a
/// member is down.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// The lease that tells the clusters apart ends by itself if the mirror is killed. Unit: seconds.
const PROBE_TTL: i64 = 600;

/// The endpoints that have not answered a check, each alone.
type Unchecked = Vec<ClusterOptions>;

/// Keeps the clients away from unchecked endpoints until those answer and pass. Ends only with a failure.
pub(super) async fn check_later(
    options: &MirrorOptions,
    clients: [&MirrorClient; 3],
    mut unchecked: Unchecked,
) -> String {
    loop {
        let urls = Vec::from_iter(unchecked.iter().flat_map(|alone| alone.endpoints.clone()));
        clients.iter().for_each(|client| client.avoid(&urls));
        tokio::time::sleep(ANSWER_TIME).await;
        let opened = unchecked.iter().map(|alone| in_time(MirrorClient::open(alone.clone())));
        if join_all(opened).await.iter().any(Result::is_ok) {
            match check(options, clients[0], clients[1]).await {
                Ok(silent) => {
                    unchecked.retain(|one| silent.iter().any(|it| it.endpoints == one.endpoints))
                }
                Err(why) => return why,
            }
        }
    }
}

/// Cluster ids prove only a difference: clusters with the same peer URLs have the same id. So the target
/// also gets a lease, which is a write without a revision, and only its endpoints may have that lease.
pub(super) async fn check(
    options: &MirrorOptions,
    source: &MirrorClient,
    target: &MirrorClient,
) -> Result<Unchecked, String> {
    let grant = LeaseGrantRequest { id: 0, ttl: PROBE_TTL };
    let probe = target.call_or(grant, None).await?.unwrap_or_default().id;
    let checked = async {
        let is_same = lease_ids(source).await?.contains(&probe);
        let silent = tokio::try_join!(
            check_endpoints(&options.source, source, probe, is_same),
            check_endpoints(&options.target, target, probe, true)
        )?;
        let same = "the source and the target are the same cluster: correct their URLs";
        if is_same { Err(same.to_owned()) } else { Ok([silent.0, silent.1].concat()) }
    };
    let checked = checked.await;
    let revoke = LeaseRevokeRequest { id: probe };
    let revoked = target.call_or(revoke, Some(Error::LeaseNotFound)).await;
    checked.and_then(|unchecked| revoked.map(|_| unchecked))
}

/// Asks each endpoint alone, because the mirror turns to the next one when one fails. All must agree
/// on the id of their cluster, and on whether it has the probe.
async fn check_endpoints(
    options: &ClusterOptions,
    cluster: &MirrorClient,
    probe: i64,
    has_probe: bool,
) -> Result<Unchecked, String> {
    let id = cluster.header().await?.cluster_id;
    let only = |url: &String| ClusterOptions { endpoints: vec![url.clone()], ..options.clone() };
    let difference = async |url: &String| -> Result<Option<String>, String> {
        let alone = in_time(MirrorClient::open(only(url))).await?;
        let other = in_time(alone.header()).await?.cluster_id;
        if other != id {
            return Ok(Some(format!("{url} is in {other:x}, another endpoint in {id:x}")));
        }
        let differs = in_time(lease_ids(&alone)).await?.contains(&probe) != has_probe;
        Ok(differs.then(|| format!("{url} and another endpoint share only the cluster id {id:x}")))
    };
    let differences = join_all(options.endpoints.iter().map(difference)).await;
    let mut unchecked = Vec::new();
    for (url, difference) in options.endpoints.iter().zip(differences) {
        match difference {
            Ok(Some(which)) => {
                return Err(format!("--{} names two clusters: {which}", options.name));
            }
            Err(why) if url != cluster.endpoint() => {
                eprintln!(
                    "warning: the cluster of {url} is not checked, so it is not used yet: {why}"
                );
                unchecked.push(only(url));
            }
            _ => {}
        }
    }
    Ok(unchecked)
}

async fn in_time<T>(question: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let answer = tokio::time::timeout(ANSWER_TIME, question).await;
    answer.unwrap_or_else(|_| Err(format!("no answer within {ANSWER_TIME:?}")))
}
